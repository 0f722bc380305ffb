"""docs/how-to/servers.md: servers are replaced and removed while clients request a site through a route.

The tests run in order.
"""

import pytest

from tests.deploy.laptop import SHARED_KERNEL
from tests.deploy.playbook_swarm import until
from tests.deploy.routed_site import IMAGE, NODES, routed_site

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(3600)]

MANAGERS = [f"{name} Ready Active manager" for name in NODES]
LEFTOVERS = "find /opt /usr/local/bin /etc/systemd/system -maxdepth 1 -name 'swarmlet*'; docker ps -aq"


@pytest.fixture(scope="module")
def site():
    with routed_site() as site:
        yield site


def wait_until_down(site, name):
    until(lambda: any(line.startswith(f"{name} Down") for line in site.nodes()), "Down", timeout=300, pause=3)


def test_one_command_replaces_a_destroyed_manager_even_if_it_is_interrupted(site):
    client = site.client
    client.swarmlet("node update --label-add disk=ssd node1")
    client.swarmlet(
        "service create -q --name db --no-resolve-image --constraint node.labels.disk==ssd --pin-volumes "
        f"--mount src=data,dst=/data --stop-grace-period 1s --wait-timeout 5m {IMAGE} sleep 3600"
    )
    client.machines.destroy("node1")
    site.boot("node1")
    wait_until_down(site, "node1")
    site.wait_until_served("node2", "node3")
    add = f"node add {SHARED_KERNEL} {site.host('node1')}"

    with site.load("node2", "node3") as load:
        site.interrupt(add, "replacing node1")
        output = client.swarmlet(add)

    assert load.failures == [] and len(load.served) == 2 and site.nodes() == MANAGERS
    assert "There is no backup" in output
    assert client.swarmlet("node inspect --format '{{.Spec.Labels.disk}}' node1") == "ssd\n"
    assert client.sh("node1", "docker volume ls -q") == ""
    site.wait_until_served("node1")


def test_after_a_further_power_loss_the_swarm_accepts_changes_and_a_new_node(site):
    site.boot("node4")
    site.client.machines.power_off(["node3"])
    wait_until_down(site, "node3")

    site.client.swarmlet("volume release data")
    output = site.client.swarmlet(f"node add {SHARED_KERNEL} {site.host('node4')}")

    assert "manager node3 is Down" in output
    site.wait_until_served("node1", "node2", "node4")


def test_a_node_needed_for_quorum_or_by_a_volume_is_not_removed(site):
    client = site.client
    assert "no majority without node2" in client.swarmlet("node rm --uninstall node2", 1)
    client.machines.boot("node3")
    until(lambda: site.nodes()[:3] == MANAGERS, "node3 is back", timeout=300, pause=3)
    site.wait_until_served("node3")

    assert "swarmlet volume move data NODE" in client.swarmlet("node rm --uninstall node1", 1)

    client.swarmlet("node update --label-add disk=ssd node4")
    client.swarmlet("volume move --wait-timeout 5m data node4")


def test_removing_the_leader_through_itself_fails_no_request_to_the_others(site):
    client = site.client
    statuses = client.swarmlet("node ls --format '{{.Hostname}}={{.ManagerStatus}}'").split()
    (leader,) = (line.partition("=")[0] for line in statuses if line.endswith("=Leader"))
    others = sorted({*NODES, "node4"} - {leader})
    (client.directory / "config/contexts/prod").write_text(f"ssh://{site.host(leader)}\n")
    client.swarmlet(f"service create -q --name idle --mode global --no-resolve-image {IMAGE} sleep 3600")
    client.swarmlet("service scale --wait-timeout 5m shop_web=8")
    assert leader in client.swarmlet("service ps --filter desired-state=running shop_web")
    remove = f"node rm --uninstall {leader}"

    with site.load(*others) as load:
        site.interrupt(remove, "draining")
        site.interrupt(remove, "only two managers")
        site.interrupt(remove, "left the swarm")
        output = client.swarmlet(remove)

    assert load.failures == [] and min(load.served[name] for name in others) > 10
    assert "kept /var/lib/swarmlet" in output and "DNS records of shop.example.com" in output
    assert [line.split()[0] for line in site.nodes()] == others
    assert client.sh(leader, LEFTOVERS) == ""
    assert site.host(leader) not in client.swarmlet("context ls")
    assert "8/8" in client.swarmlet("service ls")


def test_a_dead_node_is_removed_and_its_host_is_cleaned_when_it_comes_back(site):
    client = site.client
    client.machines.power_off(["node4"])
    wait_until_down(site, "node4")
    assert "there is no backup" in client.swarmlet("node rm --uninstall node4", 1)

    assert "nothing is uninstalled" in client.swarmlet("node rm --uninstall --force node4")

    assert len(site.nodes()) == 2
    client.machines.boot("node4")
    client.swarmlet(f"node rm --uninstall {site.host('node4')}")
    assert client.sh("node4", LEFTOVERS) == ""
    assert client.sh("node4", "docker volume ls -q") == "data"
