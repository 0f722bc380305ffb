"""Finds the networks that a service's spec names."""

from swarmlet.api import networks, pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.control.references import find_named
from swarmlet.store.tables import Tables

NETWORKS_PER_SERVICE_MAX = 64


def resolve_networks(view: Tables, spec: pb.ServiceSpec, before: pb.ServiceSpec | None = None) -> None:
    """Replaces the network names in the spec by ids, in place.

    Raises NotFound, InvalidArgument for the ingress network and for one that is named
    twice, FailedPrecondition for published ports without an ingress network, unless `before` has such.
    """
    if len(spec.task_template.networks) > NETWORKS_PER_SERVICE_MAX:
        raise InvalidArgument(f"a service can be on at most {NETWORKS_PER_SERVICE_MAX} networks")
    network_ids: set[str] = set()
    for attachment in spec.task_template.networks:
        network = find_named(view.networks, attachment.target)
        if network.spec.ingress:
            raise InvalidArgument(
                f'Service cannot be explicitly attached to the ingress network "{network.spec.name}"'
            )
        if network.id in network_ids:
            raise InvalidArgument(f"service is already attached to network {network.spec.name}")
        network_ids.add(network.id)
        attachment.target = network.id
    cluster = view.cluster()
    if cluster is None or not cluster.ingress_removed or not networks.needs_ingress(spec.endpoint_spec):
        return
    if view.ingress_network() is None and not (before and networks.needs_ingress(before.endpoint_spec)):
        raise FailedPrecondition(
            "service needs ingress network, but no ingress network is present: make one with "
            '"swarmlet network create --ingress --driver overlay ingress"'
            + ("" if spec.endpoint_spec.routes else ", or publish with mode=host")
        )
