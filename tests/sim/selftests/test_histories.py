"""Each property of a history fails for a product that lacks it, and a failure can be shrunk and replayed."""

from __future__ import annotations

import pytest

from tests.sim.harness.operators import operator_mutants as mutants
from tests.sim.harness.runs.history_runs import history_schedule
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.runs.search import broken, play
from tests.sim.harness.runs.shrink import Shrinking

CREATE = ("create", {"tool": "compose", "replicas": 3})
EXIT = ("end_container", {"exit_code": 0})
ROLLBACK = ("rollback_stack", {"steps": 1, "force": False})


def choose(name):
    return "choose", {"name": name}


def release(quality):
    return "release", {"quality": quality, "by": "file"}


def drain(node):
    return "deactivate_node", {"node": node, "availability": "drain"}


def history_of(*acts):
    return history_schedule(0).with_steps([Step(float(at), *act) for at, act in enumerate(acts)])


FAULTS = {
    mutants.rollbacks_that_leave_failed_successors: (
        history_of(
            choose("rolls_back"), choose("pairs"), CREATE, release("reject"), drain("w0"), drain("w1")
        ),
        "dip is no deeper than for a new service",
    ),
    mutants.commands_that_do_not_wait: (history_of(CREATE), "success means the wanted containers"),
    mutants.updates_that_do_not_watch_their_first_batch: (
        history_of(CREATE, release("crash")),
        "bad release costs one batch",
    ),
    mutants.rollbacks_to_the_first_revision: (
        history_of(CREATE, release("ok"), release("ok"), ROLLBACK),
        "rollback reaches its target or is refused",
    ),
    mutants.rollbacks_that_let_migrations_retry: (
        history_of(choose("api"), choose("retried_migration"), CREATE, ("break_migration", {}), ROLLBACK),
        "rollback ends the retries of a failed migration",
    ),
    mutants.smoke_tests_that_count_as_deployments: (
        history_of(CREATE, release("ok"), ("smoke_test", {"quality": "ok"}), ROLLBACK),
        "command without an obstacle succeeds",
    ),
    mutants.restarts_that_ignore_the_policy: (
        history_of(choose("on_failure"), CREATE, EXIT),
        "finished replica does not run again",
    ),
    mutants.stacks_that_reserve_no_names: (
        history_of(choose("neighbour"), CREATE, ("down", {"key": "api"})),
        "name stays in its stack",
    ),
}


@pytest.mark.parametrize("mutant", FAULTS)
def test_a_history_check_fails_only_when_a_mutant_is_applied(mutant):
    schedule, check = FAULTS[mutant]

    with broken([mutant.__name__]):
        faulty = play(schedule)
    sound = play(schedule)

    assert check in "\n".join(faulty.violations)
    assert sound.violations == []
    assert sound.counts[f"check {check.replace(' ', '_')}"] > 0


def test_the_recorded_steps_of_a_seed_replay_its_history():
    drawn = play(history_schedule(3))

    replayed = play(Schedule.from_json(drawn.played.to_json()))

    assert len(drawn.played.steps) > 5
    assert replayed.played == drawn.played
    assert (replayed.counts, replayed.virtual_seconds) == (drawn.counts, drawn.virtual_seconds)


def test_a_history_shrinks_to_the_acts_and_settings_that_its_failure_needs():
    schedule = history_of(choose("port"), choose("on_failure"), CREATE, drain("w0"), EXIT)

    with broken([mutants.restarts_that_ignore_the_policy.__name__]):
        smallest = Shrinking(schedule, play(schedule).violations, seconds=60).run()

    assert [(step.act, step.args) for step in smallest.steps] == [choose("on_failure"), CREATE, EXIT]


def test_replicas_are_spread_after_the_rollback_of_a_canary_release_that_also_scaled_up():
    settings = map(choose, ("dependency", "canary", "start_first", "rolls_back"))
    constrain = ("toggle_constraint", {"constraint": "node.hostname!=w1", "by": "hand"})
    acts = history_of(*settings, CREATE, constrain, ("scale", {"replicas": 2}), release("sick"))

    assert play(history_schedule(7032).with_steps(acts.steps)).violations == []
