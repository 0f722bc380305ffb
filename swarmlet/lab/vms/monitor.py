"""Commands to a running QEMU, in its protocol QMP. Blocking."""

import contextlib
import json
import socket
from pathlib import Path
from typing import Any, TextIO

from swarmlet.api.errors import FailedPrecondition, Unavailable

_TIMEOUT_SECONDS = 30.0


def execute(path: Path, command: str, arguments: dict[str, Any] | None = None) -> Any:
    """Runs a command at the monitor with this socket, and returns its result.

    Raises Unavailable when QEMU does not answer, and FailedPrecondition when it refuses.
    """
    try:
        with _connect(path) as stream:
            response = _request(stream, {"execute": command, "arguments": arguments or {}})
    except (OSError, ValueError) as error:
        raise Unavailable(f"QEMU does not answer at {path}: {error}") from error
    if "error" in response:
        raise FailedPrecondition(f"QEMU refused {command}: {response['error']['desc']}")
    return response["return"]


def _connect(path: Path) -> TextIO:
    """Connects, and tries once more if QEMU drops the connection before any command was sent."""
    with contextlib.suppress(ConnectionResetError, BrokenPipeError):
        return _negotiate(path)
    return _negotiate(path)


def _negotiate(path: Path) -> TextIO:
    """Connects to the QMP socket, completes the handshake, and returns the stream."""
    # The stream keeps the connection open.
    with socket.socket(socket.AF_UNIX) as connection, contextlib.ExitStack() as on_failure:
        connection.settimeout(_TIMEOUT_SECONDS)
        connection.connect(str(path))
        stream = on_failure.enter_context(connection.makefile("rw"))
        # Until its greeting, QEMU may still be ending the session of the client before.
        stream.readline()
        _request(stream, {"execute": "qmp_capabilities"})
        on_failure.pop_all()
        return stream


def _request(stream: TextIO, request: dict[str, Any]) -> Any:
    print(json.dumps(request), file=stream, flush=True)
    # Events come between the responses.
    while line := stream.readline():
        if (message := json.loads(line)).keys() & {"return", "error"}:
            return message
    raise ConnectionResetError("it has closed the connection")
