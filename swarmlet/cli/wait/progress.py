"""Shows the progress of services while a command waits for them, as it does unless `--detach` is given."""

from collections.abc import Callable, Mapping, Sequence

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.jobs import schedule_of
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import is_terminal
from swarmlet.cli.output.screen import Display, display_for
from swarmlet.cli.wait.result import CommandResult
from swarmlet.cli.wait.services import PendingService, ServiceWaiter
from swarmlet.cli.wait.timeout import may_be_left
from swarmlet.client.client import Client
from swarmlet.convergence.goal import Goal
from swarmlet.convergence.results import ConvergenceStatus
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.rollouts.replicas import Slot
from swarmlet.rules.services.budget import describe_wait
from swarmlet.rules.tasks.slot_tasks import Key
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


def wait_for_services(
    client: Client,
    changes: Sequence[pb.Service],
    *,
    timeout: WaitTimeout | None,
    quiet: bool = False,
    accepts_pause: bool = False,
    result: CommandResult | None = None,
) -> None:
    """Waits until the services have converged, and shows their progress. `changes` come from the responses.

    Raises CliError with the reasons of those that do not converge, and ends the command
    with status 130 when the user stops waiting (Ctrl-C).
    """
    if changes:
        goals = [Goal(change, accepts_pause=accepts_pause) for change in changes]
        wait_for_goals(client, goals, timeout=timeout, quiet=quiet, result=result or CommandResult())


def wait_for_goals(
    client: Client,
    goals: Sequence[Goal],
    *,
    timeout: WaitTimeout | None,
    quiet: bool,
    result: CommandResult,
    others: Sequence[str] = (),
    awaits_start: bool = False,
) -> None:
    """Like `wait_for_services`. `others` are further errors, and `awaits_start` is that of `PortWaiter`."""
    see = "service ps " + " ".join(goal.service.spec.name or goal.service.id for goal in goals)
    display = display_for(quiet=quiet)
    draw = drawing(display, is_alone=len(goals) == 1)
    with may_be_left(see), ServiceWaiter(client, timeout, see=see, awaits_start=awaits_start) as waiting:
        for goal in goals:
            waiting.add(goal)
        try:
            waiting.until_all_are_over(draw)
        finally:
            display.close()
            result.record(client, waiting)
        waiting.conclude(others, quiet=quiet)


def drawing(display: Display, *, is_alone: bool) -> Callable[[PendingService], None]:
    """Returns a callback that draws a service's progress: in detail if `is_alone`, else as one line."""
    draw_progress = _drawing_one(display) if is_alone else _drawing_many(display)
    shown_waits: dict[str, pb.BudgetWait] = {}
    rolling_back: set[str] = set()
    stalls: set[str] = set()

    def draw(awaited: PendingService) -> None:
        if awaited.name not in rolling_back and (spec := awaited.convergence.rollback_spec) is not None:
            rolling_back.add(awaited.name)
            display.settle("rollback", f"{awaited.name} returns to image {_image_of(spec)}")
        draw_progress(awaited)
        if awaited.outlook is None or awaited.is_over:
            return
        wait, before = awaited.outlook.service.budget_wait, shown_waits.get(awaited.name, pb.BudgetWait())
        if wait.reason and wait.reason != before.reason:
            # As a settled line, since a terminal cuts the others off at its width.
            display.settle("waiting", wait.reason if wait.remedy == before.remedy else describe_wait(wait))
            shown_waits[awaited.name] = wait
        update_wait = awaited.outlook.service.update_status.wait
        if (
            update_wait.is_stall
            and not wait.reason
            and (stall := " ".join(update_wait.reasons)) not in stalls
        ):
            display.settle("waiting", stall)
            stalls.add(stall)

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
    """Returns a callback that draws one progress line per service, and logs each replaced replica."""
    drawn: set[str] = set()
    logged_task_ids: set[str] = set()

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
            return
        status, verb = awaited.outlook, "rolled back" if awaited.convergence.rollback_spec else "replaced"
        for slot in awaited.convergence.replaced(status):
            if slot.task.id not in logged_task_ids:
                logged_task_ids.add(slot.task.id)
                display.log(slot.name, f"{verb} ({status.up}/{status.total})")
        draw_service(display, awaited.name, status)

    return draw


class OneService:
    """Draws the progress lines of a command that waits for a single service."""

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
                self._display.show("", f"Nothing to wait for: {status.note}")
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
            seconds_left = max(1, round(status.left_seconds))
            self._display.show(
                "verify",
                f"Waiting {seconds_left} seconds to verify that tasks are stable...",
                is_countdown=True,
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
        return _stopping_text(status) if status.has_stopped_tasks else f"Nothing to wait for: {status.note}"
    if status.unplaced and not status.up:
        return "waiting"
    return "complete" if all(slot.is_done for slot in status.slots.values()) else "converged"
