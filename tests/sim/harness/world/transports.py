"""Simulated TLS connections between processes, for code that uses `asyncio.Protocol`.

`network` delays and loses the bytes. Certificates are not checked, but the ALPN protocol is.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from swarmlet.api.errors import Unavailable
from tests.sim.harness.world.network import End, Network, wait_for_connect
from tests.sim.harness.world.processes import Process

type Accept = Callable[[str], asyncio.Protocol]
"""Gives the protocol for a connection from a host."""


class Listener:
    """What a process accepts, by the protocol that callers ask for."""

    def __init__(self, process: Process, accept: Mapping[str, Accept]) -> None:
        self.process = process
        self.accept = accept


class Transport(asyncio.Transport):
    """One end of a connection."""

    def __init__(self, protocol: asyncio.Protocol, agreed: str) -> None:
        super().__init__({"ssl_object": _Agreed(agreed)})
        self._protocol = protocol
        self._is_closing = False
        self._is_paused = False
        self._waiting: list[bytes] = []
        self._send: Callable[[bytes], None]
        self._close: Callable[[], None]

    def attach(self, send: Callable[[bytes], None], close: Callable[[], None]) -> None:
        self._send, self._close = send, close
        self._protocol.connection_made(self)

    def received(self, data: bytes) -> None:
        if self._is_paused:
            self._waiting.append(data)
        elif not self._is_closing:
            self._protocol.data_received(data)

    def lost(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._protocol.connection_lost(None)

    # ---- asyncio.Transport

    def write(self, data: Any) -> None:
        if not self._is_closing:
            self._send(bytes(data))

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._close()
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)

    def abort(self) -> None:
        self.close()

    def is_closing(self) -> bool:
        return self._is_closing

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        waiting, self._waiting = self._waiting, []
        for data in waiting:
            self.received(data)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Everything is on its way at once."""

    def get_write_buffer_size(self) -> int:
        return 0


class _Agreed:
    def __init__(self, protocol: str) -> None:
        self._protocol = protocol

    def selected_alpn_protocol(self) -> str:
        return self._protocol


async def dial(
    network: Network,
    client: Process,
    address: str,
    desired: str,
    protocol: Callable[[], asyncio.Protocol],
    listener_on: Callable[[str], Listener],
) -> asyncio.BaseTransport:
    """As `transport.dialer.Dialer`. Raises Unavailable when nobody listens on the host."""
    await wait_for_connect(network, client, address)
    listener = listener_on(address)
    if desired not in listener.accept:
        raise Unavailable(f"{address} does not speak {desired}")
    mine, accepted = Transport(protocol(), desired), asyncio.get_running_loop().create_future()
    theirs: list[Transport] = []

    def arrived(data: bytes) -> None:
        if not theirs:
            # The first that is sent only opens the connection.
            theirs.append(Transport(listener.accept[desired](client.host), desired))
            theirs[0].attach(lambda output: connection.send(1, output), lambda: connection.close(1))
            connection.send(1, b"")
        else:
            theirs[0].received(data)

    def gone() -> None:
        if theirs:
            theirs[0].lost()

    def answered(data: bytes) -> None:
        if data:
            mine.received(data)
        elif not accepted.done():
            mine.attach(lambda output: connection.send(0, output), lambda: connection.close(0))
            accepted.set_result(None)

    def lost() -> None:
        if accepted.done():
            mine.lost()
        else:
            accepted.set_exception(Unavailable("the connection broke"))

    connection = network.connect(End(client, answered, lost), End(listener.process, arrived, gone))
    connection.send(0, b"")
    try:
        await accepted
    except BaseException:
        connection.close(0)
        raise
    return mine
