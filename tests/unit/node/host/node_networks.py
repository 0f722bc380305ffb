"""Builds a node's network for tests."""

from pathlib import Path

from swarmlet.node.dns_fallback import DnsFallback
from swarmlet.node.host.networks import NodeNetwork
from tests.simulated import SimulatedRuntime
from tests.unit.network.servers import HOST


def a_network(directory: Path) -> NodeNetwork:
    return NodeNetwork(
        runtime=SimulatedRuntime("here"),
        node_id="here",
        listen_address=HOST,
        node_address=HOST,
        state=directory / "attachments.json",
        remembered=lambda: None,
        dns_fallback=DnsFallback(directory / "attachments.json", directory / "endpoints"),
        standalone_changed=lambda: None,
    )
