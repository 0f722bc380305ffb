"""The certificate authorities that this host trusts.

A release's OpenSSL does not know where the host's distribution keeps them, and would trust none.
"""

import ssl
from contextlib import suppress
from pathlib import Path
from typing import Final

# Where Go programs, as the engine is one, find them: Debian, Fedora, SUSE, Alpine.
_BUNDLES: Final = (
    Path("/etc/ssl/certs/ca-certificates.crt"),
    Path("/etc/pki/tls/certs/ca-bundle.crt"),
    Path("/etc/ssl/ca-bundle.pem"),
    Path("/etc/ssl/cert.pem"),
)
_DIRECTORY: Final = "/etc/ssl/certs"


def client_context() -> ssl.SSLContext:
    """Builds a TLS context that trusts the host's authorities, or those that SSL_CERT_FILE and _DIR name.

    Blocking. Raises OSError.
    """
    context = ssl.create_default_context()
    # Python's default refuses many private roots, which the engine and browsers accept.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    openssl_paths = ssl.get_default_verify_paths()
    if openssl_paths.cafile is None and (bundle := next(filter(Path.exists, _BUNDLES), None)):
        # The engine too passes over a file without certificates.
        with suppress(ssl.SSLError):
            context.load_verify_locations(bundle)
    if openssl_paths.capath is None:
        context.load_verify_locations(capath=_DIRECTORY)
    return context
