"""A scripted log source, and functions that read and decode log responses."""

import asyncio
import struct
from collections.abc import AsyncGenerator

from swarmlet.api import pb
from swarmlet.control.streams.logs import LogSubject
from tests.unit.engineapi.api import Api


class ScriptedLogs:
    """Sends these responses, then keeps followers waiting. `closed` is set when nobody reads any more."""

    def __init__(self, *responses: pb.ServiceLogsResponse, failure: Exception | None = None) -> None:
        self._responses = responses
        self._failure = failure
        self.closed = asyncio.Event()

    async def service_logs(
        self, subject: LogSubject, options: pb.LogOptions
    ) -> AsyncGenerator[pb.ServiceLogsResponse]:
        try:
            for response in self._responses:
                yield response
            if self._failure is not None:
                raise self._failure
            if options.follow:
                await asyncio.Event().wait()
        finally:
            self.closed.set()


def a_line(text: str, stream: pb.LogStream.ValueType = pb.LOG_STREAM_STDOUT, second: int = 0) -> pb.LogLine:
    line = pb.LogLine(task_id="t1", node_id="n1", service_id="s1", stream=stream, data=text.encode())
    line.timestamp.seconds, line.timestamp.nanos = 1_767_323_045 + second, 5
    return line


def frames(data: bytes) -> list[tuple[int, str]]:
    found = []
    while data:
        stream, length = struct.unpack(">BxxxL", data[:8])
        found.append((stream, data[8 : 8 + length].decode()))
        data = data[8 + length :]
    return found


async def read(api: Api, path: str) -> tuple[str, bytes]:
    async with api.client.get(path) as response:
        assert response.status == 200
        return response.headers["Content-Type"], await response.read()
