"""Waits until services have converged, and shows their progress.

`wait_for_services` is called after a change by every command that does not `--detach`. One Watch
stream brings the events of all services; `convergence` says what they mean.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import click

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.jobs import schedule_of
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import is_terminal
from swarmlet.cli.output.screen import Display, display_for
from swarmlet.cli.wait.killed_tasks import KilledTasks
from swarmlet.cli.wait.last_lines import last_lines
from swarmlet.cli.wait.published_ports import PortWaiter, readiness_warnings
from swarmlet.cli.wait.timeout import may_be_left
from swarmlet.cli.wait.urls import show_urls
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with
from swarmlet.convergence.convergence import Convergence
from swarmlet.convergence.goal import Goal
from swarmlet.convergence.results import (
    REQUEUE_SECONDS,
    ConvergenceStatus,
    GaveUp,
    NotConverged,
    Slot,
    failure_message,
)
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.data.backup_coverage import inner_volumes
from swarmlet.rules.services.budget import describe_wait
from swarmlet.rules.tasks.slot_tasks import Key
from swarmlet.rules.tasks.task_errors import format_failures
from swarmlet.util.plurals import counted

BARS_MAX = 20
"""Services with more tasks than this get only the overall line."""

_STEPS = {
    pb.TASK_STATE_NEW: 1,
    pb.TASK_STATE_PENDING: 3,
    pb.TASK_STATE_ASSIGNED: 4,
    pb.TASK_STATE_ACCEPTED: 5,
    pb.TASK_STATE_PREPARING: 6,
    pb.TASK_STATE_READY: 7,
    pb.TASK_STATE_STARTING: 8,
    pb.TASK_STATE_RUNNING: 9,
    pb.TASK_STATE_COMPLETE: 10,
}
_STATE_WIDTH = 9

SLOW_POLL_SECONDS = 0.02
"""If one evaluation takes longer, as with thousands of tasks, events are evaluated together."""
PUBLICATION_SECONDS = 0.1
"""The poll interval while the published ports are being checked."""
SILENCE_SECONDS = 10.0
"""After this time without events, check whether there still is a leader."""
NODES_SECONDS = 2.0
"""The maximum age of the list of nodes."""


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
            self._queue.put(CliError("the daemon ended the stream"))
        except CliError as error:
            self._queue.put(error)

    def next(self, timeout_seconds: float, *, takes_all: bool = False) -> list[pb.WatchResponse]:
        """Waits for the next response; `takes_all` returns all that have arrived. Empty after the timeout.

        Raises CliError once the daemon is lost.
        """
        found: list[pb.WatchResponse] = []
        try:
            while not found or takes_all:
                item = self._queue.get(timeout=0 if found else timeout_seconds)
                if isinstance(item, CliError):
                    raise item
                found.append(item)
        except queue.Empty:
            pass
        return found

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
    """Whether it has failed, or is converged at present. A task that crashes later reopens the wait."""
    was_ever_over: bool = False
    is_followed: bool = True
    """False once it has failed, or was changed again after it had converged."""

    @property
    def name(self) -> str:
        return self.convergence.name

    @property
    def has_succeeded(self) -> bool:
        """Whether the service has reached its goal."""
        return self.is_over and self.error is None

    @property
    def is_ready_for_dependents(self) -> bool:
        """Whether services that depend on it may start: its tasks are healthy, or complete if it is a job."""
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
        CliError when the daemon or the leader is lost for longer than the user's timeout.
        """
        pause = 0.0
        while not is_enough():
            try:
                self._receive_events(pause)
                pause = self._poll(draw)
            except CliError as error:
                text = f"{error}\nThe change continues in the cluster: see `swarmlet {self._see}`"
                raise CliError(text) from None

    def _receive_events(self, pause_seconds: float) -> None:
        """Waits briefly for watch events and applies them. After a long silence, checks for a leader."""
        now = time.monotonic()
        if self._changes is None:
            left = [key for key, awaited in self.services.items() if awaited.is_followed]
            self._changes = ServiceEvents(self._client, left)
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
        if awaited.has_succeeded and awaited.outlook is not None and event.object.HasField("service"):
            is_changed = event.object.service.spec_version != awaited.outlook.service.spec_version
            if is_changed or event.kind == pb.CHANGE_KIND_DELETE:
                awaited.is_followed = False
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
        is_any_starting = not all(awaited.was_ever_over for awaited in self.services.values())
        for awaited in self.services.values():
            if not awaited.is_followed:
                continue
            was_over = awaited.is_over
            if was_over or (awaited.was_ever_over and is_any_starting):
                # A relapse gets a full timeout. It may last as long as a service that it needs is starting.
                awaited.convergence.restart_timeout(now)
            try:
                pause = min(pause, self._evaluate(awaited, now))
            except NotConverged as error:
                awaited.error = error
            if awaited.error is not None:
                awaited.is_over, awaited.is_followed = True, False
            awaited.was_ever_over |= awaited.is_over
            if not (was_over and awaited.has_succeeded):
                draw(awaited)
        self._is_slow = time.monotonic() - now > SLOW_POLL_SECONDS
        return pause

    def _evaluate(self, awaited: PendingService, now: float) -> float:
        """Updates the service's outlook; returns the seconds until the next update. Raises NotConverged."""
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
            return status.requeue_after_seconds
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
                warnings += (f"Warning: {why}" for _, why in inner_volumes(status.service.spec, slot.task))
            warnings += readiness_warnings((slot.name, slot.task) for slot in status.slots.values())
            warnings += (
                f"Warning: an old task of {name} is still stopping" for name in status.still_stopping
            )
            if status.outdated:
                warnings.append(f"Warning: service {awaited.name}: {status.outdated}")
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
                yield from last_lines(self._client, task)

    def _list_nodes(self) -> Mapping[str, pb.Node]:
        """Returns the nodes by id, cached for NODES_SECONDS."""
        now = time.monotonic()
        if self._nodes_at is None or now - self._nodes_at > NODES_SECONDS:
            found = self._client.find(pb.Node)
            self._nodes, self._nodes_at = {node.id: node for node in found}, now
        return self._nodes


def wait_for_services(
    client: Client,
    changes: Sequence[pb.Service],
    *,
    timeout: WaitTimeout | None,
    quiet: bool = False,
    accepts_pause: bool = False,
) -> None:
    """Waits until the services have converged, and shows their progress. `changes` come from the responses.

    Raises CliError with the reasons of those that do not converge, and ends the command
    with status 130 when the user stops waiting (Ctrl-C).
    """
    if not changes:
        return
    see = "service ps " + " ".join(change.spec.name or change.id for change in changes)
    display = display_for(quiet=quiet)
    draw = drawing(display, is_alone=len(changes) == 1)
    with may_be_left(see), ServiceWaiter(client, timeout, see=see) as waiting:
        for change in changes:
            waiting.add(Goal(change, accepts_pause=accepts_pause))
        try:
            waiting.until(lambda: all(awaited.is_over for awaited in waiting.services.values()), draw)
        finally:
            display.close()
        waiting.conclude(quiet=quiet)


def drawing(display: Display, *, is_alone: bool) -> Callable[[PendingService], None]:
    """Returns a callback that draws a service's progress: in detail if `is_alone`, else as one line."""
    draw_progress = _drawing_one(display) if is_alone else _drawing_many(display)
    shown: dict[str, pb.BudgetWait] = {}
    rolling_back: set[str] = set()

    def draw(awaited: PendingService) -> None:
        if awaited.name not in rolling_back and (spec := awaited.convergence.rollback_spec) is not None:
            rolling_back.add(awaited.name)
            display.settle("rollback", f"{awaited.name} returns to image {_image_of(spec)}")
        draw_progress(awaited)
        if awaited.outlook is None or awaited.is_over:
            return
        wait, before = awaited.outlook.service.budget_wait, shown.get(awaited.name, pb.BudgetWait())
        if wait.reason and wait.reason != before.reason:
            # As a settled line, since a terminal cuts the others off at its width.
            display.settle("waiting", wait.reason if wait.remedy == before.remedy else describe_wait(wait))
            shown[awaited.name] = wait

    return draw


def _image_of(spec: pb.ServiceSpec) -> str:
    """Returns the image with the beginning of its digest, since two releases may have one tag."""
    name, separator, digest = spec.task_template.container_spec.image.partition("@sha256:")
    return f"{name}{separator}{digest[:12]}"


def _drawing_one(display: Display) -> Callable[[PendingService], None]:
    """Returns a callback that draws a single service's progress, task by task."""
    one = OneService(display)
    return lambda awaited: one.draw(awaited.outlook) if awaited.outlook and not awaited.error else None


def _drawing_many(display: Display) -> Callable[[PendingService], None]:
    """Returns a callback that draws one progress line per service."""
    drawn: set[str] = set()

    def draw(awaited: PendingService) -> None:
        if awaited.outlook is None:
            return
        is_checking_ports = awaited.publication is not None and not (
            awaited.publication.is_over or awaited.outlook.unpublished
        )
        # Services that were not changed, and are well, are not shown.
        if (awaited.is_over or is_checking_ports) and not awaited.is_changed and awaited.name not in drawn:
            return
        drawn.add(awaited.name)
        if awaited.error is not None:
            display.settle(awaited.name, "not converged")
        else:
            draw_service(display, awaited.name, awaited.outlook)

    return draw


class OneService:
    """The lines of a command that waits for one service."""

    def __init__(self, display: Display) -> None:
        self._display = display
        self._has_verified = False

    def draw(self, status: ConvergenceStatus) -> None:
        mode = status.service.spec.mode
        if status.is_before_start:
            if status.gate:
                self._display.show("prepare", status.gate)
        elif schedule_of(mode) is not None:
            if status.is_over:
                self._display.show("next run", _format_next_run(status.service))
        elif status.has_stopped_tasks and not status.total:
            self._display.show("overall progress", _stopping_text(status))
            if status.is_over:
                self._display.show("verify", "Service converged")
        elif not status.total:
            if status.is_over:
                self._display.show("", _nothing_to_wait_for_text(status))
        elif is_job(mode):
            draw_job(status, self._display)
            self._draw_tasks(status)
            if status.is_over:
                self._display.show("", "job complete")
        else:
            is_rolling_back = status.service.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED
            prefix = "rolling back update: " if is_rolling_back else ""
            self._display.show("overall progress", f"{prefix}{status.up} out of {status.total} tasks")
            self._draw_tasks(status)
            self._draw_verification(status)

    def _draw_tasks(self, status: ConvergenceStatus) -> None:
        """Draws a progress line per slot, or only the failures if there are more than BARS_MAX."""
        if status.total > BARS_MAX or status.note:
            for reason, names in status.troubles.items():
                self._display.show(f"{len(names)} tasks" if len(names) > 1 else names[0], reason)
            return
        labels = _labels(status)
        for label in () if status.is_global else labels.values():
            self._display.prepare(label)
        for key, slot in status.slots.items():
            if key in labels:
                draw_slot(labels[key], slot, self._display)

    def _draw_verification(self, status: ConvergenceStatus) -> None:
        """Draws the "ports" line and the "verify" line, with the monitor countdown or the outcome."""
        if status.unpublished:
            self._display.show("ports", status.unpublished)
        if status.stopping:
            self._display.show("verify", _stopping_text(status).capitalize())
        elif status.unplaced and not status.up:
            self._display.show("verify", "Service is waiting")
        elif status.is_over:
            self._display.show(
                "verify", _stopped_update(status).capitalize() if status.gate else "Service converged"
            )
        elif not status.all_up:
            if self._has_verified:
                self._display.show("verify", "Detected task failure")
            self._has_verified = False
        elif status.left_seconds:
            self._has_verified = True
            shown = max(1, round(status.left_seconds))
            self._display.show(
                "verify", f"Waiting {shown} seconds to verify that tasks are stable...", is_countdown=True
            )


def draw_service(display: Display, name: str, status: ConvergenceStatus) -> None:
    """Draws the line of one of many services; those that are done make room for the others."""
    if status.is_over:
        display.settle(name, _final_status(status))
    elif status.is_before_start:
        if status.gate:
            display.show(name, status.gate)
    elif status.troubles:
        display.show(name, "; ".join(status.troubles))
    elif status.unpublished:
        display.show(name, status.unpublished)
    elif status.stopping:
        display.show(name, _stopping_text(status))
    elif status.total:
        slow = next((slot for slot in status.slots.values() if slot.slow_step), None)
        text = slot_text(slow) if slow is not None else f"{status.up}/{status.total} tasks"
        display.show(name, text, share=status.up / status.total, is_slow=slow is not None)


def draw_job(status: ConvergenceStatus, display: Display) -> None:
    """Draws how many tasks of a job's run are complete and active, as Docker does."""
    done, total = sum(slot.is_done for slot in status.slots.values()), status.total
    display.show("job progress", f"{done:>{len(str(total))}} out of {total} complete", share=done / total)
    if status.is_global:
        return
    most_at_once = status.service.spec.mode.replicated_job.max_concurrent
    active = sum(not is_terminal(slot.task.status.state) for slot in status.slots.values())
    width = len(str(most_at_once))
    display.show("active tasks", f"{active:>{width}} out of {min(total - done, most_at_once):>{width}} tasks")


def draw_slot(label: str, slot: Slot, display: Display) -> None:
    if slot.trouble:
        display.show(label, slot.trouble)
    elif slot.task.status.state in _STEPS:
        aim = pb.TASK_STATE_COMPLETE if slot.task.HasField("job_iteration") else pb.TASK_STATE_RUNNING
        share = min(1.0, _STEPS[slot.task.status.state] / _STEPS[aim])
        display.show(label, slot_text(slot), share=share, is_slow=bool(slot.slow_step))


def slot_text(slot: Slot) -> str:
    """Returns the slot's progress text: the step that is slow, or else its task's state."""
    return slot.slow_step or f"{word_of(pb.TaskState, slot.task.status.state):<{_STATE_WIDTH}}"


def _labels(status: ConvergenceStatus) -> Mapping[Key, str]:
    """Returns the label of each slot.

    Such as "2/3" for a slot, even if its number exceeds the total; hostnames for a global service.
    """
    if status.is_global:
        return {key: slot.hostname for key, slot in status.slots.items()}
    total = status.total
    free = [n for n in range(1, total + 1) if (n, "") not in status.slots]
    beyond = [key for key in status.slots if key[0] > total]
    numbers = {(n, ""): n for n in range(1, total + 1) if n not in free}
    numbers |= dict(zip(beyond, free, strict=False))
    numbers |= {(n, ""): n for n in free[len(beyond) :]}
    return {key: f"{n}/{total}" for key, n in sorted(numbers.items(), key=lambda item: item[1])}


def _format_next_run(service: pb.Service) -> str:
    return f"{service.job_status.next_run.ToDatetime():%Y-%m-%d %H:%M:%S} UTC"


def _stopping_text(status: ConvergenceStatus) -> str:
    count = len(status.stopping)
    return f"waiting for {counted(count, 'task')} to stop" if count else "all tasks have stopped"


def _nothing_to_wait_for_text(status: ConvergenceStatus) -> str:
    return f"Nothing to wait for: {status.note}"


def _stopped_update(status: ConvergenceStatus) -> str:
    """Returns "update held" or "update paused"."""
    return "update held" if status.service.update_status.state == pb.UPDATE_STATE_HELD else "update paused"


def _final_status(status: ConvergenceStatus) -> str:
    """Returns the text of a service's progress line once the wait is over, such as "converged"."""
    if status.gate:
        return _stopped_update(status)
    if schedule_of(status.service.spec.mode) is not None:
        return f"next run {_format_next_run(status.service)}"
    if not status.total:
        return _stopping_text(status) if status.has_stopped_tasks else _nothing_to_wait_for_text(status)
    if status.unplaced and not status.up:
        return "waiting"
    return "complete" if all(slot.is_done for slot in status.slots.values()) else "converged"
