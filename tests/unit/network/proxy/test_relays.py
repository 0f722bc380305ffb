"""When a node listens for the proxies that call its tasks, and whom it serves; with real sockets."""

import asyncio
import socket
from contextlib import closing
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.network.proxy import relays as module
from swarmlet.network.proxy.backends import RELAY_PORTS
from swarmlet.network.proxy.relays import Relays
from swarmlet.network.table import EndpointTable
from tests.unit.network.servers import HOST, TIMEOUT_SECONDS, Server, get

ADVERTISED = "192.0.2.1"
"""No address of this host, as behind a router: the relays listen on the daemon's listen address."""
TASK = pb.Task(id="task", service_id="web")
INGRESS = pb.Network(id="ingress", spec=pb.NetworkSpec(ingress=True))
PROCESS_NODES = {"process": pb.NodeAddress(node_id="process", address="192.0.2.3")}


@pytest.fixture
async def server():
    server = await Server("task").start()
    yield server
    await server.kill()


@pytest.fixture
async def relays():
    with closing(Relays(RELAY_PORTS, HOST, ADVERTISED)) as relays:
        yield relays


def a_table(target, *endpoints, protocol=pb.PORT_PROTOCOL_TCP, publishes_in_kernel=True, **fields):
    """Returns the table of a swarm whose kernels publish one port, unless the arguments say otherwise."""
    port = pb.PortConfig(protocol=protocol, published_port=8080, target_port=target)
    node = pb.NodeAddress(node_id="engine", address=ADVERTISED, publishes_in_kernel=publishes_in_kernel)
    service = pb.ServiceEndpoints(service_id="web", ports=[port], endpoints=endpoints)
    table = EndpointTable([service], {"ingress": INGRESS}, {"engine": node}, nodes_without_overlays={})
    return replace(table, **fields)


async def add(relays, target, task=TASK, protocol=pb.PORT_PROTOCOL_TCP):
    address = pb.EndpointAddress(protocol=protocol, target_port=target, address=HOST, port=target)
    await relays.add(task, [address])
    return address


async def answer_at(port):
    try:
        return await get(port)
    except ConnectionRefusedError:
        return None


async def test_a_node_on_loopback_reports_the_tasks_own_address():
    address = pb.EndpointAddress(target_port=80, address="127.1.0.5", port=8000)

    await Relays(RELAY_PORTS, HOST, "127.0.0.2").add(TASK, [address])

    assert (address.address, address.port) == ("127.1.0.5", 8000)


async def test_a_relay_listens_only_while_a_node_proxies_the_published_port(relays, server):
    proxied = a_table(server.port, nodes_without_overlays=PROCESS_NODES)
    await relays.apply(a_table(server.port))
    address = await add(relays, server.port)
    assert (address.address, address.port in RELAY_PORTS) == (ADVERTISED, True)
    assert await answer_at(address.port) is None

    for table, answer in [
        (proxied, b"task"),
        (replace(proxied, services=[]), None),
        (proxied, b"task"),
        (a_table(server.port + 1, nodes_without_overlays=PROCESS_NODES), None),
        (a_table(server.port), None),
    ]:
        await relays.apply(table)
        assert await answer_at(address.port) == answer


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"nodes_without_overlays": PROCESS_NODES}, id="a node without overlays"),
        pytest.param({"publishes_in_kernel": False}, id="a node that is older or whose kernel refuses"),
        pytest.param({"nodes_without_overlays": None}, id="an older leader"),
        pytest.param({"networks": {}}, id="no ingress network"),
    ],
)
async def test_a_needed_relay_listens_before_its_task_is_reported_and_until_it_ends(relays, server, fields):
    await relays.apply(a_table(server.port, **fields))

    address = await add(relays, server.port)

    assert await answer_at(address.port) == b"task"
    await relays.remove(TASK.id)
    assert await answer_at(address.port) is None


@pytest.mark.parametrize(("has_ports", "answer"), [(True, b"task"), (False, None)])
async def test_a_replica_off_the_ingress_network_opens_relays_if_it_has_ports(
    relays, server, has_ports, answer
):
    replica = pb.TaskEndpoint(task_id="other", node_id="engine", state=pb.ENDPOINT_STATE_DRAINING)
    replica.addresses.extend([pb.EndpointAddress(target_port=server.port)] if has_ports else [])
    address = await add(relays, server.port)

    await relays.apply(a_table(server.port, replica))

    assert await answer_at(address.port) == answer


async def test_a_task_keeps_its_relay_while_an_update_changes_the_target(relays, server):
    address = await add(relays, server.port)
    endpoint = pb.TaskEndpoint(
        task_id=TASK.id, ports=[pb.PortConfig(published_port=8080, target_port=server.port)]
    )

    await relays.apply(a_table(server.port + 1, endpoint, nodes_without_overlays=PROCESS_NODES))

    assert await answer_at(address.port) == b"task"


async def test_a_relay_refuses_clients_that_are_not_nodes(relays, server, monkeypatch):
    monkeypatch.setattr(EndpointTable, "may_be_node", lambda _table, _address: False)
    await relays.apply(a_table(server.port, nodes_without_overlays=PROCESS_NODES))
    address = await add(relays, server.port)

    with capture_logs() as logs:
        answers = [await answer_at(address.port) for _ in range(3)]

    assert (answers, server.accepted) == ([b""] * 3, 0)
    assert [entry["client"] for entry in logs] == [HOST]


async def test_only_the_datagrams_of_nodes_reach_the_task(relays, monkeypatch):
    monkeypatch.setattr(EndpointTable, "may_be_node", lambda _table, address: address == "127.0.0.3")
    with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as program:
        program.bind((HOST, 0))
        _, target = program.getsockname()
        await relays.apply(
            a_table(target, protocol=pb.PORT_PROTOCOL_UDP, nodes_without_overlays=PROCESS_NODES)
        )
        address = await add(relays, target, protocol=pb.PORT_PROTOCOL_UDP)

        for source in ("127.0.0.2", "127.0.0.3"):
            with socket.socket(type=socket.SOCK_DGRAM) as client:
                client.bind((source, 0))
                client.sendto(source.encode(), (HOST, address.port))

        async with asyncio.timeout(TIMEOUT_SECONDS):
            assert await asyncio.get_running_loop().sock_recv(program, 100) == b"127.0.0.3"


async def test_a_freed_port_is_not_assigned_again_at_once(relays):
    before = await add(relays, 80)
    await relays.remove(TASK.id)

    after = await add(relays, 80, pb.Task(id="other"))

    assert after.port != before.port


async def test_a_restarted_daemon_gives_each_task_the_port_that_was_reported(relays):
    tasks = [pb.Task(id="first"), pb.Task(id="second")]
    for task in tasks:
        task.status.endpoint_addresses.append(await add(relays, 80, task))

    successor = Relays(RELAY_PORTS, HOST, ADVERTISED)

    for task in reversed(tasks):
        assert [await add(successor, 80, task)] == task.status.endpoint_addresses


async def test_a_port_in_use_by_another_program_is_skipped(server):
    relays = Relays(range(server.port, server.port + 1), HOST, ADVERTISED)

    assert (await add(relays, 80)).port > server.port


async def test_a_range_larger_than_the_relay_ports_is_searched_once_without_blocking_the_loop(
    relays, monkeypatch
):
    attempts, ticks = [], []

    def can_bind(_host, port):
        attempts.append(len(ticks))
        asyncio.get_running_loop().call_soon(ticks.append, port)
        return port.number not in RELAY_PORTS

    monkeypatch.setattr(module, "_can_bind", can_bind)

    await relays.add(TASK, [pb.EndpointAddress(address=HOST, port=port) for port in range(1, 201)])

    assert len(attempts) == len(RELAY_PORTS) + 200
    assert len(set(attempts)) > 1
