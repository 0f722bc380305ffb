"""Ports of tasks that are published in host mode; with real sockets."""

import asyncio

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.network.proxy.task_ports import TaskPorts
from tests.freeport import free_port
from tests.unit.network.servers import HOST, TIMEOUT_SECONDS, Server, get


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


async def test_a_port_without_a_published_number_is_assigned_one() -> None:
    server = await Server("task").start()
    proxy = TaskPorts(HOST, HOST)

    (exposed,) = await proxy.expose("one", [at(server.port, 0)])

    assert await get(exposed.host_ports[0].published_port) == b"task"
    proxy.close()
    await server.kill()
