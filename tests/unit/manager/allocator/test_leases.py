"""Single addresses that nodes ask for, and the addresses of tasks on a LAN."""

import pytest

from swarmlet.api import networks, pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.store.verify import addresses_given_twice
from tests.builders import a_node, a_service
from tests.unit.manager.allocator.builders import an_attachable, an_attached_node
from tests.unit.manager.harness import Cluster
from tests.unit.manager.stored_networks import an_overlay, on, stored


def a_new_node(hostname):
    node = an_attached_node(hostname)
    node.description.feature_level = FEATURE_LEVEL
    return node


@pytest.fixture
def cluster():
    swarm = pb.Cluster(id="c1", feature_level=FEATURE_LEVEL, ingress_removed=True)
    with Cluster(swarm, a_new_node("a"), a_new_node("b"), an_attachable("front", "10.1.0.0/24")) as made:
        made.run(1)
        yield made
        held = [place for each in made.view.nodes for place in networks.standalone_addresses(each)]
        assert len(held) == len(set(held))
        assert not list(addresses_given_twice(made.view, held))


def node(cluster, hostname):
    (found,) = cluster.view.nodes.find("hostname", hostname)
    return found


def describe(cluster, hostname, change):
    def write(tx):
        with tx.edit(node(cluster, hostname)) as changed:
            change(changed.description)

    cluster.commit(write)
    cluster.run(1)


def request(cluster, hostname, *addresses):
    """Returns the node's leases; "" asks for any address."""
    known = len(node(cluster, hostname).description.lease_requests)
    requests = [
        pb.AddressLease(id=f"{hostname}{number}", network_id=stored(cluster, "front").id, address=address)
        for number, address in enumerate(addresses, known)
    ]
    describe(cluster, hostname, lambda description: description.lease_requests.extend(requests))
    return node(cluster, hostname).leases[known:]


@pytest.mark.integration
def test_a_node_can_lease_all_free_addresses_and_tasks_wait_until_it_releases_them(cluster):
    leases = request(cluster, "a", *[""] * 238)
    assert sum(bool(lease.address) for lease in leases) == 253 - 16
    assert "no available IPv4 addresses" in leases[-1].error
    cluster.add(on(a_service("web", 2), stored(cluster, "front")))
    cluster.run(5)
    assert not cluster.running()

    describe(cluster, "a", lambda description: description.ClearField("lease_requests"))
    cluster.run(5)

    assert not node(cluster, "a").leases
    assert len(cluster.running()) == 2


def test_an_address_requested_twice_concurrently_is_leased_only_once(cluster):
    leases = request(cluster, "a", "10.1.0.2/24", "", "10.1.0.2/24", "10.1.0.3/24")

    assert [lease.address for lease in leases] == ["10.1.0.2/24", "10.1.0.3/24", "", ""]


@pytest.mark.parametrize(
    ("address", "reason"),
    [
        ("10.1.0.1/24", "is reserved"),
        ("10.1.0.255/24", "is reserved"),
        ("10.1.0.2/24", "in use by service web"),
        ("10.1.0.3/24", "in use by task web.1"),
        ("10.2.0.9/24", "in none of its subnets"),
        ("10.1.0.9/25", "in none of its subnets"),
        ("nonsense", "is not valid"),
    ],
)
def test_a_refused_lease_has_a_reason_and_no_address(cluster, address, reason):
    cluster.add(on(a_service("web", 1), stored(cluster, "front")))
    cluster.run(5)

    (lease,) = request(cluster, "a", address)

    assert reason in lease.error
    assert not lease.address
    assert not lease.is_waiting


def test_an_address_in_another_nodes_block_is_leased_only_after_that_node_releases_it(cluster):
    (share,) = node(cluster, "b").shares
    address = networks.addresses_of(share)[3]

    (waiting,) = request(cluster, "a", address)
    assert (waiting.address, waiting.is_waiting) == ("", True)
    assert node(cluster, "b").shares[0].recalled == [address]
    describe(cluster, "b", lambda d: d.released_addresses.add(network_id=share.network_id, address=address))

    assert node(cluster, "a").leases[0].address == address
    assert address not in networks.addresses_of(node(cluster, "b").shares[0])


def test_a_lease_stays_while_a_container_has_its_address(cluster):
    (lease,) = request(cluster, "a", "10.1.0.50/24")
    guest = pb.Guest(endpoint_id="e1", name="db", network_id=lease.network_id, address=lease.address)
    describe(cluster, "a", lambda description: description.guests.append(guest))

    describe(cluster, "a", lambda description: description.ClearField("lease_requests"))

    assert "in use by container db on node a" in request(cluster, "b", lease.address)[0].error
    describe(cluster, "a", lambda description: description.ClearField("guests"))
    assert request(cluster, "b", lease.address)[0].address == lease.address


def a_lan(driver="macvlan", **config):
    network = an_overlay("lan")
    network.spec.driver_configuration.name = driver
    if config:
        network.spec.ipam_options.configs.add(**config)
    return network


@pytest.mark.parametrize("driver", sorted(networks.LAN_DRIVERS))
def test_tasks_on_a_lan_get_different_addresses_of_its_range(driver):
    lan = a_lan(driver, subnet="192.0.2.0/24", ip_range="192.0.2.64/30", gateway="192.0.2.1")
    with Cluster(a_node("a"), a_node("b"), lan, on(a_service("web", 5), lan)) as cluster:
        cluster.run(5)

        given = sorted(task.networks_attachments[0].addresses[0] for task in cluster.running())
        assert given == [f"192.0.2.{number}/24" for number in range(64, 68)]
        assert any("no available IPv4 addresses" in task.status.err for task in cluster.tasks())


def test_a_task_goes_to_a_node_that_has_the_configuration_of_its_network():
    lan = a_lan()
    lan.spec.config_from.network = "here"
    with Cluster(a_new_node("other"), a_new_node("new"), lan, on(a_service("web", 2), lan)) as cluster:
        cluster.run(5)
        errors = {task.status.err for task in cluster.tasks()}
        assert errors == {
            'no suitable node (missing network configuration on 2 nodes: --config-only network "here")'
        }

        describe(cluster, "new", lambda description: description.engine.config_networks.append("here"))
        cluster.run(5)

        assert [task.node_id for task in cluster.running()] == [node(cluster, "new").id] * 2
