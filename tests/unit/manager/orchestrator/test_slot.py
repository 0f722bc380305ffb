"""What one slot needs: when its task starts, what follows it, and what the edits check again."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.replacement import fill, replace, retire
from tests.builders import NOW
from tests.unit.manager.plans.parameters import cases
from tests.unit.manager.plans.slot_state import (
    AT_CANARIES,
    BACKUP,
    DIRECTORY,
    GLOBAL,
    JOB,
    NO_RESTART,
    NONE_UNAVAILABLE,
    SLOT_HOSTNAME,
    STABLE,
    START_FIRST,
    UPDATING,
    VOLUME,
    SlotState,
    container,
    outdated,
    task,
    template,
    update_is,
    with_directory,
    with_volume,
)
from tests.unit.manager.plans.times import at, seconds_of
from tests.unit.manager.plans.volumes import claim
from tests.unit.manager.rollouts import SECOND

SHARE = template(**with_volume(driver_config={"name": "netshare"}))

UPDATE, ENDED = pb.REPLACEMENT_CAUSE_UPDATE, pb.REPLACEMENT_CAUSE_ENDED
BACKED_UP, CLAIMED = pb.REPLACEMENT_CAUSE_BACKUP, pb.REPLACEMENT_CAUSE_VOLUME_CLAIM
RAN = {"running_since": at(-500)}


def prepared(state="ready", **fields):
    return task("new", state, "ready", **fields)


def stopping(name="old", desired="shutdown", since=-10, **fields):
    return task(name, "running", desired, updated_at=at(since), **RAN, **fields)


def failed_task(name="between", **fields):
    return task(name, "failed", "shutdown", **fields)


def leftover(service_id="removed", **fields):
    """The task of a service that no longer exists."""
    return stopping(desired="remove", service_id=service_id, **fields)


def grace(seconds):
    return template(**container(stop_grace_period_ns=seconds * SECOND))


@cases(
    ("settings", "tasks", "expected"),
    {
        "alone": ([], [prepared()], "run new"),
        "alone, without a node": ([], [prepared("pending", on="")], "run new"),
        "predecessor has ended": ([], [failed_task("old"), prepared(takes_place_of="old")], "run new"),
        "backup": ([BACKUP], [prepared()], "wait 90s"),
        "delay": ([], [prepared(start_after=at(1))], "wait 1s"),
        "delay is over": ([], [prepared(start_after=at(0))], "run new"),
        "no address": ([], [stopping(), prepared("new", on="")], ""),
        "no node": ([], [stopping(), prepared("pending", on="")], ""),
        "assigned": ([], [stopping(), prepared("assigned")], "wait 60s"),
        "beside a task that serves": ([], [outdated("old"), prepared()], "run new"),
        "in place of a task that serves": (
            [],
            [outdated("old"), prepared("preparing", takes_place_of="old")],
            "",
        ),
        "started already": ([], [stopping(), task("new", "starting")], ""),
        "nothing is wanted": ([], [stopping()], ""),
    },
)
def test_a_prepared_task_starts_when_nothing_holds_it_back(settings, tasks, expected):
    assert SlotState(settings, tasks).plan_slots() == expected


@cases(
    ("settings", "tasks", "expected"),
    {
        "from the order to stop": ([], [stopping(since=-69, on="b"), prepared()], "wait 1s"),
        "from its own creation": ([], [stopping(), prepared(created_at=at(-5))], "wait 65s"),
        "long grace period": ([grace(300)], [stopping(), prepared()], "wait 350s"),
        "no grace period": ([grace(0)], [stopping(), prepared()], "wait 50s"),
        "the last of two": ([], [stopping("first", since=-3), stopping(), prepared()], "wait 67s"),
        "drained node": ([], [stopping(on="drained"), prepared()], "wait 60s"),
        "scaled away": ([grace(300)], [stopping(desired="remove"), prepared()], "wait 50s"),
        "removed service": ([DIRECTORY], [leftover(), prepared()], "wait 60s"),
        "other removed service": ([DIRECTORY], [leftover("wiki"), prepared()], "wait 60s"),
        "removed service, other data": ([VOLUME], [leftover(spec=with_directory()), prepared()], "run new"),
    },
)
def test_a_predecessor_is_awaited_for_its_grace_period_and_a_minute(settings, tasks, expected):
    assert SlotState(settings, tasks).plan_slots() == expected


@cases(
    ("settings", "old", "node", "expected"),
    {
        "same node": ([], {}, "a", "wait 60s"),
        "other node": ([], {}, "b", "run new"),
        "other node, reversed": ([], {"on": "b"}, "a", "run new"),
        "other node, shared volume": ([SHARE], {}, "b", "wait 60s"),
        "scaled away": ([], {"desired": "remove"}, "a", "run new"),
        "scaled away, same data": ([DIRECTORY], {"desired": "remove"}, "a", "wait 60s"),
        "scaled away, other data": (
            [DIRECTORY],
            {"desired": "remove", "spec": with_volume()},
            "a",
            "run new",
        ),
        "scaled away, other node": ([DIRECTORY], {"desired": "remove"}, "b", "run new"),
    },
)
def test_an_overdue_predecessor_is_awaited_only_if_its_resources_or_data_are_needed(
    settings, old, node, expected
):
    assert SlotState(settings, [stopping(since=-70, **old), prepared(on=node)]).plan_slots() == expected


@cases(
    ("settings", "old", "expected"),
    {
        "no data": ([], {"on": "down"}, "run new"),
        "data": ([VOLUME], {"on": "down"}, "wait 20s"),
        "lost 29s ago": ([VOLUME], {"on": "down", "node_lost_at": at(-29)}, "wait 1s"),
        "lost 30s ago": ([VOLUME], {"on": "down", "node_lost_at": at(-30)}, "run new"),
        "removed node": ([VOLUME], {"on": "removed"}, "run new"),
        "sticky volume": ([VOLUME, template(placement={"sticky_volumes": True})], {"on": "down"}, "run new"),
        "name": ([SLOT_HOSTNAME], {"on": "down"}, "wait 20s"),
    },
)
def test_a_predecessor_on_a_lost_node_is_awaited_only_if_it_must_not_run_twice(settings, old, expected):
    assert SlotState(settings, [stopping(**old), prepared()]).plan_slots() == expected


def test_a_task_whose_volume_was_claimed_on_another_node_does_not_wait_for_the_lost_one():
    state = SlotState([VOLUME], [stopping(on="down"), prepared()])
    state.view.volume_claims.put(claim("data", "a", has_data=True))

    assert state.plan_slots() == "run new"


@cases(
    ("settings", "old", "new", "expected"),
    {
        "no data": ([], stopping(), prepared(), "run new"),
        "takes its place": ([], stopping(), prepared(takes_place_of="old"), "wait 60s"),
        "takes the next one's place": ([], stopping(), prepared(takes_place_of="between"), "run new"),
        "takes a forgotten one's place": ([], stopping(), prepared(takes_place_of="unknown"), "run new"),
        "same directory": ([DIRECTORY], stopping(), prepared(), "wait 60s"),
        "same directory, start first": ([DIRECTORY, START_FIRST], stopping(), prepared(), "run new"),
        "same volume, start first": ([VOLUME, START_FIRST], stopping(), prepared(), "wait 60s"),
        "other data": ([DIRECTORY], stopping(spec=with_volume()), prepared(), "run new"),
        "other node": ([DIRECTORY], stopping(), prepared(on="b"), "run new"),
        "other node, reversed": ([DIRECTORY], stopping(on="b"), prepared(), "run new"),
        "removed service": ([DIRECTORY], leftover(), prepared(on="b"), "wait 60s"),
        "other removed service": ([DIRECTORY], leftover("wiki"), prepared(on="b"), "wait 60s"),
    },
)
def test_a_second_successor_awaits_a_stopping_task_only_for_its_resources_or_data(
    settings, old, new, expected
):
    assert SlotState(settings, [old, failed_task(**RAN), new]).plan_slots() == expected


@cases(
    "earlier",
    {
        "the next one never ran": [stopping(), failed_task()],
        "one ran before it": [failed_task("first", **RAN), stopping()],
        "two are stopping": [stopping("first"), stopping(), failed_task(**RAN)],
    },
)
def test_the_number_of_concurrent_tasks_in_a_slot_does_not_grow(earlier):
    assert SlotState([], [*earlier, prepared()]).plan_slots() == "wait 60s"


@cases(
    ("settings", "old_node", "new", "expected"),
    {
        "other node": ([], "a", {"on": "b", "takes_place_of": "old"}, "stop new"),
        "other node, reversed": ([], "b", {"takes_place_of": "old"}, "stop new"),
        "old one has to leave": ([], "drained", {"takes_place_of": "old"}, "stop new"),
        "same node": ([], "a", {"takes_place_of": "old"}, ""),
        "start first": ([START_FIRST], "b", {"takes_place_of": "old"}, ""),
        "waits for none": ([], "b", {}, "run new"),
        "waits for another": ([], "b", {"takes_place_of": "unknown"}, ""),
    },
)
def test_a_task_that_a_budget_keeps_waiting_gives_its_node_to_a_missing_replica(
    settings, old_node, new, expected
):
    missing = task("missing", "pending", on="", slot=2, status={"err": "no suitable node"})
    tasks = [outdated("old", on=old_node), prepared(**new), missing]

    changes = SlotState([NONE_UNAVAILABLE, *settings], tasks).plan_slots()

    assert changes.removesuffix("wait 1s").removesuffix(", ") == expected


@cases(
    ("settings", "tasks", "expected"),
    {
        "failed": ([], [task("old", "failed")], "create, stop old"),
        "not restarted": ([NO_RESTART], [task("old", "failed")], "stop old"),
        "failed within its delay": ([], [task("old", "rejected", start_after=at(3))], "wait 3s"),
        "global": ([GLOBAL], [task("old", "failed")], "create, stop old"),
        "global, drained": ([GLOBAL], [task("old", on="drained")], "stop old"),
        "global, down": ([GLOBAL], [task("old", on="down")], "stop old"),
        "drained": ([], [task("old", on="drained")], "create"),
        "drained, before its turn": ([], [task("old", on="drained", drain={})], ""),
        "drained, start first": ([START_FIRST], [task("old", on="drained")], "create"),
        "drained, start first, not restarted": (
            [START_FIRST, NO_RESTART],
            [task("old", on="drained")],
            "stop old",
        ),
        "drained, budget": ([NONE_UNAVAILABLE], [task("old", on="drained")], "create, wait 1s"),
        "drained, budget, start first": (
            [NONE_UNAVAILABLE, START_FIRST],
            [task("old", on="drained")],
            "create, wait 1s",
        ),
        "left to the update": ([UPDATING], [outdated("old", "failed")], ""),
        "two left to the update": (
            [UPDATING],
            [outdated("first", "failed"), outdated("old", "failed")],
            "stop first",
        ),
        "the update's own": ([UPDATING], [outdated("old"), task("new", "failed")], "create, stop new"),
    },
)
def test_a_task_that_has_ended_or_must_leave_is_replaced_if_another_may_follow(settings, tasks, expected):
    assert SlotState(settings, tasks).plan_slots() == expected


@cases(
    ("settings", "old", "start_after", "restarts"),
    {
        "failed": ([], task("old", "failed"), 5, 0),
        "no delay": ([template(restart_policy={"delay_ns": 0})], task("old", "failed"), None, 0),
        "orphaned": ([], task("old", "orphaned"), None, 0),
        "node down": ([], task("old", on="down"), None, 0),
        "drained within its delay": ([], prepared(on="drained", start_after=at(3), restarts=4), 3, 4),
    },
)
def test_a_successor_waits_for_the_restart_delay_unless_the_node_was_lost(
    settings, old, start_after, restarts
):
    state = SlotState(settings, [old])

    state.plan_slots()

    (new,) = state.created
    delay_seconds = seconds_of(new.start_after) if new.HasField("start_after") else None
    assert (delay_seconds, new.restarts) == (start_after, restarts)


@pytest.mark.parametrize(
    ("update", "image"),
    [("none", "image:1"), ("paused", "image:0"), ("completed", "image:1"), ("rollback_paused", "image:1")],
)
def test_an_outdated_task_is_restarted_in_its_own_revision_only_while_the_update_is_paused(update, image):
    state = SlotState([update_is(update)], [outdated("old", "failed")])

    state.plan_slots()

    assert [each.spec.container_spec.image for each in state.created] == [image]


@pytest.mark.parametrize(("desired", "awaited"), [("running", "old"), ("shutdown", "")])
def test_a_failed_tasks_successor_inherits_its_predecessor_while_that_still_serves(desired, awaited):
    state = SlotState(
        [], [outdated("old", "running", desired), task("new", "rejected", takes_place_of="old")]
    )

    state.plan_slots()

    assert [each.takes_place_of for each in state.created] == [awaited]


@cases(
    ("settings", "old", "expected"),
    {
        "running": ([], task("old"), "stop old"),
        "job": ([JOB], task("old", desired="complete"), "stop old"),
        "stopped since": ([], stopping(), ""),
        "removed since": ([], stopping(desired="remove"), ""),
        "deleted since": ([], task("other"), ""),
        "budget": ([NONE_UNAVAILABLE], task("old"), ""),
    },
)
def test_a_task_is_retired_only_if_it_is_still_desired_and_its_budget_allows_it(settings, old, expected):
    state = SlotState(settings, [old])

    assert state.changes_by(retire(state.context, task("old"))) == expected


@cases(
    ("old", "may_return", "error"),
    {
        "running": (task("old", on="down"), True, "node down: heartbeat failure"),
        "job": (task("old", desired="complete", on="down"), True, "node down: heartbeat failure"),
        "only prepared": (task("old", "ready", "ready", on="down"), False, ""),
        "ended": (task("old", "failed", on="down"), False, ""),
        "node is up": (task("old"), False, ""),
        "node is unknown": (task("old", on="unknown"), False, ""),
        "node was removed": (task("old", on="removed"), False, ""),
    },
)
def test_only_a_task_that_may_still_run_on_a_node_that_is_down_may_return(old, may_return, error):
    state = SlotState([], [old])
    state.view.nodes.put(pb.Node(id="unknown"))

    assert state.changes_by(retire(state.context, old)) == "stop old"
    assert (state["old"].may_return, state["old"].status.err) == (may_return, error)


def test_a_task_on_a_node_that_is_down_names_the_nodes_reason():
    state = SlotState([], [task("old", on="down")])
    state.change(state.view.nodes, "down", status={"message": "engine is gone"})

    state.plan_slots()

    assert (state["old"].status.err, seconds_of(state["old"].node_lost_at)) == (
        "node down: engine is gone",
        0,
    )


@cases(
    ("settings", "tasks", "cause", "expected"),
    {
        "running": ([], [task("old")], UPDATE, "create"),
        "does not serve": ([], [task("old", "preparing")], UPDATE, "create, stop old"),
        "has a successor": ([], [task("old"), task("new")], UPDATE, ""),
        "stopped": ([], [failed_task("old")], UPDATE, "create"),
        "stopped, has a successor": ([], [failed_task("old"), task("new")], UPDATE, ""),
        "budget ignored": ([NONE_UNAVAILABLE], [task("old")], CLAIMED, "create, stop old"),
    },
)
@pytest.mark.parametrize("times", [1, 2])
def test_a_task_gets_one_successor_even_if_the_replacement_is_planned_repeatedly(
    settings, tasks, cause, expected, times
):
    state = SlotState(settings, tasks)

    assert state.changes_by(*[replace(state.context, state["old"], cause)] * times) == expected


def delete_service(state):
    state.view.services.remove("web")


def add_canary(state):
    state.change(state.view.services, "web", spec={"canary": {"tasks": 1}})


def delete_old(state):
    state.view.tasks.remove("old")


def stop_task(state):
    state.change(state.view.tasks, "old", desired_state=pb.TASK_STATE_SHUTDOWN)


def add_task(state):
    state.add(task("other"))


@pytest.mark.parametrize("happen", [delete_service, add_canary, delete_old, stop_task])
def test_a_replacement_is_dropped_if_its_task_or_service_has_changed_since_the_plan(happen):
    state = SlotState([], [task("old")])
    planned = replace(state.context, state["old"], UPDATE)

    happen(state)

    assert state.changes_by(planned) == ""


def test_a_replacement_is_dropped_if_the_gate_has_changed_since_the_plan():
    state = SlotState([AT_CANARIES], [outdated("old")])
    planned = replace(state.context, state["old"], UPDATE)

    state.change(state.view.services, "web", gate={"step": 1})

    assert state.changes_by(planned) == ""


@cases(
    ("settings", "cause", "image"),
    {
        "usually the present one": ([], ENDED, "image:1"),
        "after a backup": ([], BACKED_UP, "image:0"),
        "held back": ([AT_CANARIES], ENDED, "image:0"),
        "canary": ([AT_CANARIES], UPDATE, "image:1"),
    },
)
def test_a_successor_gets_the_current_revision_unless_the_gate_or_the_cause_keeps_another(
    settings, cause, image
):
    state = SlotState(settings, [outdated("old")])

    state.changes_by(replace(state.context, state["old"], cause))

    assert [each.spec.container_spec.image for each in state.created] == [image]


@cases(
    ("settings", "old", "options", "expected"),
    {
        "after an ended task": ([], failed_task("old"), {}, (pb.TASK_STATE_RUNNING, "")),
        "after a running task": ([], task("old"), {}, (pb.TASK_STATE_READY, "")),
        "with a delay": ([], failed_task("old"), {"start_after": NOW}, (pb.TASK_STATE_READY, "")),
        "on a given node": (
            [],
            failed_task("old", on="b"),
            {"cause": BACKED_UP},
            (pb.TASK_STATE_RUNNING, "b"),
        ),
        "global": ([GLOBAL], failed_task("old"), {}, (pb.TASK_STATE_RUNNING, "a")),
        "job": ([JOB], failed_task("old", job_iteration={"index": 3}), {}, (pb.TASK_STATE_COMPLETE, "")),
    },
)
def test_a_successor_is_only_prepared_if_it_has_to_wait_and_has_a_node_only_if_bound(
    settings, old, options, expected
):
    state = SlotState(settings, [old])

    state.changes_by(replace(state.context, state["old"], **{"cause": ENDED, **options}))

    (new,) = state.created
    assert (new.desired_state, new.node_id) == expected
    assert (new.restarts, new.job_iteration) == (0, old.job_iteration)


@pytest.mark.parametrize(("serving", "awaited"), [("old", "old"), ("other", "other"), ("", "")])
def test_a_successor_takes_over_from_the_task_that_is_still_wanted(serving, awaited):
    others = [
        task(name, desired="running" if name == serving else "shutdown")
        for name in ("another", "old", "other")
    ]
    state = SlotState([], [*others, prepared(takes_place_of="old")])

    state.changes_by(replace(state.context, state["new"], ENDED))

    assert [each.takes_place_of for each in state.created] == [awaited]


@pytest.mark.parametrize("happen", [delete_service, add_canary, add_task])
def test_a_slot_is_not_filled_if_it_or_its_service_has_changed_since_the_plan(happen):
    state = SlotState([], [])
    planned = fill(state.context, 1, "", [])

    happen(state)

    assert state.changes_by(planned) == ""


@cases(
    ("settings", "run", "images"),
    {
        "released": ([], None, ["image:1"]),
        "held back": ([AT_CANARIES, STABLE], None, ["image:0"]),
        "first deployment is held back": ([AT_CANARIES], None, []),
        "present run": ([JOB], 3, ["image:1"]),
        "replaced run": ([JOB], 2, []),
    },
)
def test_an_empty_slot_gets_no_task_of_a_held_back_revision_or_a_replaced_run(settings, run, images):
    state = SlotState(settings, [])

    state.changes_by(fill(state.context, 1, "", [], run=run))

    assert [each.spec.container_spec.image for each in state.created] == images


@cases(
    ("settings", "tasks", "desired"),
    {
        "ended task": ([], [failed_task()], pb.TASK_STATE_RUNNING),
        "stopping task": ([], [stopping()], pb.TASK_STATE_READY),
        "data in use": ([VOLUME], [leftover()], pb.TASK_STATE_READY),
        "data that only the canary has": ([VOLUME, AT_CANARIES, STABLE], [leftover()], pb.TASK_STATE_RUNNING),
    },
)
def test_the_task_of_an_empty_slot_is_only_prepared_while_its_slot_or_data_is_in_use(
    settings, tasks, desired
):
    state = SlotState(settings, tasks)

    state.changes_by(fill(state.context, 1, "", state.view.tasks.find("service", "web")))

    assert [each.desired_state for each in state.created] == [desired]


@pytest.mark.parametrize("earlier", [1, 4, 6])
def test_a_stable_task_has_the_version_of_the_last_good_revision(earlier):
    state = SlotState([AT_CANARIES, STABLE], [failed_task("old", spec_version={"index": earlier})])

    state.changes_by(fill(state.context, 1, "", [state["old"]]))

    assert [each.spec_version.index for each in state.created] == [2]
