"""Draws the progress of services: one with its tasks, as Docker does, or many with a line for each."""

from __future__ import annotations

from collections.abc import Mapping

from swarmlet.api import pb
from swarmlet.api.jobs import is_job, schedule_of
from swarmlet.api.taskstate import is_terminal
from swarmlet.cli.output.screen import Display
from swarmlet.cli.output.task_errors import state_of
from swarmlet.cli.wait.convergence import Key, Outlook, Slot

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


class OneService:
    """The lines of a command that waits for one service."""

    def __init__(self, display: Display) -> None:
        self._display = display
        self._has_verified = False

    def draw(self, outlook: Outlook) -> None:
        mode = outlook.service.spec.mode
        if schedule_of(mode) is not None:
            if outlook.is_over:
                self._display.show("next run", _next_run(outlook.service))
        elif outlook.has_stopped_tasks and not outlook.total:
            self._display.show("overall progress", _stopping(outlook))
            if outlook.is_over:
                self._display.show("verify", "Service converged")
        elif not outlook.total:
            if outlook.is_over:
                self._display.show("", _nothing(outlook))
        elif is_job(mode):
            draw_job(outlook, self._display)
            self._draw_tasks(outlook)
            if outlook.is_over:
                self._display.show("", "job complete")
        else:
            is_rolling_back = outlook.service.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED
            prefix = "rolling back update: " if is_rolling_back else ""
            self._display.show("overall progress", f"{prefix}{outlook.up} out of {outlook.total} tasks")
            self._draw_tasks(outlook)
            self._draw_verification(outlook)

    def _draw_tasks(self, outlook: Outlook) -> None:
        if outlook.total > BARS_MAX:
            for reason, names in outlook.troubles.items():
                self._display.show(f"{len(names)} tasks" if len(names) > 1 else names[0], reason)
            return
        labels = _labels(outlook)
        for label in () if outlook.is_global else labels.values():
            self._display.prepare(label)
        for key, slot in outlook.slots.items():
            if key in labels:
                draw_slot(labels[key], slot, self._display)

    def _draw_verification(self, outlook: Outlook) -> None:
        if outlook.unpublished:
            self._display.show("ports", outlook.unpublished)
        if outlook.is_over:
            self._display.show("verify", "Service converged")
        elif not outlook.all_up:
            if self._has_verified:
                self._display.show("verify", "Detected task failure")
            self._has_verified = False
        elif outlook.left_seconds:
            self._has_verified = True
            shown = max(1, round(outlook.left_seconds))
            self._display.show(
                "verify", f"Waiting {shown} seconds to verify that tasks are stable...", is_countdown=True
            )


def draw_service(display: Display, name: str, outlook: Outlook) -> None:
    """Draws the line of one of many services; those that are done make room for the others."""
    if outlook.is_over:
        display.settle(name, _last_word(outlook))
    elif outlook.troubles:
        display.show(name, "; ".join(outlook.troubles))
    elif outlook.unpublished:
        display.show(name, outlook.unpublished)
    elif outlook.stopping:
        display.show(name, _stopping(outlook))
    elif outlook.total:
        slow = next((slot for slot in outlook.slots.values() if slot.is_slow), None)
        text = slot_text(slow) if slow is not None else f"{outlook.up}/{outlook.total} tasks"
        display.show(name, text, share=outlook.up / outlook.total, is_slow=slow is not None)


def draw_job(outlook: Outlook, display: Display) -> None:
    """How much of a job's run is complete, in Docker's lines."""
    done, total = sum(slot.is_done for slot in outlook.slots.values()), outlook.total
    display.show("job progress", f"{done:>{len(str(total))}} out of {total} complete", share=done / total)
    if outlook.is_global:
        return
    most_at_once = outlook.service.spec.mode.replicated_job.max_concurrent
    active = sum(not is_terminal(slot.task.status.state) for slot in outlook.slots.values())
    width = len(str(most_at_once))
    display.show("active tasks", f"{active:>{width}} out of {min(total - done, most_at_once):>{width}} tasks")


def draw_slot(label: str, slot: Slot, display: Display) -> None:
    if slot.trouble:
        display.show(label, slot.trouble)
    elif slot.task.status.state in _STEPS:
        aim = pb.TASK_STATE_COMPLETE if slot.task.HasField("job_iteration") else pb.TASK_STATE_RUNNING
        share = min(1.0, _STEPS[slot.task.status.state] / _STEPS[aim])
        display.show(label, slot_text(slot), share=share, is_slow=slot.is_slow)


def slot_text(slot: Slot) -> str:
    state = state_of(slot.task)
    return state if slot.is_slow else f"{state.partition(' ')[0]:<{_STATE_WIDTH}}"


def _labels(outlook: Outlook) -> Mapping[Key, str]:
    """Such as "2/3" for a slot, even if its number exceeds the total; hostnames for a global service."""
    if outlook.is_global:
        return {key: slot.hostname for key, slot in outlook.slots.items()}
    total = outlook.total
    free = [n for n in range(1, total + 1) if (n, "") not in outlook.slots]
    beyond = [key for key in outlook.slots if key[0] > total]
    numbers = {(n, ""): n for n in range(1, total + 1) if n not in free}
    numbers |= dict(zip(beyond, free, strict=False))
    numbers |= {(n, ""): n for n in free[len(beyond) :]}
    return {key: f"{n}/{total}" for key, n in sorted(numbers.items(), key=lambda item: item[1])}


def _next_run(service: pb.Service) -> str:
    return f"{service.job_status.next_run.ToDatetime():%Y-%m-%d %H:%M:%S} UTC"


def _stopping(outlook: Outlook) -> str:
    count = len(outlook.stopping)
    return f"waiting for {count} task{'s' * (count > 1)} to stop" if count else "all tasks have stopped"


def _nothing(outlook: Outlook) -> str:
    return f"Nothing to wait for: {outlook.note}"


def _last_word(outlook: Outlook) -> str:
    if schedule_of(outlook.service.spec.mode) is not None:
        return f"next run {_next_run(outlook.service)}"
    if not outlook.total:
        return _stopping(outlook) if outlook.has_stopped_tasks else _nothing(outlook)
    return "complete" if all(slot.is_done for slot in outlook.slots.values()) else "converged"
