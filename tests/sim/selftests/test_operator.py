"""Each check of the simulated operator fails for a product with the fault that it is meant to find."""

from dataclasses import replace

import pytest

from tests.sim.harness.operators import operator_mutants as mutants
from tests.sim.harness.operators.shop import HEALTHY, STARTED
from tests.sim.harness.runs.operator_schedule import operator_schedule
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.runs.search import broken, play

WORLD = {"managers": 1, "workers": 1, "heartbeat_seconds": 0.5, "election_seconds": 1.5}
RELEASE = ("deploy", {"app": "good", "config": True})
DATABASE = ("deploy", {"has_volume": True})

FAULTS = [
    (
        mutants.data_that_updates_services_at_once,
        [("deploy", {"worker_needs_web": HEALTHY}), RELEASE],
        "worker.1 runs a combination that no command asked for (app-1 + config-2)",
    ),
    (
        mutants.dependencies_that_ignore_pre_start,
        [("deploy", {"worker_needs_web": STARTED, "pre_start_steps": 1})],
        "worker.1 (app-1 + config-0) has started before the pre_start of its dependency had succeeded",
    ),
    (
        mutants.dry_runs_that_ignore_gates,
        [("deploy", {"pre_start_steps": 1})],
        "the dry run named other tasks than followed: shop_web",
    ),
    (
        mutants.commands_that_do_not_wait,
        [("deploy", {})],
        "after status 0, web serves (app-1 + config-0 + secret-0) with too few tasks",
    ),
    (
        mutants.rollbacks_that_keep_the_new_config,
        [("deploy", {}), RELEASE, ("rollback", {"service": "web"})],
        "after status 0, web is set to (app-1 + config-2 + secret-0), not (app-1 + config-0 + secret-0)",
    ),
    (
        mutants.one_off_tasks_that_may_be_second_writers,
        [DATABASE, ("run", {"service": "db", "command": []})],
        "a single-writer volume has two writers (shop_db.1, shop_db.run",
    ),
    (
        mutants.moves_that_leave_no_mark,
        [DATABASE, ("backup", {}), ("move", {"node": "w0"}), ("restore", {"node": "m0"})],
        "shop_db.1 has started on a superseded copy",
    ),
]


def schedule_of(commands, **world):
    steps = tuple(Step(float(number), act, args) for number, (act, args) in enumerate(commands))
    return Schedule("operator", 0, float(len(steps)), WORLD | world, steps)


@pytest.mark.parametrize(("mutant", "commands", "found"), FAULTS, ids=[each[0].__name__ for each in FAULTS])
def test_the_simulated_operator_finds_a_violation_only_when_a_mutant_is_applied(mutant, commands, found):
    schedule = schedule_of(commands)

    with broken([mutant.__name__]):
        faulty = play(schedule)
    sound = play(schedule)

    assert any(found in violation for violation in faulty.violations), "\n".join(faulty.story)
    assert not sound.violations, "\n".join(sound.story)


def test_the_simulated_operator_detects_a_renamed_database_running_beside_its_orphan():
    commands = [("start", {"mount": "./site", "has_files": True}), ("up_with", {"flags": [], "name": "pg"})]
    schedule = replace(schedule_of(commands, workers=2), kind="project")

    with broken([mutants.deployments_that_ignore_orphans.__name__]):
        faulty = play(schedule)
    sound = play(schedule)

    assert "two servers write to the same data (shop_db.1, shop_pg.1" in faulty.violations[0]
    assert not sound.violations, "\n".join(sound.story)


def test_the_transcript_shows_the_command_and_task_start_that_led_to_a_violation():
    mutant, commands, _ = FAULTS[1]

    with broken([mutant.__name__]):
        story = [line.split(maxsplit=1)[1] for line in play(schedule_of(commands)).story]

    command = story.index("m0$ swarmlet stack deploy --prune --force -c compose.yaml shop --wait-timeout 20s")
    start = next(n for n, line in enumerate(story) if line.endswith("starts worker.1: app-1 + config-0"))
    assert command < start
    assert story[start + 1].startswith("VIOLATION worker.1")
    assert story[-1] == "| status 0"


def test_a_restore_of_a_volume_ends_when_its_leader_is_replaced():
    stall = ("pause", {"name": "leader", "delay": 0.5, "seconds": 6.0})
    commands = [DATABASE, ("backup", {}), stall, ("restore_volume", {"node": ""})]

    outcome = play(schedule_of(commands, managers=3, workers=0))

    assert not outcome.violations, "\n".join(outcome.story)
    assert any("shop_data was interrupted, because a manager was lost" in line for line in outcome.story)
    assert any("Volume shop_data is unchanged" in line for line in outcome.story)


def test_an_operator_seed_replays_the_same_history():
    first, second = (play(operator_schedule(3)) for _ in range(2))

    assert first.history == second.history
