"""What the tasks on each node use: resources, host ports, counts, recent failures.

Made from the store's index of tasks by node. A node's account is made anew only when its
node is another object than last time, or the index has another revision for it: one pass
over a large cluster costs what changed in it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from hashlib import blake2b

from swarmlet.api import pb
from swarmlet.api.departure import restart_grace_seconds
from swarmlet.api.taskstate import is_occupying, is_to_run
from swarmlet.manager.orchestrator.tasks import ended_at, takes_tasks
from swarmlet.manager.scheduler.generic import ResourcePool, wanted_by
from swarmlet.store.tables import Tables

FAILURES_WINDOW = timedelta(minutes=5)
HostPort = tuple[pb.PortProtocol.ValueType, int]
"""(protocol, port)"""
_ALL_ADDRESSES = ("", "0.0.0.0", "::")
_Revision = tuple[str, int]


class NodeInfo:
    """One node as the filters see it; `reserve` books a task that this pass places there."""

    def __init__(self, node: pb.Node, tasks: Iterable[pb.Task]) -> None:
        self.node = node
        self.is_ready = takes_tasks(node) and not restart_grace_seconds(node)
        self.tie_breaker = blake2b(node.id.encode(), digest_size=8).digest()
        resources = node.description.resources
        self.nano_cpus = resources.nano_cpus
        self.memory_bytes = resources.memory_bytes
        self.generic = ResourcePool(resources.generic_resources)
        self._host_ports: defaultdict[HostPort, Counter[str]] = defaultdict(Counter)
        self.tasks_by_service: Counter[str] = Counter()
        self.tasks = 0
        self._failures: dict[_Revision, list[datetime]] = {}
        for task in tasks:
            if is_occupying(task):
                self._adjust_reserved(task, task.assigned_generic_resources, 1)
            elif task.status.state in (pb.TASK_STATE_FAILED, pb.TASK_STATE_REJECTED) and not task.one_off:
                self._failures.setdefault(_revision(task), []).append(ended_at(task))

    def reserve(self, task: pb.Task, *, takes_place_of: str = "") -> Reservation:
        """Books what the task would use here, so that no other task gets it."""
        reservation = Reservation(self, task, self.generic.choose(wanted_by(task)), takes_place_of)
        self._adjust_reserved(task, reservation.generic, 1)
        return reservation

    def release(self, reservation: Reservation) -> None:
        self._adjust_reserved(reservation.task, reservation.generic, -1)

    @contextmanager
    def without(self, tasks: Iterable[pb.Task]) -> Iterator[None]:
        """The node as it is once the given tasks of it are gone, for as long as the block lasts."""
        for task in tasks:
            self._adjust_reserved(task, task.assigned_generic_resources, -1)
        yield
        for task in tasks:
            self._adjust_reserved(task, task.assigned_generic_resources, 1)

    def _adjust_reserved(self, task: pb.Task, generic: Iterable[pb.GenericResource], sign: int) -> None:
        reserved = task.spec.resources.reservations
        self.nano_cpus -= sign * reserved.nano_cpus
        self.memory_bytes -= sign * reserved.memory_bytes
        self.generic.reserve(generic, sign)
        for port, address in host_ports(task):
            self._host_ports[port][address] += sign
        # A task that is being stopped still uses the node, but is no reason to avoid it.
        if is_to_run(task.desired_state) and not task.one_off:
            self.tasks += sign
            self.tasks_by_service[task.service_id] += sign

    def publishes(self, port: HostPort, address: str) -> bool:
        """Whether a task here has the port on that address of the node; if it is empty, on any."""
        used = self._host_ports.get(port, Counter())
        return (used[""] + used[address] if address else used.total()) > 0

    def recent_failures(self, task: pb.Task, now: datetime) -> int:
        """How often the task's revision of its service failed here lately."""
        if not self._failures:
            return 0
        return sum(now - at < FAILURES_WINDOW for at in self._failures.get(_revision(task), ()))


@dataclass(frozen=True)
class Reservation:
    """A task on the node that a pass has chosen for it, and the generic resources that it gets there."""

    account: NodeInfo
    task: pb.Task
    generic: list[pb.GenericResource]
    takes_place_of: str
    """The id of the task whose room it is given, or empty."""


def host_ports(task: pb.Task) -> Iterator[tuple[HostPort, str]]:
    """The ports that the task publishes on its node, and on which address; empty: on all."""
    for port in task.endpoint.ports:
        if port.publish_mode == pb.PUBLISH_MODE_HOST and port.published_port:
            address = "" if port.host_ip in _ALL_ADDRESSES else port.host_ip
            yield (port.protocol, port.published_port), address


def _revision(task: pb.Task) -> _Revision:
    return (task.service_id, task.spec_version.index)


class NodeSet:
    """The accounts of all nodes, remembered from one pass to the next."""

    def __init__(self) -> None:
        self._revisions: dict[str, int] = {}
        self.accounts: dict[str, NodeInfo] = {}
        """Every node's, by id."""
        self.booked: list[Reservation] = []
        """What the current pass has added to accounts; some of it may not be committed."""

    def refresh(self, view: Tables) -> Iterator[None]:
        """Brings the accounts up to date for a new pass, one after the other."""
        while self.booked:
            reservation = self.booked.pop()
            reservation.account.release(reservation)
            yield
        nodes = list(view.nodes)
        for node_id in self.accounts.keys() - {node.id for node in nodes}:
            del self.accounts[node_id], self._revisions[node_id]
        for node in nodes:
            revision = view.tasks.revision("node", node.id)
            known = self.accounts.get(node.id)
            if known is None or known.node is not node or self._revisions[node.id] != revision:
                self.accounts[node.id] = NodeInfo(node, view.tasks.find("node", node.id))
                self._revisions[node.id] = revision
                yield
