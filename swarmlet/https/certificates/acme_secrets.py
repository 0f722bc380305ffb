"""Reads the secrets that the swarm's ACME settings name. No error has any part of their data."""

import re

from swarmlet.api.errors import InvalidArgument
from swarmlet.store.tables import Tables
from swarmlet.util import textfile

SIZE_BYTES_MAX = 64 << 10

_OPTION = re.compile(r"""(?:export +)?([A-Za-z][\w-]*) *= *(["']?)(.+)\2""")
_COMMENTED = re.compile(r"""[^=]*=(?: *(["'])(?:(?!\1).)*\1\s*|(?! *["']).*\s)#""")
_BASE64 = re.compile(r"[\w+/-]{16,}={0,2}", re.ASCII)


def dns_options(view: Tables, name: str, data: bytes | None = None) -> dict[str, str]:
    """The DNS provider's options in a secret, or in `data` for it. Raises InvalidArgument."""
    options = {}
    for number, line in enumerate(map(str.strip, _text(view, name, data).split("\n")), start=1):
        if not line or line.startswith("#"):
            continue
        if not (option := _OPTION.fullmatch(line)):
            raise InvalidArgument(f"line {number} of secret {name} is not OPTION=VALUE, like AUTH_TOKEN=...")
        if _COMMENTED.match(line):
            raise InvalidArgument(
                f"line {number} of secret {name} has a comment after its value: move it to a line of its "
                "own, or put the value in quotes if the # belongs to it"
            )
        options[option[1].lower().replace("-", "_")] = option[3]
    if not options:
        raise InvalidArgument(f"secret {name} has no credentials: write lines like AUTH_TOKEN=...")
    return options


def binding_key(view: Tables, name: str, data: bytes | None = None) -> str:
    """The key of the external account binding in a secret, or in `data` for it. Raises InvalidArgument."""
    key = _text(view, name, data).strip()
    if not _BASE64.fullmatch(key) or len(key.rstrip("=")) % 4 == 1:
        raise InvalidArgument(
            f"secret {name} must have only the HMAC key, in Base64 as the authority gave it"
        )
    return key.rstrip("=")


def _text(view: Tables, name: str, data: bytes | None) -> str:
    """Decodes the named secret, or `data` in its place, as text. Raises InvalidArgument."""
    secret = view.secrets.by_name(name)
    if secret is None:
        raise InvalidArgument(f'secret {name[:80]} not found: create it with "swarmlet secret create"')
    data = secret.spec.data if data is None else data
    if len(data) > SIZE_BYTES_MAX:
        raise InvalidArgument(f"secret {name} is larger than {SIZE_BYTES_MAX >> 10} KiB")
    try:
        return textfile.decode(data, f"secret {name}")
    except ValueError:
        raise InvalidArgument(f"secret {name} is not text") from None
