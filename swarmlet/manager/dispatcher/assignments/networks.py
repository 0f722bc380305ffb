"""An agent's network assignments: its networks, the nodes on them, and the services there.

Each session has one `NetworkAssignments`. Changes that are broadcast to all nodes are kept by the endpoint
table and `NodeAddresses`; a session only remembers up to which revision its agent was sent them.
"""

from collections.abc import Iterable
from typing import Protocol

from swarmlet.api import networks, pb
from swarmlet.manager.dispatcher.assignments import change_filters, standalone_containers
from swarmlet.manager.dispatcher.assignments.endpoint_table import ClusterEndpointTable
from swarmlet.manager.dispatcher.assignments.node_addresses import NodeAddresses
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from swarmlet.transport.addresses import is_loopback


class ShownNetworks:
    """Caches networks in the form sent to nodes, and provides their keys. Shared by all sessions."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._shown: dict[str, tuple[pb.Network, pb.Network]] = {}
        """Maps a network id to the stored network and the copy that nodes are sent."""

    def get(self, network_id: str) -> pb.Network | None:
        """Returns the network in the form sent to nodes; None if it was removed.

        The result is the same object until the network has to be sent again.
        """
        stored = self._store.view.networks.get(network_id)
        if stored is None:
            self._shown.pop(network_id, None)
            return None
        cache_entry = self._shown.get(network_id)
        if cache_entry is not None and cache_entry[0] is stored:
            return cache_entry[1]
        network_copy = change_filters.shown_network(stored)
        if cache_entry is not None and cache_entry[1] == network_copy:
            network_copy = cache_entry[1]
        self._shown[network_id] = stored, network_copy
        # Evict removed networks here: `get` is never called for one that was removed after its last task.
        if len(self._shown) > len(networks := self._store.view.networks):
            self._shown = {
                key: cached for key, cached in self._shown.items() if networks.get(key) is not None
            }
        return network_copy

    def keys(self) -> bytes:
        """The overlay keys, serialised."""
        sent = pb.OverlayKeys()
        cluster = self._store.view.cluster()
        if cluster is not None:
            sent.CopyFrom(cluster.overlay_keys)
            sent.ClearField("rotated_at")
        return sent.SerializeToString()


class Source(Protocol):
    store: Store
    table: ClusterEndpointTable
    addresses: NodeAddresses
    networks: ShownNetworks


class ResyncRequired(Exception):
    """Deltas cannot bring the agent up to date, so it must be sent its complete assignments."""


class NetworkAssignments:
    def __init__(self, node_id: str, source: Source, hello: pb.Hello) -> None:
        self._node_id = node_id
        self._source = source
        self._services_digest, self._nodes_digest = hello.services_digest, hello.nodes_digest
        """Digests of the agent's state before this session; empty after the first complete assignments."""
        self._table_revision = 0
        self._services: set[str] = set()
        """The services that were sent because they share a network with the node; no broadcast services."""
        self._networks: dict[str, tuple[pb.Network, bytes]] = {}
        """The networks that were sent, each as the part common to all nodes and this node's own part."""
        self.on: set[str] = set()
        """The networks on which the node had a task or a standalone container, as of the last message."""
        self._addresses_revision: int | None = None
        """The revision of the node addresses last sent; None if none were sent."""
        self._was_attached = False
        self._overlay_keys = b""

    def send_all(self, assignments: pb.Assignments) -> list[bytes]:
        """Adds the node's complete network state to `assignments`.

        Returns the services and node addresses as serialised parts of the same message.
        """
        view = self._source.store.view
        self._services.clear()
        self._networks.clear()
        self.on.clear()
        self._overlay_keys = b""
        settings = (view.cluster() or pb.Cluster()).spec
        assignments.publish_ipv6, assignments.overlay_filter = settings.publish_ipv6, settings.overlay_filter
        self._send_networks(assignments, self._known_networks(view))
        self._send_overlay_keys(assignments)
        self._table_revision = self._source.table.revision
        table, digest = self._source.table, self._services_digest
        parts = [table.kept_by(digest) or table.everything_for_all()]
        near = {
            service_id: None
            for network_id in self.on
            for service_id in self._source.table.services_on(network_id)
        }
        parts.extend(self._send_services(assignments, near, 0))
        self._addresses_revision = None
        self._was_attached = self._is_attached()
        if self._needs_addresses():
            addresses = self._source.addresses
            self._addresses_revision = addresses.revision
            parts.append(addresses.kept_by(self._nodes_digest) or addresses.everything())
        self._services_digest = self._nodes_digest = b""
        return parts

    def notify(
        self,
        assignments: pb.Assignments,
        *,
        tasks_changed: Iterable[str],
        networks_changed: Iterable[str],
        services_changed: Iterable[str],
    ) -> list[bytes]:
        """Adds the changed networks to `assignments`, and returns the other deltas as message parts.

        `services_changed` excludes the services that are broadcast. Raises ResyncRequired.
        """
        table = self._source.table
        since = self._table_revision
        parts = [self.send_deltas()]
        touched = dict.fromkeys(networks_changed)
        for task_id in tasks_changed:
            task = self._source.store.view.tasks.get(task_id)
            # A task that was removed may have been on any network that the agent was told of.
            attachments = task.networks_attachments if task is not None else ()
            network_ids = [attachment.network.id for attachment in attachments]
            touched.update(dict.fromkeys(network_ids or self._networks))
        affected = dict.fromkeys(services_changed)
        if touched:
            for network_id in self._send_networks(assignments, touched):
                # The node has joined or left the network, which changes the services that it needs.
                affected.update(dict.fromkeys(table.services_on(network_id)))
            self._send_overlay_keys(assignments)
        if affected:
            parts.extend(self._send_services(assignments, affected, since))
        return [part for part in parts if part]

    def send_deltas(self) -> bytes:
        """Returns the unsent broadcast deltas, and marks them sent. Raises ResyncRequired."""
        delta = b""
        table, since = self._source.table, self._table_revision
        if since != table.revision:
            self._table_revision = table.revision
            for_all = table.deltas_for_all(since)
            if for_all is None:
                raise ResyncRequired
            delta = for_all
        if self._addresses_revision != self._source.addresses.revision:
            delta += self._send_addresses()
        return delta

    def _is_attached(self) -> bool:
        """Whether this session's node takes part in overlay networks."""
        node = self._source.store.view.nodes.get(self._node_id)
        return node is not None and networks.is_attached(node)

    def _needs_addresses(self) -> bool:
        """Whether this session's node has overlays or relays. The nodes of a lab on loopback have neither."""
        node = self._source.store.view.nodes.get(self._node_id)
        return node is not None and (networks.is_attached(node) or not is_loopback(node.status.addr))

    def _send_addresses(self) -> bytes:
        """Returns the unsent changes of node addresses, and marks them sent. Raises ResyncRequired."""
        addresses, sent = self._source.addresses, self._addresses_revision
        if (self._is_attached(), self._needs_addresses()) != (self._was_attached, sent is not None):
            # All of the node's network assignments depend on whether it takes part in overlays.
            raise ResyncRequired
        if sent is None:
            return b""
        self._addresses_revision = addresses.revision
        delta = addresses.since(sent)
        if delta is None:
            raise ResyncRequired
        return delta

    def _known_networks(self, view: Tables) -> list[str]:
        """Returns the ids of all networks that the node must be sent."""
        network_ids: list[str] = []
        if self._is_attached():
            network_ids.extend(
                network.id
                for network in view.networks
                if network.spec.ingress or networks.takes_standalone_containers(network)
            )
        for task in view.tasks.find("node", self._node_id):
            network_ids.extend(attachment.network.id for attachment in task.networks_attachments)
        return [network_id for network_id in dict.fromkeys(network_ids) if self._needs(view, network_id)]

    def _needs(self, view: Tables, network_id: str) -> bool:
        """Whether the node must be sent the network."""
        network = view.networks.get(network_id)
        if network is None or not networks.is_allocated(network):
            return False
        if (network.spec.ingress or networks.takes_standalone_containers(network)) and self._is_attached():
            return True
        return standalone_containers.is_on(view, self._node_id, network_id)

    def _send_networks(self, assignments: pb.Assignments, network_ids: Iterable[str]) -> list[str]:
        """Adds changed and removed networks to `assignments`; returns those the node joined or left."""
        changed = []
        view = self._source.store.view
        for network_id in network_ids:
            is_on = standalone_containers.is_on(view, self._node_id, network_id)
            if is_on != (network_id in self.on):
                self.on ^= {network_id}
                changed.append(network_id)
            if not self._needs(view, network_id):
                if self._networks.pop(network_id, None) is not None:
                    assignments.removed_network_ids.append(network_id)
                continue
            network_copy, node_part = self._source.networks.get(network_id), self._own_part(view, network_id)
            if network_copy is None or self._networks.get(network_id) == (network_copy, node_part):
                continue
            self._networks[network_id] = network_copy, node_part
            sent = assignments.networks.add()
            sent.CopyFrom(network_copy)
            sent.MergeFromString(node_part)
        return changed

    def _send_overlay_keys(self, assignments: pb.Assignments) -> None:
        """Adds the overlay keys if they changed. Only a node on an encrypted network gets any."""
        sent = (network for network_id, (network, _) in self._networks.items() if network_id in self.on)
        needs_keys = any(networks.is_encrypted(overlay) for overlay in sent)
        desired = self._source.networks.keys() if needs_keys else b""
        if desired != self._overlay_keys:
            self._overlay_keys = desired
            assignments.overlay_keys.MergeFromString(desired)
            assignments.overlay_keys.SetInParent()

    def _own_part(self, view: Tables, network_id: str) -> bytes:
        """Returns the node's address share and leases on the network, as a serialised Network."""
        node = view.nodes.get(self._node_id) or pb.Node()
        shares = (share for share in node.shares if share.network_id == network_id)
        share = next(shares, None)
        leases = [lease for lease in node.leases if lease.network_id == network_id]
        return pb.Network(share=share, leases=leases).SerializeToString()

    def _send_services(
        self, assignments: pb.Assignments, service_ids: Iterable[str], since: int
    ) -> list[bytes]:
        """Returns the serialised changes after revision `since` of these services on the node's networks.

        A service that is new to the node is sent whole. One that the node no longer needs is added to
        `assignments` as removed. Broadcast services are left out.
        """
        parts = []
        table = self._source.table
        for service_id in service_ids:
            # The store may have the node on further networks, but only changes on these reach the session.
            if not self.on.isdisjoint(table.networks_of(service_id)):
                knows = service_id in self._services
                self._services.add(service_id)
                parts.append(table.deltas_of(service_id, since if knows else 0))
            elif service_id in self._services:
                self._services.discard(service_id)
                if not table.is_for_all(service_id):
                    assignments.removed_service_ids.append(service_id)
        return parts
