"""Which tasks a node uses when it cannot reach some of the other nodes."""

import asyncio
import socket
from dataclasses import replace
from ipaddress import ip_address
from itertools import groupby

import pytest

from swarmlet.agent.task_store import TableFile
from swarmlet.api import networks, pb
from swarmlet.https.agent.config import credentials_in, traefik_config
from swarmlet.network.connections.rules import NodePath
from swarmlet.network.ingress.routing_mesh import ingress_ports
from swarmlet.network.proxy.backends import routes_of
from swarmlet.network.reachability import IDLE_PROBES_MAX, PROBES_MAX
from swarmlet.network.table import EndpointTable
from swarmlet.node.host.networks import NodeNetwork
from tests.unit.network.endpoints import make_endpoint, make_network, make_service, make_table, overlays, read
from tests.unit.network.reachability import HERE, THERE, Node, a_table, used


def test_router_mesh_virtual_ip_dns_and_proxy_all_exclude_an_unreachable_node():
    inner = Node(a_table(), silent=["there"]).run_for(2.1)
    published = Node(a_table(ingress=True), silent=["there"]).run_for(2.1)

    own = ip_address(HERE)
    desired = read(inner)
    (balanced,) = desired.virtual_services({"n1": own})
    assert balanced.active == (own,)
    assert desired.names.lookup(desired.names.dns_client({"n1": own}), "tasks.web").addresses == (own,)
    assert [port.targets for port in ingress_ports(published.services, "n1").values()] == [((own, 8000),)]
    assert [b.host for route in routes_of(published.services[0]).values() for b in route.active] == ["here"]
    router = traefik_config(published, {}, "").text.decode()
    assert HERE in router and THERE not in router
    assert overlays(desired) == overlays(read(a_table()))


def test_an_unreachable_task_keeps_its_connections_and_its_own_name():
    inner = Node(a_table(), silent=["there"]).run_for(5)
    published = Node(a_table(ingress=True), silent=["there"]).run_for(5)

    own, there = ip_address(HERE), ip_address(THERE)
    desired = read(inner)
    assert [service.draining for service in desired.virtual_services({"n1": own})] == [(there,)]
    assert [port.draining for port in ingress_ports(published.services, "n1").values()] == [((there, 8000),)]
    assert [b.host for r in routes_of(published.services[0]).values() for b in r.draining] == ["there"]
    assert desired.names.lookup(desired.names.dns_client({"n1": own}), "web.2.t2").addresses == (there,)


def test_a_brief_probe_failure_changes_nothing():
    node = Node(a_table())

    async def story():
        for _ in range(20):
            await node.silence(1.3)
            await asyncio.sleep(0.65)

    node.run(story)

    assert node.applied == node.reports == []


def test_probation_of_a_flapping_node_doubles_and_resets_after_a_stable_period():
    node = Node(a_table())

    async def story():
        waits = []
        for quiet_seconds in (1, 1, 1, 1, 1, 1, 300, 1):
            await node.silence(3)
            waits.append(await node.seconds_until_used())
            await asyncio.sleep(quiet_seconds)
        return waits

    assert node.run(story) == pytest.approx([0, 8, 16, 32, 64, 120, 120, 0], abs=1.5)


def test_a_link_that_flaps_every_five_seconds_is_restored_only_once():
    node = Node(a_table())

    async def story():
        for _ in range(12):
            await node.silence(5)
            await asyncio.sleep(5)

    node.run(story)

    assert [each for each, _ in groupby(map(used, node.applied))] == [["here"], ["here", "there"], ["here"]]


def test_a_probation_outlasts_the_time_in_which_the_node_is_down():
    node = Node(a_table())
    while_down = make_table(make_service(make_endpoint("t1", "here", HERE)))
    while_down.nodes["there"].is_down = True

    async def story():
        waits = []
        for _ in range(2):
            await node.silence(3)
            node.reachability.update(while_down)
            await node.silence(30)
            node.reachability.update(a_table())
            waits.append(await node.seconds_until_used())
        return waits

    assert node.run(story) == pytest.approx([0, 8], abs=1)
    assert node.reports == []


def test_a_service_keeps_its_tasks_if_it_would_have_none_left():
    table = make_table(make_service(make_endpoint("t2", "there", THERE)))

    assert used(Node(table, silent=["there"]).run_for(5)) == ["there"]


def test_a_node_on_probation_is_preferred_to_an_unreachable_node():
    node = Node(
        make_table(make_service(make_endpoint("t1", "far", HERE), make_endpoint("t2", "there", THERE)))
    )

    async def story():
        for _ in range(2):
            await node.silence(3)
            await asyncio.sleep(1)
        before = node.used
        await node.silence(3, "far")
        return before, node.used

    assert node.run(story) == (["far"], ["there"])


def test_dropped_esp_packets_exclude_only_tasks_on_encrypted_networks():
    secret = make_network("n2", "secret", vni=4097)
    secret.spec.driver_configuration.options[networks.ENCRYPTED_OPTION] = ""
    hidden = make_service(
        make_endpoint("t3", "here", HERE, network_id="n2"),
        make_endpoint("t4", "there", THERE, network_id="n2"),
    )
    hidden.service_id = "s2"
    plain = a_table()
    table = replace(plain, services=[*plain.services, hidden], networks={**plain.networks, "n2": secret})
    node = Node(table, silent=[NodePath("there", encrypted=True)])

    assert used(node.run_for(15)) == ["here", "there", "here"]
    assert node.reports == [[("there", True)]]


def test_a_task_on_a_new_encrypted_network_is_avoided_at_once_if_its_node_drops_esp():
    def with_secret(table, network_id, vni):
        secret = make_network(network_id, network_id, vni=vni)
        secret.spec.driver_configuration.options[networks.ENCRYPTED_OPTION] = ""
        service = make_service(
            make_endpoint(f"t{vni}1", "here", HERE, network_id=network_id),
            make_endpoint(f"t{vni}2", "there", THERE, network_id=network_id),
        )
        service.service_id = network_id
        known = {**table.networks, network_id: secret}
        return replace(table, services=[*table.services, service], networks=known)

    table = with_secret(make_table(), "n2", 4097)
    node = Node(table, silent=[NodePath("there", encrypted=True)])
    node.run_for(5)

    assert used(node.reachability.update(with_secret(table, "n3", 4098))) == ["here", "here"]


def test_a_lasting_path_failure_is_reported_until_recovery_even_without_tasks_on_that_node():
    node = Node(make_table())

    async def story():
        await node.silence(9)
        await asyncio.sleep(60)
        early = list(node.reports)
        await node.silence(13)
        await asyncio.sleep(10)
        return early

    assert node.run(story) == []
    assert node.reports == [[("there", False)], []]


def test_a_path_on_probation_is_reported_while_it_flaps_but_not_after_it_has_answered_for_ten_seconds():
    node = Node(a_table())

    async def story():
        for pause in (60, 60, 5, 5, 5, 12):
            await node.silence(5)
            await asyncio.sleep(pause)

    node.run(story)

    assert node.reports == [[("there", False)], []]
    assert node.used == ["here"]


def test_a_node_without_a_session_reports_no_other_node_as_unreachable():
    node = Node(a_table(), silent=["there"])
    node.is_cut_off = True

    assert used(node.run_for(60)) == ["here"]
    assert node.reports == []


def test_a_path_that_can_no_longer_be_probed_is_used_again():
    node = Node(a_table(), silent=["there"])

    async def story():
        await asyncio.sleep(15)
        node.can_probe = False
        await asyncio.sleep(3)

    node.run(story)

    assert (node.used, node.reports[-1]) == (["here", "there"], [])


def test_a_new_table_that_still_lists_an_unreachable_node_does_not_restore_it():
    node = Node(a_table(), silent=["there"])
    node.run_for(5)

    assert used(node.reachability.update(a_table())) == ["here"]


def test_a_restarted_daemon_avoids_the_same_nodes_until_they_answer(tmp_path):
    file = TableFile(tmp_path / "endpoints", "boot")
    file.save(Node(a_table(), silent=["there"]).run_for(5))

    assert used(Node(file.load()).run_for(0.1)) == ["here"]
    assert used(Node(file.load()).run_for(1)) == ["here", "there"]


def test_a_large_swarm_is_probed_in_bounded_rounds():
    endpoints = [make_endpoint(f"t{n}", f"node{n}", HERE) for n in range(1000)]
    idle = {f"idle{n}": pb.NodeAddress(node_id=f"idle{n}") for n in range(1000)}
    table = replace(make_table(make_service(*endpoints)), nodes=idle)
    node = Node(table, silent=[f"node{n}" for n in range(1, 1000)])

    assert used(node.run_for(12.1)) == ["node0"]
    assert max(map(len, node.rounds)) == PROBES_MAX + IDLE_PROBES_MAX


def test_credentials_can_be_read_back_from_the_routers_configuration():
    table = a_table(ingress=True)
    pair = pb.KeyPair(chain_pem="chain", key_pem=b"key")

    certificates, thumbprint = credentials_in(traefik_config(table, {"f": pair}, "thumb").text)

    assert (list(certificates.values()), thumbprint) == ([pair], "thumb")
    assert credentials_in(traefik_config(table, {}, "").text) == ({}, "")


@pytest.mark.integration
async def test_without_overlays_a_host_is_reachable_if_it_accepts_or_refuses_a_connection(monkeypatch):
    monkeypatch.setattr("swarmlet.network.proxy.port_probes._CONNECT_TIMEOUT_SECONDS", 0.5)
    network = NodeNetwork(
        **dict.fromkeys(("runtime", "state", "remembered", "dns_fallback", "standalone_changed")),
        node_id="here",
        listen_address="127.0.0.1",
        node_address="127.0.0.1",
    )
    with (
        socket.create_server(("127.0.0.1", 0)) as accepts,
        socket.socket() as refuses,
        # The kernel drops further requests while the only place in the backlog is taken.
        socket.create_server(("127.0.0.1", 0), backlog=0) as silent,
        socket.create_connection(silent.getsockname()),
    ):
        refuses.bind(("127.0.0.1", 0))
        service = pb.ServiceEndpoints()
        for name, sock in {"accepts": accepts, "refuses": refuses, "silent": silent}.items():
            service.endpoints.add(node_id=name).addresses.add(address="127.0.0.1", port=sock.getsockname()[1])

        paths = list(map(NodePath, ("accepts", "refuses", "silent", "other")))
        with_leader = await network.probe_paths(EndpointTable([service]), paths, paths[1:2])
        network.cut_off_seconds = lambda: 1.0
        without_leader = await network.probe_paths(EndpointTable([service]), paths, ())

    assert with_leader == {NodePath("refuses"): True}
    assert without_leader == dict(zip(paths, (True, True, False), strict=False))
