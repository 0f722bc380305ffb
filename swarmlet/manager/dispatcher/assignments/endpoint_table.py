"""The endpoint table: which tasks serve published ports and networks. Each node gets the part that it needs.

Kept by the dispatcher, with one entry per service that publishes ingress ports or is on a network, and one
per standalone container (see `assignments.standalone_containers`). Only entries that may have changed are
computed again. `refresh` returns the tasks that have left the table, because their shutdown has to wait. What
many nodes are sent is serialised once, see `assignments.broadcast_log`.
"""

from collections import deque
from collections.abc import Collection, Mapping
from enum import IntEnum

from swarmlet.api import pb
from swarmlet.manager.dispatcher.assignments.broadcast_log import BroadcastLog, part
from swarmlet.manager.dispatcher.assignments.endpoints import endpoint_of, endpoints_of, is_ingress
from swarmlet.store.tables import Tables

CHANGES_MAX = 32
"""How many changes each entry keeps. A node that has missed more is sent the whole entry."""


class ClusterEndpointTable:
    """The whole table, as last computed; a node keeps its part as an `EndpointTable`.

    `revision` rises with every change. Methods that return bytes return serialised parts of a ManagerMessage.
    """

    def __init__(self) -> None:
        # Revision 0 means that a node has confirmed nothing, and even an empty table must be confirmed.
        self.revision = 1
        self._entries: dict[str, _Entry] = {}
        self._services_on: dict[str, dict[str, None]] = {}
        self._for_all = BroadcastLog(self._send_to_all, lambda digest: pb.Assignments(services_digest=digest))

    @property
    def service_ids(self) -> Collection[str]:
        """The ids of all entries in the table: services and standalone containers."""
        return self._entries.keys()

    def is_active(self, task: pb.Task) -> bool:
        """Whether nodes may have been told to send new connections to the task."""
        entry = self._entries.get(task.service_id)
        return entry is not None and _use_of(entry.endpoints.get(task.id)) > _Use.NONE

    def is_for_all(self, service_id: str) -> bool:
        """Whether the service's entry is broadcast to all nodes, because it publishes ports or routes."""
        entry = self._entries.get(service_id)
        return entry is not None and entry.networks is None

    def networks_of(self, service_id: str) -> Collection[str]:
        """Returns the networks whose nodes receive the service's entry; empty if it is broadcast."""
        entry = self._entries.get(service_id)
        return () if entry is None or entry.networks is None else entry.networks

    def services_on(self, network_id: str) -> Collection[str]:
        """The services on the network, except those whose entries are broadcast."""
        return self._services_on.get(network_id, {}).keys()

    def everything_for_all(self) -> bytes:
        """Returns the complete serialised entries of the services that every node receives."""
        return self._for_all.everything(
            lambda: [entry.whole() for entry in self._entries.values() if entry.networks is None]
        )

    def kept_by(self, digest: bytes) -> bytes | None:
        """Returns the serialised message part that tells an agent to keep the broadcast entries it has.

        Returns None if `digest`, the agent's hash of those entries, differs from the table's.
        """
        return self._for_all.kept_by(
            digest, lambda: pb.Assignments(kept_service_ids=filter(self.is_for_all, self._entries))
        )

    def deltas_for_all(self, revision: int) -> bytes | None:
        """Returns the changes since `revision` to the entries that are broadcast.

        Returns None if that is too long ago.
        """
        return self._for_all.since(revision)

    def deltas_of(self, service_id: str, revision: int) -> bytes:
        """Returns the serialised changes of a service since `revision`; for 0, its whole entry."""
        return self._entries[service_id].since(revision)

    def _send_to_all(self, service_id: str, revision: int) -> bytes:
        """Returns the service's changes since `revision`, or its removal if it is not broadcast."""
        if self.is_for_all(service_id):
            return self.deltas_of(service_id, revision)
        return part(pb.Assignments(removed_service_ids=[service_id]))

    def refresh(
        self, view: Tables, service_id: str, task_ids: Collection[str] | None = None
    ) -> Collection[str] | None:
        """Computes one service's entry again, or only the endpoints of some of its tasks.

        Returns None if nothing changed, else the ids of the demoted tasks: those that now get no new
        connections, or get them only as a last resort.
        """
        old = self._entries.get(service_id)
        if old is not None and task_ids is not None and view.services.get(service_id) is not None:
            new_endpoints = {task_id: endpoint_of(view, task_id, old.head) for task_id in task_ids}
            if old.keeps_networks(new_endpoints):
                return self._change(old, new_endpoints)
        new = endpoints_of(view, service_id)
        if new is None:
            return None if old is None else self._replace(service_id, None)
        entry = _Entry(new, _networks_of(view, new))
        if old is None or (old.head, old.networks) != (entry.head, entry.networks):
            return self._replace(service_id, entry)
        gone = old.endpoints.keys() - entry.endpoints.keys()
        return self._change(old, {**entry.endpoints, **dict.fromkeys(gone)})

    def _change(
        self, entry: _Entry, new_endpoints: Mapping[str, pb.TaskEndpoint | None]
    ) -> Collection[str] | None:
        """Updates the endpoints of some tasks of an entry; `new_endpoints` has None for a task without one.

        Returns None if nothing changed, else the ids of the tasks that now get no new connections, or get
        them only as a last resort.
        """
        changed = {
            task_id: endpoint
            for task_id, endpoint in new_endpoints.items()
            if entry.endpoints.get(task_id) != endpoint
        }
        if not changed:
            return None
        self.revision += 1
        if entry.networks is None:
            former_endpoints = [
                entry.endpoints[task_id].SerializeToString()
                for task_id in changed
                if task_id in entry.endpoints
            ]
            new = [endpoint.SerializeToString() for endpoint in changed.values() if endpoint is not None]
            self._for_all.note(self.revision, entry.service_id, gone=former_endpoints, new=new)
        demoted_ids = [
            task_id
            for task_id, new in changed.items()
            if _use_of(new) < _use_of(entry.endpoints.get(task_id))
        ]
        entry.change(self.revision, changed)
        return demoted_ids

    def _replace(self, service_id: str, new: _Entry | None) -> Collection[str]:
        """Replaces a service's entry, or removes it if `new` is None.

        Returns the ids of the tasks that now get no new connections, or get them only as a last resort.
        """
        old = self._entries.pop(service_id, None)
        self.revision += 1
        if old is not None:
            for network_id in old.networks or ():
                services = self._services_on[network_id]
                del services[service_id]
                if not services:
                    del self._services_on[network_id]
        if new is not None:
            new.known_since = self.revision
            self._entries[service_id] = new
            for network_id in new.networks or ():
                self._services_on.setdefault(network_id, {})[service_id] = None
        if any(entry is not None and entry.networks is None for entry in (old, new)):
            self._for_all.note(self.revision, service_id, gone=_sent_to_all(old), new=_sent_to_all(new))
        before, after = (entry.endpoints if entry is not None else {} for entry in (old, new))
        return {
            task_id for task_id, endpoint in before.items() if _use_of(after.get(task_id)) < _use_of(endpoint)
        }


class _Entry:
    """One service's endpoints, with their recent deltas."""

    def __init__(self, service_endpoints: pb.ServiceEndpoints, networks: frozenset[str] | None) -> None:
        self.service_id = service_endpoints.service_id
        self.endpoints = {endpoint.task_id: endpoint for endpoint in service_endpoints.endpoints}
        self.head = pb.ServiceEndpoints()
        self.head.CopyFrom(service_endpoints)
        self.head.ClearField("endpoints")
        self.networks = networks
        """The networks whose nodes receive the entry; None if it is broadcast to all nodes."""
        self.known_since = 0
        """The revision from which on `_changes` has all changes."""
        self._changes: deque[tuple[int, bytes]] = deque()
        self._whole: bytes | None = None

    def keeps_networks(self, new_endpoints: Mapping[str, pb.TaskEndpoint | None]) -> bool:
        """Whether the entry is sure to go to the same nodes as before once it has these endpoints."""
        if self.head.ports or self.head.routes:
            return True
        if not self.head.networks:
            return False
        network_ids = {network.network_id for network in self.head.networks}
        touched = [*new_endpoints.values(), *(self.endpoints.get(task_id) for task_id in new_endpoints)]
        return all(
            network.network_id in network_ids
            for endpoint in touched
            if endpoint is not None
            for network in endpoint.networks
        )

    def change(self, revision: int, changed: Mapping[str, pb.TaskEndpoint | None]) -> None:
        """Applies changed endpoints by task id (None removes one), and records the delta."""
        for task_id, endpoint in changed.items():
            if endpoint is None:
                del self.endpoints[task_id]
            else:
                self.endpoints[task_id] = endpoint
        change = pb.ServiceEndpointsChange(
            service_id=self.service_id,
            endpoints=[endpoint for endpoint in changed.values() if endpoint is not None],
            removed_task_ids=[task_id for task_id, endpoint in changed.items() if endpoint is None],
        )
        self._changes.append((revision, part(pb.Assignments(changed_services=[change]))))
        if len(self._changes) > CHANGES_MAX:
            self.known_since, _ = self._changes.popleft()
        self._whole = None

    def whole(self) -> bytes:
        """Returns the serialised entry with all its endpoints; cached."""
        if self._whole is None:
            assignments = pb.Assignments(services=[self.head])
            endpoints = sorted(self.endpoints.values(), key=lambda endpoint: endpoint.task_id)
            assignments.services[0].endpoints.extend(endpoints)
            self._whole = part(assignments)
        return self._whole

    def since(self, revision: int) -> bytes:
        """Returns the deltas after `revision`, or the whole entry if they are too old or too many."""
        if revision < self.known_since:
            return self.whole()
        missed = [change for changed, change in self._changes if changed > revision]
        # The whole entry is shorter when there are more changes than tasks.
        return b"".join(missed) if len(missed) <= max(1, len(self.endpoints)) else self.whole()


def _sent_to_all(entry: _Entry | None) -> list[bytes]:
    """Returns the entry's serialised header and endpoints for the digest; empty unless it is broadcast."""
    if entry is None or entry.networks is not None:
        return []
    return [message.SerializeToString() for message in (entry.head, *entry.endpoints.values())]


def _networks_of(view: Tables, entry: pb.ServiceEndpoints) -> frozenset[str] | None:
    """Returns the networks whose nodes receive the entry; None if it is broadcast to all nodes."""
    network_ids = {network.network_id for network in (*entry.networks, *entry.local_networks)}
    network_ids.update(network.network_id for endpoint in entry.endpoints for network in endpoint.networks)
    is_for_all = bool(entry.ports or entry.routes) or any(
        is_ingress(view, network_id) for network_id in network_ids
    )
    return None if is_for_all else frozenset(network_ids)


class _Use(IntEnum):
    """When nodes send new connections to a task."""

    NONE = 0
    LAST_RESORT = 1
    ALWAYS = 2


def _use_of(endpoint: pb.TaskEndpoint | None) -> _Use:
    """Returns whether the endpoint gets new connections: always, as a last resort, or never."""
    if endpoint is None:
        return _Use.NONE
    if endpoint.state == pb.ENDPOINT_STATE_ACTIVE:
        return _Use.ALWAYS
    return _Use.LAST_RESORT if endpoint.absence == pb.ABSENCE_MAY_SERVE else _Use.NONE
