"""Configuration-only networks in commands: they belong to the node's engine, not to the swarm."""

from collections.abc import Callable, Sequence

from swarmlet.client.errors import DaemonError
lazy from swarmlet.api import pb
lazy from swarmlet.client.client import Client
lazy from swarmlet.transport.ttrpc.blocking import CallFailed, StatusCode


def create_config_network(client: Client, spec: pb.NetworkSpec) -> pb.CreateNetworkResponse:
    """Creates a config-only network on the node's engine. Raises CliError."""
    return client.once(client.local.CreateConfigNetwork, pb.CreateNetworkRequest(spec=spec))


def remove_config_network(client: Client, network: pb.Network) -> None:
    """Removes a config-only network from the node's engine. Raises CliError."""
    client.once(client.local.RemoveConfigNetwork, pb.RemoveNetworkRequest(network_id=network.id))


def config_networks(client: Client, filters: Sequence[pb.Filter] = ()) -> Sequence[pb.Network]:
    """Lists the node's config-only networks.

    Empty if the daemon or its engine cannot tell: the swarm's networks are shown all the same.
    """
    request = pb.ListConfigNetworksRequest(filters=filters)
    try:
        return client.local.ListConfigNetworks(request, timeout=client.timeout_seconds).networks
    except CallFailed:
        return ()


def or_config_network[T](
    client: Client, reference: str, of_swarm: Callable[[], T], of_node: Callable[[pb.Network], T]
) -> T:
    """Returns `of_swarm()`, or falls back to `of_node` with the config-only network that `reference` names.

    The fallback applies only if the daemon responds NOT_FOUND or FAILED_PRECONDITION.
    """
    try:
        return of_swarm()
    except DaemonError as error:
        # Workers refuse whatever concerns the swarm.
        if error.code not in (StatusCode.NOT_FOUND, StatusCode.FAILED_PRECONDITION):
            raise
        candidates = config_networks(client)
        matches = [network for network in candidates if network.spec.name == reference]
        matches = matches or [
            network for network in candidates if reference and network.id.startswith(reference)
        ]
        if len(matches) != 1:
            raise
        return of_node(matches[0])
