"""Which of a manager's addresses is connected to, and what is said if none answers."""

import asyncio
import errno
import socket
from typing import Any

import pytest

from swarmlet.transport.tls import connected, first_connected

UNUSABLE = (255, socket.SOCK_STREAM, 0, "", ("::1", 1))
"""Of a family that the machine does not have, as IPv6 may be."""


def resolve_to(monkeypatch: pytest.MonkeyPatch, *found: Any) -> None:
    async def resolved(*_: object, **__: object) -> list[Any]:
        return list(found)

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolved)


def on_loopback(port: int) -> tuple[Any, ...]:
    return socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port)


async def test_an_unusable_address_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as manager:
        resolve_to(monkeypatch, UNUSABLE, on_loopback(manager.getsockname()[1]))

        (await connected("manager", 1, seconds_max=10)).close()


async def test_the_error_of_the_preferred_address_is_raised_if_all_addresses_fail(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        resolve_to(monkeypatch, on_loopback(closed.getsockname()[1]), UNUSABLE)

        with pytest.raises(OSError, match="refused") as refusal:
            await connected("manager", 1, seconds_max=10)

    assert refusal.value.errno == errno.ECONNREFUSED


@pytest.mark.parametrize("first_port", ["answers", "refuses", "is silent"])
async def test_the_second_port_is_used_only_if_the_first_does_not_answer(monkeypatch, first_port) -> None:
    if first_port != "is silent":
        monkeypatch.setattr("swarmlet.transport.tls.HEAD_START_SECONDS", 60)
    with (
        socket.socket() as first,
        socket.socket() as filler,
        socket.create_server(("127.0.0.1", 0)) as second,
    ):
        first.bind(("127.0.0.1", 0))
        if first_port != "refuses":
            first.listen(0)
        if first_port == "is silent":
            # The kernel drops further attempts while the queue is full.
            filler.connect(first.getsockname())
        ports = [first.getsockname()[1], second.getsockname()[1]]

        with await first_connected("127.0.0.1", ports, seconds_max=600) as connection:
            assert connection.getpeername()[1] == ports[0 if first_port == "answers" else 1]
