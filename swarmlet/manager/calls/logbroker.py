"""Logs of services, merged from the streams of the agents.

`control` uses `service_logs` through the protocol `control.streams.logs.LogSource`, since it may not import
this package.

Runs on the leader, where the agents' sessions are. Agents send their log lines through `publish`. Nothing is
stored; a slow reader slows the agents down.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime

import structlog

from swarmlet.api import pb, taskstate
from swarmlet.api.errors import InvalidArgument, NotFound, ResourceExhausted
from swarmlet.api.ids import new_id
from swarmlet.api.logposition import LogPosition, without_tail
from swarmlet.control.streams.logs import LogSubject
from swarmlet.manager.dispatcher.session_registry import Sessions
from swarmlet.manager.dispatcher.validation import check_log_batch
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange, WatchOverflow
from swarmlet.util.plurals import first_few
from swarmlet.util.task_set import cancel

QUEUE_BATCHES_MAX = 64
STALLED_READERS_MAX = 32
"""The full queue of each takes up to 16 MiB."""
WARNINGS_MAX = 100
REPORTED_MAX = 10_000
TASKS_LISTED_MAX = 10
ERROR_LENGTH_MAX = 1_000
SESSION_END_SECONDS = 2.0
"""How long a node's session may outlast its lost connection for logs before these are asked for again."""
RESPONSE_SECONDS = 5.0
"""How long a node may take to respond at all. It may count as Ready for much longer than that."""
HISTORY_SECONDS = 5.0
"""For how long at most responses are marked as history, while nodes send their existing lines."""

_END_OF_HISTORY = pb.ServiceLogsResponse()
"""A marker in a reader's queue. It does not count towards the queue's limit."""

log = structlog.get_logger(__name__)


class LogBroker:
    def __init__(
        self, store: Store, sessions: Sessions, *, now: Callable[[], datetime], rng: random.Random
    ) -> None:
        self.sessions = sessions
        self.now = now
        self.store = store
        self._rng = rng
        self._parts: dict[str, _NodeSubscription] = {}
        self._readers: set[_Reader] = set()

    async def service_logs(
        self, subject: LogSubject, options: pb.LogOptions
    ) -> AsyncGenerator[pb.ServiceLogsResponse]:
        """Yields the log lines of the tasks that `subject` selects, as they arrive from the nodes.

        Without follow it ends when every node has sent its lines. With follow it ends when the selected tasks
        have ended or, for services, when all of the services were removed; a node that was disconnected
        continues where it stopped. Raises NotFound for services that do not exist. Lines of one task are in
        order; lines of different tasks are not. A warning names each unreachable or unresponsive node.
        """
        if subject.has_services and not subject.services(self.store.view):
            raise NotFound(f"service {subject.service_id or 'with label ' + subject.service_label} not found")
        if sum(reader.is_stalled for reader in self._readers) >= STALLED_READERS_MAX:
            raise ResourceExhausted(
                f"{STALLED_READERS_MAX} readers of logs have stopped reading, as in a pager: end some of them"
            )
        self._readers.add(reading := _Reader(self, options))
        follower: asyncio.Task[None] | None = None
        try:
            reading.add(self._tasks(subject), options)
            if options.follow:
                reading.begin_history()
            if subject.has_services and options.follow:
                reading.open_ended = True
                follower = asyncio.create_task(self._follow(reading, subject, without_tail(options)))
            while (response := await reading.next()) is not None:
                yield response
            if options.follow and reading.is_incomplete:
                yield pb.ServiceLogsResponse(is_incomplete=True)
        finally:
            self._readers.discard(reading)
            await cancel(follower)
            reading.close()

    async def publish(self, node_id: str, batches: AsyncIterator[pb.LogBatch]) -> None:
        """Receives a node's log lines; returns when the node ends the stream.

        Raises NotFound once the subscription has ended, InvalidArgument for a batch that is too large or has
        invalid timestamps.
        """
        subscription_id = ""
        try:
            async for batch in batches:
                part = self._parts.get(batch.subscription_id)
                if part is None or part.node_id != node_id:
                    raise NotFound("log subscription has ended")
                subscription_id = batch.subscription_id
                part.stop_timer()
                try:
                    check_log_batch(batch)
                except InvalidArgument as error:
                    await part.reading.put(part, pb.LogBatch(error=str(error), last=True))
                    raise
                await part.reading.put(part, batch)
        finally:
            if (unfinished := self._parts.get(subscription_id)) is not None:
                unfinished.cut_off()

    def open(self, part: _NodeSubscription, options: pb.LogOptions) -> bool:
        """Sends the subscription to its node, under a new id. Returns False if the node has no session."""
        part.id = new_id(self._rng)
        subscription = pb.LogSubscription(
            id=part.id, selector=pb.LogSelector(task_ids=part.task_ids), options=options
        )
        for task_id in options.since_of_task:
            if task_id not in part.task_ids:
                del subscription.options.since_of_task[task_id]
        if not self.sessions.send_request(part.node_id, pb.ManagerMessage(log_subscription=subscription)):
            return False
        self._parts[part.id] = part
        return True

    def close(self, part: _NodeSubscription) -> None:
        """Cancels the subscription on its node, if it is open."""
        if self._parts.pop(part.id, None) is not None:
            closing = pb.LogSubscription(id=part.id, close=True)
            self.sessions.send_request(part.node_id, pb.ManagerMessage(log_subscription=closing))

    def names(self, task_ids: Iterable[str]) -> list[str]:
        """The names by which users know the tasks' slots, without duplicates."""
        tasks = filter(None, map(self.store.view.tasks.get, sorted(task_ids)))
        return sorted({f"{task.service_name}.{taskstate.place_of(task)}" for task in tasks})

    def _tasks(self, subject: LogSubject) -> list[pb.Task]:
        """Returns the selected tasks that may have logs."""
        return [task for task in subject.tasks(self.store.view) if _may_have_logs(self.store.view, task)]

    def _changed_tasks(self, subject: LogSubject, changes: Iterable[ObjectChange]) -> list[pb.Task]:
        """Returns the changed tasks that may have logs, or all selected ones if a service has changed.

        A service can have thousands of tasks, of which few change at once.
        """
        changed = [change.current for change in changes]
        if any(isinstance(value, pb.Service) for value in changed):
            return self._tasks(subject)
        tasks = filter(None, (self.store.view.tasks.get(task.id) for task in changed))
        return [task for task in tasks if _may_have_logs(self.store.view, task)]

    async def _follow(self, reading: _Reader, subject: LogSubject, options: pb.LogOptions) -> None:
        """Adds the tasks that the services get while their logs are read."""
        with self.store.watching(lambda change: subject.concerns(change.current)) as watcher:
            tasks = self._tasks(subject)
            while subject.services(self.store.view):
                reading.add(tasks, options)
                try:
                    tasks = self._changed_tasks(subject, await watcher.next())
                except WatchOverflow:
                    tasks = self._tasks(subject)
                    log.info(
                        "too many changes at once, reading the services' tasks again", subject=str(subject)
                    )
        reading.expect_no_more()


class _Reader:
    """One reader: its queue and the nodes that it still expects something from."""

    def __init__(self, broker: LogBroker, options: pb.LogOptions) -> None:
        self.open_ended = False
        self.is_incomplete = False
        """Whether a node has reported an error, or was abandoned before its last line."""
        self._broker = broker
        self._position = LogPosition(options, broker.now())
        self._waits_for_nodes = options.follow
        self._known: set[str] = set()
        self._parts: dict[_NodeSubscription, asyncio.Task[None]] = {}
        self._queue: asyncio.Queue[pb.ServiceLogsResponse | None] = asyncio.Queue()
        self._room = asyncio.Semaphore(QUEUE_BATCHES_MAX)
        self._warnings: dict[str, None] = {}
        self._reported: set[tuple[str, str, str]] = set()
        """Which nodes' and tasks' logs are missing, and why: what was said once is not repeated."""
        self._with_history: set[_NodeSubscription] = set()
        """The parts that have more existing lines to send."""
        self._history_timer: asyncio.TimerHandle | None = None
        self._is_history = False
        """Whether `next` has yet to return `_END_OF_HISTORY`."""

    @property
    def is_stalled(self) -> bool:
        """Whether its queue is full."""
        return self._room.locked()

    def add(self, tasks: Iterable[pb.Task], options: pb.LogOptions) -> None:
        """Subscribes to the logs of the tasks that are not covered yet, with one subscription per node."""
        stored = self._broker.store.view.tasks
        if len(self._known) > 2 * len(stored):
            self._known = set(filter(stored.get, self._known))
        per_node: defaultdict[str, list[str]] = defaultdict(list)
        for task in tasks:
            if task.id not in self._known:
                self._known.add(task.id)
                per_node[task.node_id].append(task.id)
        for node_id, task_ids in per_node.items():
            part = _NodeSubscription(self, node_id, frozenset(task_ids))
            self._parts[part] = asyncio.create_task(self._maintain(part, options))

    def begin_history(self) -> None:
        """Marks responses as history until the nodes added so far have sent their existing lines."""
        self._with_history = set(self._parts)
        if self._with_history:
            self._is_history = True
            self._history_timer = asyncio.get_running_loop().call_later(HISTORY_SECONDS, self._end_history)

    async def next(self) -> pb.ServiceLogsResponse | None:
        """Returns the next log lines or warnings; None at the end of the logs."""
        while True:
            if self._warnings:
                warnings, self._warnings = list(self._warnings), {}
                return pb.ServiceLogsResponse(warnings=warnings, is_history=self._is_history)
            if self._queue.empty() and not self._parts and not self.open_ended:
                return None
            response = await self._queue.get()
            if response is _END_OF_HISTORY:
                self._is_history = False
                return pb.ServiceLogsResponse()
            if response is not None:
                self._room.release()
                response.is_history = self._is_history
                return response

    def expect_no_more(self) -> None:
        """Stops waiting for new tasks, and for nodes that are not connected."""
        self.open_ended = False
        self._waits_for_nodes = False
        for part in [part for part in self._parts if part.is_unreachable]:
            self._abandon(part)
        self.wake()

    def wake(self) -> None:
        """Wakes `next` if it is waiting on an empty queue."""
        if self._queue.empty():
            self._queue.put_nowait(None)

    async def put(self, part: _NodeSubscription, batch: pb.LogBatch) -> None:
        """Queues a batch's new lines for the reader, once there is room. The last batch ends the
        subscription.
        """
        subscription_id = part.id
        await self._room.acquire()
        if part.id != subscription_id:
            # The node was lost meanwhile, and sends this again.
            self._room.release()
            return
        # Only once there is room: a sender that is cancelled before that has to send this again.
        if lines := self._position.new_of(batch.lines):
            self._queue.put_nowait(pb.ServiceLogsResponse(lines=lines))
        else:
            self._room.release()
        if batch.error:
            self.is_incomplete = True
            self._warn(part.node_id, f"says: {batch.error[:ERROR_LENGTH_MAX]}", [""])
        if not batch.has_more_history:
            self._expect_no_history(part)
        if batch.last:
            self._end(part)

    def close(self) -> None:
        for part in list(self._parts):
            self._end(part)
        # Senders that wait for room get it, and then find that their subscription has ended.
        while not self._queue.empty():
            self._queue.get_nowait()
            self._room.release()

    async def _maintain(self, part: _NodeSubscription, options: pb.LogOptions) -> None:
        """Keeps a node's subscription open, and resumes it after a disconnection.

        Without follow, it is abandoned unless the node reconnects at once.
        """
        sessions = self._broker.sessions
        self._start_response_timer(part)
        is_connected = await sessions.connected(part.node_id)
        may_resume = not options.follow
        while True:
            if is_connected and self._broker.open(part, options):
                await self._until_lost(part)
                self._broker.close(part)
                if may_resume and await sessions.returns(part.node_id):
                    may_resume = False
                    self._start_response_timer(part)
                    options = self._position.resumed(part.task_ids)
                    continue
                self._warn_of(part, "was disconnected")
            else:
                self._warn_of(part, "is not available")
            if not self._waits_for_nodes:
                break
            part.stop_timer()
            self._expect_no_history(part)
            part.is_unreachable = True
            is_connected = await sessions.connected(part.node_id, is_patient=True)
            part.is_unreachable = False
            if not is_connected:
                break
            options = self._position.resumed(part.task_ids)
        self._abandon(part)

    def _start_response_timer(self, part: _NodeSubscription) -> None:
        part.stop_timer()
        part.response_timer = asyncio.get_running_loop().call_later(
            RESPONSE_SECONDS, self._on_response_timeout, part
        )

    def _on_response_timeout(self, part: _NodeSubscription) -> None:
        """Warns that the node does not respond, and abandons it unless the reader follows."""
        self._warn_of(part, "does not respond")
        if not self._waits_for_nodes:
            self._abandon(part)

    def _expect_no_history(self, part: _NodeSubscription) -> None:
        """Stops waiting for this node's existing lines, and ends the history after the last node."""
        self._with_history.discard(part)
        if not self._with_history:
            self._end_history()

    def _end_history(self) -> None:
        if self._history_timer is not None:
            self._history_timer.cancel()
            self._history_timer = None
            self._queue.put_nowait(_END_OF_HISTORY)

    async def _until_lost(self, part: _NodeSubscription) -> None:
        """Waits until the node's session, or the connection that carries its log lines, has ended."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as part.timeout:
                await self._broker.sessions.disconnected(part.node_id)

    def _abandon(self, part: _NodeSubscription) -> None:
        """Ends the subscription, and marks the logs as incomplete unless the node was removed."""
        if self._broker.store.view.nodes.get(part.node_id) is not None:
            self.is_incomplete = True
        self._end(part)

    def _end(self, part: _NodeSubscription) -> None:
        part.stop_timer()
        self._expect_no_history(part)
        waiting = self._parts.pop(part, None)
        if waiting is not None and waiting is not asyncio.current_task():
            waiting.cancel()
        self._broker.close(part)
        self.wake()

    def _warn_of(self, part: _NodeSubscription, what: str) -> None:
        """Warns that the logs of the subscription's tasks are incomplete, for the reason `what`."""
        self._warn(part.node_id, what, self._broker.names(part.task_ids) or [""])

    def _warn(self, node_id: str, what: str, tasks: Sequence[str]) -> None:
        """Queues a warning that the node's logs are incomplete, once for each of the tasks."""
        updates = [name for name in tasks if (node_id, name, what) not in self._reported]
        if not updates or len(self._reported) >= REPORTED_MAX or len(self._warnings) >= WARNINGS_MAX:
            return
        self._reported.update((node_id, name, what) for name in updates)
        tasks_text = first_few(updates, TASKS_LISTED_MAX)
        hostname = self._broker.store.view.hostname(node_id)
        text = f"incomplete log stream: node {hostname} {what}"
        self._warnings[f"{text} ({tasks_text})" if tasks_text else text] = None
        self.wake()


@dataclass(eq=False)
class _NodeSubscription:
    """A reader's subscription to the logs of some tasks on one node."""

    reading: _Reader
    node_id: str
    task_ids: frozenset[str]
    id: str = ""
    is_unreachable: bool = False
    timeout: asyncio.Timeout = field(default_factory=lambda: asyncio.timeout(None))
    """For the end of the node's session; without a limit until `cut_off`."""
    response_timer: asyncio.TimerHandle | None = None
    """Runs until the node's first batch has come."""

    def stop_timer(self) -> None:
        if self.response_timer is not None:
            self.response_timer.cancel()

    def cut_off(self) -> None:
        """Starts a timeout after the connection for the lines has ended early.

        Normally the session ends too.
        """
        if self.timeout.when() is None:
            self.timeout.reschedule(asyncio.get_running_loop().time() + SESSION_END_SECONDS)


def _may_have_logs(view: Tables, task: pb.Task) -> bool:
    """Whether a node of the swarm may have a log of the task. A removed node never responds again."""
    if view.nodes.get(task.node_id) is None or task.status.state < pb.TASK_STATE_ASSIGNED:
        return False
    return task.status.state >= pb.TASK_STATE_STARTING or taskstate.is_to_run(task.desired_state)
