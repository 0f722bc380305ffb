"""Waits until services have converged.

One Watch stream brings the events of all services; `convergence` says what they mean.
"""

import math
import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

import click

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError, TooOld
from swarmlet.api.jobs import schedule_of
from swarmlet.cli.wait.killed_tasks import KilledTasks
from swarmlet.cli.wait.published_ports import PortWaiter, readiness_warnings
from swarmlet.cli.wait.urls import show_urls
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, WaitAborted, fail_with
from swarmlet.client.stack_client import cluster_of, result_of
from swarmlet.client.terminal import one_line
from swarmlet.convergence.convergence import Convergence
from swarmlet.convergence.goal import Goal, check_services
from swarmlet.convergence.results import (
    REQUEUE_SECONDS,
    CannotAwait,
    ConvergenceStatus,
    GaveUp,
    NotConverged,
    failure_message,
)
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.data.backup_coverage import inner_volumes
from swarmlet.rules.rollouts.records import WITHOUT_REVISION, last_update, newest_rollout
from swarmlet.rules.tasks.task_changes import begins_run
from swarmlet.rules.tasks.task_errors import format_failures

SLOW_POLL_SECONDS = 0.02
"""If one evaluation takes longer, as with thousands of tasks, events are evaluated together."""
PUBLICATION_SECONDS = 0.1
"""The poll interval while the published ports are being checked."""
SILENCE_SECONDS = 10.0
"""After this time without events, check whether there still is a leader."""
NODES_SECONDS = 2.0
"""The maximum age of the list of nodes."""
LOG_LINES = 10
LOG_LINE_BYTES_MAX = 500
LOG_TIMEOUT_SECONDS = 5


class ServiceEvents:
    """The events of some services, read by a thread so that countdowns and Ctrl-C need not wait."""

    def __init__(self, client: Client, service_ids: Sequence[str]) -> None:
        request = pb.WatchRequest(kinds=["service", "task"])
        if len(service_ids) == 1:
            request.service_id = service_ids[0]
        else:
            request.service_ids.extend(service_ids)
        self._stream = client.stream(client.control.Watch, lambda: request, may_be_stale=True)
        self._queue: queue.Queue[pb.WatchResponse | CliError] = queue.Queue(maxsize=1000)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        """Copies the watch stream into the queue, and ends with a CliError there. Runs in the thread."""
        try:
            for response in self._stream:
                self._queue.put(response)
            self._queue.put(CliError('the daemon ended the stream of changes: see "swarmlet service ls"'))
        except CliError as error:
            self._queue.put(error)

    def next(self, timeout_seconds: float, *, takes_all: bool = False) -> list[pb.WatchResponse]:
        """Waits for the next response; `takes_all` returns all that have arrived. Empty after the timeout.

        Raises CliError once the daemon is lost.
        """
        responses: list[pb.WatchResponse] = []
        try:
            while not responses or takes_all:
                item = self._queue.get(timeout=0 if responses else timeout_seconds)
                if isinstance(item, CliError):
                    raise item
                responses.append(item)
        except queue.Empty:
            pass
        return responses

    def close(self) -> None:
        self._stream.cancel()


@dataclass
class PendingService:
    """A service that a command waits for, with the outcome."""

    convergence: Convergence
    is_changed: bool
    outlook: ConvergenceStatus | None = None
    error: CliError | NotConverged | None = None
    publication: PortWaiter | None = None
    """None until the tasks have converged."""
    is_over: bool = False
    """Whether it has failed or converged, or is held at its canaries."""
    is_followed: bool = True
    """False once it is over, unless it is held: canaries may still fail."""
    ended_at: float = math.inf

    @property
    def name(self) -> str:
        return self.convergence.name

    @property
    def has_waited(self) -> bool:
        """Whether its rollout had yet to end when the wait began."""
        return newest_rollout(self.convergence.goal.service).state != pb.ROLLOUT_STATE_SUCCEEDED

    @property
    def has_succeeded(self) -> bool:
        """Whether the service has reached its goal."""
        return self.is_over and self.error is None

    @property
    def is_ready_for_dependents(self) -> bool:
        """Whether dependent services may start: this one's tasks are healthy, or complete for a job."""
        return self.outlook is not None and self.convergence.lets_dependents_start(self.outlook)


class ServiceWaiter:
    """The services that one command waits for. Used as a context manager.

    `see` is the command that shows their progress. `awaits_start` is that of `PortWaiter`.
    """

    def __init__(
        self, client: Client, timeout: WaitTimeout | None, *, see: str, awaits_start: bool = False
    ) -> None:
        self._awaits_start = awaits_start
        self._client = client
        self._timeout = timeout or WaitTimeout()
        self._see = see
        self._nodes: Mapping[str, pb.Node] = {}
        self._nodes_at: float | None = None
        self._changes: ServiceEvents | None = None
        self._unknown_since = 0.0
        self._heard_at = 0.0
        self._is_slow = False
        self._killed = KilledTasks()
        self.services: dict[str, PendingService] = {}
        """By id."""

    def __enter__(self) -> ServiceWaiter:
        return self

    def __exit__(self, *_: object) -> None:
        if self._changes is not None:
            self._changes.close()

    def add(self, goal: Goal) -> PendingService:
        """Adds a service to wait for."""
        convergence = Convergence(goal, self._timeout, self._list_nodes)
        awaited = self.services[goal.service.id] = PendingService(convergence, goal.is_changed)
        if self._changes is not None:
            self._changes.close()
            self._changes = None
        return awaited

    def until(self, is_enough: Callable[[], bool], draw: Callable[[PendingService], None]) -> None:
        """Follows the services until `is_enough`, and calls `draw` for each that has news.

        A service that will not converge gets its `error`, and the others are still followed. Raises
        WaitAborted when the daemon or the leader is lost for longer than the user's timeout.
        """
        pause = 0.0
        while not is_enough():
            with _aborting(self._see):
                self._receive_events(pause)
                pause = self._poll(draw)

    def until_all_are_over(self, draw: Callable[[PendingService], None]) -> None:
        """Like `until`. A service may break while a later one changes, so the leader then checks it again."""

        def are_all_over() -> bool:
            return all(awaited.is_over for awaited in self.services.values())

        self.until(are_all_over, draw)
        self._recheck()
        self.until(are_all_over, draw)

    def _recheck(self) -> None:
        """Has the leader check the services that succeeded before the last one, and awaits any relapse."""
        waited = [awaited.convergence.rollout for awaited in self.services.values() if awaited.has_waited]
        if not waited:
            return
        # A wait that begins late has missed the end of those rollouts that ran beside the awaited ones.
        began_ns = min(rollout.started_at.ToNanoseconds() for rollout in waited)
        last_ended_at = max(awaited.ended_at for awaited in self.services.values())
        ids_by_finality: dict[bool, list[str]] = {True: [], False: []}
        for service_id, awaited in self.services.items():
            if awaited.has_succeeded and awaited.ended_at < last_ended_at:
                rollout = awaited.convergence.rollout
                is_recent = awaited.has_waited or rollout.ended_at.ToNanoseconds() >= began_ns
                ids_by_finality[is_recent and rollout.cause not in WITHOUT_REVISION].append(service_id)
        for is_final, service_ids in ids_by_finality.items():
            with _aborting(self._see):
                services = checked_services(self._client, service_ids, is_final_check=is_final)
            for service in services:
                convergence = self.services[service.id].convergence
                # A later update is somebody else's.
                if last_update(service).number <= convergence.rollout.number < service.rollouts[-1].number:
                    self.add(replace(convergence.goal, service=service))

    def _receive_events(self, pause_seconds: float) -> None:
        """Waits briefly for watch events and applies them. After a long silence, checks for a leader."""
        now = time.monotonic()
        if self._changes is None:
            followed_ids = [key for key, awaited in self.services.items() if awaited.is_followed]
            self._changes = ServiceEvents(self._client, followed_ids)
            self._heard_at = self._unknown_since = now
        responses = self._changes.next(pause_seconds or REQUEUE_SECONDS, takes_all=self._is_slow)
        if responses:
            self._heard_at = now
        elif now - self._heard_at > SILENCE_SECONDS:
            # A manager that has lost the others still sends what it knows, and then nothing.
            self._client.read(self._client.control.ReadIndex, pb.ReadIndexRequest())
            self._heard_at = time.monotonic()
        following = [awaited for awaited in self.services.values() if awaited.is_followed]
        for response in responses:
            if response.snapshot:
                self._unknown_since = now
                for awaited in following:
                    awaited.convergence.forget()
            for event in response.events:
                self._dispatch_event(event)

    def _dispatch_event(self, event: pb.WatchEvent) -> None:
        """Passes a watch event to its service's convergence tracker, and records a resulting failure."""
        concerned = event.object.task.service_id or event.object.service.id
        awaited = self.services.get(concerned)
        if awaited is None or not awaited.is_followed:
            return
        if event.object.HasField("task"):
            self._killed.observe(event.object.task)
        try:
            awaited.convergence.take(event)
        except NotConverged as error:
            awaited.error = error

    def _poll(self, draw: Callable[[PendingService], None]) -> float:
        """Evaluates the followed services; returns the seconds until a result may change without an event."""
        now = time.monotonic()
        pause = REQUEUE_SECONDS
        for awaited in self.services.values():
            if not awaited.is_followed:
                continue
            was_over = awaited.is_over
            try:
                pause = min(pause, self._evaluate(awaited, now))
            except CannotAwait as error:
                raise CliError(str(error)) from None
            except NotConverged as error:
                awaited.error = error
            if awaited.error is not None:
                awaited.is_over = True
            if awaited.is_over and (
                awaited.error or awaited.convergence.rollout.state != pb.ROLLOUT_STATE_HELD
            ):
                awaited.is_followed, awaited.ended_at = False, now
            if not (was_over and awaited.has_succeeded):
                draw(awaited)
        self._is_slow = time.monotonic() - now > SLOW_POLL_SECONDS
        return pause

    def _evaluate(self, awaited: PendingService, now: float) -> float:
        """Evaluates the service again; returns the seconds until the next evaluation. Raises NotConverged."""
        if awaited.error is not None:
            return REQUEUE_SECONDS
        if not awaited.convergence.is_known:
            if now - self._unknown_since > self._client.timeout_seconds:
                raise NotConverged(f"service {awaited.name} not found")
            return REQUEUE_SECONDS
        awaited.outlook = status = awaited.convergence.evaluate(now)
        if status.troubles and awaited.publication is not None and awaited.publication.is_starting:
            raise NotConverged(
                f"{format_failures(status.troubles)}\nService {awaited.name} has not listened yet"
            )
        awaited.is_over = status.is_over
        if not status.is_over or status.gate:
            return REQUEUE_SECONDS
        if awaited.publication is None:
            awaited.publication = PortWaiter(
                self._client, status.service, status.running_seconds, awaits_start=self._awaits_start
            )
        # Read once, since its thread may end at any time.
        awaited.is_over = status.is_over = awaited.publication.is_over
        status.unpublished = awaited.publication.missing
        awaited.error = awaited.publication.error if awaited.is_over else None
        return REQUEUE_SECONDS if awaited.is_over else PUBLICATION_SECONDS

    def conclude(self, others: Iterable[str] = (), *, quiet: bool = False) -> None:
        """Prints warnings and URLs. Raises one CliError for the services that failed, and `others`."""
        warnings = list(self._killed.warnings())
        routed = set()
        for service_id, awaited in self.services.items():
            warnings += awaited.publication.warnings if awaited.publication else ()
            if (status := awaited.outlook) is None or not status.is_over:
                continue
            if status.gate:
                click.echo(f"Service {awaited.name}: {status.gate}")
            for slot in status.slots.values():
                warnings += (
                    f"Warning: {reason}" for _, reason in inner_volumes(status.service.spec, slot.task)
                )
            warnings += readiness_warnings((slot.name, slot.task) for slot in status.slots.values())
            warnings += (
                f"Warning: an old task of {name} is still stopping" for name in status.still_stopping
            )
            spec, previous_spec = status.service.spec, status.service.previous_spec
            is_cron_update = awaited.is_changed and previous_spec.name and schedule_of(spec.mode)
            if is_cron_update and begins_run(previous_spec, spec):
                warnings.append(f"Not waiting for the run: see `swarmlet service ps {awaited.name}`")
            if status.outdated:
                warnings.append(f"Warning: service {awaited.name}: {status.outdated}")
            if status.tolerated:
                warnings.append(f"Warning: the update's failure ratio tolerates {status.tolerated}")
            if status.unplaced:
                warnings.append(f"Warning: still waiting for a node: {status.unplaced}")
            if status.total and status.service.spec.endpoint_spec.routes and awaited.error is None:
                routed.add(service_id)
        attention.warn(dict.fromkeys(warnings))
        show_urls(self._client, routed, quiet=quiet)
        errors = [awaited.error for awaited in self.services.values() if awaited.error is not None]
        slow = [error for error in errors if isinstance(error, GaveUp)]
        failed = [str(error) for error in errors if not isinstance(error, GaveUp)]
        timed_out = [failure_message(slow, self._see)] if slow else []
        fail_with([*failed, *timed_out, *others, *self._last_lines()])

    def _last_lines(self) -> Iterator[str]:
        """Yields the end of a failed task's log for each service that has not converged."""
        for awaited in self.services.values():
            if awaited.error is not None and (task := awaited.convergence.failed_task()) is not None:
                yield from _last_log_lines(self._client, task)

    def _list_nodes(self) -> Mapping[str, pb.Node]:
        """Returns the nodes by id, cached for NODES_SECONDS."""
        now = time.monotonic()
        if self._nodes_at is None or now - self._nodes_at > NODES_SECONDS:
            node_list = self._client.find(pb.Node)
            self._nodes, self._nodes_at = {node.id: node for node in node_list}, now
        return self._nodes


def checked_services(client: Client, service_ids: Sequence[str], **flags: bool) -> list[pb.Service]:
    """Returns the services, each with a rollout that says whether its replicas run now. Raises CliError."""
    try:
        return result_of(check_services(cluster_of(client), service_ids, **flags))
    except TooOld:
        raise CliError(str(CannotAwait())) from None
    except SwarmletError as error:
        raise CliError(str(error)) from None


@contextmanager
def _aborting(see: str) -> Iterator[None]:
    """Turns a CliError into WaitAborted. `see` is the command that shows the progress."""
    try:
        yield
    except CliError as error:
        raise WaitAborted(f"{error}\nThe change continues in the cluster: see `swarmlet {see}`") from None


def _last_log_lines(client: Client, task: pb.Task) -> list[str]:
    """Returns the end of the task's log below a heading; nothing if the log is empty or cannot be read."""
    options = pb.LogOptions(stdout=True, stderr=True, tail=LOG_LINES)
    read = partial(client.control.ServiceLogs, timeout=LOG_TIMEOUT_SECONDS)
    try:
        responses = client.stream(read, lambda: pb.ServiceLogsRequest(reference=task.id, options=options))
        lines = [line.data[:LOG_LINE_BYTES_MAX] for response in responses for line in response.lines]
    except CliError:
        return []
    if not lines:
        return []
    quoted = (f"  | {one_line(line.decode(errors='replace').rstrip())}" for line in lines)
    return [f"`swarmlet service logs {task.service_name}` ends with:", *quoted]
