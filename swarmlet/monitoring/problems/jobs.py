"""Problems of jobs: runs that fail, cannot start or are skipped. Pure.

A job may run once a night, so time alone resolves nothing: a failure or a skipped run is a problem until a
later run has succeeded.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import replace

from swarmlet.monitoring.problems.detection import (
    FAILED,
    START_SECONDS,
    WARNING,
    Evidence,
    Health,
    Problem,
    slot_of,
    task_advice,
)
from swarmlet.monitoring.rows import Row


def job_problem(job: Row, health: Health, tasks: Collection[Row], now: float) -> Problem | None:
    """Returns the job's worst problem. `tasks` are those of all runs that the swarm remembers."""
    name = job["name"]

    def problem(what: str, reason: str, since: float, advice: str, task_id: str = "") -> Problem:
        title, facts = f"Job {name} {what}", {"undo": False, "task": task_id}
        return Problem(WARNING, "service", job["id"], title, reason, since, advice, facts, cause_id=what)

    runs = [task for task in tasks if "iteration" in task and "oneOff" not in task]
    failed, succeeded_at = _last_outcome(job, health, runs)
    if failed is not None:
        advice = task_advice(name, Health(reason_state=failed["state"]))
        found = problem("fails", failed.get("error", ""), failed["since"], advice, failed["id"])
        return replace(found, evidence=Evidence.FAILED)
    if health.waiting_since and now - health.waiting_since > START_SECONDS:
        advice = task_advice(name, health)
        found = problem("cannot start", health.reason, health.waiting_since, advice, health.reason_task)
        return replace(found, evidence=Evidence.PRESENT)
    if job["mode"] == "global-job" and not health.wanted and 0 < job["lastRun"] < now - START_SECONDS:
        advice = "Provide such a node, or change the constraints."
        return problem("cannot start", "No active node meets its constraints.", job["lastRun"], advice)
    # What happened after a skipped run is not known if the history begins later.
    known_from = min((task["created"] for task in runs), default=0)
    if job["schedule"] and job["skippedAt"] > max(succeeded_at, known_from):
        advice = f'"swarmlet service ps {name}" shows its runs. This is listed until one of them succeeds.'
        return problem("has skipped a run", job["skipped"], job["skippedAt"], advice)
    return None


def _last_outcome(job: Row, health: Health, tasks: Collection[Row]) -> tuple[Row | None, float]:
    """Returns the outcome of the newest finished run: its last failed task, or else when it succeeded."""
    runs: defaultdict[int, list[Row]] = defaultdict(list)
    for task in tasks:
        runs[task["iteration"]].append(task)
    for iteration in sorted(runs, reverse=True):
        run = runs[iteration]
        completed = {slot_of(task): task["since"] for task in run if task["state"] == "complete"}
        others = [task for task in run if slot_of(task) not in completed]
        if failures := [task for task in others if task["state"] in FAILED]:
            return max(failures, key=lambda task: task["since"]), 0
        if iteration == job["iteration"]:
            is_complete = health.completed >= health.wanted
        else:
            # A global job does without the nodes that were drained or lost meanwhile.
            is_complete = not others or job["mode"] == "global-job"
        if completed and is_complete:
            return None, max(completed.values())
    return None, 0
