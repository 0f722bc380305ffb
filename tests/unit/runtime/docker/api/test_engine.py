"""The Docker Engine client against engines that are old, new, slow, failing or inaccessible."""

import asyncio
import gc
import json
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import psutil
import pytest

from swarmlet.api import pb
from swarmlet.runtime.base import LogRecord, TaskFailed
from swarmlet.runtime.docker.api import connection as docker_connection
from swarmlet.runtime.docker.api import engine as docker_engine
from swarmlet.runtime.docker.api.connection import (
    EngineRefused,
    EngineUnavailable,
    EngineUnusable,
    agreed_version,
)
from swarmlet.runtime.docker.api.engine import CALLS_MAX
from swarmlet.runtime.docker.api.logs import LINE_BYTES_MAX, PART_BYTES
from swarmlet.runtime.docker.execution import run_command
from swarmlet.runtime.docker.images import pulls as docker_images
from swarmlet.runtime.docker.runtime import DockerRuntime
from swarmlet.runtime.engine_address import engine_url
from tests.mockengine import MockEngine, Request, mock_engine
from tests.unit.runtime.builders import RESOURCES, make_task, no_progress

TIME = b"2026-11-03T10:00:00.123456789Z "

TASK_LABELS = {"com.docker.swarm.task.id": "task1", "com.docker.swarm.task.name": "web.1.task1"}


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[MockEngine]:
    state = {"Status": "running", "Running": True, "Pid": 1, "ExitCode": 0}
    container = {"Id": "c1", "State": state, "Names": ["/web.1.task1"], "Labels": TASK_LABELS}
    with mock_engine(tmp_path / "d.sock") as engine:
        engine.answers["GET /containers/c1/json"] = lambda request: request.say(200, container)
        yield engine


@pytest.fixture
async def runtime(engine: MockEngine) -> AsyncIterator[DockerRuntime]:
    runtime = DockerRuntime(engine.url, owner="node1", hostname="host1")
    yield runtime
    engine.closing.set()
    await runtime.close()


@pytest.mark.parametrize(
    ("oldest", "newest", "agreed"),
    [
        ((1, 12), (1, 41), "1.41"),
        ((1, 24), (1, 47), "1.47"),
        ((1, 44), (1, 52), "1.51"),
        ((1, 60), (1, 70), "1.60"),
    ],
    ids=["20.10", "27", "29.0", "one of the future"],
)
async def test_negotiated_api_version_is_one_that_both_sides_support(
    engine: MockEngine, runtime: DockerRuntime, oldest: tuple[int, int], newest: tuple[int, int], agreed: str
) -> None:
    engine.oldest, engine.newest = oldest, newest

    description = await runtime.describe()

    assert description.engine.engine_version == "20.10.24"
    assert {f"GET /v{agreed}/info", f"GET /v{agreed}/plugins"} <= {*engine.asked}


async def test_too_old_engine_is_refused_with_the_required_api_version(engine: MockEngine) -> None:
    engine.newest = (1, 40)

    with pytest.raises(EngineUnusable, match=r"speaks API 1\.40; 1\.41 or newer is required: install"):
        await agreed_version(engine.url)


async def test_the_api_version_is_renegotiated_after_the_engine_is_replaced(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    engine.newest = (1, 47)
    await runtime.describe()

    engine.oldest, engine.newest = (1, 24), (1, 43)
    await runtime.describe()

    assert "GET /v1.43/info" in engine.asked


async def test_permission_error_on_the_socket_is_not_reported_as_a_missing_engine(
    engine: MockEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refused(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    # Root may open them all.
    monkeypatch.setattr(asyncio.get_running_loop(), "create_unix_connection", refused)

    with pytest.raises(EngineUnusable, match="permission denied on its socket; run the"):
        await agreed_version(engine.url)


async def test_other_http_server_is_reported_as_not_a_docker_engine(engine: MockEngine) -> None:
    engine.answers["GET /version"] = lambda request: request.say(200, b"<html>hello</html>")

    with pytest.raises(EngineUnusable, match="is not a Docker Engine"):
        await agreed_version(engine.url)


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("", "unix:///var/run/docker.sock"),
        ("unix:/run/docker.sock", "unix:///run/docker.sock"),
        ("127.0.0.1:2375", "tcp://127.0.0.1:2375"),
        ("http://engine:2375", "http://engine:2375"),
    ],
)
def test_a_short_engine_address_is_expanded_to_a_url(
    given: str, meant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("DOCKER_HOST", raising=False)

    assert engine_url(given) == meant


@pytest.mark.parametrize("url", ["ssh://me@engine", "fd://", "tcp://engine", "tcp://engine:first"])
async def test_an_unusable_engine_address_is_named_in_the_error(url: str) -> None:
    with pytest.raises(EngineUnusable, match=f"invalid engine address {url}: expected unix:///PATH or"):
        await agreed_version(url)


async def test_status_503_is_reported_as_unavailable_with_the_engines_message(engine: MockEngine) -> None:
    engine.answers["GET /version"] = lambda request: request.refuse(503, "starting up")

    with pytest.raises(EngineUnavailable, match="starting up"):
        await agreed_version(engine.url)


@pytest.mark.integration
async def test_a_slow_response_is_not_reported_as_a_dead_engine(
    engine: MockEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(docker_connection, "REQUEST_TIMEOUT_SECONDS", 1.0)
    engine.answers["GET /version"] = lambda request: request.hang()

    with pytest.raises(EngineUnavailable, match="did not answer within 1 s"):
        await agreed_version(engine.url)


async def test_plugins_that_users_installed_count_as_drivers(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    def plugin(name: str, interface: str, enabled: bool = True) -> dict[str, object]:
        return {"Name": name, "Enabled": enabled, "Config": {"Interface": {"Types": [interface]}}}

    plugins = [
        plugin("loki:latest", "docker.logdriver/1.0"),
        plugin("vieux/sshfs:latest", "docker.volumedriver/1.0"),
        plugin("weave:latest", "docker.networkdriver/1.0"),
        plugin("asleep:latest", "docker.logdriver/1.0", enabled=False),
    ]
    engine.answers["GET /plugins"] = lambda request: request.say(200, plugins)

    description = await runtime.describe()

    assert {(each.type, each.name) for each in description.engine.plugins} == {
        *{("Log", "json-file"), ("Log", "loki:latest")},
        *{("Network", "bridge"), ("Network", "weave:latest")},
        *{("Volume", "local"), ("Volume", "vieux/sshfs:latest")},
    }


async def test_image_pulls_do_not_block_other_engine_calls(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    pulling = threading.Semaphore(0)

    def pull(request: Request) -> None:
        pulling.release()
        request.hang()

    engine.answers["POST /images/create"] = pull
    pulls = [
        asyncio.create_task(runtime.engine.pull(f"registry/large:{number}", b""))
        for number in range(2 * CALLS_MAX)
    ]
    for _ in pulls:
        await asyncio.to_thread(pulling.acquire)

    async with asyncio.timeout(10):
        await runtime.describe()

    engine.closing.set()
    await asyncio.gather(*pulls, return_exceptions=True)


async def test_cancelling_a_pull_also_cancels_it_in_the_engine(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    begun, gone = threading.Event(), threading.Event()

    def pull(request: Request) -> None:
        begun.set()
        if not request.connection.recv(1):
            gone.set()

    engine.answers["POST /images/create"] = pull
    pulling = asyncio.create_task(runtime.engine.pull("registry/large:1", b""))
    assert await asyncio.to_thread(begun.wait, 20)

    pulling.cancel()

    assert await asyncio.to_thread(gone.wait, 20)


async def test_docker_configuration_of_the_daemons_user_does_not_matter(
    engine: MockEngine, runtime: DockerRuntime, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "config.json").write_text('{"auths": {"registry": {"auth": ""}}}')
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")

    assert (await runtime.describe()).engine.engine_version == "20.10.24"


async def test_engine_that_dies_during_a_pull_is_reported_as_unavailable(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    engine.answers["POST /images/create"] = lambda r: r.stream(b'{"status": "Pul', is_whole=False)

    with pytest.raises(EngineUnavailable, match="Cannot connect to the Docker daemon"):
        await runtime.engine.pull("registry/large:1", b"")


@pytest.mark.integration
async def test_a_pull_may_take_long_but_not_stall(
    engine: MockEngine, runtime: DockerRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(docker_engine, "LONG_CALL_TIMEOUT_SECONDS", 1.0)
    output: list[bytes] = []

    def pull(request: Request) -> None:
        request.send_response(200)
        request.send_header("Transfer-Encoding", "chunked")
        request.end_headers()
        for _ in range(4):
            output.append(b'{"status": "Downloading"}\r\n')
            request.wfile.write(b"%x\r\n%s\r\n" % (len(output[-1]), output[-1]))
            engine.closing.wait(0.4)
        request.hang()

    engine.answers["POST /images/create"] = pull

    async with asyncio.timeout(10):
        with pytest.raises(EngineUnavailable, match="did not answer within 1 s"):
            await runtime.engine.pull("registry/large:1", b"")
    assert len(output) == 4


@pytest.mark.integration
async def test_a_newer_image_is_awaited_while_its_pull_progresses_but_not_when_it_stalls(
    engine: MockEngine, runtime: DockerRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(docker_images, "RESPONSE_TIMEOUT_SECONDS", 2.0)
    monkeypatch.setattr(docker_images, "STALL_TIMEOUT_SECONDS", 2.0)
    sent: list[bytes] = []

    def pull(request: Request) -> None:
        request.send_response(200)
        request.send_header("Transfer-Encoding", "chunked")
        request.end_headers()
        while not engine.closing.is_set():
            sent.append(b'{"id": "a", "progress": "%d"}\r\n' % min(len(sent), 6))
            request.wfile.write(b"%x\r\n%s\r\n" % (len(sent[-1]), sent[-1]))
            engine.closing.wait(0.5)

    engine.answers["GET /images/demo:1/json"] = lambda request: request.say(200, {"Id": "sha256:1"})
    engine.answers["POST /images/create"] = pull

    async with asyncio.timeout(30):
        await runtime.images.provide("demo:1", b"", no_progress)
        await runtime.images.provide("demo:1", b"", no_progress)

    assert len(sent) > 6
    assert sum("/images/create" in requested for requested in engine.asked) == 1


async def test_registry_error_in_the_middle_of_a_pull_is_raised(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    output = b'{"status": "Pulling"}\r\n{"errorDetail": {"message": "denied: quota"}}\r\n'
    engine.answers["POST /images/create"] = lambda request: request.stream(output)

    with pytest.raises(EngineRefused, match="denied: quota"):
        await runtime.engine.pull("registry/large:1", b"")


@pytest.mark.integration
async def test_creation_and_disk_usage_may_take_longer_than_other_calls(
    engine: MockEngine, runtime: DockerRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(docker_engine, "CALL_TIMEOUT_SECONDS", 3.0)

    def late(status: int, body: object) -> Callable[[Request], None]:
        def response(request: Request) -> None:
            engine.closing.wait(3.5)
            request.say(status, body)

        return response

    engine.answers |= {
        "GET /images/demo:1@sha256:4711/json": lambda request: request.say(200, {"Id": "sha256:1"}),
        "POST /containers/create": late(201, {"Id": "c1", "Warnings": []}),
        "GET /system/df": late(200, {"Volumes": [{"Name": "data", "UsageData": {"Size": 5, "RefCount": 1}}]}),
    }
    controller = runtime.controller(task_of_digest(), RESOURCES, no_progress)

    _, usage = await asyncio.gather(controller.prepare(), runtime.disk_usage())

    status = controller.container_status()
    assert status is not None
    assert status.container_id == "c1"
    assert {kind.type: kind.size_bytes for kind in usage}["Local Volumes"] == 5


def task_of_digest() -> pb.Task:
    """Whose image is not pulled while the engine has it."""
    task = make_task("task1")
    task.spec.container_spec.image = "demo:1@sha256:4711"
    return task


async def test_a_container_created_after_its_request_was_abandoned_is_removed(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    removed = threading.Event()
    made = {"Id": "c1", "Names": ["/web.1.task1"], "Labels": TASK_LABELS}

    def break_off(request: Request) -> None:
        request.close_connection = True  # as an engine that is killed at work

    def remove(request: Request) -> None:
        removed.set()
        request.say(200, b"")

    engine.answers |= {
        "GET /images/demo:1@sha256:4711/json": lambda request: request.say(200, {"Id": "sha256:1"}),
        "POST /containers/create": break_off,
        "DELETE /containers/c1": remove,
        "GET /containers/c1/json": lambda request: request.refuse(404, "No such container: c1"),
    }
    controller = runtime.controller(task_of_digest(), RESOURCES, no_progress)
    with pytest.raises(TaskFailed, match="Cannot connect to the Docker daemon"):
        await controller.prepare()
    await controller.remove()
    assert not removed.is_set()

    runtime._on_event(
        {"Action": "create", "Actor": {"ID": made["Id"], "Attributes": TASK_LABELS | {"name": "web.1.task1"}}}
    )

    assert await asyncio.to_thread(removed.wait, 10)


async def test_no_registry_is_queried_for_an_image_given_by_its_id(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    image = f"sha256:{'4711' * 16}"
    engine.answers[f"GET /images/{image}/json"] = lambda request: request.say(200, {"Id": image})

    await runtime.images.provide(image, b"", no_progress)

    assert not [requested for requested in engine.asked if "/images/create" in requested]


async def test_image_that_the_engine_lists_and_cannot_run_is_pulled(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    """As after a change of where the engine keeps its images."""
    output: list[str] = []

    def create(request: Request) -> None:
        if len(output) > 1:
            request.say(201, {"Id": "c1", "Warnings": []})
        else:
            request.refuse(404, "content digest sha256:4711: not found")

    engine.answers |= {
        "GET /images/demo:1@sha256:4711/json": lambda request: request.say(200, {"Id": "sha256:4711"}),
        "POST /images/create": lambda request: request.say(200, b"{}"),
        "POST /containers/create": create,
    }

    def progress(text: str) -> None:
        output.extend([text, "pulled"])

    await runtime.controller(task_of_digest(), RESOURCES, progress).prepare()

    assert output == ["pulling image demo:1@sha256:4711", "pulled"]


async def logs_of(runtime: DockerRuntime, *, tty: bool = False, tail: int = -1) -> list[LogRecord]:
    runtime.keep("task1", "c1")
    controller = runtime.controller(make_task("task1", tty=tty), RESOURCES, no_progress)
    return [record async for record in controller.logs(pb.LogOptions(tail=tail))]


async def test_unreadable_log_fails_with_the_engines_message(engine, runtime):
    words = "configured logging driver does not support reading"
    engine.answers["GET /containers/c1/logs"] = lambda request: request.refuse(501, words)

    with pytest.raises(TaskFailed, match=f"^{words}$"):
        await logs_of(runtime)


@pytest.mark.parametrize(
    ("status", "words"),
    [
        (409, "can not get logs from container which is dead or marked for removal"),
        (404, "No such container"),
    ],
)
async def test_container_that_is_being_removed_has_no_log(engine, runtime, status, words):
    engine.answers["GET /containers/c1/logs"] = lambda request: request.refuse(status, words)

    assert await logs_of(runtime) == []


async def test_error_frame_in_the_middle_of_a_log_is_raised(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    sent = frame(1, TIME + b"first\n") + frame(3, b"Error grabbing logs: invalid character")
    engine.answers["GET /containers/c1/logs"] = lambda request: request.say(200, sent)

    with pytest.raises(TaskFailed, match=r"^Error grabbing logs: invalid character$"):
        await logs_of(runtime)


def frame(stream: int, payload: bytes) -> bytes:
    return bytes([stream, 0, 0, 0]) + len(payload).to_bytes(4, "big") + payload


def parts(text: bytes) -> list[bytes]:
    """As the engine sends a line: each part with its time."""
    pieces = [text[start : start + PART_BYTES] for start in range(0, len(text), PART_BYTES)]
    return [TIME + piece for piece in pieces]


async def test_a_long_log_line_is_reassembled_however_the_engine_split_it(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    line = json.dumps({"text": "x" * 3 * PART_BYTES}).encode()
    first, *others = parts(line + b"\n")
    # The other stream speaks in between.
    sent = frame(1, first) + frame(2, TIME + b"oh\n") + b"".join(frame(1, part) for part in others)
    engine.answers["GET /containers/c1/logs"] = lambda request: request.say(200, sent)

    records = await logs_of(runtime)

    assert [(record.stream, record.data) for record in records] == [
        (pb.LOG_STREAM_STDERR, b"oh"),
        (pb.LOG_STREAM_STDOUT, line),
    ]


@pytest.mark.parametrize("tty", [False, True])
async def test_tail_counts_log_lines_as_they_were_written(
    engine: MockEngine, runtime: DockerRuntime, tty: bool
) -> None:
    lines = [b"1", b"2" * 5 * PART_BYTES, b"3", b"4" * 9 * PART_BYTES + b"end", b"5"]
    written = [part if tty else frame(1, part) for line in lines for part in parts(line + b"\n")]

    def tell(request: Request) -> None:
        tail = int(parse_qs(urlsplit(request.path).query)["tail"][0])
        request.say(200, b"".join(written[-tail:]))

    engine.answers["GET /containers/c1/logs"] = tell

    for count in (1, 2, 4, 9):
        assert [record.data for record in await logs_of(runtime, tty=tty, tail=count)] == lines[-count:]


@pytest.mark.parametrize("tty", [False, True])
async def test_an_unterminated_log_line_is_delivered_in_bounded_pieces(
    engine: MockEngine, runtime: DockerRuntime, tty: bool
) -> None:
    text = (bytes(range(ord("a"), ord("z") + 1)) * LINE_BYTES_MAX)[: 3 * LINE_BYTES_MAX + 5]
    sent = b"".join(part if tty else frame(1, part) for part in parts(text))
    engine.answers["GET /containers/c1/logs"] = lambda request: request.say(200, sent)

    records = await logs_of(runtime, tty=tty)

    assert b"".join(record.data for record in records) == text
    assert max(len(record.data) for record in records) <= 2 * LINE_BYTES_MAX


@pytest.mark.parametrize("tty", [False, True])
async def test_timestamps_in_the_engines_local_time_zone_are_parsed(
    engine: MockEngine, runtime: DockerRuntime, tty: bool
) -> None:
    line = b"x" * PART_BYTES + b"end"
    written = [part.replace(TIME, b"2026-01-01T02:00:00.123456789+02:00 ") for part in parts(line + b"\n")]
    sent = b"".join(part if tty else frame(1, part) for part in written)
    engine.answers["GET /containers/c1/logs"] = lambda request: request.say(200, sent)

    (record,) = await logs_of(runtime, tty=tty)

    assert record.timestamp == datetime(2026, 1, 1, 0, 0, 0, 123456, tzinfo=UTC)
    assert record.data == line


async def test_a_long_terminal_log_line_contains_no_embedded_timestamps(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    line = b"x" * (2 * PART_BYTES) + b"end"
    sent = b"".join(parts(line + b"\r\n")) + TIME + b"next\r\n"
    engine.answers["GET /containers/c1/logs"] = lambda request: request.say(200, sent)

    assert [record.data for record in await logs_of(runtime, tty=True)] == [line, b"next"]


async def test_refused_exec_fails_with_the_engines_status_and_message(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    words = "Container c1 is paused, unpause the container before exec"
    engine.answers["POST /exec/e1/start"] = lambda request: request.refuse(409, words)

    with pytest.raises(EngineRefused) as refused:
        await runtime.engine.hijack("/exec/e1/start", {})

    assert (refused.value.status, refused.value.message) == (409, words)


@pytest.mark.parametrize("hangs", ["start", "resize"])
async def test_cancelling_an_exec_that_hangs_at_its_start_closes_the_connection(
    engine: MockEngine, runtime: DockerRuntime, hangs: str
) -> None:
    begun, gone = threading.Event(), threading.Event()

    def start(request: Request) -> None:
        if hangs == "start":
            begun.set()
        else:
            request.wfile.write(b"HTTP/1.1 101 UPGRADED\r\n\r\n")
        if not request.connection.recv(1):
            gone.set()

    def resize(request: Request) -> None:
        begun.set()
        request.hang()

    engine.answers["POST /containers/c1/exec"] = lambda request: request.say(201, {"Id": "e1"})
    engine.answers["POST /exec/e1/start"] = start
    engine.answers["POST /exec/e1/resize"] = resize
    spec = pb.ExecSpec(command=["sh"], tty=True, size=pb.TerminalSize(rows=24, columns=80))
    running = asyncio.create_task(run_command(runtime.engine, runtime.keep("task1", "c1"), spec))
    assert await asyncio.to_thread(begun.wait, 20)

    running.cancel()

    assert await asyncio.to_thread(gone.wait, 20)


async def test_exec_output_is_complete_if_the_command_leaves_input_unread(
    engine: MockEngine, runtime: DockerRuntime
) -> None:
    output = b"x" * 50_000

    def execute(request: Request) -> None:
        request.wfile.write(b"HTTP/1.1 101 UPGRADED\r\n\r\n")
        request.connection.recv(1, socket.MSG_PEEK)
        request.wfile.write(output)
        request.close_connection = True

    engine.answers["POST /containers/c1/exec"] = lambda request: request.say(201, {"Id": "e1"})
    engine.answers["POST /exec/e1/start"] = execute
    spec = pb.ExecSpec(command=["head", "-c", "50000"], stdin=True, tty=True)
    execution = await run_command(runtime.engine, runtime.keep("task1", "c1"), spec)
    read = b""

    await execution.write(b"y\n")
    while (chunk := await execution.read()) is not None:
        read += chunk[1]
        # By now the other side has closed the connection.
        await asyncio.sleep(0.05)
        await execution.write(b"y\n")
    await execution.end_input()
    await execution.close()

    assert read == output


async def test_concurrent_image_lookups_share_only_a_request_that_began_after_them(engine, runtime):
    has_arrived, may_answer = threading.Event(), threading.Event()
    ids = iter(["before the pull", "after the pull"])

    def answer(request):
        image_id = next(ids)
        has_arrived.set()
        may_answer.wait()
        request.say(200, {"Id": image_id})

    engine.answers["GET /images/app/json"] = answer
    first = asyncio.create_task(runtime.engine.image_id("app"))
    await asyncio.to_thread(has_arrived.wait)
    later = asyncio.gather(*(runtime.engine.image_id("app") for _ in range(20)))
    may_answer.set()

    assert await first == "before the pull"
    assert await later == ["after the pull"] * 20
    assert await runtime.engine.image_id("other") == ""


async def test_calls_leave_no_socket_to_the_garbage_collector(runtime: DockerRuntime) -> None:
    def unnamed_sockets() -> int:
        # The engine's ends of the connections have its path.
        return sum(not each.laddr for each in psutil.Process().net_connections("unix"))

    await runtime.describe()
    gc.disable()
    try:
        before = unnamed_sockets()
        for _ in range(5):
            await runtime.engine.image_id("missing:1")

        assert unnamed_sockets() <= before
    finally:
        gc.enable()


async def test_records_of_old_pulls_expire(
    engine: MockEngine, runtime: DockerRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.answers["POST /images/create"] = lambda request: request.stream(b"{}\r\n")

    for hour in range(3):
        monkeypatch.setattr(docker_images, "_now", lambda hour=hour: hour * 3600.0)
        await runtime.images.provide(f"demo:{hour}", b"", no_progress)

    assert list(runtime.images._pulls) == [("demo:2", b"")]
