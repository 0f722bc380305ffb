"""The credentials of `docker login` for an image's registry.

The `docker` package finds them, and runs credential helpers.
"""

import json
import os
import warnings
from pathlib import Path
from typing import Any

from swarmlet.api.errors import FailedPrecondition
from swarmlet.registry import credentials
from swarmlet.registry.reference import HUB, ImageReference

_ENVIRONMENT = "DOCKER_AUTH_CONFIG"


def login_for(image: str) -> bytes:
    """Returns the user's `docker login` for the image's registry as X-Registry-Auth; empty if none.

    Raises FailedPrecondition when the configuration or its helper cannot be read.
    """
    try:
        registry = ImageReference.parse(image).host
    except ValueError:
        registry = HUB
    path = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker", "config.json")
    source = f"the variable {_ENVIRONMENT}"
    try:
        if login := _resolve(os.environ.get(_ENVIRONMENT) or "{}", registry):
            return login
        source = str(path)
        return _resolve(path.read_text(encoding="utf-8-sig"), registry)
    except FileNotFoundError:
        return b""
    except OSError, ValueError, TypeError, AttributeError, KeyError:
        # The package does not check the form of what it reads, and its errors may show a part of it.
        raise FailedPrecondition(f"cannot read the registry credentials in {source}") from None


def _resolve(configuration: str, registry: str) -> bytes:
    """Returns the registry's login as X-Registry-Auth, from Docker's JSON config or its credential helper."""
    # Imported here, since that takes longer than most commands.
    from docker import auth, errors

    config = auth.AuthConfig(
        {key: value for key, value in json.loads(configuration).items() if value is not None}
    )
    try:
        # It warns of a missing helper before it raises the same.
        with warnings.catch_warnings(action="ignore"):
            entry = config.resolve_authconfig(registry) or {}
    except errors.DockerException as error:
        reason = " ".join(str(error.__cause__).split())
        raise FailedPrecondition(f"cannot get the credentials for {registry}: {reason}") from None
    login: dict[str, Any] = {key.lower(): value for key, value in entry.items()}
    if login.get("identitytoken"):
        login = {"identitytoken": login["identitytoken"]}
    elif pair := login.pop("auth", ""):
        username, password = auth.decode_auth(pair)
        login |= {"username": username, "password": password.rstrip("\0")}
    return credentials.encode(login | {"serveraddress": auth.INDEX_URL if registry == HUB else registry})
