"""What the tasks on each node use: resources, host ports and counts.

The data comes from the store's index of tasks by node. A node's `NodeInfo`, also called its *account*, is
rebuilt only when the stored node has changed. Otherwise only the changed tasks are applied to it, so the cost
of a pass over a large cluster depends on how much has changed.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from hashlib import blake2b
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at, is_occupying, is_to_run
from swarmlet.placement.failures import FAILURES_WINDOW, FailureLog
from swarmlet.placement.generic import ResourcePool, wanted_by
from swarmlet.rules.nodes.broken_paths import Report, cuts
from swarmlet.rules.nodes.departure import restart_grace_seconds, takes_tasks
from swarmlet.rules.nodes.memory import is_oom_error
from swarmlet.rules.nodes.rejections import cause_of
from swarmlet.store.tables import Tables

type HostPort = tuple[pb.PortProtocol.ValueType, int]
"""(protocol, port)"""
_ALL_ADDRESSES = ("", "0.0.0.0", "::")


class Usage(NamedTuple):
    """What one task uses of its node."""

    nano_cpus: int
    memory_bytes: int
    generic: Sequence[pb.GenericResource]
    host_ports: Sequence[tuple[HostPort, str]]
    service_id: str | None
    """None for a task that does not count as a replica: a one-off task, or a task that is being stopped."""

    @classmethod
    def of(cls, task: pb.Task, generic: Sequence[pb.GenericResource]) -> Usage:
        """Returns what the task reserves, with `generic` as its assigned generic resources."""
        reserved = task.spec.resources.reservations
        counts = (is_to_run(task.desired_state) or task.may_return) and not task.one_off
        return cls(
            reserved.nano_cpus,
            reserved.memory_bytes,
            tuple(generic) if generic else (),
            tuple(host_ports(task)) if task.endpoint.ports else (),
            task.service_id if counts else None,
        )


class NodeInfo:
    """One node as the filters see it; `reserve` books a task that this pass places there."""

    def __init__(self, node: pb.Node, tasks: Iterable[pb.Task], failures: FailureLog | None = None) -> None:
        """Sums up what the node's tasks use, and adds the failed ones to `failures`."""
        self.node = node
        self._failures = failures
        self.id = node.id
        self.is_nearly_full = node.description.disk.nearly_full
        self.is_unreachable = False
        """Whether the other nodes cannot reach its containers."""
        self.is_ready = takes_tasks(node) and not restart_grace_seconds(node)
        self.tie_breaker = blake2b(node.id.encode(), digest_size=8).digest()
        resources = node.description.resources
        self.nano_cpus = resources.nano_cpus
        self.memory_bytes = resources.memory_bytes
        self.generic = ResourcePool(resources.generic_resources)
        self._host_ports: defaultdict[HostPort, Counter[str]] = defaultdict(Counter)
        self.tasks_by_service: Counter[str] = Counter()
        self.tasks = 0
        self.booked: Counter[str] = Counter()
        """Counts the tasks that this pass adds, by service id, unless they take a predecessor's place."""
        self.avoided_by: set[str] = set()
        """Set only in a trial: the ids of the services for which spreading ranks this node last."""
        # The following collections are keyed by task id.
        self._versions: dict[str, int] = {}
        self._usages: dict[str, Usage] = {}
        self._oom_kills: dict[str, tuple[str, datetime]] = {}
        self._rejected_services: dict[str, str] = {}
        self.update(tasks)

    def update(self, tasks: Iterable[pb.Task]) -> None:
        """Updates the node's usage for the tasks that have changed. `tasks` are all that the node has now."""
        before = self._versions
        self._versions = {}
        for task in tasks:
            task_id = task.id
            version = self._versions[task_id] = task.version.index
            if before.pop(task_id, None) != version:
                self._remove(task_id)
                self._add(task_id, task)
        for task_id in before:
            self._remove(task_id)

    def _add(self, task_id: str, task: pb.Task) -> None:
        """Records the resources that a task occupies, or its failure."""
        if is_occupying(task):
            self._usages[task_id] = usage = Usage.of(task, task.assigned_generic_resources)
            self._adjust_reserved(usage, 1)
        elif task.status.state in (pb.TASK_STATE_FAILED, pb.TASK_STATE_REJECTED):
            if not task.one_off and self._failures is not None:
                self._failures.add(task)
            if not task.one_off and is_oom_error(task.status.err):
                self._oom_kills[task_id] = task.service_id, ended_at(task)
            if cause_of(task):
                self._rejected_services[task_id] = task.service_id

    def _remove(self, task_id: str) -> None:
        """Frees a task's resources, and forgets its failure."""
        self._oom_kills.pop(task_id, None)
        self._rejected_services.pop(task_id, None)
        if (usage := self._usages.pop(task_id, None)) is not None:
            self._adjust_reserved(usage, -1)

    def reserve(self, task: pb.Task, *, takes_place_of: str = "") -> Reservation:
        """Reserves the task's resources and host ports on this node, until `release`.

        `takes_place_of` is the id of a task that stops first. With it, the node's task count does not grow.
        """
        usage = Usage.of(task, self.generic.choose(wanted_by(task)))
        self._adjust_reserved(usage, 1)
        if not takes_place_of:
            self.booked[task.service_id] += 1
        return Reservation(self, task, usage, takes_place_of)

    def release(self, reservation: Reservation) -> None:
        """Undoes `reserve`: frees the reservation's resources and host ports on this node."""
        self._adjust_reserved(reservation.usage, -1)
        if not reservation.takes_place_of:
            service_id = reservation.task.service_id
            self.booked[service_id] -= 1
            if not self.booked[service_id]:
                self.booked.pop(service_id)

    @contextmanager
    def without(self, tasks: Iterable[pb.Task]) -> Iterator[None]:
        """Treats the resources of these tasks as free for the duration of the `with` block."""
        usages = [Usage.of(task, task.assigned_generic_resources) for task in tasks]
        for usage in usages:
            self._adjust_reserved(usage, -1)
        yield
        for usage in usages:
            self._adjust_reserved(usage, 1)

    def _adjust_reserved(self, usage: Usage, sign: int) -> None:
        """Reserves a task's resources if `sign` is 1, and frees them if it is -1."""
        self.nano_cpus -= sign * usage.nano_cpus
        self.memory_bytes -= sign * usage.memory_bytes
        self.generic.reserve(usage.generic, sign)
        for port, address in usage.host_ports:
            self._host_ports[port][address] += sign
            if not any(self._host_ports[port].values()):
                del self._host_ports[port]
        if usage.service_id is not None:
            self.tasks += sign
            self.tasks_by_service[usage.service_id] += sign
            if not self.tasks_by_service[usage.service_id]:
                self.tasks_by_service.pop(usage.service_id)

    def publishes(self, port: HostPort, address: str) -> bool:
        """Whether a task on this node publishes the host port on `address`; an empty address means any."""
        used = self._host_ports.get(port, Counter())
        return (used[""] + used[address] if address else used.total()) > 0

    def has_rejected(self, service_id: str) -> bool:
        """Whether the node has rejected a task of the service for lack of something, such as a folder."""
        return service_id in self._rejected_services.values()

    def has_oom_killed(self, service_id: str, now: datetime) -> bool:
        """Whether a task of the service has run out of memory here lately."""
        if not self._oom_kills:
            return False
        kills = self._oom_kills.values()
        return any(killed_id == service_id and now - at < FAILURES_WINDOW for killed_id, at in kills)


@dataclass(frozen=True)
class Reservation:
    """A task on the node that a pass has chosen for it, and what it uses there."""

    account: NodeInfo
    task: pb.Task
    usage: Usage
    takes_place_of: str
    """The id of the predecessor whose resources the task takes over, or empty."""


def host_ports(task: pb.Task) -> Iterator[tuple[HostPort, str]]:
    """The ports that the task publishes on its node, and on which address; empty: on all."""
    for port in task.endpoint.ports:
        if port.publish_mode == pb.PUBLISH_MODE_HOST and port.published_port:
            address = "" if port.host_ip in _ALL_ADDRESSES else port.host_ip
            yield (port.protocol, port.published_port), address


def _unreachable_nodes(view: Tables) -> set[str]:
    """Returns the ids of the nodes whose containers the others cannot reach."""

    def is_ready(node: pb.Node | None) -> bool:
        return node is not None and node.status.state == pb.NODE_STATE_READY

    reports = (
        Report(node.id, path.node_id, path.encrypted)
        for node in filter(is_ready, view.nodes.find("has_broken_paths", True))
        for path in node.description.broken_paths
        if is_ready(view.nodes.get(path.node_id))
    )
    return {cut.node_id for cut in cuts(reports) if cut.is_at_fault}


class NodeSet:
    """The `NodeInfo` of every node, cached from one scheduler pass to the next."""

    def __init__(self) -> None:
        self._revisions: dict[str, int] = {}
        self.accounts: dict[str, NodeInfo] = {}
        """The `NodeInfo` of every node, by node id."""
        self.failures = FailureLog()
        self.booked: list[Reservation] = []
        """The reservations of the current pass. Some of their assignments may not be committed."""

    def refresh(self, view: Tables) -> Iterator[None]:
        """Releases the last pass's reservations and updates each `NodeInfo`, yielding between the steps."""
        while self.booked:
            reservation = self.booked.pop()
            reservation.account.release(reservation)
            yield
        nodes = {node.id: node for node in view.nodes}
        for node_id in self.accounts.keys() - nodes.keys():
            del self.accounts[node_id], self._revisions[node_id]
        for node_id, node in nodes.items():
            revision = view.tasks.revision("node", node_id)
            known = self.accounts.get(node_id)
            if known is None or known.node is not node:
                self.accounts[node_id] = NodeInfo(node, view.tasks.find("node", node_id), self.failures)
            elif self._revisions[node_id] != revision:
                known.update(view.tasks.find("node", node_id))
            else:
                continue
            self._revisions[node_id] = revision
            yield
        unreachable = _unreachable_nodes(view)
        for node_id, account in self.accounts.items():
            account.is_unreachable = node_id in unreachable
