"""The engine's networks for the containers of tasks.

Called by the docker runtime. A network of the cluster is created on the engine for the first task
that needs it, and removed with the last. Overlay networks use the driver that the daemon
provides to its engine, with addresses from the cluster. Knows nothing of how packets travel.
"""

import asyncio
import ipaddress
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import structlog
from docker import APIClient

from swarmlet.api import networks, pb
from swarmlet.api.errors import NotFound
from swarmlet.rules.routes.router import is_router
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.api.retries import retry_server_errors
from swarmlet.runtime.docker.config import OWNER_LABEL, task_id_of
from swarmlet.runtime.docker.networks.config_networks import with_configuration
from swarmlet.runtime.docker.networks.subnets import subnets_of
from swarmlet.util.locks import Locks

NETWORK_LABEL: Final = networks.ENGINE_NETWORK_LABEL
_SHORT_ID: Final = 8

type Json = dict[str, Any]
_log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class NetworkEndpoint:
    """A container's endpoint on one of the engine's networks."""

    network: str
    """The network's name on the engine."""
    settings: Json = field(default_factory=dict)
    """The endpoint's settings in the engine's API (EndpointSettings)."""
    is_overlay: bool = False


def on_networks(config: Json, endpoints: Sequence[NetworkEndpoint]) -> Json:
    """Adds the first network, and the DNS server, to a container's configuration (see `docker.config`).

    The engine takes only one network at creation; `connect` adds the others.
    """
    if not endpoints:
        return config
    first = endpoints[0]
    host = {**config["HostConfig"], "NetworkMode": first.network}
    if any(endpoint.is_overlay for endpoint in endpoints):
        host["Dns"] = [networks.RESOLVER_ADDRESS, *host.get("Dns", ())]
    result: Json = {**config, "HostConfig": host}
    if first.settings:
        result["NetworkingConfig"] = {"EndpointsConfig": {first.network: first.settings}}
    return result


def connect_container(client: APIClient, container: str, network: str, settings: Mapping[str, Any]) -> None:
    """Connects a container to a network.

    For `Engine`'s calls. `settings`: as in the engine's API (EndpointSettings).
    """
    addresses = settings.get("IPAMConfig") or {}
    client.connect_container_to_network(
        container,
        network,
        ipv4_address=addresses.get("IPv4Address"),
        ipv6_address=addresses.get("IPv6Address"),
        aliases=settings.get("Aliases"),
        links=[link.partition(":")[::2] for link in settings.get("Links") or ()],
        driver_opt=settings.get("DriverOpts"),
    )


class EngineNetworks:
    """Creates the swarm's networks on the engine as they are needed, and removes them.

    All methods run on one event loop, and raise EngineRefused and EngineUnavailable.
    """

    def __init__(self, engine: Engine, owner: str) -> None:
        self._engine = engine
        self._owner = owner
        self.why_no_overlays = "the daemon has not set up overlay networks"
        """Why tasks cannot be on overlay networks; empty if they can."""
        self.why_no_encryption = ""
        self.has_ipam = False
        """Whether the daemon gives standalone containers their addresses; else the engine does."""
        self.offered: Mapping[str, pb.Network] = {}
        """By id: networks that are kept even without a task, for standalone containers (see
        `standalone_containers`).
        """
        self._locks = Locks()
        self._users: dict[str, dict[str, pb.Task]] = defaultdict(dict)
        """Network id -> its tasks, by id."""
        self._removing_former = asyncio.Lock()
        self.offer_changed: Callable[[], None] = lambda: None
        """Called when a network was added to `offered`, or one of them was created."""

    def use(self, task: pb.Task) -> None:
        """Records that the task's networks are in use, because its container exists."""
        for attachment in _attachments(task):
            if not networks.is_predefined(attachment.network):
                self._users[attachment.network.id][task.id] = task

    def tasks(self) -> Collection[pb.Task]:
        """Returns the tasks that use networks other than the engine's predefined ones."""
        return {task.id: task for users in self._users.values() for task in users.values()}.values()

    def overlay_addresses(self, task: pb.Task) -> list[tuple[str, str]]:
        """Returns the id of each overlay network of the task, with the task's IPv4 address on it."""
        on_overlays = (
            attachment for attachment in self._needed(task) if not networks.is_node_local(attachment.network)
        )
        return [(attachment.network.id, _address(attachment, 4)) for attachment in on_overlays]

    def _needed(self, task: pb.Task) -> list[pb.NetworkAttachment]:
        """The networks of the task's container; if none, it gets the engine's default network."""
        # Without overlays, published ports do not lead to containers over the ingress network.
        return [
            attachment
            for attachment in _attachments(task)
            if not (attachment.network.spec.ingress and self.why_no_overlays)
        ]

    def is_on_overlay(self, task: pb.Task) -> bool:
        """Whether the task's container is on any network of the cluster."""
        return any(not networks.is_node_local(attachment.network) for attachment in self._needed(task))

    def address_to_hide(self, task: pb.Task) -> str:
        """The address on the ingress network of a task that is on others too; empty if there is none."""
        needed = self._needed(task)
        addresses = (_address(attachment, 4) for attachment in needed if attachment.network.spec.ingress)
        return next(addresses, "") if len(needed) > 1 else ""

    async def endpoints(self, task: pb.Task) -> list[NetworkEndpoint]:
        """Returns the task's endpoints, and creates missing networks.

        Raises TaskRejected when this node does not support them.
        """
        self.use(task)
        return [await self._endpoint(task, attachment) for attachment in self._needed(task)]

    async def release(self, task: pb.Task) -> None:
        """Removes unused networks, after the task's container was removed."""
        for attachment in _attachments(task):
            if not networks.is_predefined(attachment.network):
                await self._release(attachment.network.id, task.id)

    async def collect(self) -> None:
        """Removes unused networks that an earlier daemon left."""
        for network_id in await self._created_ids():
            await self._release(network_id)

    async def leave(self) -> None:
        """Removes all networks of the swarm. As in Docker, containers that still run are disconnected."""
        self.offered = {}
        for entry in await self._labelled(NETWORK_LABEL):
            await self._evict(entry)

    async def remove_former(self) -> None:
        """Removes the tasks and networks that the engine has of this host's earlier node ids.

        Several nodes may share an engine, but only one of them has overlay networks. So overlays of another
        owner show that this node has taken its place.
        """
        if self.why_no_overlays:
            return
        async with self._removing_former:
            entries = await self._engine.call(APIClient.networks, filters={"label": [NETWORK_LABEL]})
            overlays = (entry for entry in entries if entry.get("Driver") == networks.ENGINE_DRIVER)
            for owner in {_owner_of(entry) for entry in overlays} - {self._owner, ""}:
                filters = {"label": [f"{OWNER_LABEL}={owner}"]}
                labelled = await self._engine.call(APIClient.containers, all=True, filters=filters)
                tasks = filter(task_id_of, labelled)
                await asyncio.gather(*(self._remove_container(task["Id"]) for task in tasks))
                for entry in entries:
                    if _owner_of(entry) == owner:
                        await self._evict(entry)
                _log.info("removed the tasks and networks of an earlier node on this host", node=owner)

    async def _remove_container(self, container: str) -> None:
        """Stops and removes a container, but not its volumes."""
        try:
            await self._engine.call_unless_done(APIClient.stop, container)
            await self._engine.call_unless_done(APIClient.remove_container, container, force=True)
        except EngineRefused as error:
            _log.warning("cannot remove a task of an earlier node", container=container, error=str(error))

    async def _evict(self, entry: Json) -> None:
        """Removes a network together with the endpoints on it."""
        for container, endpoint in (await self._containers_on(entry["Name"])).items():
            # An endpoint whose container is gone is known by its name only.
            name = endpoint.get("Name") or container
            with suppress(EngineRefused):
                await self._engine.call_on_container(
                    APIClient.disconnect_container_from_network, name, entry["Name"], force=True
                )
                _log.info("disconnected a container", container=name, network=entry["Name"])
        await self._remove_entry(entry)

    async def overlay_ids(self) -> set[str]:
        """Returns the ids of the swarm's overlay networks that this node has on the engine."""
        entries = await self._labelled(NETWORK_LABEL)
        return {
            entry["Labels"][NETWORK_LABEL] for entry in entries if entry["Driver"] == networks.ENGINE_DRIVER
        }

    async def offered_ids(self) -> dict[str, str]:
        """Returns the engine's names and ids of the networks that standalone containers may join."""
        entries = await self._labelled(NETWORK_LABEL)
        return {
            entry["Name"]: entry["Id"] for entry in entries if entry["Labels"][NETWORK_LABEL] in self.offered
        }

    async def _release(self, network_id: str, task_id: str = "") -> None:
        """Removes the network unless another task uses it, or standalone containers may."""
        async with self._locks[network_id]:
            users = self._users[network_id]
            users.pop(task_id, None)
            if not users:
                del self._users[network_id]
                if network_id not in self.offered:
                    await self._remove(network_id)

    async def keep(self, network: pb.Network) -> bool:
        """Creates the network for standalone containers, or recreates it after a change.

        False if it cannot be replaced yet, because it is in use.
        """
        async with self._locks[network.id]:
            network_entry = await self._current_entry(network)
            if network_entry is not None:
                same_families = bool(network_entry.get("EnableIPv6")) == _has_ipv6(network)
                if same_families and (
                    _has_ipam(network_entry) or _range_of(network_entry) == _ip_range(network)
                ):
                    return True
                if self._users.get(network.id) or not await self._remove(network.id):
                    return False
            await self._create(network)
            return True

    async def _current_entry(self, network: pb.Network) -> Json | None:
        """Returns the network in the engine's list; None if it is not there.

        First removes a network that should have the IPAM driver but predates it, if nothing runs on it.
        """
        network_entry = await self._entry(network.id)
        if network_entry is None or _has_ipam(network_entry) or not self._uses_ipam(network):
            return network_entry
        is_gone = not await self._containers_on(network_entry["Name"]) and await self._remove_entry(
            network_entry
        )
        return None if is_gone else network_entry

    def _uses_ipam(self, network: pb.Network) -> bool:
        """Whether the daemon's IPAM driver should assign addresses on this network."""
        return self.has_ipam and networks.takes_standalone_containers(network)

    async def drop(self, network_id: str) -> bool:
        """Removes a network that standalone containers may no longer join; False while it has containers."""
        async with self._locks[network_id]:
            # If tasks still use it, it is removed with the last of them.
            return bool(self._users.get(network_id)) or await self._remove(network_id)

    async def on_network(self, network_id: str) -> Json:
        """The engine's containers on the network, by id."""
        network_entry = await self._entry(network_id)
        return {} if network_entry is None else await self._containers_on(network_entry["Name"])

    async def connect(self, container: str, endpoints: Sequence[NetworkEndpoint]) -> None:
        """Adds the missing networks to a container that has not been started yet."""
        inspected = await self._engine.inspect(container) or {}
        connected = (inspected.get("NetworkSettings") or {}).get("Networks") or {}
        for endpoint in endpoints:
            if endpoint.network not in connected:
                await self._engine.call_long(
                    connect_container, container, endpoint.network, endpoint.settings
                )

    async def host_address(self, container: str) -> str:
        """The address at which this host reaches a container that is only on overlays, or ""."""
        entry = (await self._containers_on(networks.GATEWAY_BRIDGE)).get(container) or {}
        return str(entry.get("IPv4Address", "")).partition("/")[0]

    async def _containers_on(self, name: str) -> Json:
        description = await self._engine.find(APIClient.inspect_network, name) or {}
        return description.get("Containers") or {}

    async def _endpoint(self, task: pb.Task, attachment: pb.NetworkAttachment) -> NetworkEndpoint:
        """Returns the container's endpoint settings for one attachment, and creates the network if needed."""
        network = attachment.network
        requested = next((config for config in task.spec.networks if config.target == network.id), None)
        options = {} if requested is None else dict(requested.driver_opts)
        if networks.is_predefined(network):
            return NetworkEndpoint(network.spec.name, {"DriverOpts": options} if options else {})
        if not networks.is_node_local(network) and self.why_no_overlays:
            raise TaskRejected(
                f"network {network.spec.name} is not available on this node: {self.why_no_overlays}"
            )
        if networks.is_encrypted(network) and self.why_no_encryption:
            raise TaskRejected(f"network {network.spec.name} is encrypted: {self.why_no_encryption}")
        async with self._locks[network.id]:
            network_entry = await self._current_entry(network)
            name = str(network_entry["Name"]) if network_entry is not None else await self._create(network)
        if networks.is_node_local(network):
            settings: Json = {
                "Aliases": list(attachment.aliases),
                "DriverOpts": options,
                "IPAMConfig": {f"IPv{v}Address": ip for v in (4, 6) if (ip := _address(attachment, v))},
            }
            return NetworkEndpoint(name, {key: value for key, value in settings.items() if value})
        options[networks.ENGINE_TASK_OPTION] = task.id
        if network.spec.ingress:
            options[networks.ENGINE_SERVICE_OPTION] = (
                networks.ENGINE_ROUTER if is_router(task) else task.service_id
            )
        # Queries that the node forwards would be a way out of internal networks.
        is_internal = all(other.network.spec.internal_only for other in self._needed(task))
        if is_internal or task.spec.container_spec.dns_config.nameservers:
            options[networks.NAMES_ONLY_OPTION] = "true"
        addresses = {"IPv4Address": _address(attachment, 4)}
        if not addresses["IPv4Address"]:
            raise TaskRejected("the task has no IPv4 address on its network")
        ipv6_address = _address(attachment, 6)
        # A network that the engine created before it had IPv6 has none until its last task is gone.
        if ipv6_address and (network_entry is None or network_entry.get("EnableIPv6")):
            addresses["IPv6Address"] = ipv6_address
        return NetworkEndpoint(name, {"IPAMConfig": addresses, "DriverOpts": options}, is_overlay=True)

    async def _entry(self, network_id: str) -> Json | None:
        """The network in the engine's list; None if it is not there."""
        entries = await self._labelled(f"{NETWORK_LABEL}={network_id}")
        return entries[0] if entries else None

    async def _labelled(self, label: str) -> list[Json]:
        """Lists this node's networks on the engine that have the label."""
        filters = {"label": [label, f"{OWNER_LABEL}={self._owner}"]}
        return list(await self._engine.call(APIClient.networks, filters=filters))

    async def _create(self, network: pb.Network) -> str:
        """Creates the network on the engine, and returns its name there."""
        # First, since an earlier node's networks may have its name and its subnet.
        await self.remove_former()
        if network.spec.config_from.network:
            try:
                network = await with_configuration(self._engine, network)
            except NotFound as error:
                raise TaskRejected(error.message) from None
        name = network.spec.name
        for entry in await self._engine.call(APIClient.networks, names=[name]):
            if entry["Name"] == network.spec.name and not await self._remove_if_left_over(entry):
                name = f"{network.spec.name}-{network.id[:_SHORT_ID]}"
        labels = {**network.spec.labels, NETWORK_LABEL: network.id, OWNER_LABEL: self._owner}
        config = _config(self.offered.get(network.id, network), with_ipam=self._uses_ipam(network))
        try:
            await self._engine.call_long(APIClient.create_network, name, labels=labels, **config)
        except EngineRefused as error:
            if "overlaps" not in str(error):
                raise
            await self._free_subnet(network, error)
            await self._engine.call_long(APIClient.create_network, name, labels=labels, **config)
        _log.info("network made", network=name)
        if network.id in self.offered:
            self.offer_changed()
        return name

    async def _free_subnet(self, network: pb.Network, refusal: EngineRefused) -> None:
        """Removes leftover networks that overlap this one. Raises EngineRefused for any other overlap."""
        desired = [
            ipaddress.ip_network(config.subnet) for config in networks.ipam_configs(network) if config.subnet
        ]
        for entry in await self._engine.call(APIClient.networks):
            shared = [
                subnet
                for subnet in subnets_of(entry)
                if any(networks.overlap(subnet, other) for other in desired)
            ]
            if shared and not await self._remove_if_left_over(entry):
                raise EngineRefused(
                    refusal.status,
                    f"{refusal}: network {network.spec.name} overlaps the engine's network {entry['Name']} "
                    f"({shared[0]}); remove that on this node with docker network rm, or create "
                    f"{network.spec.name} again with another --subnet",
                ) from refusal

    async def _remove_if_left_over(self, entry: Json) -> bool:
        """Removes a network of this node whose name or subnet a newer one has; returns whether it is gone.

        Only stopped containers can lose it: the engine refuses to remove networks with running containers.
        """
        network_id = (entry.get("Labels") or {}).get(NETWORK_LABEL)
        is_left_over = bool(network_id) and _owner_of(entry) == self._owner and network_id not in self.offered
        return is_left_over and await self._remove_entry(entry)

    async def _created_ids(self) -> list[str]:
        """Returns the ids of the swarm's networks that this node has created on the engine."""
        return [str(entry["Labels"][NETWORK_LABEL]) for entry in await self._labelled(NETWORK_LABEL)]

    async def _remove(self, network_id: str) -> bool:
        """Removes the network from the engine; returns whether it is gone."""
        network_entry = await self._entry(network_id)
        return network_entry is None or await self._remove_entry(network_entry)

    async def _remove_entry(self, network_entry: Json) -> bool:
        """Removes a listed network from the engine; returns whether it is gone."""
        try:
            await retry_server_errors(
                lambda: self._engine.call(APIClient.remove_network, network_entry["Name"])
            )
        except EngineRefused as error:
            # A user's container is on it, or it is already gone.
            _log.info("network not removed", network=network_entry["Name"], reason=str(error))
            return error.status == 404
        return True


def _owner_of(entry: Json) -> str:
    return str((entry.get("Labels") or {}).get(OWNER_LABEL, ""))


def _attachments(task: pb.Task) -> list[pb.NetworkAttachment]:
    return [attachment for attachment in task.networks_attachments if attachment.network.id]


def _config(network: pb.Network, *, with_ipam: bool) -> Json:
    """Arguments of `APIClient.create_network`."""
    spec = network.spec
    configs, ipv6_configs = _ipam_configs(network, 4), _ipam_configs(network, 6)
    ranges = [config.ip_range for config in configs]
    ranges[:1] = [_ip_range(network)] if configs else []
    ranges += [networks.ipv6_range(network.share, config) or config.ip_range for config in ipv6_configs]
    pools = [
        {
            "Subnet": config.subnet,
            "IPRange": None if with_ipam else ip_range or None,
            "Gateway": config.gateway.partition("/")[0] or None,
            "AuxiliaryAddresses": dict(config.auxiliary_addresses),
        }
        for config, ip_range in zip([*configs, *ipv6_configs], ranges, strict=True)
    ]
    if networks.is_node_local(network):
        driver, options = networks.driver_of(spec), dict(spec.driver_configuration.options)
        ipam_driver = spec.ipam_options.driver.name or networks.DEFAULT_IPAM
    else:
        driver, options = networks.ENGINE_DRIVER, {networks.ENGINE_NETWORK_OPTION: network.id}
        ipam_driver = networks.DEFAULT_IPAM
    config: Json = {"driver": driver, "options": options, "internal": spec.internal_only}
    if _has_ipv6(network):
        config["enable_ipv6"] = True
    if pools or ipam_driver != networks.DEFAULT_IPAM:
        config["ipam"] = {
            "Driver": ipam_driver,
            "Config": pools,
            "Options": dict(spec.ipam_options.driver.options),
        }
    if with_ipam:
        config["ipam"] |= {"Driver": networks.ENGINE_IPAM_DRIVER, "Options": dict(options)}
        options[networks.ENGINE_IPAM_OPTION] = "true"
    return config


def _ipam_configs(network: pb.Network, version: int) -> list[pb.IPAMConfig]:
    """Returns the network's IPAM configurations with a subnet of this IP version."""
    return [
        config
        for config in networks.ipam_configs(network)
        if config.subnet and ipaddress.ip_network(config.subnet).version == version
    ]


def _has_ipv6(network: pb.Network) -> bool:
    # For a node-local network, the engine itself may choose the subnet.
    return network.spec.ipv6_enabled if networks.is_node_local(network) else bool(_ipam_configs(network, 6))


def _ip_range(network: pb.Network) -> str:
    """The range from which the engine gives addresses to containers without one; empty: the whole subnet."""
    return network.share.ip_range or next((config.ip_range for config in _ipam_configs(network, 4)), "")


def _has_ipam(entry: Json) -> bool:
    """Whether the engine's network uses the daemon's IPAM driver."""
    return (entry.get("IPAM") or {}).get("Driver") == networks.ENGINE_IPAM_DRIVER


def _range_of(entry: Json) -> str:
    """Returns the IP range of the listed network's first subnet; empty if it has none."""
    configs = (entry.get("IPAM") or {}).get("Config") or [{}]
    return str(configs[0].get("IPRange", ""))


def _address(attachment: pb.NetworkAttachment, version: int) -> str:
    """The address of this IP version; empty if there is none."""
    addresses = (text for text in attachment.addresses if (":" in text) == (version == 6))
    return next(addresses, "").partition("/")[0]
