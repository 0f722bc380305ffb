"""Allocation, exhaustion and release of subnets, virtual IPs and task addresses."""

import ipaddress
from typing import Any
from unittest import mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarmlet.api import networks, pb
from swarmlet.manager.allocator import allocator
from swarmlet.manager.allocator.subnets import allocated_network
from swarmlet.store.store import Transaction
from tests.builders import a_node, a_service, an_id
from tests.unit.manager.harness import Cluster
from tests.unit.manager.stored_networks import an_overlay, on, remove_network, set_networks, stored, subnets

DNSRR = pb.ENDPOINT_MODE_DNSRR
NO_IPV4 = "no available IPv4 addresses on this network's address pools: "


def published(service: pb.Service, port: int = 8080) -> pb.Service:
    service.spec.endpoint_spec.ports.add(target_port=80, published_port=port)
    return service


def virtual_ips(cluster: Cluster, name: str = "web") -> dict[str, str]:
    view = cluster.view
    vips = cluster.service(name).endpoint.virtual_ips
    return {view.networks.get(vip.network_id).spec.name: vip.addr for vip in vips}


def addresses(task: pb.Task) -> dict[str, list[str]]:
    return {a.network.spec.name: list(a.addresses) for a in task.networks_attachments}


def test_networks_get_ids_from_4096_and_the_lowest_subnets_that_are_free() -> None:
    given_one = an_overlay("given", "10.0.1.0/24")
    with Cluster(an_overlay("a"), given_one, an_overlay("b")) as cluster:
        cluster.run(1)

        assert subnets(cluster, "given") == [("10.0.1.0/24", "10.0.1.1")]
        assert sorted([*subnets(cluster, "a"), *subnets(cluster, "b")]) == [
            ("10.0.0.0/24", "10.0.0.1"),
            ("10.0.2.0/24", "10.0.2.1"),
        ]
        ids = [networks.vxlan_id(stored(cluster, name)) for name in ("ingress", "a", "b", "given")]
        assert sorted(ids) == [4096, 4097, 4098, 4099]


@pytest.mark.parametrize(("given", "port"), [(0, 4789), (4789, 4789), (7789, 7789)])
def test_networks_use_the_swarms_data_path_port_for_vxlan(given, port) -> None:
    found = allocated_network(an_overlay(), [], pb.Cluster(data_path_port=given))

    assert networks.vxlan_port(found) == port


@pytest.mark.parametrize(
    ("of_hosts", "chosen"),
    [
        (["10.0.0.0/24", "10.0.1.128/25", "not a subnet"], "10.0.2.0/24"),
        (["10.0.0.0/16"], "10.1.0.0/24"),
        (["0.0.0.0/1", "10.0.0.0/8", "10.0.0.0/24"], "10.0.1.0/24"),
        (["10.0.0.0/9", "10.128.0.0/9"], "10.0.0.0/24"),
    ],
)
def test_subnets_of_hosts_are_avoided_unless_no_other_subnet_is_left(of_hosts, chosen) -> None:
    nodes = [pb.Node(description={"engine": {"subnets": [each]}}) for each in of_hosts]

    found = allocated_network(an_overlay(), [], pb.Cluster(), nodes)

    assert [config.subnet for config in found.ipam_options.configs] == [chosen]


@pytest.mark.parametrize("advertised", ["10.0.0.5", "192.0.2.1"])
@pytest.mark.parametrize(("pool", "chosen"), [("10.0.0.0/8", "10.57.0.0/24"), ("10.0.0.0/12", "10.0.1.0/24")])
def test_the_default_pool_avoids_the_cloud_network_around_a_node(advertised, pool, chosen) -> None:
    description = {"engine": {"subnets": ["10.0.0.0/24"]}, "host_addresses": ["10.0.0.5"]}
    node = pb.Node(status={"addr": advertised}, description=description)

    found = allocated_network(an_overlay(), [], pb.Cluster(default_addr_pool=[pool]), [node])

    assert [config.subnet for config in found.ipam_options.configs] == [chosen]


@pytest.mark.parametrize("address", ["10.1.0.5", "10.57.0.5", "192.168.1.5"])
def test_subnets_begin_at_the_start_of_the_pool_if_no_node_is_near_it(address) -> None:
    description = {"engine": {"subnets": [f"{address}/32"]}, "host_addresses": [address]}

    network = allocated_network(an_overlay(), [], pb.Cluster(), [pb.Node(description=description)])

    assert [config.subnet for config in network.ipam_options.configs] == ["10.0.0.0/24"]


def test_pools_of_the_cluster_are_used_one_after_the_other() -> None:
    with Cluster() as cluster:

        def change(tx: Transaction) -> None:
            changed = pb.Cluster()
            changed.CopyFrom(cluster.view.cluster())
            changed.default_addr_pool.extend(["10.20.0.0/24", "10.30.0.0/24"])
            changed.subnet_size = 26
            changed.ingress_removed = True
            tx.update(changed)

        cluster.commit(change)
        for number in range(9):
            cluster.add(an_overlay(f"n{number}"))
            cluster.run(1)

        given_ones = [subnets(cluster, f"n{number}") for number in range(8)]
        assert [s for ((s, _),) in given_ones] == [
            *(f"10.20.0.{start}/26" for start in (0, 64, 128, 192)),
            *(f"10.30.0.{start}/26" for start in (0, 64, 128, 192)),
        ]
        assert not networks.is_allocated(stored(cluster, "n8"))

        remove_network(cluster, "n3")
        cluster.run(1)

        assert subnets(cluster, "n8") == [("10.20.0.192/26", "10.20.0.193")]


def test_a_service_reports_that_it_waits_for_the_subnet_of_its_network() -> None:
    front = an_overlay()
    with Cluster(a_node(), an_overlay("all", "10.0.0.0/8")) as cluster:
        cluster.add(front)
        cluster.add(on(a_service(), front))
        cluster.run(1)

        (task,) = cluster.tasks()
        assert task.status.state == pb.TASK_STATE_NEW
        assert task.status.err.startswith("could not find an available, non-overlapping IPv4 address pool")

        remove_network(cluster, "all")
        cluster.run(3)

        assert [t.status.err for t in cluster.running()] == [""]


def test_the_second_network_with_an_overlapping_subnet_waits_with_an_error() -> None:
    late = an_overlay("late", "10.0.1.0/25")
    with Cluster(a_node(), an_overlay("early", "10.0.1.0/24"), late, on(a_service(), late)) as cluster:
        cluster.run(1)

        (task,) = cluster.tasks()
        assert task.status.err == "Pool overlaps with other one on this address space (that of network early)"

        remove_network(cluster, "early")
        cluster.run(3)

        assert [t.status.err for t in cluster.running()] == [""]


def test_one_of_two_networks_that_compete_for_the_last_subnet_waits_with_an_error() -> None:
    one, other = an_overlay("one"), an_overlay("other")
    with Cluster(a_node()) as cluster:

        def change(tx: Transaction) -> None:
            with tx.edit(cluster.view.cluster()) as changed:
                changed.default_addr_pool.append("10.20.0.0/24")
            for value in (one, other, on(a_service("a"), one), on(a_service("b"), other)):
                tx.create(value)

        cluster.run(1)
        cluster.commit(change)
        cluster.run(3)

        (waiting,) = [
            task for name in "ab" for task in cluster.tasks(name) if task not in cluster.running(name)
        ]
        assert waiting.status.err.startswith("could not find an available, non-overlapping IPv4 address pool")


def test_gateways_ranges_and_reserved_addresses_are_respected() -> None:
    front = an_overlay()
    front.spec.ipam_options.configs.add(
        subnet="172.28.0.0/16",
        ip_range="172.28.5.0/29",
        gateway="172.28.5.2",
        auxiliary_addresses={"router": "172.28.5.4"},
    )
    with Cluster(a_node(), front, on(a_service(replicas=5), front)) as cluster:
        cluster.run(3)

        held = [*virtual_ips(cluster).values(), *(addresses(t)["front"][0] for t in cluster.running())]
        assert sorted(held) == [f"172.28.5.{number}/16" for number in (0, 1, 3, 5, 6, 7)]


def test_tasks_have_an_address_and_aliases_on_every_network_and_the_service_a_virtual_ip() -> None:
    front, back = an_overlay("front"), an_overlay("back")
    with Cluster(a_node(), front, back, on(a_service(replicas=2), front, back, aliases=("db",))) as cluster:
        cluster.run(3)

        tasks = cluster.running()
        assert len(tasks) == 2
        assert virtual_ips(cluster).keys() == {"front", "back"}
        for task in tasks:
            assert addresses(task).keys() == {"front", "back"}
            assert all(list(a.aliases) == ["db"] for a in task.networks_attachments)
            shown = task.networks_attachments[0].network
            assert shown.driver_state.name == "overlay"
            assert shown.ipam_options.configs
            assert not shown.next_places
            assert task.endpoint.virtual_ips == cluster.service().endpoint.virtual_ips


def test_new_tasks_of_an_allocated_service_are_created_as_pending_with_addresses() -> None:
    front = an_overlay()
    with Cluster(a_node(), front, on(a_service(replicas=1), front)) as cluster:
        cluster.run(1)
        states: dict[str, list[pb.TaskState.ValueType]] = {}

        def note(cluster: Cluster) -> None:
            for task in cluster.tasks():
                states.setdefault(task.id, []).append(task.status.state)

        cluster.checks.append(note)
        cluster.update_service(replicas=4)
        cluster.run(3)

        assert len({addresses(task)["front"][0] for task in cluster.running()}) == 4
        later = [seen[0] for task_id, seen in states.items() if task_id != cluster.tasks()[0].id]
        assert later == [pb.TASK_STATE_PENDING] * 3


def test_a_service_without_a_load_balancer_has_no_virtual_ip() -> None:
    front = an_overlay()
    service = on(a_service(endpoint_spec=pb.EndpointSpec(mode=DNSRR)), front)
    with Cluster(a_node(), front, service) as cluster:
        cluster.run(3)

        assert not virtual_ips(cluster)
        assert [addresses(t).keys() for t in cluster.running()] == [{"front"}]


def test_published_services_are_on_the_ingress_network() -> None:
    with Cluster(a_node(), published(a_service(replicas=2)), a_service("plain")) as cluster:
        cluster.run(3)

        (subnet,) = subnets(cluster, "ingress")
        assert subnet == ("10.255.0.0/16", "10.255.0.1")
        assert virtual_ips(cluster).keys() == {"ingress"}
        assert all(addresses(t).keys() == {"ingress"} for t in cluster.running())
        assert not virtual_ips(cluster, "plain")
        assert [addresses(t) for t in cluster.running("plain")] == [{}]


def test_a_removed_ingress_network_does_not_come_back_by_itself() -> None:
    with Cluster(a_node()) as cluster:
        cluster.run(1)

        def remove(tx: Transaction) -> None:
            changed = pb.Cluster()
            changed.CopyFrom(cluster.view.cluster())
            changed.ingress_removed = True
            tx.update(changed)
            tx.delete(pb.Network, stored(cluster, "ingress").id)

        cluster.commit(remove)
        cluster.change_leader()
        cluster.run(1)
        assert cluster.view.networks.by_name("ingress") is None
        assert {n.spec.name for n in cluster.view.networks} == {"bridge", "host", "none"}

        cluster.add(published(a_service()))
        cluster.run(3)
        assert [addresses(t) for t in cluster.running()] == [{}]

        cluster.add(an_overlay("mesh", "10.11.0.0/24", ingress=True))
        cluster.run(3)
        assert virtual_ips(cluster) == {"mesh": "10.11.0.2/24"}


def test_docker_nodes_get_an_ingress_address_and_process_nodes_do_not() -> None:
    docker = a_node("docker")
    docker.description.engine.runtime = "docker"
    with Cluster(docker, a_node("process")) as cluster:
        cluster.run(1)

        held = {n.description.hostname: list(n.ingress.addresses) for n in cluster.view.nodes}
        assert held == {"docker": ["10.255.0.2/16"], "process": []}


def test_a_node_waiting_on_a_full_ingress_network_gets_the_next_released_address() -> None:
    first, late = a_node("first"), a_node("late")
    for node in (first, late):
        node.description.engine.runtime = "docker"
    mesh = an_overlay("mesh", "10.11.0.0/29", ingress=True)
    with Cluster(first, mesh, published(a_service(replicas=3))) as cluster:
        cluster.run(3)
        cluster.add(late)
        cluster.run(3)
        assert not cluster.view.nodes.get(late.id).ingress.addresses

        cluster.update_service(replicas=2)
        cluster.run(6)

        assert cluster.view.nodes.get(late.id).ingress.addresses


def test_node_local_networks_need_no_addresses() -> None:
    lan = an_overlay("lan")
    lan.spec.driver_configuration.name = "macvlan"
    with Cluster(a_node(), lan, on(a_service(), lan)) as cluster:
        cluster.run(3)

        assert [addresses(t) for t in cluster.running()] == [{"lan": []}]
        assert not virtual_ips(cluster)


def test_ipv6_networks_have_both_families() -> None:
    own = an_overlay("own", ipv6_enabled=True)
    given_one = an_overlay("given", "fd00:1::/64", ipv6_enabled=True)
    service = on(a_service(replicas=2), own, given_one)
    with Cluster(a_node(), own, given_one, service) as cluster:
        cluster.run(3)

        (_, (subnet, gateway)) = subnets(cluster, "own")
        assert ipaddress.IPv6Network(subnet).subnet_of(ipaddress.IPv6Network("fd00::/8"))
        assert ipaddress.IPv6Address(gateway) in ipaddress.IPv6Network(subnet)
        assert ("fd00:1::/64", "fd00:1::1") in subnets(cluster, "given")
        for task in cluster.running():
            for held in addresses(task).values():
                assert [ipaddress.ip_interface(a).version for a in held] == [4, 6]
        vips = [(v.network_id, ":" in v.addr) for v in cluster.service("web").endpoint.virtual_ips]
        assert vips == [(own.id, False), (own.id, True), (given_one.id, False), (given_one.id, True)]


def test_a_service_on_an_ipv6_network_gets_its_missing_ipv6_virtual_ip() -> None:
    front = an_overlay("front", ipv6_enabled=True)
    with Cluster(a_node(), front, on(a_service(), front)) as cluster:
        cluster.run(3)
        service = pb.Service()
        service.CopyFrom(cluster.service("web"))
        first, second = service.endpoint.virtual_ips
        del service.endpoint.virtual_ips[1]
        cluster.commit(lambda tx: tx.update(service))

        cluster.run(3)

        found = cluster.service("web").endpoint.virtual_ips
        assert found[0] == first
        assert found[1].network_id == second.network_id
        assert ":" in found[1].addr


def test_a_range_far_up_in_a_large_ipv6_subnet_is_used() -> None:
    front = an_overlay(ipv6_enabled=True)
    front.spec.ipam_options.configs.add(subnet="fd00:7::/48", ip_range="fd00:7:0:ff00::/64")
    with Cluster(a_node(), front, on(a_service(replicas=2), front)) as cluster:
        cluster.run(3)

        held = {addresses(task)["front"][1] for task in cluster.running()}
        held |= {vip.addr for vip in cluster.service("web").endpoint.virtual_ips if ":" in vip.addr}
        assert held == {"fd00:7:0:ff00::/48", "fd00:7:0:ff00::1/48", "fd00:7:0:ff00::2/48"}


def test_tasks_on_a_full_network_report_an_error_and_block_no_other_service() -> None:
    tiny, front = an_overlay("tiny", "10.1.0.0/29"), an_overlay("front")
    with Cluster(a_node(), tiny, front, on(a_service(replicas=6), tiny)) as cluster:
        cluster.add(on(a_service("other", replicas=3), front))
        cluster.run(3)

        # Eight addresses: two ends, the gateway, the virtual IP.
        assert len(cluster.running()) == 4
        errors = {t.status.err for t in cluster.wanted() if t.status.state == pb.TASK_STATE_NEW}
        assert errors == {f"{NO_IPV4}tiny ({tiny.id})"}
        assert len(cluster.running("other")) == 3

        cluster.update_service(replicas=3)
        cluster.run(5)
        cluster.update_service(replicas=4)
        cluster.run(5)

        assert len(cluster.running()) == 4
        assert {t.status.err for t in cluster.wanted()} == {""}


@pytest.mark.parametrize(("subnet", "replicas", "orphaned"), [("/29", 4, 2), ("/29", 3, 1), ("/28", 4, 0)])
def test_a_lost_nodes_addresses_are_reused_only_when_no_other_address_is_free(
    subnet, replicas, orphaned
) -> None:
    tiny = an_overlay("tiny", f"10.1.0.0{subnet}")
    with Cluster(a_node("a"), a_node("b"), tiny, on(a_service(replicas=replicas), tiny)) as cluster:
        cluster.run(3)
        lost = max(cluster.view.nodes, key=lambda node: cluster.view.tasks.count("node", node.id))

        cluster.unreachable.add(lost.id)
        cluster.set_node(lost, state=pb.NODE_STATE_DOWN)
        cluster.run(10)

        assert [task.node_id == lost.id for task in cluster.running()] == [False] * replicas
        assert sum(task.status.state == pb.TASK_STATE_ORPHANED for task in cluster.tasks()) == orphaned


def test_a_waiting_task_gets_the_address_of_a_lost_task_that_is_not_replaced() -> None:
    tiny, lost = an_overlay("tiny", "10.1.0.0/29"), a_node("lost")
    once = on(a_service("once", replicas=3), tiny)
    once.spec.task_template.restart_policy.condition = pb.RESTART_CONDITION_NONE
    with Cluster(lost, tiny, once) as cluster:
        cluster.run(3)
        cluster.add(a_node("other"))
        cluster.add(on(a_service(replicas=2), tiny))
        cluster.run(3)
        assert not cluster.running()

        cluster.unreachable.add(lost.id)
        cluster.set_node(lost, state=pb.NODE_STATE_DOWN)
        cluster.run(10)

        assert len(cluster.running()) == 2


def test_a_waiting_task_gets_a_released_address() -> None:
    tiny = an_overlay("tiny", "10.1.0.0/29")
    with Cluster(a_node(), tiny, on(a_service("one", replicas=2), tiny)) as cluster:
        cluster.run(3)
        cluster.add(on(a_service("two", replicas=2), tiny))
        cluster.run(3)
        assert len(cluster.running("two")) == 1

        cluster.remove_service("one")
        cluster.run(5)

        assert len(cluster.running("two")) == 2


def test_a_service_that_finds_no_virtual_ip_waits_with_its_tasks() -> None:
    tiny = an_overlay("tiny", "10.1.0.0/30")
    with Cluster(a_node(), tiny, on(a_service("one", replicas=0), tiny)) as cluster:
        cluster.run(1)
        cluster.add(on(a_service("two"), tiny))
        cluster.run(1)

        assert virtual_ips(cluster, "one") == {"tiny": "10.1.0.2/30"}
        assert [t.status.err for t in cluster.tasks("two")] == [f"{NO_IPV4}tiny ({tiny.id})"]


def test_a_service_that_loses_the_last_address_to_one_of_the_same_round_says_why() -> None:
    tiny = an_overlay("tiny", "10.1.0.0/30")
    with Cluster(a_node(), tiny) as cluster:
        cluster.run(1)
        cluster.add(on(a_service("one", replicas=0), tiny))
        cluster.add(on(a_service("two"), tiny))
        cluster.run(1)

        assert [t.status.err for t in cluster.tasks("two")] == [f"{NO_IPV4}tiny ({tiny.id})"]


def test_a_freed_address_is_offered_to_one_of_many_waiting_services() -> None:
    tiny = an_overlay("tiny", "10.1.0.0/30")
    with Cluster(a_node(), tiny, on(a_service("first", replicas=0), tiny)) as cluster:
        cluster.run(1)
        for number in range(30):
            cluster.add(on(a_service(f"s{number}"), tiny))
        cluster.run(1)
        cluster.remove_service("first")

        with mock.patch.object(allocator, "_plan_service", wraps=allocator._plan_service) as plan_service:
            cluster.run(1)

        assert sum(bool(service.endpoint.virtual_ips) for service in cluster.view.services) == 1
        assert plan_service.call_count < 10


def test_a_freed_address_passes_a_service_that_also_waits_for_another_network() -> None:
    tiny, other = an_overlay("tiny", "10.1.0.0/30"), an_overlay("other", "10.2.0.0/30")
    with Cluster(a_node(), tiny, other) as cluster:
        for name, overlays in (("a", [tiny]), ("b", [other]), ("both", [tiny, other]), ("last", [tiny])):
            cluster.add(on(a_service(name, endpoint_spec=pb.EndpointSpec(mode=DNSRR)), *overlays))
            cluster.run(1)

        cluster.remove_service("a")
        cluster.run(3)

        assert len(cluster.running("last")) == 1


def test_a_released_address_is_reused_as_late_as_possible() -> None:
    front = an_overlay("front", "10.1.0.0/28")
    with Cluster(a_node(), front, on(a_service(endpoint_spec=pb.EndpointSpec(mode=DNSRR)), front)) as cluster:
        cluster.run(3)
        order = []
        for _ in range(15):
            (task,) = cluster.running()
            order.append(addresses(task)["front"][0])
            cluster.change_leader()
            cluster.report(task, pb.TASK_STATE_FAILED)
            cluster.run(10)

        assert order == [f"10.1.0.{2 + number % 13}/28" for number in range(15)]


def test_no_address_is_given_twice_when_the_first_of_several_subnets_is_full() -> None:
    front = an_overlay("front", "10.1.0.0/29", "10.2.0.0/24")
    with Cluster(a_node(), front, on(a_service(replicas=12), front)) as cluster:
        cluster.run(3)

        held = [*virtual_ips(cluster).values(), *(addresses(t)["front"][0] for t in cluster.running())]
        assert len(held) == len(set(held)) == 13


def test_a_virtual_ip_stays_while_the_service_is_on_the_network() -> None:
    front, back = an_overlay("front"), an_overlay("back")
    with Cluster(a_node(), front, back, on(a_service(), front)) as cluster:
        cluster.run(3)
        before = virtual_ips(cluster)

        set_networks(cluster, "web", front, back)
        cluster.run(10)
        assert virtual_ips(cluster)["front"] == before["front"]
        assert virtual_ips(cluster).keys() == {"front", "back"}

        set_networks(cluster, "web", back)
        cluster.run(10)
        assert virtual_ips(cluster).keys() == {"back"}
        assert [addresses(t).keys() for t in cluster.running()] == [{"back"}]


happenings = st.one_of(
    st.tuples(st.just("scale"), st.integers(0, 8), st.integers(0, 2)),
    st.tuples(st.just("image"), st.integers(1, 9), st.integers(0, 2)),
    st.tuples(st.just("networks"), st.integers(0, 7), st.integers(0, 2)),
    st.tuples(st.just("publish"), st.integers(0, 1), st.integers(0, 2)),
    st.tuples(st.just("kill"), st.integers(0, 20), st.integers(0, 2)),
    st.tuples(st.just("churn"), st.integers(1, 6), st.integers(0, 2)),
    st.tuples(st.just("remove"), st.just(0), st.integers(0, 2)),
    st.tuples(st.just("network"), st.integers(0, 3), st.booleans()),
    st.tuples(st.just("leader"), st.just(0), st.just(0)),
    st.tuples(st.just("wait"), st.sampled_from([0.05, 0.4, 6.0]), st.just(0)),
)


class World:
    """Three small overlays, three services, and networks that come and go."""

    def __init__(self, cluster: Cluster, attachable: list[pb.Network]) -> None:
        self._cluster = cluster
        self._attachable = attachable

    def happen(self, what: str, argument: Any, which: Any) -> None:
        cluster, name = self._cluster, f"s{which}"
        if what == "leader":
            cluster.change_leader()
        elif what == "wait":
            cluster.run(argument)
        elif what == "network":
            self._toggle_network(f"extra{argument}", ipv6=which)
        elif cluster.view.services.by_name(name) is None:
            cluster.add(on(a_service(name, 2, id=an_id("service")), self._attachable[which]))
        elif what == "scale":
            cluster.update_service(name, replicas=argument)
        elif what == "image":
            cluster.update_service(name, image=f"image:{argument}")
        elif what == "networks":
            # Mostly some.
            argument = argument or 1
            chosen = [n for bit, n in enumerate(self._attachable) if argument >> bit & 1]
            set_networks(cluster, name, *chosen)
        elif what == "publish":
            cluster.update_service(name, endpoint_spec=pb.EndpointSpec(ports=[pb.PortConfig(target_port=80)]))
        elif what == "kill" and (victims := cluster.serving(name)):
            cluster.report(victims[argument % len(victims)], pb.TASK_STATE_FAILED)
        elif what == "churn":
            for _ in range(argument):
                for task in cluster.serving(name):
                    cluster.report(task, pb.TASK_STATE_FAILED)
                cluster.run(6)
        elif what == "remove":
            cluster.remove_service(name)

    def _toggle_network(self, name: str, *, ipv6: bool) -> None:
        if self._cluster.view.networks.by_name(name) is None:
            self._cluster.add(an_overlay(name, ipv6_enabled=ipv6))
        else:
            remove_network(self._cluster, name)


@pytest.mark.integration
@settings(
    max_examples=25,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
@given(history=st.lists(happenings, max_size=25), seed=st.integers(0, 1000))
def test_no_address_is_allocated_twice_or_leaked_in_any_history(
    history: list[tuple[str, Any, Any]], seed: int
) -> None:
    attachable = [
        an_overlay("one", "10.1.0.0/28"),
        an_overlay("two", "10.2.0.0/29"),
        an_overlay("three", "10.3.0.0/28", ipv6_enabled=True),
    ]
    with Cluster(*(a_node(f"n{i}") for i in range(2)), *attachable, seed=seed) as cluster:
        world = World(cluster, attachable)
        for what, argument, which in history:
            # The harness looks for what is given twice after every commit.
            world.happen(what, argument, which)

        for service in list(cluster.view.services):
            cluster.remove_service(service.spec.name)
        cluster.run(30)
        free = on(a_service("all", 12, endpoint_spec=pb.EndpointSpec(mode=DNSRR)), attachable[0])
        cluster.add(free)
        cluster.add(on(a_service("rest", 5, endpoint_spec=pb.EndpointSpec(mode=DNSRR)), attachable[1]))
        cluster.run(10)

        assert len(cluster.running("all")) == 12
        assert len(cluster.running("rest")) == 5
        assert all(networks.is_allocated(n) for n in cluster.view.networks)
        commits = cluster.commits
        cluster.run(60)
        assert cluster.commits == commits, "it does not come to rest"
