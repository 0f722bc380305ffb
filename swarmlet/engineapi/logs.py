"""`/services/{id}/logs` and `/tasks/{id}/logs`: lines in frames that name their stream."""

import re
import struct
from collections.abc import Iterable
from datetime import UTC, datetime
from urllib.parse import quote_plus

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, SwarmletError
from swarmlet.control.serving.frontend import followed_logs
from swarmlet.engineapi.daemon_interface import control_of
from swarmlet.engineapi.params import flag, moment_ns
from swarmlet.engineapi.versions import version_of

RAW = "application/vnd.docker.raw-stream"
MULTIPLEXED = "application/vnd.docker.multiplexed-stream"
_STDOUT, _STDERR, _ERROR = 1, 2, 3
_FRAME_HEAD = struct.Struct(">BxxxL")
_LABEL = "com.docker.swarm."


async def service_logs(request: web.Request) -> web.StreamResponse:
    options = _options(request)
    query = pb.GetServiceRequest(reference=request.match_info["id"])
    service = (await control_of(request).get_service(query)).service
    return await _stream_logs(request, service.id, options, service.spec.task_template)


async def task_logs(request: web.Request) -> web.StreamResponse:
    options = _options(request)
    query = pb.GetTaskRequest(reference=request.match_info["id"])
    task = (await control_of(request).get_task(query)).task
    return await _stream_logs(request, task.id, options, task.spec)


def _options(request: web.Request) -> pb.LogOptions:
    """Parses the log options in the query. Raises InvalidArgument."""
    options = pb.LogOptions(
        follow=flag(request, "follow"),
        stdout=flag(request, "stdout"),
        stderr=flag(request, "stderr"),
        details=flag(request, "details"),
        tail=-1,
    )
    if not options.stdout and not options.stderr:
        raise InvalidArgument("Bad parameters: you must choose at least one stream")
    tail = request.query.get("tail", "")
    if tail not in ("", "all"):
        if not re.fullmatch(r"[0-9]{1,18}", tail):
            raise InvalidArgument(f'invalid value for tail: {tail}: expected a number or "all"')
        options.tail = int(tail)
    if since_ns := moment_ns(request, "since"):
        options.since.FromNanoseconds(since_ns)
    return options


async def _stream_logs(
    request: web.Request, reference: str, options: pb.LogOptions, task: pb.TaskSpec
) -> web.StreamResponse:
    """Streams the logs of a service or task in Docker's format, followed by any warnings."""
    is_framed = not task.container_spec.tty
    is_multiplexed_type = is_framed and version_of(request) >= (1, 42)
    output = web.StreamResponse(headers={"Content-Type": MULTIPLEXED if is_multiplexed_type else RAW})
    # At once, since the first line of a log that is followed may take long.
    await output.prepare(request)
    has_time = flag(request, "timestamps")
    warnings: dict[str, None] = {}
    try:
        query = pb.ServiceLogsRequest(reference=reference, options=options)
        async for response in followed_logs(lambda: control_of(request), query):
            warnings.update(dict.fromkeys(response.warnings))
            written = (
                _format_line(line, has_time=has_time, has_details=options.details) for line in response.lines
            )
            streams = (_STDERR if line.stream == pb.LOG_STREAM_STDERR else _STDOUT for line in response.lines)
            if response.lines:
                await output.write(_joined(zip(streams, written, strict=True), is_framed=is_framed))
    except SwarmletError as error:
        warnings[error.message] = None
    if warnings and is_framed:
        text = "\n".join(warnings)
        await output.write(_joined([(_ERROR, text.encode())], is_framed=True))
    elif warnings:
        # A terminal's log has no frames: as Docker does, say it after the lines.
        await output.write("".join(f"Error grabbing logs: {text}\n" for text in warnings).encode())
    await output.write_eof()
    return output


def _format_line(line: pb.LogLine, *, has_time: bool, has_details: bool) -> bytes:
    head = ""
    if has_time:
        at = datetime.fromtimestamp(line.timestamp.seconds, UTC)
        head = f"{at:%Y-%m-%dT%H:%M:%S}.{line.timestamp.nanos:09d}Z "
    if has_details:
        details = {
            **line.details,
            f"{_LABEL}node.id": line.node_id,
            f"{_LABEL}service.id": line.service_id,
            f"{_LABEL}task.id": line.task_id,
        }
        pairs = sorted(f"{quote_plus(key)}={quote_plus(value)}" for key, value in details.items())
        head += ",".join(pairs) + " "
    return head.encode() + line.data + (b"\r\n" if line.has_carriage_return else b"\n")


def _joined(lines: Iterable[tuple[int, bytes]], *, is_framed: bool) -> bytes:
    """Joins log lines. If framed, each gets its own frame: clients format a frame as one line."""
    return b"".join(
        _FRAME_HEAD.pack(stream, len(text)) + text if is_framed else text for stream, text in lines
    )


ROUTES = (("GET", "/services/{id}/logs", service_logs), ("GET", "/tasks/{id}/logs", task_logs))
