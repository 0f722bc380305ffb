"""What an upgrade sees before it turns the overlay filter on, on hosts with engines."""

import pytest

from swarmlet.api import pb
from swarmlet.api.networks import VXLAN_PORT
from swarmlet.client.options import GlobalOptions
from swarmlet.lab import cluster
from swarmlet.provision.overlay_filter import turn_on_overlay_filter
from tests.e2e.labs import running_hosts

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(300)]


def as_before_the_filter(swarm: pb.Cluster) -> None:
    swarm.spec.overlay_filter = swarm.spec.is_overlay_filter_set = False


def test_the_filter_is_turned_on_only_when_no_node_sends_from_an_unknown_address(capsys):
    with running_hosts("--managers=1", "--workers=1", images=[]) as commands:
        worker_address = cluster.Lab.load(commands.directory).layout.node("worker1").address
        client = GlobalOptions(f"unix://{commands.directory}/manager1/swarmlet.sock", 30.0).connect()
        client.update(pb.Cluster, None, as_before_the_filter)
        version = client.find(pb.Node)[0].description.swarmlet_version
        nat_address = f"{worker_address.rpartition('.')[0]}.201"
        nat = (
            "add table ip test; add chain ip test out { type filter hook postrouting priority 200; }; "
            f"add rule ip test out udp dport {VXLAN_PORT} ip saddr set {nat_address}"
        )
        commands.lab("exec", "worker1", "--", "nft", nat)
        commands.until(lambda: commands.binary("network", "diagnose").returncode == 0, "overlays work")

        turn_on_overlay_filter(client, version)

        assert not client.get(pb.Cluster).spec.overlay_filter
        assert "every node on manager1." in capsys.readouterr().err

        commands.lab("exec", "worker1", "--", "nft", "delete table ip test")
        turn_on_overlay_filter(client, version)

        assert client.get(pb.Cluster).spec.overlay_filter
        assert "no problem found" in commands.swarmlet("network", "diagnose")
