"""Each property of a history fails for a product that lacks it, and a failure can be shrunk and replayed."""

import re

import pytest

from tests.sim.harness.operators import operator_mutants as mutants
from tests.sim.harness.runs.history_runs import history_schedule
from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.runs.search import broken, play
from tests.sim.harness.runs.shrink import Shrinking

CREATE = ("create", {"tool": "compose", "replicas": 3})
EXIT = ("end_container", {"exit_code": 0})
SERVICE_ROLLBACK = ("rollback", {})
ROLLBACK = ("rollback_stack", {"steps": 1, "force": False})


def choose(name):
    return "choose", {"name": name}


def release(quality, by="file"):
    return "release", {"quality": quality, "by": by}


def drain(node):
    return "deactivate_node", {"node": node, "availability": "drain"}


def scale(replicas):
    return "scale", {"replicas": replicas}


def toggle_constraint(constraint):
    return "toggle_constraint", {"constraint": constraint, "by": "hand"}


def history_of(*acts):
    return history_schedule(0).with_steps([Step(float(at), *act) for at, act in enumerate(acts)])


FAULTS = {
    mutants.drains_that_stop_tasks_at_once: (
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
    mutants.waits_that_read_the_newest_rollout: (
        history_of(choose("rolls_back"), CREATE, release("crash", by="hand")),
        "later wait agrees with the command",
    ),
    mutants.histories_that_ignore_rollouts: (
        history_of(CREATE, release("crash")),
        "history agrees with the command",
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


def test_a_history_counts_the_exemptions_that_its_checks_have_used():
    plain = play(history_of(CREATE, release("ok"))).counts
    failing = play(history_of(CREATE, release("crash"))).counts

    assert not any(count for name, count in plain.items() if name.startswith("exemption"))
    assert failing["exemption BAD_IMAGE"] > 0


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


@pytest.mark.parametrize(
    ("settings", "node", "acts"),
    [
        (["on_failure"], "w1", [release("exit0", "hand"), ("rollback", {})]),
        (["rolls_back"], "w1", [release("oom", "hand")]),
        (["on_failure"], "w1", [release("exit0", "hand"), release("ok", "hand")]),
        (["on_failure", "canary"], "m0", [release("exit0", "hand"), ("wait", {}), release("ok", "hand")]),
    ],
    ids=["rollback", "automatic rollback", "good release", "held canary"],
)
def test_a_drain_with_a_budget_of_0_ends_although_a_bad_release_has_held_it_up(settings, node, acts):
    choices = map(choose, ["no_outage", *settings])
    create = ("create", {"tool": "service", "replicas": 3})
    drain_meanwhile = ("deactivate_node", {"node": node, "availability": "drain", "delay": 1})

    outcome = play(history_of(*choices, create, drain_meanwhile, *acts, ("wait", {})))

    assert outcome.violations == []
    before, _, after = "\n".join(outcome.history).partition("--availability drain")
    first_container = re.findall(rf"{node} starts (web\S+ \(\w+\))", before)[0]
    assert f"{node} stops {first_container}" in after


@pytest.mark.parametrize(("settings", "is_paused"), [(["no_outage"], True), ([], False)])
def test_an_exit_with_0_pauses_an_update_only_if_the_budget_keeps_the_only_replica(settings, is_paused):
    create = ("create", {"tool": "service", "replicas": 1})
    acts = (*map(choose, [*settings, "on_failure"]), create, release("exit0", "hand"))

    outcome = play(history_of(*acts, release("sick", "hand"), SERVICE_ROLLBACK))

    assert outcome.violations == []
    assert ("ended after its start, with exit code 0" in "\n".join(outcome.story)) == is_paused


def test_a_constraint_that_was_rolled_back_at_0_replicas_does_not_return_with_a_later_rollback():
    undone = (scale(0), toggle_constraint("node.labels.zone==a"), SERVICE_ROLLBACK)

    assert play(history_of(CREATE, *undone, release("ok"), SERVICE_ROLLBACK)).violations == []


def test_the_same_files_begin_a_new_deployment_after_a_rollback_of_two_steps():
    two_steps = ("rollback_stack", {"steps": 2, "force": False})
    acts = history_of(CREATE, release("ok"), release("ok"), two_steps, ("redeploy", {}), ROLLBACK)

    assert play(acts).violations == []


@pytest.mark.parametrize(
    "acts",
    [
        [toggle_constraint("node.hostname!=w1")],
        [SERVICE_ROLLBACK, SERVICE_ROLLBACK, toggle_constraint("node.hostname!=w1")],
    ],
    ids=["paused update", "paused rollback"],
)
def test_a_rollback_restores_the_constraint_that_a_release_has_removed_and_keeps_a_later_one(acts):
    constrain = toggle_constraint("node.labels.zone==a")

    assert play(history_of(CREATE, constrain, release("reject"), *acts, SERVICE_ROLLBACK)).violations == []


@pytest.mark.parametrize(
    ("settings", "change"),
    [([], ("restart", {})), ([], release("ok", "hand")), (["one_shot"], release("ok", "hand"))],
    ids=["restart", "release", "one-shot"],
)
def test_a_rollback_of_a_release_to_a_stopped_service_keeps_the_scaling_that_has_started_it(settings, change):
    acts = history_of(*map(choose, settings), CREATE, scale(0), change, scale(2), SERVICE_ROLLBACK)

    assert play(acts).violations == []


def test_a_rollback_restores_the_dependencies_of_a_release_that_was_made_by_hand():
    remove_dependency = ("toggle_dependency", {"quality": "ok"})
    releases = (release("ok", "hand"), remove_dependency)
    acts = history_of(choose("dependency"), CREATE, *releases, SERVICE_ROLLBACK, ("down", {"key": "api"}))

    assert play(acts).violations == []
