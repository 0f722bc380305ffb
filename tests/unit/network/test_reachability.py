"""Which tasks a node uses while it has no leader."""

import asyncio
import socket
from ipaddress import ip_address

from swarmlet.agent.router.config import credentials_in, traefik_config
from swarmlet.agent.task_store import TableFile
from swarmlet.api import pb
from swarmlet.network.ingress.routing_mesh import ingress_ports
from swarmlet.network.proxy.backends import routes_of
from swarmlet.network.reachability import PROBES_MAX, Reachability
from swarmlet.network.table import EndpointTable
from swarmlet.node.host.networks import NodeNetwork
from swarmlet.util.task_set import cancel
from tests.sim.clock import run_virtually
from tests.unit.network.endpoints import make_endpoint, make_service, make_table, read

HERE, THERE = "10.0.1.5", "10.0.1.6"


def a_table(*, ingress=False):
    service = make_service(make_endpoint("t1", "here", HERE), make_endpoint("t2", "there", THERE))
    service.ports.add(published_port=80, target_port=8000)
    service.routes.add(host="shop.test", target_port=8000)
    for endpoint in service.endpoints:
        endpoint.addresses.add(target_port=8000, address=endpoint.node_id, port=23000)
    return make_table(service, ingress=ingress)


def used(table):
    return [e.node_id for s in table.services for e in s.endpoints if e.state == pb.ENDPOINT_STATE_ACTIVE]


class Node:
    def __init__(self, table, *, silent=(), cut_off_seconds=60):
        self.silent, self.cut_off_seconds = set(silent), cut_off_seconds
        self.rounds, self.applied = [], []
        self.reachability = Reachability("here")
        self.reachability.restore(table)

    async def probe(self, _table, node_ids):
        self.rounds.append(node_ids)
        return self.silent.intersection(node_ids)

    async def apply(self, table):
        self.applied.append(table)

    def run_for(self, seconds):
        async def scenario():
            work = self.reachability.run(self.probe, lambda: self.cut_off_seconds, self.apply)
            task = asyncio.create_task(work)
            await asyncio.sleep(seconds)
            await cancel(task)

        run_virtually(scenario)
        return self.reachability.table


def test_router_mesh_service_address_names_and_proxy_all_leave_a_silent_node_out():
    inner = Node(a_table(), silent=["there"]).run_for(5)
    published = Node(a_table(ingress=True), silent=["there"]).run_for(5)

    own = ip_address(HERE)
    desired = read(inner)
    (balanced,) = desired.virtual_services({"n1": own})
    assert (balanced.active, balanced.draining) == ((own,), ())
    assert desired.names.lookup(desired.names.dns_client({"n1": own}), "tasks.web").addresses == (own,)
    assert [port.targets for port in ingress_ports(published.services, "n1").values()] == [((own, 8000),)]
    assert [b.host for route in routes_of(published.services[0]).values() for b in route.active] == ["here"]
    router = traefik_config(published, {}, "").text.decode()
    assert HERE in router and THERE not in router
    assert desired.overlay_specs("here", {}) == read(a_table()).overlay_specs("here", {})


def test_a_node_is_used_again_when_it_answers():
    node = Node(a_table(), silent=["there"])
    node.run_for(5)

    node.silent.clear()
    node.run_for(5)

    assert list(map(used, node.applied)) == [["here"], ["here", "there"]]


def test_nothing_is_probed_with_a_leader_or_in_a_short_election():
    for cut_off_seconds in (0, 0.9):
        node = Node(a_table(), silent=["there"], cut_off_seconds=cut_off_seconds)
        node.run_for(60)

        assert node.rounds == node.applied == []


def test_a_service_keeps_its_tasks_if_it_would_have_none_left():
    table = make_table(make_service(make_endpoint("t2", "there", THERE)))

    assert used(Node(table, silent=["there"]).run_for(5)) == ["there"]


def test_a_new_leader_that_still_lists_a_silent_node_does_not_bring_it_back():
    node = Node(a_table(), silent=["there"])
    node.run_for(5)
    node.cut_off_seconds = 0

    assert used(node.reachability.update(a_table())) == used(node.run_for(5)) == ["here"]

    node.reachability.update(make_table(make_service(make_endpoint("t1", "here", HERE))))
    node.run_for(5)
    assert not node.reachability.unreachable


def test_a_restarted_daemon_avoids_the_same_nodes_until_they_answer(tmp_path):
    file = TableFile(tmp_path / "endpoints", "boot")
    file.save(Node(a_table(), silent=["there"]).run_for(5))

    restarted = Node(file.load())

    assert used(restarted.reachability.table) == ["here"]
    assert used(restarted.run_for(5)) == ["here", "there"]


def test_a_large_swarm_is_probed_in_bounded_rounds():
    endpoints = [make_endpoint(f"t{n}", f"node{n}", HERE) for n in range(1000)]
    node = Node(make_table(make_service(*endpoints)), silent=[f"node{n}" for n in range(1, 1000)])

    assert used(node.run_for(4.1)) == ["node0"]
    assert max(map(len, node.rounds)) == PROBES_MAX


def test_a_routers_file_gives_back_the_credentials_that_it_was_made_with():
    table = a_table(ingress=True)
    pair = pb.KeyPair(chain_pem="chain", key_pem=b"key")

    certificates, thumbprint = credentials_in(traefik_config(table, {"f": pair}, "thumb").text)

    assert (list(certificates.values()), thumbprint) == ([pair], "thumb")
    assert credentials_in(traefik_config(table, {}, "").text) == ({}, "")


async def test_without_overlays_a_host_that_accepts_or_refuses_answers_and_a_silent_one_does_not(monkeypatch):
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

        found = await network.silent_nodes(
            EndpointTable([service]), ["accepts", "refuses", "silent", "other"]
        )

    assert found == ["silent"]
