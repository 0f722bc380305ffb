"""Swarmlet: a container cluster manager. docs/architecture.md describes its packages."""

import os

__version__: str

# gRPC for Python cannot be told a minimum TLS version. Its TLS 1.3 suites are not on
# this list and always allowed; the one TLS 1.2 suite on it needs an RSA key, and ours
# are ECDSA: so 1.3 is all that is left. Read when grpc is imported, hence here.
os.environ.setdefault("GRPC_SSL_CIPHER_SUITES", "ECDHE-RSA-AES256-GCM-SHA384")
# It would print a line of its own, which names no node, for every refused handshake.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")


def _version_on_demand(name: str) -> str:
    """Finding `__version__` runs git in a checkout, and most commands do not need it."""
    if name != "__version__":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from swarmlet.version import current

    return current()


# Not `def __getattr__`: type checkers would accept any name in this package.
globals()["__getattr__"] = _version_on_demand
