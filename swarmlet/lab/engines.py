"""The engines of a lab: whether one answers, a client for it, and loading images. Blocking.

The `docker` package is imported only when it is needed: the first process of every host uses this module.
"""

import http.client
import json
import socket
from contextlib import AbstractContextManager
from pathlib import Path

lazy from docker import APIClient
lazy from docker.utils import parse_repository_tag

from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.util.directory_lock import locked
lazy from swarmlet.runtime.docker.api.client import Client, raise_for_message

TIMEOUT_SECONDS = 120.0
_PING_SECONDS = 2.0
_LOADED_FILE = "images.json"


def client(url: str) -> AbstractContextManager[APIClient]:
    """Returns a client of the engine, for a `with` block.

    Raises Unavailable when the engine does not answer, and FailedPrecondition when it refuses.
    """
    return Client(url, None, TIMEOUT_SECONDS).operation()


def engine_responds(path: str | Path) -> bool:
    """Whether a Docker Engine at a unix socket answers this user."""
    connection = http.client.HTTPConnection("engine")
    with socket.socket(socket.AF_UNIX) as connection.sock:
        connection.sock.settimeout(_PING_SECONDS)
        try:
            connection.sock.connect(str(path))
            connection.request("GET", "/_ping")
            with connection.getresponse() as response:
                # A daemon of ours answers Docker's clients too.
                return response.status == 200 and not response.getheader("Server", "").startswith("Swarmlet/")
        except OSError, http.client.HTTPException:
            return False


def load_missing(socket_path: str | Path, directory: Path, host: Path) -> list[str]:
    """Loads into the engine the images of `directory` that it does not have yet (see `images.keep`).

    Loaded and refused images are recorded in the directory `host`. Returns the errors, one line per image.
    """
    loaded_file = host / _LOADED_FILE
    errors = []
    with locked(host):
        loaded = set(json.loads(loaded_file.read_text())) if loaded_file.exists() else set()
        for file in sorted(directory.glob("*.tar"), key=lambda archive: int(archive.stem)):
            if file.name in loaded:
                continue
            try:
                load(socket_path, file, file.with_suffix(".name").read_text())
            except FailedPrecondition as error:
                # Not retried: it would fail every later load too.
                errors.append(f"{file} was not loaded: {error}")
            except (OSError, SwarmletError) as error:
                errors.append(f"{file} was not loaded: {error}")
                continue
            loaded.add(file.name)
            fresh = loaded_file.with_suffix(".new")
            fresh.write_text(json.dumps(sorted(loaded)))
            fresh.replace(loaded_file)
    return errors


def load(socket_path: str | Path, file: Path, name: str) -> None:
    """Loads an image from a file into the engine.

    `name` is empty for what `docker save` wrote. Raises like `client`, or OSError.
    """
    with file.open("rb") as body, client(f"unix://{socket_path}") as api:
        if name:
            repository, tag = parse_repository_tag(name)
            output = api.import_image(body, repository, tag or "latest")
            messages = map(json.loads, output.splitlines())
        else:
            messages = api.load_image(body, quiet=True)  # type: ignore[no-untyped-call]
        for message in messages:
            raise_for_message(message)
