"""Networks: created, listed, shown and removed. The allocator assigns their subnets and addresses.

The rules and error messages follow SwarmKit (manager/controlapi/network.go) and the Docker Engine.
"""

from collections.abc import Iterator

from swarmlet.api import networks, pb
from swarmlet.api.errors import PermissionDenied
from swarmlet.api.ids import id_from
from swarmlet.control import filters
from swarmlet.control.base import ControlBase
from swarmlet.control.network_users import check_unused
from swarmlet.control.references import find_named
from swarmlet.control.validation.network_spec import (
    encryption_warnings,
    fill_network_defaults,
    make_canonical,
    validate_network_spec,
)
from swarmlet.control.validation.new_network import check_new_network
from swarmlet.store.stack_names import reserve_names
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables


class Networks(ControlBase):
    async def list_networks(self, request: pb.ListNetworksRequest) -> pb.ListNetworksResponse:
        matches = await filters.matching_networks(list(self.store.view.networks), request.filters)
        response = pb.ListNetworksResponse()
        await self._add_all(response.networks, matches)
        return response

    async def get_network(self, request: pb.GetNetworkRequest) -> pb.GetNetworkResponse:
        network = find_named(self.store.view.networks, request.reference)
        return pb.GetNetworkResponse(network=self._shown(network))

    async def create_network(self, request: pb.CreateNetworkRequest) -> pb.CreateNetworkResponse:
        operation_id = self._operation_id(request.operation_id)
        network = pb.Network(id=id_from("network", operation_id), spec=request.spec)
        fill_network_defaults(network.spec)
        validate_network_spec(network.spec)
        make_canonical(network.spec)
        warnings = [*_address_warnings(network), *encryption_warnings(network.spec)]
        if unused := networks.unused_options(network.spec):
            warnings.append(f"these options are stored, but have no effect: {', '.join(unused)}")

        def create(transaction: Transaction) -> None:
            view = transaction.view
            if view.networks.get(network.id) is not None:
                return
            check_new_network(view, network)
            transaction.create(network)

        index = await self._commit(operation_id, create)
        return pb.CreateNetworkResponse(network_id=network.id, index=index, warnings=warnings)

    async def remove_network(self, request: pb.RemoveNetworkRequest) -> pb.RemoveNetworkResponse:
        def remove(transaction: Transaction) -> None:
            view = transaction.view
            network = find_named(view.networks, request.network_id)
            if networks.is_predefined(network):
                raise PermissionDenied(f"{network.spec.name} is a pre-defined network and cannot be removed")
            check_unused(view, network)
            transaction.delete(pb.Network, network.id)
            cluster = view.cluster()
            if network.spec.ingress and cluster is not None and not cluster.ingress_removed:
                with transaction.edit(cluster) as changed:
                    changed.ingress_removed = True

        index = await self._commit(request.operation_id, remove)
        return pb.RemoveNetworkResponse(index=index)

    async def reserve_names(self, request: pb.ReserveNamesRequest) -> pb.ReserveNamesResponse:
        """Records the DNS names of a stack's files, before a deployment creates their services."""

        def reserve(transaction: Transaction) -> None:
            others = filter(None, map(transaction.view.services.by_name, request.other_service_names))
            names = networks.short_names(service.spec for service in others)
            for network in request.networks:
                names.setdefault(network.network_id, set()).update(network.names)
            reserve_names(transaction, request.name, names)

        return pb.ReserveNamesResponse(index=await self._commit(request.operation_id, reserve))


def lan_warnings(view: Tables, spec: pb.ServiceSpec) -> Iterator[str]:
    """Yields warnings about duplicate LAN addresses on the service's networks.

    They are repeated for the service because Docker's clients do not show a network's warnings.
    """
    targets = (attachment.target for attachment in spec.task_template.networks)
    for network in filter(
        None, (view.networks.get(target) or view.networks.by_name(target) for target in targets)
    ):
        yield from _address_warnings(network)


def _address_warnings(network: pb.Network) -> Iterator[str]:
    """Yields a warning if tasks on different nodes may get the same address on a LAN."""
    spec = network.spec
    is_on_lan = networks.driver_of(spec) in networks.LAN_DRIVERS
    if not is_on_lan or spec.config_from.network or spec.ipam_options.driver.name != networks.DEFAULT_IPAM:
        return
    same = f"tasks on different nodes may get the same address on network {spec.name}"
    if not any("." in config.subnet for config in spec.ipam_options.configs):
        yield f"{same}: create it with an IPv4 --subnet, or with --config-from"
