"""One agent's session: the assignments that were sent, are still to be sent, and were acknowledged.

Made and fed by the dispatcher; holds no state that outlives the stream. Nothing is queued: the dispatcher
marks what changed, and messages are made from the store when the sink can take them. So a slow agent costs
no memory and gets the current state. Messages for many agents are made and serialised once, see
`assignments.networks`.
"""

import asyncio
import functools
import math
from collections.abc import Callable, Iterable
from typing import Protocol

import structlog

from swarmlet.api import pb, taskstate
from swarmlet.api.errors import Unavailable
from swarmlet.api.pb import TaskState
from swarmlet.manager.dispatcher.assignments.networks import NetworkAssignments, ResyncRequired
from swarmlet.manager.dispatcher.assignments.networks import Source as SurroundingsSource
from swarmlet.manager.dispatcher.assignments.restart_permits import restart_permit
from swarmlet.manager.dispatcher.assignments.sources import AssignmentSource
from swarmlet.store.time_slicer import TimeSlicer

VERSIONS_UNCONFIRMED_MAX = 10_000
"""How many unconfirmed versions are tracked per agent. Beyond that, the oldest is merged into the next."""
DELTAS_AHEAD_MAX = 4
"""How many unconfirmed deltas an agent may have before broadcasts to it are delayed."""
DELTAS_AHEAD_SECONDS = 1.0
"""The longest delay of such a broadcast. The next message carries all changes up to then."""
CONFIRMATIONS_MAX = 10_000
"""How many status confirmations may be queued for an agent that sends reports, but does not read."""
PAYLOAD_BYTES_MAX = 16 << 20
"""The most secret and config data in one message. More than that is sent ahead, in separate messages."""

HEARTBEAT_ACK = pb.ManagerMessage(heartbeat_ack=pb.HeartbeatAck()).SerializeToString()

type _Parts = tuple[bytes, ...]
"""The serialised parts of one message. They stay separate so that shared parts are not copied per agent."""


log = structlog.get_logger(__name__)


class Source(SurroundingsSource, Protocol):
    """What a session reads when it makes a message."""

    sources: list[AssignmentSource]

    @property
    def leads(self) -> bool:
        """Whether this manager still leads; if not, the session is about to end."""

    def sent_desired_state(self, task: pb.Task) -> TaskState.ValueType:
        """Returns the desired state to send to the task's agent; it stays RUNNING while the task drains."""

    def session_info(self, node_id: str, period_seconds: float) -> pb.SessionInfo:
        """Builds an agent's session settings: its node, the managers, heartbeat period and trusted roots."""

    def caught_up(self, session: Session) -> None:
        """Notifies the dispatcher that the agent may be up to date with a newer endpoint table revision."""


class Registry(Protocol):
    """What a session needs from the registry of all sessions, `session_registry.Sessions`."""

    def schedule_send(self, session: Session) -> None:
        """Schedules sending the session's pending messages in a moment, batched with other sessions."""

    def schedule_broadcast(self, session: Session) -> None:
        """Schedules sending the session's non-urgent changes, after a delay that grows with the swarm."""

    def moved(self, session: Session, network_id: str, *, is_on: bool) -> None:
        """Records that the session's node has joined the network (`is_on`) or left it."""

    def closed(self, session: Session) -> None:
        """Unregisters a closed session, unless a newer one has replaced it."""


class MessageSink(Protocol):
    """Where a session's messages go; its owner calls `Session.send_pending` again when there is room."""

    @property
    def is_full(self) -> bool:
        """Whether further messages should wait because the agent has not read the earlier ones."""

    def send(self, *parts: bytes) -> None:
        """Sends one serialised ManagerMessage, given in parts."""

    def end(self) -> None:
        """Tells the sink that the session is closed; `Session.error` says why."""


class _Closable(Protocol):
    def close(self) -> None:
        """Ends the session."""


async def begun[S: _Closable](time_slicer: TimeSlicer, begin: Callable[[], S]) -> S:
    """Calls `begin` in a time slice and returns its session; closes it if cancelled meanwhile."""
    sessions: list[S] = []
    try:
        await time_slicer.run(lambda: sessions.append(begin()))
    except asyncio.CancelledError:
        for session in sessions:
            session.close()
        raise
    return sessions[0]


class Session:
    def __init__(
        self,
        node_id: str,
        source: Source,
        registry: Registry,
        sink: MessageSink,
        *,
        hello: pb.Hello,
        period_seconds: float,
    ) -> None:
        """`hello` is the agent's first message."""
        self.node_id = node_id
        self.transport = hello.transport
        self.period_seconds = period_seconds
        self.closed = asyncio.Event()
        self.error: Exception | None = None
        """The error with which the session was closed, if any."""
        self.users = 0
        """How many log streams, exec commands and the like would end with the session."""
        self._source = source
        self._registry = registry
        self._sink = sink
        self._version = 0
        # Maps each unconfirmed version to the first endpoint table revision whose changes it carried.
        self._deltas_of_version: dict[int, int] = {}
        self._deltas_at = 0.0
        """When the latest of these versions was sent."""
        self._holding_back: asyncio.TimerHandle | None = None
        # What the agent has, and what may differ from it.
        self._sent: dict[str, tuple[pb.TaskState.ValueType, bytes, pb.RestartPermit | None]] = {}
        self._secret_users: dict[str, set[str]] = {}
        self._config_users: dict[str, set[str]] = {}
        self._network_assignments = NetworkAssignments(node_id, source, hello)
        self._trackers = [extension.new_tracker() for extension in source.sources]
        self._on: set[str] = set()
        """The networks on which the registry knows the node."""
        self._complete_due = True
        self._difference_due = False
        self._dirty_tasks: dict[str, None] = {}
        self._dirty_services: dict[str, None] = {}
        self._dirty_networks: dict[str, None] = {}
        # The first endpoint table revision with unsent changes; None if all were sent.
        self._deltas_since: int | None = 1
        self._info_due = True
        self._ack_due = False
        self._heartbeat_due = math.inf
        self._heard_at = asyncio.get_running_loop().time()
        self._is_heartbeat_requested = False
        self._confirmations: list[int] = []
        self._requested: list[pb.ManagerMessage] = []
        self._is_send_scheduled = False

    def tasks_changed(self, task_ids: Iterable[str]) -> None:
        """Schedules sending the changes of these tasks to the agent."""
        self._dirty_tasks.update(dict.fromkeys(task_ids))
        self.schedule_deltas()

    def table_changed(self, revision: int, service_ids: Iterable[str], *, is_urgent: bool) -> None:
        """Marks a change of the endpoint table; `revision` is the first that this session has not been sent.

        `service_ids` are the changed services that concern this session and are not broadcast.
        `is_urgent`: the stop of a task waits for the agent to apply the change.
        """
        self._dirty_services.update(dict.fromkeys(service_ids))
        self._deltas_since = revision if self._deltas_since is None else self._deltas_since
        if is_urgent:
            self.schedule_deltas()
        else:
            self._registry.schedule_broadcast(self)

    def networks_changed(self, network_ids: Iterable[str]) -> None:
        """Schedules sending the changes of these networks to the agent."""
        self._dirty_networks.update(dict.fromkeys(network_ids))
        self.schedule_deltas()

    def sources_changed(self) -> None:
        """Schedules sending what has changed in the assignment sources that the node's tasks need."""
        for tracker in self._trackers:
            if tracker.tasks:
                self.tasks_changed(tracker.tasks)

    def everything_changed(self) -> None:
        """Schedules sending the complete assignments."""
        self._complete_due = True
        self.schedule_send()

    def schedule_deltas(self) -> None:
        """Schedules sending all changes that the agent does not know yet."""
        self._difference_due = True
        self.schedule_send()

    def info_changed(self) -> None:
        """Schedules sending a new SessionInfo."""
        self._info_due = True
        self.schedule_send()

    def begin(self) -> None:
        """Sends the SessionInfo in response to the agent's hello, and schedules its first assignments.

        Heartbeats thus begin at once, however long the tables take to compute.
        """
        self._sink.send(self._info())
        self.schedule_send()

    def schedule_send(self) -> None:
        """Schedules sending the pending messages."""
        if not self._is_send_scheduled and not self.closed.is_set():
            self._is_send_scheduled = True
            self._registry.schedule_send(self)

    def acknowledge_heartbeat(self) -> None:
        """Sends a heartbeat acknowledgement; defers it if the sink is full or a SessionInfo is pending."""
        if self._info_due or self._sink.is_full:
            self._ack_due = True
            self.schedule_send()
        else:
            self._sink.send(HEARTBEAT_ACK)

    def note_message(self) -> None:
        """Records that the agent has sent a message of any kind."""
        self._heard_at, self._is_heartbeat_requested = asyncio.get_running_loop().time(), False

    def is_heard_within(self, seconds: float) -> bool:
        """Whether the agent has sent a message in the last `seconds`. If not, requests a heartbeat, once."""
        if asyncio.get_running_loop().time() - self._heard_at <= seconds:
            return True
        if not self._is_heartbeat_requested:
            self._is_heartbeat_requested = True
            self.send_request(pb.ManagerMessage(heartbeat_request=pb.Heartbeat()))
        return False

    def note_heartbeat(self) -> float:
        """Records a heartbeat, and returns how many seconds late it came."""
        now = asyncio.get_running_loop().time()
        due, self._heartbeat_due = self._heartbeat_due, now + self.period_seconds
        return max(0.0, now - due)

    def confirm(self, sequence: int) -> None:
        """Queues the confirmation of a status report. Closes the session if too many are unsent."""
        self._confirmations.append(sequence)
        if len(self._confirmations) > CONFIRMATIONS_MAX:
            self.close(Unavailable("the agent does not read its messages"))
        self.schedule_send()

    def send_request(self, message: pb.ManagerMessage) -> None:
        """Sends a request to the agent, such as for logs."""
        self._requested.append(message)
        self.schedule_send()

    def applied(self, version: int) -> None:
        """Records that the agent has applied `version`, and with it all earlier ones."""
        if version > self._version:
            return
        for old in [sent_version for sent_version in self._deltas_of_version if sent_version <= version]:
            del self._deltas_of_version[old]
        self._source.caught_up(self)
        if self._holding_back is not None and len(self._deltas_of_version) < DELTAS_AHEAD_MAX:
            self._holding_back.cancel()
            self._resume()

    @property
    def confirmed_revision(self) -> int:
        """Revision of the endpoint table up to which the agent has applied all that concerns it."""
        # Versions and revisions are in ascending order, and sent changes are older than unsent ones.
        oldest = next(iter(self._deltas_of_version.values()), self._deltas_since)
        return self._source.table.revision if oldest is None else oldest - 1

    @property
    def is_sent(self) -> bool:
        """Whether the agent was sent all its endpoint table changes, or is not reading its messages."""
        return self._deltas_since is None or self._sink.is_full

    def close(self, error: Exception | None = None) -> None:
        """Ends the session, with `error` if there is one. Only the first call counts."""
        if self.closed.is_set():
            return
        self.error = error
        self.closed.set()
        for network_id in self._on:
            self._registry.moved(self, network_id, is_on=False)
        self._registry.closed(self)
        self._sink.end()

    def send_pending(self) -> None:
        """Sends pending messages, unless the agent has not read the earlier ones yet."""
        if self.closed.is_set() or self._sink.is_full or not self._source.leads:
            return
        self._is_send_scheduled = False
        try:
            due = self._due()
        except Exception as error:
            log.exception("cannot compute what to send to an agent", node=self.node_id)
            self.close(error)
            return
        for network_id in self._on ^ self._network_assignments.on:
            self._on ^= {network_id}
            self._registry.moved(self, network_id, is_on=network_id in self._on)
        for message in due:
            self._sink.send(*message)

    def _due(self) -> list[_Parts]:
        """Returns all pending messages, serialised, and marks them as sent."""
        due: list[_Parts] = []
        if self._info_due:
            due.append((self._info(),))
        if self._ack_due:
            self._ack_due = False
            due.append((HEARTBEAT_ACK,))
        confirmations, self._confirmations = self._confirmations, []
        due.extend((_confirmation(sequence),) for sequence in confirmations)
        if self._complete_due:
            due.extend(self._complete())
        elif self._difference_due:
            due.extend(self._difference())
        requested, self._requested = self._requested, []
        due.extend((message.SerializeToString(),) for message in requested)
        return due

    def _info(self) -> bytes:
        """Returns the serialised SessionInfo, and marks it as sent."""
        self._info_due = False
        info = self._source.session_info(self.node_id, self.period_seconds)
        return pb.ManagerMessage(session=info).SerializeToString()

    def _complete(self) -> list[_Parts]:
        """Returns the messages with the node's complete assignments, whatever was sent before."""
        self._complete_due = False
        self._clear_dirty()
        self._sent.clear()
        self._secret_users.clear()
        self._config_users.clear()
        self._trackers = [extension.new_tracker() for extension in self._source.sources]
        assignments = pb.Assignments(complete=True)
        for task in self._source.store.view.tasks.find("node", self.node_id):
            self._add_task(assignments, task)
        for tracker in self._trackers:
            tracker.send(assignments)
        return self._numbered(assignments, self._network_assignments.send_all(assignments))

    def _difference(self) -> list[_Parts]:
        """Returns the messages with unsent changes, or complete assignments if a resync is needed."""
        try:
            if not (self._dirty_tasks or self._dirty_services or self._dirty_networks):
                # This is the common case: only broadcast deltas are pending.
                if self._holds_back():
                    return []
                self._difference_due = False
                delta = self._network_assignments.send_deltas()
                return [(_versioned(self._next_version()), delta)] if delta else self._no_changes()
            return self._own_difference()
        except ResyncRequired:
            return self._complete()

    def _holds_back(self) -> bool:
        """Whether to delay broadcast deltas because too many are unconfirmed; if so, sets a timer."""
        if len(self._deltas_of_version) < DELTAS_AHEAD_MAX:
            return False
        loop = asyncio.get_running_loop()
        due = self._deltas_at + DELTAS_AHEAD_SECONDS
        if loop.time() >= due:
            return False
        if self._holding_back is None:
            self._holding_back = loop.call_at(due, self._resume)
        return True

    def _resume(self) -> None:
        """Schedules sending the deltas that were held back."""
        self._holding_back = None
        self.schedule_send()

    def _no_changes(self) -> list[_Parts]:
        """Marks the pending endpoint table changes as irrelevant to this agent, and returns an empty list.

        The dispatcher is notified, so that draining tasks do not wait for a confirmation of those changes.
        """
        if self._deltas_since is not None:
            self._deltas_since = None
            self._source.caught_up(self)
        return []

    def _own_difference(self) -> list[_Parts]:
        """Returns the messages for the node's changed tasks, services and networks, and marks them sent.

        They include the pending changes that all nodes receive.
        """
        assignments = pb.Assignments()
        for task_id in self._dirty_tasks:
            task = self._source.store.view.tasks.get(task_id)
            if task is not None and task.node_id == self.node_id:
                self._add_task(assignments, task)
            elif self._sent.pop(task_id, None) is not None:
                assignments.removed_task_ids.append(task_id)
                self._release_files(assignments, task_id)
        for tracker in self._trackers:
            tracker.send(assignments)
        parts = self._network_assignments.notify(
            assignments,
            tasks_changed=self._dirty_tasks,
            networks_changed=self._dirty_networks,
            services_changed=self._dirty_services,
        )
        self._clear_dirty()
        if not parts and not assignments.ListFields():
            return self._no_changes()
        return self._numbered(assignments, parts)

    def _clear_dirty(self) -> None:
        """Forgets which tasks, services and networks have changes to be sent."""
        self._difference_due = False
        for dirty in (self._dirty_tasks, self._dirty_services, self._dirty_networks):
            dirty.clear()

    def _numbered(self, assignments: pb.Assignments, parts: Iterable[bytes]) -> list[_Parts]:
        """Gives the assignments the next version, and returns them as serialised messages.

        `parts` are already serialised parts of the same assignments.
        """
        assignments.version = self._next_version()
        payloads = _split_off_payloads(assignments)
        before = [(pb.ManagerMessage(assignments_part=part).SerializeToString(),) for part in payloads]
        session_part = pb.ManagerMessage(assignments=assignments).SerializeToString()
        return [*before, (session_part, *parts)]

    def _next_version(self) -> int:
        """Returns a new assignments version, and records which table revision it carries."""
        self._version += 1
        if self._deltas_since is not None:
            self._deltas_of_version[self._version] = self._deltas_since
            self._deltas_at = asyncio.get_running_loop().time()
            self._deltas_since = None
        if len(self._deltas_of_version) > VERSIONS_UNCONFIRMED_MAX:
            oldest, following = list(self._deltas_of_version)[:2]
            # An agent that confirms the later version has applied the earlier one too.
            self._deltas_of_version[following] = self._deltas_of_version.pop(oldest)
        return self._version

    def _add_task(self, assignments: pb.Assignments, task: pb.Task) -> None:
        """Adds the task and its files, if it is new, or has a new desired state, ports or permit."""
        if task.status.state < pb.TASK_STATE_ASSIGNED:
            return
        has_ended = taskstate.is_terminal(task.status.state)
        if has_ended:
            self._release_files(assignments, task.id)
        desired = self._source.sent_desired_state(task)
        permit = restart_permit(self._source.store.view, task)
        orders = desired, task.expected_ports.SerializeToString(), permit
        if self._sent.get(task.id) == orders:
            return
        self._sent[task.id] = orders
        sent = assignments.tasks.add()
        sent.CopyFrom(task)
        sent.desired_state = desired
        if permit is not None:
            sent.restart_permit.CopyFrom(permit)
        if not has_ended:
            self._add_files(assignments, task)

    def _add_files(self, assignments: pb.Assignments, task: pb.Task) -> None:
        """Adds the task's secrets and configs that the agent does not have yet."""
        view = self._source.store.view
        for tracker in self._trackers:
            tracker.note(task)
        container = task.spec.container_spec
        if not container.secrets and not container.configs:
            return
        new_secrets = _with_user(
            self._secret_users, task.id, [reference.secret_id for reference in container.secrets]
        )
        new_configs = _with_user(
            self._config_users, task.id, [reference.config_id for reference in container.configs]
        )
        assignments.secrets.extend(filter(None, map(view.secrets.get, new_secrets)))
        assignments.configs.extend(filter(None, map(view.configs.get, new_configs)))

    def _release_files(self, assignments: pb.Assignments, task_id: str) -> None:
        """Adds the removal of the secrets and configs that only this task used."""
        for tracker in self._trackers:
            tracker.tasks.discard(task_id)
        assignments.removed_secret_ids.extend(_without_user(self._secret_users, task_id))
        assignments.removed_config_ids.extend(_without_user(self._config_users, task_id))


@functools.lru_cache(maxsize=VERSIONS_UNCONFIRMED_MAX)
def _versioned(version: int) -> bytes:
    """Returns a serialised ManagerMessage with only the assignments' version, to prefix broadcast deltas."""
    return pb.ManagerMessage(assignments=pb.Assignments(version=version)).SerializeToString()


@functools.lru_cache(maxsize=1_000)
def _confirmation(sequence: int) -> bytes:
    """Returns the serialised message that confirms the status report with this sequence number."""
    return pb.ManagerMessage(confirmation=pb.StatusConfirmation(sequence=sequence)).SerializeToString()


def _split_off_payloads(assignments: pb.Assignments) -> list[pb.Assignments]:
    """Moves the data of secrets and configs into messages of their own, if it is too much for one."""
    payloads: list[pb.Secret | pb.Config] = [*assignments.secrets, *assignments.configs]
    if sum(len(payload.spec.data) for payload in payloads) <= PAYLOAD_BYTES_MAX:
        return []
    parts: list[pb.Assignments] = []
    size_bytes = PAYLOAD_BYTES_MAX
    for payload in payloads:
        size_bytes += len(payload.spec.data)
        if size_bytes > PAYLOAD_BYTES_MAX:
            parts.append(pb.Assignments())
            size_bytes = len(payload.spec.data)
        if isinstance(payload, pb.Secret):
            parts[-1].secrets.append(payload)
        else:
            parts[-1].configs.append(payload)
    assignments.ClearField("secrets")
    assignments.ClearField("configs")
    return parts


def _with_user(users_of: dict[str, set[str]], task_id: str, object_ids: Iterable[str]) -> list[str]:
    """Records that a task uses these secrets or configs; returns the ids that no task used before."""
    new = []
    for object_id in object_ids:
        if object_id not in users_of:
            users_of[object_id] = set()
            new.append(object_id)
        users_of[object_id].add(task_id)
    return new


def _without_user(users_of: dict[str, set[str]], task_id: str) -> list[str]:
    """Removes the task from the users of each secret or config; returns the ids that are now unused."""
    for users in users_of.values():
        users.discard(task_id)
    unused = [object_id for object_id, users in users_of.items() if not users]
    for object_id in unused:
        del users_of[object_id]
    return unused
