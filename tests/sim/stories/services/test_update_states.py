"""Checks every cell of the manual's table of update states and events, with the real commands."""

import asyncio
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.updatestate import ROLLED_BACK
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story

MANUAL = Path(__file__).parents[4] / "docs/reference/updates.md"
UPDATE = "service update -d --no-resolve-image"
SLOW = "--update-delay 1h --rollback-delay 1h --rollback-monitor 1h"
CRASH = "crash"

TO_COMPLETED = [f"{UPDATE} --update-delay 0s --image ok:2 web"]
TO_UPDATING = [f"{UPDATE} --image ok:2 web"]
TO_ROLLING_BACK = [*TO_COMPLETED, "service rollback -d web"]
STATES = {
    "completed": TO_COMPLETED,
    "updating": TO_UPDATING,
    "held": [f"{UPDATE} --update-canary 1 --image ok:2 web"],
    "paused": [*TO_UPDATING, CRASH],
    "rollback_started": TO_ROLLING_BACK,
    "rollback_paused": [*TO_ROLLING_BACK, CRASH],
    "rollback_completed": [
        f"{UPDATE} --rollback-monitor 5s web",
        f"{UPDATE} --update-failure-action rollback --image crash:2 web",
    ],
}
"""The steps that lead to each state."""
EVENTS = {
    "a release": [f"{UPDATE} --image ok:3 web"],
    "new data in a secret or config": ["secret update -d key FILE"],
    "scaling": ["service scale -d web=4"],
    "metadata": [f"{UPDATE} --label-add a=b web"],
    "placement": [f"{UPDATE} --constraint-add node.hostname!=gone web"],
    "an update without changes": [f"{UPDATE} web"],
    "a new task fails": [CRASH],
    "`service promote`": ["service promote -d web"],
    "`service rollback`": ["service rollback -d web"],
}


def table():
    """Returns the cells by event and state."""
    section = MANUAL.read_text().partition("## States and events")[2].partition("\n## ")[0]
    head, _, *rows = (line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("|"))
    states = [name.strip("`") for name in head[1:]]
    return {(row[0], state): cell for row in rows for state, cell in zip(states, row[1:], strict=True)}


def test_the_update_state_table_covers_every_state_and_event():
    assert table().keys() == {(event, state) for event in EVENTS for state in STATES}
    assert set(STATES) == {word_of(pb.UpdateState, state) for state in pb.UpdateState.values() if state}


async def play(operator, steps, seconds):
    """Returns the exit status of the last command."""
    status = 0
    for step in steps:
        if step == CRASH:
            tasks = operator.running()
            newest = max(tasks, key=lambda task: task.spec_version.index)
            operator.crash_member(tasks.index(newest))
        else:
            status = (await operator.run(step)).status
        await asyncio.sleep(seconds)
    return status


def outcome(before, after, exit_status):
    """Names what has happened to the service, in the words of the table."""
    old, new = before.update_status, after.update_status
    if (old.state, old.started_at) == (new.state, new.started_at):
        return "refused" if exit_status else "stays"
    continued = pb.UPDATE_STATE_ROLLBACK_STARTED if old.state in ROLLED_BACK else pb.UPDATE_STATE_UPDATING
    if new.state == continued and before.spec == after.spec:
        return "resumes"
    return {
        pb.UPDATE_STATE_UPDATING: "new update",
        pb.UPDATE_STATE_NONE: "cleared",
        pb.UPDATE_STATE_PAUSED: "failure action",
        pb.UPDATE_STATE_ROLLBACK_STARTED: "rolls back",
        pb.UPDATE_STATE_ROLLBACK_PAUSED: "pauses",
    }[new.state]


@story(
    on_workers, *({"state": state, "event": event, "cell": cell} for (event, state), cell in table().items())
)
async def test_each_update_event_has_the_effect_documented_in_the_manual(operator):
    state, event, cell = operator.case.values()
    await operator.run("secret create key FILE")
    await operator.run(
        f"service create -d --no-resolve-image --name web --replicas 3 --secret key {SLOW} ok:1"
    )
    await operator.until_at_rest()
    await play(operator, STATES[state], seconds=20)
    (before,), tasks = operator.services(), {task.id for task in operator.running()}
    assert word_of(pb.UpdateState, before.update_status.state) == state

    exit_status = await play(operator, EVENTS[event], seconds=3)

    (after,) = operator.services()
    assert outcome(before, after, exit_status) == cell
    if cell == "rolls back":
        assert after.spec.task_template == before.previous_spec.task_template
    if cell in ("stays", "refused", "cleared", "pauses", "failure action"):
        await asyncio.sleep(10)
        assert len(tasks - {task.id for task in operator.running()}) == EVENTS[event].count(CRASH)
