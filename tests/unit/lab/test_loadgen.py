"""How the load generator sends requests and counts successes and failures."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from swarmlet.lab.loadgen import LoadGenerator, fetch

type Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

HELLO = b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nhello\n"


@asynccontextmanager
async def serving(handler: Handler) -> AsyncIterator[str]:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await handler(reader, writer)
        finally:
            writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    finally:
        server.close()


def answering(response: bytes, *, times: int = 1) -> Handler:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for _ in range(times):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response)
            await writer.drain()

    return handle


async def until(true: Callable[[], bool]) -> None:
    async with asyncio.timeout(20):
        while True:
            if true():
                return
            await asyncio.sleep(0.01)


async def test_a_complete_response_counts_as_a_success_with_its_body() -> None:
    async with serving(answering(HELLO)) as url:
        outcome = await fetch(url)

    assert (outcome.ok, outcome.failed) == (1, 0)
    assert outcome.bodies == {"hello": 1}


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (b"", "closed without an answer"),
        (b"HTTP/1.1 200 OK\r\nContent-", "closed inside the headers"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nhel", "closed inside the body"),
        (b"HTTP/1.1 503 Unavailable\r\nContent-Length: 0\r\n\r\n", "status 503"),
    ],
)
async def test_an_incomplete_response_is_a_failure_with_its_reason(answer: bytes, reason: str) -> None:
    async with serving(answering(answer)) as url:
        outcome = await fetch(url)

    assert outcome.failures == {reason: 1}


async def test_a_refused_connection_is_a_failure() -> None:
    async with serving(answering(HELLO)) as url:
        pass

    outcome = await fetch(url)

    assert outcome.failures == {"connect: Connection refused": 1}


async def test_a_request_to_an_unresponsive_server_times_out() -> None:
    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()

    async with serving(silent) as url:
        outcome = await fetch(url, timeout=0.1)

    assert outcome.failures == {"timed out": 1}


async def test_a_request_that_is_sent_late_gets_the_full_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with serving(answering(HELLO)) as url:
        load = LoadGenerator([url], rate=100.0)
        load.start()
        # As for a process that got no processor for a minute.
        monkeypatch.setattr(load, "_began", asyncio.get_running_loop().time() - 60)
        await until(lambda: load.outcome.total > 0)
        outcome = await load.stop()

    assert outcome.failed == 0


@pytest.mark.integration
async def test_a_pause_of_the_load_generator_does_not_time_requests_out() -> None:
    requested, may_answer = asyncio.Event(), asyncio.Event()

    async def late(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requested.set()
        await may_answer.wait()
        await answering(HELLO)(reader, writer)

    async with serving(late) as url:
        fetching = asyncio.create_task(fetch(url, timeout=0.5))
        await requested.wait()
        time.sleep(1)  # noqa: ASYNC251 - that is what it is about
        may_answer.set()
        outcome = await fetching

    assert (outcome.ok, outcome.failed) == (1, 0)


async def test_requests_go_to_every_target_in_turn() -> None:
    async with serving(answering(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\na")) as a:
        async with serving(answering(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nb")) as b:
            async with LoadGenerator([a, b], rate=500) as load:
                await until(lambda: load.outcome.total >= 40)

    assert load.outcome.failed == 0
    assert abs(load.outcome.bodies["a"] - load.outcome.bodies["b"]) <= 2


async def test_a_kept_connection_carries_many_requests() -> None:
    connections = 0

    async def counted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        with pytest.raises(asyncio.IncompleteReadError):
            await answering(HELLO, times=1000)(reader, writer)

    async with serving(counted) as url:
        async with LoadGenerator([url], rate=50, keep_alive=True) as load:
            await until(lambda: load.outcome.total >= 10)

    assert load.outcome.failed == 0
    assert connections < load.outcome.ok


async def test_a_connection_closed_while_idle_is_replaced_and_not_a_failure() -> None:
    async with serving(answering(HELLO, times=1)) as url:
        async with LoadGenerator([url], rate=50, keep_alive=True) as load:
            await until(lambda: load.outcome.total >= 10)

    assert load.outcome.failed == 0


async def test_a_target_that_was_removed_from_the_load_causes_no_failures() -> None:
    async with serving(answering(HELLO)) as alive:
        async with serving(answering(HELLO)) as dying:
            async with LoadGenerator([alive, dying], rate=200) as load:
                await until(lambda: load.outcome.total >= 10)
                load.leave(dying)
                before = load.outcome.total
                await until(lambda: load.outcome.total >= before + 10)

    assert load.outcome.failed == 0


async def test_a_load_generator_requires_http_targets() -> None:
    with pytest.raises(ValueError, match="targets"):
        LoadGenerator([], rate=1)
    with pytest.raises(ValueError, match="http"):
        LoadGenerator(["ftp://x/"], rate=1)
