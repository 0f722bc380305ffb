"""Reads the password files of routes, in the format of `htpasswd`. No error quotes a line."""

import re

from swarmlet.api.errors import InvalidArgument
from swarmlet.util.textfile import decode

USERS_MAX = 100
_USER = re.compile(r"[^\s:]{1,64}")
# What Traefik can verify: bcrypt, MD5 and SHA-1.
_HASH = re.compile(
    r"\$2[abxy]\$(0[4-9]|1[0-7])\$[./A-Za-z0-9]{53}"
    r"|\$(apr)?1\$[./A-Za-z0-9]{1,8}\$[./A-Za-z0-9]{22}"
    r"|\{SHA\}[+/A-Za-z0-9]{27}="
)


def read_passwords(secret: str, data: bytes) -> str:
    """Returns one `user:hash` a line, from the data of the secret with this name. Raises InvalidArgument."""
    try:
        text = decode(data, "line")
    except ValueError:
        raise _refusal(secret, "it is not text") from None
    hashes: dict[str, str] = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if not line or line.startswith("#"):
            continue
        user, _, hashed = line.partition(":")
        if "$$" in hashed:
            raise _refusal(secret, f"line {number} has $$, as in a Compose label, in place of $")
        if not (_USER.fullmatch(user) and user.isprintable() and _HASH.fullmatch(hashed)):
            raise _refusal(secret, f"line {number} is not USER:HASH with a hash of bcrypt, MD5 or SHA-1")
        if user in hashes:
            raise _refusal(secret, f"line {number} repeats a user")
        if len(hashes) == USERS_MAX:
            raise _refusal(secret, f"it has more than {USERS_MAX} users")
        hashes[user] = hashed
    if not hashes:
        raise _refusal(secret, "it has no user")
    return "\n".join(f"{user}:{hashed}" for user, hashed in hashes.items())


def _refusal(secret: str, reason: str) -> InvalidArgument:
    """Builds the error that says why the secret with this name cannot be a route's password file."""
    return InvalidArgument(
        f'secret {secret} cannot be the password file of a route: {reason}. "htpasswd -nB USER" prints a line'
    )
