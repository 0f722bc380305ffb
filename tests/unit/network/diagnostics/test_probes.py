"""How ICMP and TCP probes interpret replies, refusals and timeouts."""

import asyncio
import errno
import random
import socket
from ipaddress import IPv4Address

from swarmlet.network.diagnostics import probes
from tests.unit.network.icmp import (
    ANSWERS,
    ECHO,
    TIMESTAMP,
    TIMESTAMP_REPLY,
    UNREACHABLE,
    IcmpSocket,
)

A, B, C, D, E = (IPv4Address(f"10.0.1.{number}") for number in range(1, 6))
LOOPBACK = IPv4Address("127.0.0.1")


async def test_ping_counts_an_echo_or_timestamp_reply_from_any_address_of_a_target():
    peers = {
        str(B): {TIMESTAMP: TIMESTAMP_REPLY},
        str(C): {ECHO: UNREACHABLE},
        str(D): OSError(errno.EPERM, "not permitted"),
        str(E): ANSWERS,
    }
    targets = {"second": [A, B], "silent": [C], "not asked": [D], "quick": [E]}

    with IcmpSocket(peers) as sock:
        answers = await probes.ping(sock, targets, [0.001] * 6)

    assert answers == {"second": True, "silent": False, "quick": True}
    assert sock.asked.count(str(E)) == 1


async def test_echo_probes_every_size_and_returns_right_after_the_last_reply(monkeypatch):
    monkeypatch.setattr(probes, "ROUNDS_SECONDS", [3600])
    requested = [(A, probes.ECHO_BYTES_MIN), (A, 1450), (B, 1450)]

    with IcmpSocket({str(A): ANSWERS, str(B): ANSWERS}) as sock:
        async with asyncio.timeout(10):
            responses = await probes.echo(sock, requested, random.Random(1))

    assert list(responses.answered) == requested


async def test_a_host_that_accepts_or_refuses_a_connection_counts_as_reachable(monkeypatch):
    async def answers(server):
        with probes.tcp_socket() as sock:
            return await probes.answers_tcp(sock, LOOPBACK, server.getsockname()[1])

    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as accepts,
        socket.socket() as refuses,
    ):
        refuses.bind(("127.0.0.1", 0))
        assert [await answers(accepts), await answers(refuses)] == [True, True]

        # The kernel drops further requests while the only place in the backlog is taken.
        monkeypatch.setattr(probes, "CONNECT_TIMEOUT_SECONDS", 0.01)
        assert await answers(accepts) is False
