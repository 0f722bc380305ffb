"""Commands to a running QEMU, in its protocol QMP. Blocking."""

from __future__ import annotations

import json
import socket
from pathlib import Path
from typing import Any

from swarmlet.api.errors import FailedPrecondition, Unavailable

_TIMEOUT_SECONDS = 30.0


def execute(path: Path, command: str, arguments: dict[str, Any] | None = None) -> Any:
    """Runs a command at the monitor with this socket, and returns its result.

    Raises Unavailable when QEMU does not answer, and FailedPrecondition when it refuses.
    """
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_TIMEOUT_SECONDS)
            connection.connect(str(path))
            with connection.makefile("rw") as stream:
                # The greeting and events come between the responses.
                responses = (each for each in map(json.loads, stream) if each.keys() & {"return", "error"})
                for request in (
                    {"execute": "qmp_capabilities"},
                    {"execute": command, "arguments": arguments or {}},
                ):
                    print(json.dumps(request), file=stream, flush=True)
                    response = next(responses)
    except (OSError, ValueError, StopIteration) as error:
        raise Unavailable(f"QEMU does not answer at {path}: {str(error) or 'it has ended'}") from error
    if "error" in response:
        raise FailedPrecondition(f"QEMU refused {command}: {response['error']['desc']}")
    return response["return"]
