"""What the bootstrap port withstands: garbage, floods, guesses, old TLS."""

import asyncio
import contextlib
import logging
import random
import ssl

import aiohttp
import pytest

from swarmlet.api import errors, pb
from swarmlet.transport.bootstrap import (
    CERTIFICATE_PATH,
    BootstrapServer,
    _FailureLimit,
    join,
)
from tests.unit.ca.bootstrapped import (
    SERVER,
    TOKEN,
    Issuer,
    bootstrap,
    cluster_address,
)


def anybody() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def post(port: int, body: bytes) -> tuple[int, str]:
    async with aiohttp.ClientSession() as session:
        url = f"https://127.0.0.1:{port}{CERTIFICATE_PATH}"
        async with session.post(url, data=body, ssl=anybody()) as response:
            return response.status, await response.text(errors="replace")


async def exchange(port: int, data: bytes, context: ssl.SSLContext | None) -> bytes:
    """Sends bytes and reads until the server closes."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    writer.write(data)
    received = b""
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        await writer.drain()
        received = await asyncio.wait_for(reader.read(), 20)
    writer.close()
    return received


@pytest.mark.parametrize(
    "garbage", [b"\x00" * 5000, b"GET / HTTP/1.1\r\n\r\n", random.Random(4).randbytes(5000)]
)
@pytest.mark.parametrize("is_inside_tls", [False, True])
async def test_garbage_gets_no_certificate_is_not_logged_and_does_not_stop_the_server(
    caplog: pytest.LogCaptureFixture, garbage: bytes, is_inside_tls: bool
) -> None:
    issuer = Issuer()
    async with bootstrap(issuer) as port:
        sent = exchange(port, garbage + b"\r\n\r\n", anybody() if is_inside_tls else None)
        # Some of it is a request that leaves the connection open for another.
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(sent, 1)
        assert issuer.requests == []
        output = [r.getMessage() for r in caplog.records if r.levelno >= logging.INFO]
        # What another test's loop left is told of when it is collected.
        assert [text for text in output if "Task was destroyed" not in text] == []

        identity, _ = await join(cluster_address(port), TOKEN)

    assert identity.node_id == "n9"


async def test_a_body_that_is_not_a_valid_request_is_refused() -> None:
    issuer = Issuer()
    async with bootstrap(issuer) as port:
        status, text = await post(port, b"\xff\xff\xff")

    assert (status, text) == (400, "the request is not an IssueCertificateRequest")
    assert issuer.requests == []


async def test_body_that_is_too_large_is_refused() -> None:
    issuer = Issuer()
    async with bootstrap(issuer) as port:
        status, text = await post(port, b"x" * (64 * 1024 + 1))

    assert (status, text) == (400, "the request is larger than 65536 bytes")
    assert issuer.requests == []


async def test_tls_older_than_1_3_is_refused() -> None:
    context = anybody()
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    async with bootstrap(Issuer()) as port:
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await asyncio.open_connection("127.0.0.1", port, ssl=context)


class _AtOnce(_FailureLimit):
    """A slow machine forgives failures while the test still makes them; here no time goes by."""

    def wait_seconds(self, peer, now):
        return super().wait_seconds(peer, 0.0)

    def note(self, peer, now):
        super().note(peer, 0.0)


async def test_token_guessing_is_rate_limited_but_the_root_ca_is_still_served(monkeypatch) -> None:
    monkeypatch.setattr("swarmlet.transport.bootstrap._FailureLimit", _AtOnce)
    issuer = Issuer()
    guess = pb.IssueCertificateRequest(token="wrong").SerializeToString()
    async with bootstrap(issuer) as port:
        statuses = [(await post(port, guess))[0] for _ in range(12)]

        with pytest.raises(errors.Unavailable, match=r"too many failed attempts to join from 127\.0\.0\.1"):
            await join(cluster_address(port), TOKEN)

    assert statuses == [401] * 10 + [429] * 2
    assert len(issuer.requests) == 10


def test_failed_attempts_expire_from_the_rate_limit() -> None:
    limit = _FailureLimit()
    for _ in range(10):
        assert limit.wait_seconds("a", 100.0) == 0
        limit.note("a", 100.0)

    assert limit.wait_seconds("a", 100.0) > 0
    assert limit.wait_seconds("b", 100.0) == 0
    assert limit.wait_seconds("a", 100.0 + limit.wait_seconds("a", 100.0)) == 0


def test_failure_records_for_many_addresses_use_bounded_memory() -> None:
    limit = _FailureLimit()

    for n in range(10_000):
        limit.note(str(n), 100.0)

    assert len(limit._failures) <= 4096


@pytest.mark.integration
async def test_cluster_side_failures_do_not_count_against_the_joining_node() -> None:
    calls = 0

    async def issue(request: pb.IssueCertificateRequest, peer: str) -> pb.IssueCertificateResponse:
        nonlocal calls
        calls += 1
        raise errors.Unavailable("there is no leader")

    request = pb.IssueCertificateRequest(token=TOKEN).SerializeToString()
    async with bootstrap(issue) as port:
        statuses = [(await post(port, request))[0] for _ in range(20)]

    assert statuses == [503] * 20
    assert calls == 20


@pytest.mark.parametrize(
    "begun",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(b"POST /v1/certificate HTTP/1.1\r\nHost: m\r\n", id="half a head"),
        pytest.param(b"POST / HTTP/1.1\r\nHost: m\r\nContent-Length: 9\r\n\r\nx", id="half a body"),
    ],
)
async def test_a_client_that_does_not_finish_its_request_is_disconnected(monkeypatch, begun: bytes) -> None:
    monkeypatch.setattr("swarmlet.transport.bootstrap._CONNECTION_SECONDS", 0.1)
    async with bootstrap(Issuer()) as port:
        assert await exchange(port, begun, anybody()) == b""


async def test_a_manager_serves_its_port_although_another_one_is_taken() -> None:
    server = BootstrapServer(lambda: SERVER, Issuer())
    port = await server.start("127.0.0.1", 0)
    async with bootstrap(Issuer()) as taken:
        with pytest.raises(errors.Unavailable):
            await server.start("127.0.0.1", taken)

    assert (await join(cluster_address(port), TOKEN))[0].node_id == "n9"
    await server.stop()


async def test_port_that_is_taken_is_a_clear_error() -> None:
    async with bootstrap(Issuer()) as port:
        second = BootstrapServer(lambda: SERVER, Issuer())

        with pytest.raises(
            errors.Unavailable, match=rf"cannot listen on 127\.0\.0\.1:{port} for joining nodes"
        ):
            await second.start("127.0.0.1", port)


@pytest.mark.integration
async def test_stopping_twice_or_before_the_start_does_nothing() -> None:
    server = BootstrapServer(lambda: SERVER, Issuer())
    await server.stop()
    port = await server.start("127.0.0.1", 0)

    await server.stop()
    await server.stop()

    with pytest.raises(errors.Unavailable, match="cannot connect"):
        await join(cluster_address(port), TOKEN)
