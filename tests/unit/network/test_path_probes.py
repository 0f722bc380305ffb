"""The source and target addresses of the probes between nodes."""

from dataclasses import replace
from ipaddress import IPv4Address
from unittest.mock import AsyncMock, Mock

import pytest

from swarmlet.api import networks, pb
from swarmlet.api.errors import NotFound
from swarmlet.network import path_probes
from swarmlet.network.connections.rules import NodePath
from swarmlet.network.path_probes import TASKS_MAX, PathProbes, Source
from tests.unit.network.endpoints import make_endpoint, make_network, make_service, make_table
from tests.unit.network.icmp import ANSWERS, IcmpSocket

THERE, OWN, TASK = NodePath("there"), "10.0.1.5", "10.0.1.6"
TABLE = make_table(make_service(make_endpoint("t1", "here", OWN), make_endpoint("t2", "there", TASK)))


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(path_probes, "WAITS_SECONDS", (0.001,) * 15)


def source(sock):
    return Source(AsyncMock(return_value=sock), IPv4Address(OWN))


async def test_probes_on_the_ingress_network_target_the_nodes_ingress_addresses():
    table = make_table(ingress=True)
    table.nodes["new"] = pb.NodeAddress(node_id="new")
    table.nodes["silent"] = pb.NodeAddress(node_id="silent", ingress_address="10.0.1.203/24")
    sock, paths = IcmpSocket({"10.0.1.202": ANSWERS}), list(map(NodePath, ("there", "silent", "new", "gone")))

    assert await PathProbes().probe(table, {"n1": source(sock)}, paths) == {THERE: True, paths[1]: False}
    assert sock.bound == OWN


async def test_probes_on_other_networks_target_a_few_serving_tasks_of_the_newest_table():
    starting = make_endpoint("t1", "there", "10.0.1.9", pb.ENDPOINT_STATE_STARTING)
    serving = [make_endpoint(f"t{number}", "there", f"10.0.1.{number}") for number in range(10, 20)]
    serving[0].networks[0].addresses.append("fd00::10/64")
    probes, first, second = PathProbes(), IcmpSocket({TASK: ANSWERS}), IcmpSocket({})

    assert await probes.probe(TABLE, {"n1": source(first)}, [THERE]) == {THERE: True}
    await probes.probe(make_table(make_service(starting, *serving)), {"n1": source(second)}, [THERE])

    assert set(second.asked) == {f"10.0.1.{number}" for number in range(10, 10 + TASKS_MAX)}


@pytest.mark.parametrize("first_tasks", [1, TASKS_MAX])
async def test_a_path_is_probed_on_networks_of_its_kind_until_it_has_enough_targets(first_tasks):
    by_name = {name: make_network(name) for name in ("secret", "first", "second")}
    by_name["secret"].spec.driver_configuration.options[networks.ENCRYPTED_OPTION] = ""
    tasks = [make_endpoint("t1", "there", TASK, network_id=name) for name in ("secret", "second")]
    tasks += [make_endpoint(f"c{n}", "there", f"10.0.1.1{n}", network_id="first") for n in range(first_tasks)]
    table = replace(make_table(make_service(*tasks)), networks=by_name)
    with IcmpSocket({}) as unused, IcmpSocket({TASK: ANSWERS}) as second:
        sockets = {"left": unused, "secret": IcmpSocket({}), "first": IcmpSocket({}), "second": second}
        sources = {name: source(sock) for name, sock in sockets.items()}

        answers = await PathProbes().probe(table, sources, [THERE, NodePath("there", encrypted=True)])

    assert answers == {THERE: first_tasks < TASKS_MAX, NodePath("there", encrypted=True): False}
    assert unused.asked == []


async def test_a_probe_from_an_ending_container_gives_no_result():
    ended = Source(AsyncMock(side_effect=NotFound("no such namespace")), IPv4Address(OWN))
    without_interface = IcmpSocket({})
    without_interface.bind = Mock(side_effect=OSError("cannot assign requested address"))

    for each in (ended, source(without_interface)):
        assert await PathProbes().probe(TABLE, {"n1": each}, [THERE]) == {}


async def test_a_socket_is_reused_unless_it_holds_a_stale_reply():
    first, second = IcmpSocket({TASK: ANSWERS}), IcmpSocket({})
    probes, sources = PathProbes(), {"n1": Source(AsyncMock(side_effect=[first, second]), IPv4Address(OWN))}
    for _ in range(2):
        assert await probes.probe(TABLE, sources, [THERE]) == {THERE: True}

    first.sendto(b"\x08\x00\xf7\xff", (TASK, 0))

    assert await probes.probe(TABLE, sources, [THERE]) == {THERE: False}
    probes.close()
    assert first.fileno() == second.fileno() == -1
