"""Tasks on addresses of their own host, made reachable from others, and in host mode; with real sockets."""

from __future__ import annotations

import asyncio
import errno
import itertools

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.network.proxy import task_ports
from swarmlet.network.proxy.task_ports import TaskPorts
from tests.freeport import free_port
from tests.unit.network.servers import HOST, TIMEOUT_SECONDS, Server, get


async def test_a_node_on_loopback_exposes_task_addresses_without_a_relay() -> None:
    relays = TaskPorts(HOST, "127.0.0.2")
    address = pb.EndpointAddress(target_port=80, address="127.1.0.5", port=8000)

    assert list(await relays.expose("t", [address])) == [address]


async def test_a_task_on_loopback_is_relayed_from_the_nodes_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_ports, "is_loopback", lambda _address: False)
    server = await Server("task").start()
    relays = TaskPorts(HOST, "127.0.0.2")

    (exposed,) = await relays.expose(
        "t", [pb.EndpointAddress(target_port=80, address=HOST, port=server.port)]
    )

    assert (exposed.address, exposed.target_port) == ("127.0.0.2", 80)
    assert await _get_at(exposed) == b"task"
    relays.withdraw("t")
    with pytest.raises(ConnectionRefusedError):
        await _get_at(exposed)
    await server.kill()


@pytest.mark.parametrize("advertised", ["192.0.2.1", "node.invalid"])
async def test_a_node_behind_a_router_relays_from_an_address_that_it_has(advertised: str) -> None:
    server = await Server("task").start()
    relays = TaskPorts(HOST, advertised)

    (exposed,) = await relays.expose(
        "t", [pb.EndpointAddress(target_port=80, address=HOST, port=server.port)]
    )

    assert exposed.address == advertised
    assert await get(exposed.port) == b"task"
    relays.close()
    await server.kill()


async def test_relays_listen_where_firewalls_can_let_them_through(monkeypatch) -> None:
    monkeypatch.setattr(task_ports, "is_loopback", lambda _address: False)
    relays = TaskPorts(HOST, "127.0.0.2")
    protocols = (pb.PORT_PROTOCOL_TCP, pb.PORT_PROTOCOL_UDP)

    exposed = await relays.expose(
        "t", [pb.EndpointAddress(protocol=each, address=HOST, port=1) for each in protocols]
    )

    assert [address.protocol for address in exposed] == list(protocols)
    assert all(address.port in task_ports.RELAY_PORTS for address in exposed)
    # One that somebody else has is passed over; when all are taken, any other does.
    monkeypatch.setattr(relays, "_relay_ports", itertools.repeat(exposed[0].port))
    (other,) = await relays.expose("u", [pb.EndpointAddress(address=HOST, port=1)])
    assert other.port not in task_ports.RELAY_PORTS
    relays.close()


async def test_a_freed_relay_port_is_not_reused_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_ports, "is_loopback", lambda _address: False)
    relays = TaskPorts(HOST, "127.0.0.2")
    address = pb.EndpointAddress(address=HOST, port=1)

    (before,) = await relays.expose("t", [address])
    relays.withdraw("t")
    (after,) = await relays.expose("u", [address])

    assert after.port != before.port
    relays.close()


async def _get_at(address: pb.EndpointAddress) -> bytes:
    return await get(address.port, host=address.address)


def at(port: int, published: int) -> pb.EndpointAddress:
    requested = pb.PortConfig(published_port=published, target_port=80, publish_mode=pb.PUBLISH_MODE_HOST)
    return pb.EndpointAddress(target_port=80, address=HOST, port=port, host_ports=[requested])


async def reached(port: int) -> bytes | None:
    """None while nobody listens."""
    try:
        return await get(port)
    except ConnectionRefusedError:
        return None


async def test_a_port_is_published_from_when_its_program_listens_until_it_has_ended() -> None:
    target, number = free_port(), free_port()
    proxy = TaskPorts(HOST, HOST)

    (exposed,) = await proxy.expose("one", [at(target, number)])
    assert exposed.host_ports[0].published_port == number
    assert await reached(number) is None
    server = Server("task")
    server.port = target
    await server.start()
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while await reached(number) != b"task":  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    proxy.withdraw("one")
    assert await reached(number) is None
    await server.kill()


@pytest.mark.parametrize("advertised", [HOST, "192.0.2.1"])
async def test_a_program_may_listen_on_the_hosts_port_itself(advertised: str) -> None:
    number = free_port()
    proxy = TaskPorts(HOST, advertised)
    server = Server("itself")
    server.port = number
    await server.start()

    with capture_logs() as logs:
        await proxy.expose("one", [at(number, number)])
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while not logs:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    assert [entry["log_level"] for entry in logs] == ["info"]
    assert await get(number) == b"itself"
    proxy.close()
    await server.kill()


async def test_a_port_without_a_number_gets_one() -> None:
    server = await Server("task").start()
    proxy = TaskPorts(HOST, HOST)

    (exposed,) = await proxy.expose("one", [at(server.port, 0)])

    assert await get(exposed.host_ports[0].published_port) == b"task"
    proxy.close()
    await server.kill()


async def test_a_range_beyond_the_relay_ports_searches_them_once_and_lets_the_loop_run(monkeypatch) -> None:
    attempts, ticks = [], []

    async def listen(_held, _pool, _protocol, at, **_) -> int:
        attempts.append(len(ticks))
        asyncio.get_running_loop().call_soon(ticks.append, at)
        if at[1]:
            raise OSError(errno.EADDRINUSE, "in use")
        return 40000

    monkeypatch.setattr(task_ports, "_listen", listen)

    await TaskPorts(HOST, "192.0.2.1").expose("t", [pb.EndpointAddress(address=HOST, port=1)] * 200)

    assert len(attempts) == len(task_ports.RELAY_PORTS) + 200
    assert len(set(attempts)) > 1
