"""Each node's block of addresses for standalone containers on an attachable network."""

import ipaddress
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarmlet.api import networks, pb
from swarmlet.manager.allocator.pools import pool_of
from tests.builders import a_node, a_service, an_id
from tests.unit.manager.allocator.builders import an_attachable, an_attached_node
from tests.unit.manager.harness import Cluster
from tests.unit.manager.stored_networks import an_overlay, on, remove_network, set_networks, stored


def shares(cluster: Cluster, network: str = "front") -> dict[str, str]:
    """By the node's hostname."""
    network_id = stored(cluster, network).id
    return {
        node.description.hostname: block.ip_range
        for node in cluster.view.nodes
        for block in node.shares
        if block.network_id == network_id
    }


def test_only_attachable_networks_give_each_attached_node_an_address_block() -> None:
    nodes = [an_attached_node(name) for name in ("a", "b")]
    front, back = an_attachable("front", "10.1.0.0/24"), an_overlay("back")
    with Cluster(*nodes, a_node("process"), front, back) as cluster:
        cluster.run(1)

        assert sorted(shares(cluster)) == ["a", "b"]
        assert sorted(shares(cluster).values()) == ["10.1.0.232/29", "10.1.0.240/29"]
        assert shares(cluster, "back") == {}


def test_a_new_node_gets_an_address_block_and_a_removed_node_releases_its_block() -> None:
    first = an_attached_node("first")
    with Cluster(first, an_attachable("front", "10.1.0.0/29")) as cluster:
        cluster.run(1)
        (held,) = shares(cluster).values()
        cluster.add(an_attached_node("second"))
        cluster.add(an_attached_node("third"))
        cluster.run(1)
        assert len(shares(cluster)) == 2, "half of the network is for tasks"

        cluster.remove_node(first)
        cluster.run(1)

        assert sorted(shares(cluster)) == ["second", "third"]
        assert held in shares(cluster).values()


def test_address_blocks_of_a_removed_network_are_released() -> None:
    with Cluster(an_attached_node(), an_attachable("front"), an_attachable("kept")) as cluster:
        cluster.run(1)

        remove_network(cluster, "front")
        cluster.run(1)

        (node,) = cluster.view.nodes
        assert [block.network_id for block in node.shares] == [stored(cluster, "kept").id]


def test_a_node_gets_no_block_of_a_full_network_until_addresses_are_free() -> None:
    network = an_attachable("front", "10.1.0.0/29")
    service = on(a_service("web", 5, endpoint_spec=pb.EndpointSpec(mode=pb.ENDPOINT_MODE_DNSRR)), network)
    with Cluster(a_node(), network, service) as cluster:
        cluster.run(5)
        assert len(cluster.running()) == 5

        cluster.add(an_attached_node("late"))
        cluster.run(5)
        assert shares(cluster) == {}
        cluster.update_service("web", replicas=3)
        cluster.run(30)

        assert len(shares(cluster)) == 1
        assert len(cluster.running()) == 3


def test_a_new_leader_allocates_missing_blocks_of_existing_networks() -> None:
    network = an_attachable("front", "10.1.0.0/24", id=an_id("net"))
    network.driver_state.name = networks.OVERLAY
    network.ipam_options.configs.add(subnet="10.1.0.0/24", gateway="10.1.0.1")
    network.next_places.append(0)
    with Cluster(network, an_attached_node("old")) as cluster:
        cluster.run(1)

        assert shares(cluster) == {"old": "10.1.0.240/29"}


def test_the_search_for_a_free_block_does_not_scan_all_allocated_blocks() -> None:
    pool = pool_of(pb.IPAMConfig(subnet="10.1.0.0/16"))
    looked_at: list[str] = []
    taken: set[str] = set()

    def is_taken(address: str) -> bool:
        looked_at.append(address)
        return address in taken

    for number in range(500):
        found = pool.free_block(16, is_taken, shared_count=16 * number)
        assert found is not None
        taken.update(f"{address}/16" for address in found)

    assert len(taken) == 16 * 500
    assert len(looked_at) < 20 * 500


happenings = st.one_of(
    st.tuples(st.just("scale"), st.integers(0, 8), st.integers(0, 2)),
    st.tuples(st.just("networks"), st.integers(1, 7), st.integers(0, 2)),
    st.tuples(st.just("kill"), st.integers(0, 20), st.integers(0, 2)),
    st.tuples(st.just("node"), st.integers(0, 4), st.booleans()),
    st.tuples(st.just("network"), st.just(0), st.booleans()),
    st.tuples(st.just("leader"), st.just(0), st.just(0)),
    st.tuples(st.just("wait"), st.sampled_from([0.05, 0.4, 6.0]), st.just(0)),
)


def happen(cluster: Cluster, attachable: list[pb.Network], what: str, argument: int, which: Any) -> None:
    name = f"s{which}"
    if what == "leader":
        cluster.change_leader()
    elif what == "wait":
        cluster.run(argument)
    elif what == "node":
        present = [n for n in cluster.view.nodes if n.description.hostname == f"extra{argument}"]
        if present:
            cluster.remove_node(present[0])
        else:
            cluster.add(an_attached_node(f"extra{argument}") if which else a_node(f"extra{argument}"))
    elif what == "network":
        if cluster.view.networks.by_name("extra") is None:
            cluster.add(an_attachable("extra", "10.9.0.0/28", ipv6_enabled=which))
        else:
            remove_network(cluster, "extra")
    elif cluster.view.services.by_name(name) is None:
        cluster.add(on(a_service(name, 2, id=an_id("service")), attachable[which]))
    elif what == "scale":
        cluster.update_service(name, replicas=argument)
    elif what == "networks":
        set_networks(cluster, name, *(n for bit, n in enumerate(attachable) if argument >> bit & 1))
    elif what == "kill" and (victims := cluster.serving(name)):
        cluster.report(victims[argument % len(victims)], pb.TASK_STATE_FAILED)


@pytest.mark.integration
@settings(
    max_examples=25,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
@given(history=st.lists(happenings, max_size=20), seed=st.integers(0, 1000))
def test_address_blocks_never_overlap_in_any_history(history: list[tuple[str, Any, Any]], seed: int) -> None:
    attachable = [
        an_attachable("one", "10.1.0.0/27"),
        an_attachable("two", "10.2.0.0/28"),
        an_attachable("three", "10.3.0.0/25", ipv6_enabled=True),
    ]
    with Cluster(a_node("always"), an_attached_node("attached"), *attachable, seed=seed) as cluster:
        for what, argument, which in history:
            # The harness looks after every commit for what is given twice.
            happen(cluster, attachable, what, argument, which)

        for service in list(cluster.view.services):
            cluster.remove_service(service.spec.name)
        cluster.run(60)

        at_most = {"one": 14, "two": 6, "three": 62}
        hosts = {n.description.hostname for n in cluster.view.nodes if networks.is_attached(n)}
        for network in attachable:
            found = shares(cluster, network.spec.name)
            held = sum(ipaddress.ip_network(ip_range).num_addresses for ip_range in found.values())
            assert held <= at_most[network.spec.name]
            assert found.keys() == hosts, "who waited for room has a share"
        known = {network.id for network in cluster.view.networks}
        assert all(block.network_id in known for node in cluster.view.nodes for block in node.shares)
        commits = cluster.commits
        cluster.run(60)
        assert cluster.commits == commits, "it does not come to rest"
