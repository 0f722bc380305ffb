"""Names in the swarm for objects whose names only Compose accepts."""

import hashlib
import re

from swarmlet.control.validation.service_spec import NAME_LENGTH_MAX

_HASH_LENGTH = 6


def object_name(name: str) -> str:
    """The name itself if a config may have it; else a similar one, with a hash that keeps it unique."""
    return _valid(name, re.sub(r"[^a-zA-Z0-9._-]", "-", name))


def dns_name(name: str) -> str:
    """Returns a valid name for a service or network, as `object_name` does for a config."""
    return _valid(name, re.sub(r"[^a-zA-Z0-9_-]", "-", name))


def service_name(stack: str, key: str) -> str:
    """The name in the swarm of a project's service."""
    return dns_name(f"{stack}_{key}")


def _valid(name: str, cleaned: str) -> str:
    """Returns the name if it is valid; else `cleaned`, shortened and with a hash of the name appended."""
    if cleaned == name and len(name) <= NAME_LENGTH_MAX and name[0].isalnum() and name[-1].isalnum():
        return name
    digest = hashlib.sha256(name.encode(errors="surrogateescape")).hexdigest()[:_HASH_LENGTH]
    return f"{cleaned.lstrip('._-')[: NAME_LENGTH_MAX - _HASH_LENGTH - 1]}-{digest}"
