"""Reads the last log lines of a failed task, for the error of a command that has waited for its service."""

from __future__ import annotations

from functools import partial

from swarmlet.api import pb
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.terminal import one_line

LINES = 10
LINE_BYTES_MAX = 500
TIMEOUT_SECONDS = 5


def last_lines(client: Client, task: pb.Task) -> list[str]:
    """Returns the end of the task's log below a heading; nothing if the log is empty or cannot be read."""
    options = pb.LogOptions(stdout=True, stderr=True, tail=LINES)
    read = partial(client.control.ServiceLogs, timeout=TIMEOUT_SECONDS)
    try:
        responses = client.stream(read, lambda: pb.ServiceLogsRequest(reference=task.id, options=options))
        lines = [line.data[:LINE_BYTES_MAX] for response in responses for line in response.lines]
    except CliError:
        return []
    if not lines:
        return []
    quoted = (f"  | {one_line(line.decode(errors='replace').rstrip())}" for line in lines)
    return [f"`swarmlet service logs {task.service_name}` ends with:", *quoted]
