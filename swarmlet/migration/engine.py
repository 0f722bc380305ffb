"""The Docker Engine of a host, and root's shell there, through ssh.

Secrets pass through here, so output is read from pipes: `session.run` would keep it in a temporary file.
"""

import http.client
import json
import shlex
import subprocess
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from http import HTTPStatus
from io import BytesIO
from typing import IO, Any

from swarmlet.client.errors import CliError
from swarmlet.client.remote import session
from swarmlet.provision.host import Host

type Json = dict[str, Any]

_DIAL = "timeout 300 docker system dial-stdio"
_START = "swarmlet:output"
"""Marks the end of what the user's shell prints when it starts."""


class EngineError(CliError):
    """The engine answered with an error."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(f"Docker answers: {message}")
        self.status = status


class EngineClient(ABC):
    """A client of the Engine API, over the transport of a subclass. All methods raise CliError."""

    @abstractmethod
    def _response(self, method: str, path: str, data: bytes) -> AbstractContextManager[IO[bytes]]:
        """Sends a request, and yields the response's body. Raises EngineError for an error status."""

    def request(self, method: str, path: str, body: Json | bytes = b"") -> Any:
        """Sends a request, and returns the response's JSON; of a stream of progress messages, the last."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        with self._response(method, path, data) as response:
            return _last_json(response.read())

    def get(self, path: str) -> Any:
        return self.request("GET", path)


class Engine(EngineClient):
    """The engine of a host with a root login. Its shell may print text before a response."""

    def __init__(self, host: Host) -> None:
        self.host = host

    def delete(self, path: str) -> None:
        """Removes an object, unless it is gone already."""
        try:
            self.request("DELETE", path)
        except EngineError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise

    def update(self, kind: str, current: Json, spec: Json) -> None:
        """Replaces the spec of one of the "nodes" or "services"."""
        self.request("POST", f"/{kind}/{current['ID']}/update?version={current['Version']['Index']}", spec)

    def shell(self, script: str, stdin: bytes = b"") -> bytes:
        """Runs a script as root, and returns its output."""
        command = shlex.join(["sh", "-ec", f"echo {_START}; {script}"])
        return self._run(command, stdin, closes_input=True).partition(f"{_START}\n".encode())[2]

    def read_file(self, path: str) -> Any:
        """Returns the JSON in a file; None if there is no such file."""
        path = shlex.quote(path)
        return json.loads(self.shell(f"[ ! -e {path} ] || cat {path}") or "null")

    def write_file(self, path: str, content: Json) -> None:
        """Replaces a file atomically, with JSON that only root can read."""
        data = json.dumps(content).encode()
        # A connection that breaks looks like the end of the input.
        script = f"""umask 077; new={path}.new; trap 'rm -f $new' EXIT
            cat >$new; [ $(wc -c <$new) = {len(data)} ]; sync $new; mv $new {path}; sync $(dirname {path})"""
        self.shell(script, data)

    def remove_files(self, *paths: str) -> None:
        self.shell(shlex.join(["rm", "-f", *paths]))

    @contextmanager
    def _response(self, method: str, path: str, data: bytes) -> Iterator[IO[bytes]]:
        connection = http.client.HTTPConnection("docker")
        connection.sock = _Pipe(partial(self._run, _DIAL, closes_input=False))
        try:
            connection.request(
                method, path, data, {"Content-Type": "application/json", "Connection": "close"}
            )
            response = connection.getresponse()
            content = response.read()
            if response.status >= HTTPStatus.BAD_REQUEST:
                message = (_last_json(content) or {}).get("message", f"status {response.status}")
                raise EngineError(message, response.status)
            yield BytesIO(content)
        except ValueError, http.client.HTTPException:
            raise CliError(f"the Docker Engine of {self.host} gave no valid response to {path}") from None

    def _run(self, command: str, stdin: bytes, *, closes_input: bool) -> bytes:
        """Runs a command as root on the host, and returns its output.

        The engine cancels a request when its input ends, so that stays open unless `closes_input`.
        """
        session.share(self.host.destination)
        # A new shared connection would keep the pipes open.
        words = self.host.destination.command("-oControlMaster=no", run=self.host.as_root(command))
        with tempfile.TemporaryFile() as errors:
            pipe = subprocess.PIPE
            with (
                suppress(BrokenPipeError),
                subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=errors) as ssh,
            ):
                assert ssh.stdin is not None and ssh.stdout is not None
                ssh.stdin.write(stdin)
                ssh.stdin.flush()
                if closes_input:
                    ssh.stdin.close()
                output = ssh.stdout.read()
            if ssh.returncode != 0:
                raise CliError(session.text_of(errors) or f"exit status {ssh.returncode} on {self.host}")
        return output


class _Pipe:
    """The socket of one HTTP request. `exchange` sends the whole request, and returns all output."""

    def __init__(self, exchange: Callable[[bytes], bytes]) -> None:
        self._exchange = exchange
        self._request = bytearray()
        self.sendall = self._request.extend

    def makefile(self, _mode: str) -> IO[bytes]:
        output = self._exchange(bytes(self._request))
        # The user's shell may print text first.
        return BytesIO(output[output.find(b"HTTP/1.") :])

    def close(self) -> None:
        """Does nothing: the command has ended."""


def _last_json(content: bytes) -> Any:
    return json.loads(content.strip().rpartition(b"\n")[2] or "null")
