"""Published ports with real sockets: nothing is lost while endpoints come and go."""

import asyncio
import socket
from collections.abc import AsyncGenerator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import cast

import pytest
import uvloop

from swarmlet.api import pb
from swarmlet.lab.loadgen import fetch
from swarmlet.network.proxy import server as proxy_module
from swarmlet.network.proxy.backends import BackendPool, Route
from swarmlet.network.proxy.server import PortProxy, listen
from swarmlet.network.proxy.tcp import ClientConnection
from swarmlet.network.table import EndpointTable
from swarmlet.util.task_set import cancel
from tests.freeport import free_port
from tests.network.namespace_hosts import has_ipv6
from tests.unit.network.servers import (
    HOST,
    TIMEOUT_SECONDS,
    Server,
    a_table,
    connected,
    eventually,
    get,
    reset,
)

DRAINING = pb.ENDPOINT_STATE_DRAINING


@pytest.fixture
async def proxy() -> AsyncGenerator[PortProxy]:
    proxy = PortProxy(HOST)
    yield proxy
    await proxy.close()


async def test_connections_are_spread_over_the_endpoints(proxy: PortProxy) -> None:
    port = free_port()
    servers = [await Server(name).start() for name in ("a", "b", "c")]
    await proxy.apply(a_table(port, *(s.endpoint() for s in servers)))

    responses = [await get(port) for _ in range(9)]

    assert sorted(responses) == [b"a"] * 3 + [b"b"] * 3 + [b"c"] * 3
    for server in servers:
        await server.kill()


@pytest.mark.integration
async def test_an_unreachable_task_keeps_unsafe_requests_while_safe_ones_are_retried_elsewhere(
    proxy: PortProxy,
) -> None:
    port, may_answer = free_port(), asyncio.Event()

    async def answer_late(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        requested.put_nowait(None)
        await may_answer.wait()
        writer.write(b"\r\n\r\nlate")

    requested = asyncio.Queue()
    late, other = await Server("late", answer_late).start(), await Server("other").start()
    await proxy.apply(a_table(port, late.endpoint()))
    safe, unsafe = (asyncio.create_task(get(port, method)) for method in ("GET", "POST"))
    for _ in range(2):
        await requested.get()

    await proxy.apply(a_table(port, late.endpoint(pb.ENDPOINT_STATE_UNREACHABLE), other.endpoint()))

    assert await safe == b"other"
    may_answer.set()
    assert await unsafe == b"late"
    await asyncio.gather(late.kill(), other.kill())


async def test_a_request_that_its_client_has_abandoned_is_not_repeated(proxy: PortProxy) -> None:
    port, requests = free_port(), []

    async def close_after_the_client(reader, writer):
        requests.append(await reader.read())
        writer.close()

    servers = [await Server(name, close_after_the_client).start() for name in "abc"]
    await proxy.apply(a_table(port, *(server.endpoint() for server in servers)))

    async with connected(port) as (reader, writer), asyncio.timeout(TIMEOUT_SECONDS):
        writer.write(b"GET /report HTTP/1.1\r\n\r\n")
        writer.write_eof()
        assert await reader.read() == b""

    assert len(requests) == 1
    await asyncio.gather(*(server.kill() for server in servers))


async def test_connection_waits_for_the_first_endpoint(proxy: PortProxy) -> None:
    port = free_port()
    server = await Server("late").start()
    await proxy.apply(a_table(port))

    request = asyncio.create_task(get(port))
    await asyncio.sleep(0.05)
    await proxy.apply(a_table(port, server.endpoint()))

    assert await request == b"late"
    await server.kill()


async def test_an_endpoint_that_refuses_connections_is_skipped(proxy: PortProxy) -> None:
    port = free_port()
    alive = await Server("alive").start()
    dead = await Server("dead").start()
    await dead.kill()
    await proxy.apply(a_table(port, dead.endpoint(), alive.endpoint()))

    responses = [await get(port, "POST") for _ in range(6)]

    assert responses == [b"alive"] * 6
    await alive.kill()


@pytest.mark.integration
async def test_client_is_reset_if_no_backend_appears_in_time(
    proxy: PortProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proxy_module, "ClientConnection", partial(ClientConnection, wait_seconds=0.1))
    port = free_port()
    await proxy.apply(a_table(port))

    async with connected(port) as (reader, _):
        with pytest.raises(ConnectionResetError):
            await reader.read()


async def test_a_reset_by_a_task_reaches_the_client_after_the_data_already_sent(proxy: PortProxy) -> None:
    async def answer_half(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"half")
        await reader.readexactly(4)
        reset(writer)

    port = free_port()
    server = await Server("resets", answer_half).start()
    await proxy.apply(a_table(port, server.endpoint()))

    async with connected(port) as (reader, writer):
        assert await reader.readexactly(4) == b"half"
        writer.write(b"more")
        with pytest.raises(ConnectionResetError):
            await reader.read()
    await server.kill()


async def test_a_reset_by_a_client_reaches_the_task(proxy: PortProxy) -> None:
    received: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"go on")
        try:
            received.set_result(await reader.read())
        except ConnectionResetError as error:
            received.set_exception(error)

    port = free_port()
    server = await Server("receives", receive).start()
    await proxy.apply(a_table(port, server.endpoint()))

    async with connected(port) as (reader, writer):
        writer.write(b"half")
        await reader.readexactly(5)
        reset(writer)
        with pytest.raises(ConnectionResetError):
            await received
    await server.kill()


async def test_a_request_is_not_retried_after_the_client_has_received_eof(
    proxy: PortProxy,
) -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        return

    port = free_port()
    server = await Server("hangs up", hang_up).start()
    await proxy.apply(a_table(port, server.endpoint()))

    async with connected(port) as (reader, writer):
        assert await reader.read() == b""
        writer.write(b"GET / HTTP/1.1\r\n")
        # The task's host refuses it, which shows when there is more to send.
        await asyncio.sleep(0.05)
        writer.write(b"\r\n")
        await asyncio.sleep(0.2)

    assert server.accepted == 1
    await server.kill()


async def test_rolling_replacement_loses_no_request(proxy: PortProxy) -> None:
    port = free_port()
    servers = [await Server(f"old{i}", delay_seconds=0.01).start() for i in range(3)]
    await proxy.apply(a_table(port, *(s.endpoint() for s in servers)))
    responses: list[bytes] = []
    done = asyncio.Event()

    async def load() -> None:
        while not done.is_set():
            responses.append(await get(port, "POST"))

    clients = [asyncio.create_task(load()) for _ in range(8)]
    for i in range(3):
        old = servers[i]
        table = [s.endpoint(DRAINING if s is old else pb.ENDPOINT_STATE_ACTIVE) for s in servers]
        await proxy.apply(a_table(port, *table))
        await old.kill()
        servers[i] = await Server(f"new{i}", delay_seconds=0.01).start()
        await proxy.apply(a_table(port, *(s.endpoint() for s in servers)))
    await eventually(lambda: responses[-3:].count(b"") == 0 and len(responses) > 50)
    done.set()
    await asyncio.gather(*clients)

    assert responses.count(b"") == 0
    assert {b"new0", b"new1", b"new2"} <= set(responses)
    for server in servers:
        await server.kill()


async def test_apply_returns_when_the_draining_endpoint_has_finished(proxy: PortProxy) -> None:
    port = free_port()
    old = await Server("old", delay_seconds=0.3).start()
    new = await Server("new").start()
    await proxy.apply(a_table(port, old.endpoint()))
    request = asyncio.create_task(get(port))
    await eventually(lambda: old.open == 1)

    await proxy.apply(a_table(port, old.endpoint(DRAINING), new.endpoint()))

    assert old.open == 0
    assert await request == b"old"
    assert await get(port) == b"new"
    for server in (old, new):
        await server.kill()


async def test_a_long_connection_delays_apply_only_until_the_drain_timeout_and_stays_open(
    proxy: PortProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmlet.network.proxy.backends.DRAIN_SECONDS", 0.1)
    port = free_port()
    server = await Server("echo", _echo).start()
    await proxy.apply(a_table(port, server.endpoint()))

    async with connected(port) as (reader, writer):
        writer.write(b"one")
        assert await reader.readexactly(3) == b"one"
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await proxy.apply(a_table(port, server.endpoint(DRAINING)))
            await proxy.apply(a_table(port))
        writer.write(b"two")
        assert await reader.readexactly(3) == b"two"
    await server.kill()


async def test_half_closed_connections_stay_half_closed(proxy: PortProxy) -> None:
    port = free_port()
    server = await Server("sum", _answer_after_eof).start()
    await proxy.apply(a_table(port, server.endpoint()))

    async with connected(port) as (reader, writer):
        writer.write(b"x" * 300_000)
        writer.write_eof()
        async with asyncio.timeout(TIMEOUT_SECONDS):
            assert await reader.read() == b"300000"
    await server.kill()


@pytest.mark.integration
async def test_a_slow_reader_applies_backpressure_to_the_sender(proxy: PortProxy) -> None:
    port = free_port()
    sent = 0

    async def flood(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal sent
        chunk = b"x" * 65536
        while True:
            writer.write(chunk)
            await writer.drain()
            sent += len(chunk)

    server = await Server("flood", flood).start()
    await proxy.apply(a_table(port, server.endpoint()))

    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        client.setblocking(False)
        await asyncio.get_running_loop().sock_connect(client, (HOST, port))
        before = -1
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while before != sent or sent == 0:
                before = sent
                await asyncio.sleep(0.3)

        # Kernel buffers included; without back-pressure it would not have stopped at all.
        assert sent < 64 * 1024 * 1024
        enough = sent + 1_000_000
        received = 0
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while received < enough:
                received += len(await asyncio.get_running_loop().sock_recv(client, 1 << 20))
    await server.kill()


async def test_a_get_request_is_retried_when_its_task_dies(proxy: PortProxy) -> None:
    port = free_port()
    dying = await Server("dying", delay_seconds=60).start()
    other = await Server("other").start()
    await proxy.apply(a_table(port, dying.endpoint()))
    request = asyncio.create_task(get(port))
    await eventually(lambda: dying.open == 1)
    await proxy.apply(a_table(port, dying.endpoint(), other.endpoint()))

    await dying.kill()

    assert await request == b"other"
    await other.kill()


async def test_a_pending_get_request_is_retried_when_its_task_leaves_the_table(proxy: PortProxy) -> None:
    port = free_port()
    silent = await Server("silent", delay_seconds=60).start()
    other = await Server("other").start()
    await proxy.apply(a_table(port, silent.endpoint()))
    request = asyncio.create_task(get(port))
    await eventually(lambda: silent.open == 1)

    await proxy.apply(a_table(port, other.endpoint()))

    assert await request == b"other"
    for server in (silent, other):
        await server.kill()


async def test_a_post_request_is_not_retried_when_its_task_dies(proxy: PortProxy) -> None:
    port = free_port()
    dying = await Server("dying", delay_seconds=60).start()
    other = await Server("other").start()
    await proxy.apply(a_table(port, dying.endpoint()))
    request = asyncio.create_task(get(port, "POST"))
    await eventually(lambda: dying.open == 1)
    await proxy.apply(a_table(port, dying.endpoint(), other.endpoint()))

    await dying.kill()

    assert await request == b""
    assert other.accepted == 0
    await other.kill()


async def test_tcp_keepalive_is_enabled_towards_both_client_and_task(
    proxy: PortProxy,
) -> None:
    port = free_port()
    server = await Server("echo", _echo).start()
    await proxy.apply(a_table(port, server.endpoint()))

    async with connected(port):
        await eventually(lambda: _have_keepalive(of_client=port, of_task=server.port))
    await server.kill()


async def test_a_port_that_is_taken_is_an_error_until_it_is_free(
    proxy: PortProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmlet.network.proxy.server.BIND_RETRY_SECONDS", 0.02)
    server = await Server("web").start()
    with socket.socket() as holder:
        holder.bind((HOST, 0))
        holder.listen()
        port = holder.getsockname()[1]
        await proxy.apply(a_table(port, server.endpoint()))
        assert "cannot be bound" in proxy.errors()[0]

    await eventually(lambda: not proxy.errors())

    assert await get(port) == b"web"
    await server.kill()


async def test_listeners_of_services_that_are_gone_are_closed(proxy: PortProxy) -> None:
    port = free_port()
    await proxy.apply(a_table(port))
    await proxy.apply(EndpointTable())

    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(HOST, port)


async def test_a_listener_that_is_cancelled_before_it_is_ready_is_closed() -> None:
    port = free_port()
    steps = 0
    while True:
        listening = asyncio.create_task(
            listen(pb.PORT_PROTOCOL_TCP, HOST, port, BackendPool(), ClientConnection)
        )
        for _ in range(steps):
            await asyncio.sleep(0)
        if listening.done():
            break
        await cancel(listening)
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(HOST, port)
        steps += 1
    listener, _ = await listening
    listener.close()


async def test_a_port_bound_to_one_address_listens_only_there() -> None:
    port = free_port()
    server = await Server("web").start()
    everywhere, elsewhere = PortProxy("0.0.0.0"), PortProxy("127.0.0.2")
    table = a_table(port, server.endpoint())
    table.services[0].ports[0].host_ip = HOST
    missing = a_table(free_port(), server.endpoint())
    missing.services[0].ports[0].host_ip = "192.0.2.1"

    await everywhere.apply(EndpointTable([*table.services, *missing.services]))
    await elsewhere.apply(table)

    assert await get(port) == b"web"
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.2", port)
    assert not everywhere.errors()

    moved = a_table(port, server.endpoint())
    moved.services[0].ports[0].host_ip = "127.0.0.2"
    await everywhere.apply(moved)
    _, writer = await asyncio.open_connection("127.0.0.2", port)
    writer.close()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(HOST, port)
    await everywhere.close()
    await elsewhere.close()
    await server.kill()


async def test_a_node_that_listens_on_all_ipv6_addresses_publishes_on_ipv4_as_well() -> None:
    everywhere, local = free_port(), free_port()
    server = await Server("web").start()
    proxy = PortProxy("::")
    on_one = a_table(local, server.endpoint(), service_id="local")
    on_one.services[0].ports[0].host_ip = HOST

    await proxy.apply(EndpointTable([*a_table(everywhere, server.endpoint()).services, *on_one.services]))

    assert await get(everywhere, host="::1") == b"web"
    assert await get(everywhere) == b"web"
    assert await get(local) == b"web"
    await proxy.close()
    await server.kill()


async def test_datagrams_reach_a_task_and_come_back(proxy: PortProxy) -> None:
    loop = asyncio.get_running_loop()
    port = free_port(socket.SOCK_DGRAM)
    server, _ = await loop.create_datagram_endpoint(_UdpEcho, (HOST, 0))
    table = a_table(port)
    table.services[0].ports[0].protocol = pb.PORT_PROTOCOL_UDP
    table.services[0].endpoints.add(task_id="a").addresses.add(
        protocol=pb.PORT_PROTOCOL_UDP,
        target_port=80,
        address=HOST,
        port=server.get_extra_info("sockname")[1],
    )
    await proxy.apply(table)

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        await loop.sock_sendto(client, b"ping", (HOST, port))
        async with asyncio.timeout(TIMEOUT_SECONDS):
            response = await loop.sock_recv(client, 100)

    assert response == b"ping"
    server.close()


class _UdpEcho(asyncio.DatagramProtocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        cast(asyncio.DatagramTransport, self._transport).sendto(data, addr)


async def _echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(4096):
        writer.write(data)


def _have_keepalive(*, of_client: int, of_task: int) -> bool:
    """Whether the proxy's sockets have the kernel's timer for keepalive probes."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    waiting = [(local, remote) for _, local, remote, _, _, timer, *_ in rows if timer.startswith("02:")]
    return any(local.endswith(f":{of_client:04X}") for local, _ in waiting) and any(
        remote.endswith(f":{of_task:04X}") for _, remote in waiting
    )


async def _answer_after_eof(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    data = await reader.read(-1)
    writer.write(str(len(data)).encode())
    await writer.drain()


@pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")
async def test_a_node_on_the_wildcard_address_publishes_on_ipv6_while_the_swarm_enables_it() -> None:
    server, number, proxy = await Server("task").start(), free_port(), PortProxy("0.0.0.0")
    ports = [pb.PortConfig(published_port=number, target_port=80)]
    services = [pb.ServiceEndpoints(ports=ports, endpoints=[server.endpoint()])]
    try:
        await proxy.apply(EndpointTable(services, publish_ipv6=True))

        assert (await fetch(f"http://[::1]:{number}/")).ok == 1

        await proxy.apply(EndpointTable(services))

        assert (await fetch(f"http://[::1]:{number}/")).ok == 0
        assert await get(number) == b"task"
    finally:
        await proxy.close()
        await server.kill()


async def test_an_upload_is_held_back_while_its_task_does_not_read_and_then_arrives_whole(
    proxy: PortProxy,
) -> None:
    port, may_read, size = free_port(), asyncio.Event(), 32 << 20

    async def read_late(reader, writer):
        await may_read.wait()
        writer.write(b"%d" % len(await reader.read()))

    server = await Server("late", read_late).start()
    await proxy.apply(a_table(port, server.endpoint()))
    reader, writer = await asyncio.open_connection(HOST, port)
    writer.write(bytes(size))
    writer.write_eof()
    left = None
    while left != (left := writer.transport.get_write_buffer_size()):
        for _ in range(100):
            await asyncio.sleep(0)

    may_read.set()

    assert left and await asyncio.wait_for(reader.readexactly(8), TIMEOUT_SECONDS) == b"%d" % size
    writer.close()
    await server.kill()


async def test_a_pool_update_wakes_connections_that_wait_for_a_backend() -> None:
    pool = BackendPool()
    waiting = asyncio.create_task(pool.changed())
    await asyncio.sleep(0)

    pool.update(Route())
    await asyncio.sleep(0)

    assert waiting.done()


def test_a_client_gets_the_greeting_of_a_server_that_speaks_first_on_the_daemons_event_loop() -> None:
    async def greeting() -> bytes:
        port, proxy = free_port(), PortProxy(HOST)
        with socket.create_server((HOST, 0)) as server, ExitStack() as accepted:

            def greet() -> None:
                accepted.enter_context(server.accept()[0]).sendall(b"220 ready")

            asyncio.get_running_loop().add_reader(server, greet)
            address = pb.EndpointAddress(target_port=80, address=HOST, port=server.getsockname()[1])
            task = pb.TaskEndpoint(task_id="mail", state=pb.ENDPOINT_STATE_ACTIVE, addresses=[address])
            await proxy.apply(a_table(port, task))
            reader, writer = await asyncio.open_connection(HOST, port)
            try:
                return await asyncio.wait_for(reader.read(100), TIMEOUT_SECONDS)
            finally:
                asyncio.get_running_loop().remove_reader(server)
                writer.close()
                await proxy.close()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(greeting()) == b"220 ready"
