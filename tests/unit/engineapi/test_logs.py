"""Log streams of the Engine API: frames, details, ends and readers who vanish."""

import asyncio
import socket
from pathlib import Path

import aiohttp
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.engineapi.server import EngineAPI
from tests.builders import a_service, a_task
from tests.unit.control.fakes import make_fixture
from tests.unit.engineapi.api import FakeNode, an_api
from tests.unit.engineapi.logs import ScriptedLogs, a_line, frames, read


async def test_every_log_line_is_a_frame_with_its_stream_type() -> None:
    service = a_service("web")
    lines = [a_line("one"), a_line("two", pb.LOG_STREAM_STDERR, 1)]
    async with an_api(service, a_task(service)) as api:
        api.fixture.control.log_source = ScriptedLogs(
            pb.ServiceLogsResponse(lines=lines, warnings=["node n2 is away"])
        )

        kind, data = await read(api, "/services/web/logs?stdout=1&stderr=1&timestamps=1&details=1")

        ids = "com.docker.swarm.node.id=n1,com.docker.swarm.service.id=s1,com.docker.swarm.task.id=t1"
        assert kind == "application/vnd.docker.multiplexed-stream"
        assert frames(data) == [
            (1, f"2026-01-02T03:04:05.000000005Z {ids} one\n"),
            (2, f"2026-01-02T03:04:06.000000005Z {ids} two\n"),
            (3, "node n2 is away"),
        ]


async def test_a_terminals_log_has_no_frames() -> None:
    service = a_service("web")
    service.spec.task_template.container_spec.tty = True
    task = a_task(service)
    async with an_api(service, task) as api:
        line = a_line("one")
        line.has_carriage_return = True
        api.fixture.control.log_source = ScriptedLogs(pb.ServiceLogsResponse(lines=[line]))

        assert await read(api, f"/tasks/{task.id}/logs?stdout=1") == (
            "application/vnd.docker.raw-stream",
            b"one\r\n",
        )


async def test_a_terminal_log_reports_errors_that_occur_while_streaming() -> None:
    service = a_service("web")
    service.spec.task_template.container_spec.tty = True
    async with an_api(service, a_task(service)) as api:
        api.fixture.control.log_source = ScriptedLogs(
            pb.ServiceLogsResponse(lines=[a_line("one")], warnings=["node n2 is away"]),
            failure=FailedPrecondition("node n3 has no logs"),
        )

        _, data = await read(api, "/services/web/logs?stdout=1")

        assert (
            data == b"one\nError grabbing logs: node n2 is away\nError grabbing logs: node n3 has no logs\n"
        )


async def test_a_truncated_log_stream_is_an_error_for_the_client() -> None:
    service = a_service("web")
    async with an_api(service, a_task(service)) as api:
        output = pb.ServiceLogsResponse(lines=[a_line("one")])
        api.fixture.control.log_source = ScriptedLogs(output, failure=RuntimeError("a fault of the program"))

        with pytest.raises(aiohttp.ClientPayloadError):
            await read(api, "/services/web/logs?stdout=1")


@pytest.mark.parametrize(
    ("path", "status", "words"),
    [
        ("web/logs", 400, "Bad parameters: you must choose at least one stream"),
        ("web/logs?stdout=1&tail=-3", 400, "invalid value for tail"),
        ("web/logs?stdout=1&since=yesterday", 400, "invalid value for since"),
        ("db/logs?stdout=1", 404, "service db not found"),
    ],
)
async def test_an_invalid_log_request_is_refused(path: str, status: int, words: str) -> None:
    async with an_api(a_service("web")) as api:
        found = await api.send_request("GET", f"/services/{path}")

        assert found[0] == status
        assert found[1]["message"].startswith(words)


async def test_a_disconnected_reader_is_noticed_without_a_new_log_line(tmp_path: Path) -> None:
    fixture = make_fixture(a_service("web"))
    fixture.control.log_source = source = ScriptedLogs(pb.ServiceLogsResponse(lines=[a_line("one")]))
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(tmp_path / "s"))
    api = EngineAPI([listener], FakeNode(fixture))
    api.start()
    try:
        reader, writer = await asyncio.open_unix_connection(tmp_path / "s")
        writer.write(b"GET /services/web/logs?stdout=1&follow=1 HTTP/1.1\r\nHost: docker\r\n\r\n")
        await reader.readuntil(b"one\n")
        assert not source.closed.is_set()
        writer.close()

        await source.closed.wait()
    finally:
        await api.stop()
