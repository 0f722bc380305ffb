"""The Docker Engine on which Compose ran a project, reached as Docker's client reaches it.

Data is read as `docker cp` reads it, from a container that mounts it read-only and never starts. So the
server needs no program, no image and no root login.
"""

import http.client
import json
import os
import secrets
import signal
import socket
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http import HTTPStatus
from pathlib import PurePosixPath
from typing import Any
from urllib.parse import urlencode

from swarmlet.client.client import Address
from swarmlet.client.errors import CliError
from swarmlet.client.remote import session
from swarmlet.migration.engine import EngineClient, EngineError, Json
from swarmlet.rules.data.volumes import is_path

MOUNT_POINT = "data"
"""The first name in each archive."""
_IMAGE = "swarmlet-import:empty"
_LABEL = "io.swarmlet.import"
"""The label of the temporary containers and volumes. Its value is the project's name."""


class OldServer(EngineClient):
    """A client that reads data from the old server's engine.

    A source is a volume's name or an absolute path. All methods raise CliError.
    """

    def __init__(self, address: str, project: str) -> None:
        self._label = f"{_LABEL}={project}"
        self._labels = {_LABEL: project}
        self._ssh = session.parse(address) if address.startswith("ssh://") else None
        self._socket = "" if self._ssh else Address.parse(address).path
        self._connections: list[socket.socket] = []

    def __str__(self) -> str:
        return str(self._ssh or self._socket)

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Makes the empty image that reading needs. Afterwards removes what imports have made there."""
        self.request("POST", f"/images/create?fromSrc=-&repo={_IMAGE}", bytes(tarfile.RECORDSIZE))
        try:
            yield
        finally:
            # The next import tries again.
            with suppress(CliError):
                self._clean_up()

    def containers(self) -> list[Json]:
        """Lists all containers, stopped ones too, except the import's temporary ones."""
        entries: list[Json] = self.get("/containers/json?all=1")
        return [container for container in entries if _LABEL not in (container["Labels"] or {})]

    def last_start(self, container: Json) -> str:
        return str(self.get(f"/containers/{container['Id']}/json")["State"]["StartedAt"])

    def volumes(self) -> dict[str, Json]:
        return {volume["Name"]: volume for volume in self.get("/volumes")["Volumes"] or ()}

    def create_marker(self) -> str:
        """Makes an empty volume whose name no other engine has, and returns the name."""
        name = secrets.token_hex(32)
        self.request("POST", "/volumes/create", {"Name": name, "Labels": self._labels})
        return name

    def first_entries(self, source: str) -> list[tarfile.TarInfo]:
        """Returns the source's own entry, and the first one in it, if any. Empty for a missing path."""
        try:
            with self.archive(source) as stream, tarfile.open(fileobj=stream, mode="r|") as archive:
                return list(filter(None, [archive.next(), archive.next()]))
        except EngineError as error:
            if "bind source path does not exist" in str(error):
                return []
            raise

    def read_file(self, path: str) -> bytes | None:
        """Returns the content of a file on the server; None unless it is a file that the engine can mount."""
        with suppress(EngineError), self.archive(path) as stream:
            with tarfile.open(fileobj=stream, mode="r|") as archive:
                member = archive.next()
                file = archive.extractfile(member) if member is not None and member.isreg() else None
                return None if file is None else file.read()
        return None

    @contextmanager
    def archive(self, source: str, part: str = "") -> Iterator[Any]:
        """Yields the source, or a path in it, as a tar stream. The engine would create a missing volume."""
        mount: Json = {"Type": "bind", "Source": source, "Target": f"/{MOUNT_POINT}", "ReadOnly": True}
        if not is_path(source):
            mount |= {"Type": "volume", "VolumeOptions": {"NoCopy": True}}
        host_config = {"Mounts": [mount], "NetworkMode": "none"}
        config = {"Image": _IMAGE, "Cmd": ["none"], "Labels": self._labels, "HostConfig": host_config}
        container = self.request("POST", "/containers/create", config)["Id"]
        query = urlencode({"path": os.fsencode(PurePosixPath("/", MOUNT_POINT, part))})
        with self._response("GET", f"/containers/{container}/archive?{query}") as response:
            yield response

    def _clean_up(self) -> None:
        """Closes the connections, and removes the import's temporary containers, volumes and image."""
        # A failed copy leaves its archive half read, and the engine locks the container meanwhile.
        for connection in self._connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        query = urlencode({"all": 1, "filters": json.dumps({"label": [self._label]})})
        for container in self.get(f"/containers/json?{query}"):
            self.request("DELETE", f"/containers/{container['Id']}")
        for name, volume in self.volumes().items():
            if volume["Labels"] == self._labels:
                self.request("DELETE", f"/volumes/{name}")
        self.request("DELETE", f"/images/{_IMAGE}")

    @contextmanager
    def _response(self, method: str, path: str, data: bytes = b"") -> Iterator[http.client.HTTPResponse]:
        with tempfile.TemporaryFile() as ssh_errors:
            try:
                with ExitStack() as stack:
                    connection = http.client.HTTPConnection("docker")
                    connection.sock = self._connect(stack, ssh_errors.fileno())
                    self._connections.append(connection.sock)
                    connection.request(method, path, data, {"Content-Type": "application/json"})
                    response = stack.enter_context(connection.getresponse())
                    if response.status >= HTTPStatus.BAD_REQUEST:
                        raise EngineError(json.loads(response.read())["message"], response.status)
                    yield response
            except (OSError, ValueError, http.client.HTTPException, tarfile.TarError) as error:
                reason = session.text_of(ssh_errors) or error
                raise CliError(f"cannot read from the Docker Engine of {self}: {reason}") from None

    def _connect(self, stack: ExitStack, errors: int) -> socket.socket:
        """Returns a socket to the engine, local or through ssh, which `stack` closes."""
        if self._ssh is None:
            connection = stack.enter_context(socket.socket(socket.AF_UNIX))
            connection.connect(self._socket)
            return connection
        session.share(self._ssh)
        host = f"--host unix://{self._ssh.socket} " if self._ssh.socket else ""
        ours, pid = self._ssh.open(f"docker {host}system dial-stdio", errors)
        stack.callback(os.waitpid, pid, 0)
        stack.callback(os.kill, pid, signal.SIGTERM)
        return stack.enter_context(socket.socket(fileno=ours.detach()))
