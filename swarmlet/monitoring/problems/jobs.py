"""Problems of jobs: runs that fail, cannot start or are skipped. Pure.

A job may run once a night, so time alone resolves nothing: a failure or a skipped run is a problem until a
later run has succeeded.
"""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import replace

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.monitoring.health import START_SECONDS, Health, failed_tasks, since_of
from swarmlet.monitoring.problems.detection import WARNING, Evidence, Problem, task_advice
from swarmlet.monitoring.rows import Row, seconds
from swarmlet.rules.tasks.slot_tasks import Phase, SlotTasks, first_failure, group_slots
from swarmlet.rules.tasks.task_errors import never_started


def job_problem(job: Row, health: Health, slots: Collection[SlotTasks], now: float) -> Problem | None:
    """Returns the job's worst problem. `slots` are those of all runs that the swarm remembers."""
    name = job["name"]

    def problem(what: str, reason: str, since: float, remedy: str, task_id: str = "") -> Problem:
        title, facts = f"Job {name} {what}", {"undo": False, "task": task_id}
        return Problem(WARNING, "service", job["id"], title, reason, since, remedy, facts, cause_id=what)

    failed, succeeded_at = _last_outcome(job, health, slots)
    if failed is not None:
        state = word_of(pb.TaskState, failed.status.state)
        remedy = task_advice(name, Health(reason_state=state, never_started=never_started(failed)))
        run_problem = problem("fails", failed.status.err, _failing_since(failed, slots), remedy, failed.id)
        return replace(run_problem, evidence=Evidence.FAILED)
    if health.waiting_since and now - health.waiting_since > START_SECONDS:
        remedy = task_advice(name, health)
        run_problem = problem("cannot start", health.reason, health.waiting_since, remedy, health.reason_task)
        return replace(run_problem, evidence=Evidence.PRESENT)
    if job["mode"] == "global-job" and not health.wanted and 0 < job["lastRun"] < now - START_SECONDS:
        remedy = "Provide such a node, or change the constraints."
        return problem("cannot start", "No active node meets its constraints.", job["lastRun"], remedy)
    # What happened after a skipped run is not known if the history begins later.
    known_from = min((seconds(slot.tasks[0].created_at) for slot in slots), default=0)
    if job["schedule"] and job["skippedAt"] > max(succeeded_at, known_from):
        remedy = f'"swarmlet service ps {name}" shows its runs. This is listed until one of them succeeds.'
        return problem("has skipped a run", job["skipped"], job["skippedAt"], remedy)
    return None


def _failing_since(failed: pb.Task, slots: Collection[SlotTasks]) -> float:
    """Returns when the failures up to `failed` began, in the slots that its run has and in earlier runs."""
    histories = group_slots(task for slot in slots for task in slot.tasks)
    of_run = (slot for slot in histories if slot.newest.job_iteration.index >= failed.job_iteration.index)
    # A job that was scaled to 0 has only removed tasks, which form no slot.
    return min((since_of(first_failure(slot.tasks) or failed) for slot in of_run), default=since_of(failed))


def _last_outcome(job: Row, health: Health, slots: Collection[SlotTasks]) -> tuple[pb.Task | None, float]:
    """Returns the outcome of the newest finished run: its last failed task, or else when it succeeded."""
    runs: defaultdict[int, list[SlotTasks]] = defaultdict(list)
    for slot in slots:
        runs[slot.newest.job_iteration.index].append(slot)
    for iteration in sorted(runs, reverse=True):
        completed = [since_of(slot.task) for slot in runs[iteration] if slot.phase is Phase.DONE]
        others = [slot for slot in runs[iteration] if slot.phase is not Phase.DONE]
        if failures := [task for slot in others for task in failed_tasks(slot)]:
            return max(failures, key=since_of), 0
        if iteration == job["iteration"]:
            is_complete = health.completed >= health.wanted
        else:
            # A global job does without the nodes that were drained or lost meanwhile.
            is_complete = not others or job["mode"] == "global-job"
        if completed and is_complete:
            return None, max(completed)
    return None, 0
