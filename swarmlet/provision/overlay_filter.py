"""Turns the overlay filter on after an upgrade, in a swarm that is older than the filter."""

import click

from swarmlet.api import pb
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.requests import warn
from swarmlet.util.plurals import first_few

_HINT = (
    'If "swarmlet network diagnose" finds a fault, fix it, and run "swarmlet node upgrade" again. If NAT '
    'gives a node another address, restrict the VXLAN port in your firewall, and run "swarmlet swarm update '
    '--overlay-filter off".'
)


def turn_on_overlay_filter(client: Client, version: str) -> None:
    """Turns on a filter that nobody has set, if all nodes run `version` and accept each other's packets.

    Only warns if it cannot, since the upgrade itself has succeeded.
    """

    def turn_on(cluster: pb.Cluster) -> None:
        if not cluster.spec.is_overlay_filter_set:
            cluster.spec.overlay_filter = cluster.spec.is_overlay_filter_set = True

    try:
        spec, nodes = client.get(pb.Cluster).spec, client.find(pb.Node)
        is_upgraded = all(node.description.swarmlet_version == version for node in nodes)
        if spec.overlay_filter or spec.is_overlay_filter_set or not is_upgraded:
            return
        accepting_ids = _accepting_node_ids(client)
        if names := sorted(node.description.hostname for node in nodes if node.id not in accepting_ids):
            reason = f"it was not seen to accept the packets of every node on {first_few(names)}"
            warn([f"the overlay filter stays off: {reason}. {_HINT}"], "WARNING: ")
        elif client.update(pb.Cluster, None, turn_on).cluster.spec.overlay_filter:
            click.echo("The overlay filter is on now: overlays accept packets only from the nodes.")
    except CliError as error:
        warn([f'the overlay filter stays off: {error}. Run "swarmlet node upgrade" again.'], "WARNING: ")


def _accepting_node_ids(client: Client) -> set[str]:
    """Runs a diagnosis, and returns the nodes that would drop no node's packets. Raises CliError."""
    # All nodes are on the ingress network, and a node has only so many probes.
    ingress_id = next((network.id for network in client.find(pb.Network) if network.spec.ingress), "")
    request = pb.DiagnoseNetworksRequest(reference=ingress_id)
    responses = (
        response.report for response in client.stream(client.control.DiagnoseNetworks, lambda: request)
    )
    return {
        response.node_id
        for response in responses
        if response.report.filter_accepts_all_nodes or response.report.without_overlays
    }
