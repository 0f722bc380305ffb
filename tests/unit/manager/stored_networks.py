"""Networks in a store, and services on them."""

from typing import Any

from swarmlet.api import pb
from swarmlet.store.store import Transaction
from tests.builders import a_network
from tests.unit.manager.harness import Cluster


def an_overlay(name: str = "front", *subnets: str, **fields: Any) -> pb.Network:
    network = a_network(name, scope="swarm", **fields)
    network.spec.driver_configuration.name = "overlay"
    for subnet in subnets:
        network.spec.ipam_options.configs.add(subnet=subnet)
    return network


def on(service: pb.Service, *attached: pb.Network, aliases: tuple[str, ...] = ()) -> pb.Service:
    """Attaches the service to the networks, and returns it."""
    for network in attached:
        service.spec.task_template.networks.add(target=network.id, aliases=aliases)
    return service


def stored(cluster: Cluster, name: str) -> pb.Network:
    network = cluster.view.networks.by_name(name)
    assert isinstance(network, pb.Network)
    return network


def subnets(cluster: Cluster, name: str) -> list[tuple[str, str]]:
    return [(c.subnet, c.gateway) for c in stored(cluster, name).ipam_options.configs]


def remove_network(cluster: Cluster, name: str) -> None:
    network_id = stored(cluster, name).id
    cluster.commit(lambda tx: tx.delete(pb.Network, network_id))


def set_networks(cluster: Cluster, name: str, *attached: pb.Network) -> None:
    """Replaces the service's networks in a new revision, as the control API does."""

    def change(tx: Transaction) -> None:
        service = pb.Service()
        service.CopyFrom(cluster.service(name))
        service.spec.task_template.ClearField("networks")
        on(service, *attached)
        service.spec_version.index += 1
        tx.update(service)

    cluster.commit(change)
