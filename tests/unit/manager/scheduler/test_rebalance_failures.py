"""Moves that fail, and plans of the rebalancer that a later change makes void."""

import pytest

from swarmlet.api import pb
from tests.builders import a_service, a_task
from tests.unit.manager.plans.nodes import nodes
from tests.unit.manager.plans.rebalance_state import (
    CANARY_GATE,
    HAS_FAILED,
    HAS_STOPPED,
    IN_UPDATE,
    IS_PREPARING,
    IS_UNPLACED,
    UNREVIEWED,
    RebalanceState,
    automatic_moves,
    move_successor,
    spread_over,
)
from tests.unit.manager.plans.variants import merged

NOT_MOVED = "fail: web.2 could not be moved to"


@pytest.mark.parametrize(
    ("age", "fields", "acts"),
    [
        (120, IS_PREPARING, []),
        (121, {}, []),
        (
            120.001,
            IS_UNPLACED,
            ["stop web.2+", f"{NOT_MOVED} b, and stays on a: it did not run within 2 minutes"],
        ),
        (
            60,
            {"state": pb.TASK_STATE_FAILED},
            ["stop web.2+", f"{NOT_MOVED} b, and stays on a: it has ended"],
        ),
        (599, {**HAS_FAILED, "on": "c", "status": {"err": "oom"}}, [f"{NOT_MOVED} c, and stays on a: oom"]),
        (601, HAS_FAILED, ["move web.2 to b"]),
    ],
)
def test_a_rebalance_request_fails_if_a_successor_ends_or_does_not_run_within_two_minutes(age, fields, acts):
    web = spread_over("web", "aa")

    assert RebalanceState(*nodes("ab"), *web, move_successor(web[0], 2, "b", age, **fields)).acts() == acts


def test_a_failure_message_does_not_mention_an_old_task_that_is_gone():
    web, first, _ = spread_over("web", "aa")

    acts = RebalanceState(*nodes("ab"), web, first, move_successor(web, 2, "b", 121, **IS_PREPARING)).acts()

    assert acts == ["stop web.2+", f"{NOT_MOVED} b: it did not run within 2 minutes"]


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_successor_that_fails_after_it_has_taken_over_does_not_fail_the_request(is_kept):
    web, first, _ = spread_over("web", "aa")
    old = [a_task(web, 2, node_id="a", id="web.2", **HAS_STOPPED)] if is_kept else []
    restarted = a_task(web, 2, node_id="b")

    assert RebalanceState(
        *nodes("ab"), web, first, *old, move_successor(web, 2, "b", **HAS_FAILED), restarted
    ).acts() == ["end web"]


@pytest.mark.parametrize(
    ("age", "acts"), [(299.999, []), (300, ["move web.2 to b"]), (301, ["move web.2 to b"])]
)
def test_automatic_rebalancing_retries_five_minutes_after_a_failed_move(age, acts):
    assert (
        automatic_moves("aa", *nodes("ab"), move_successor(a_service(id="web"), 2, "b", age, **HAS_FAILED))
        == acts
    )


WEB, FIRST_TASK, SECOND_TASK = spread_over("web", "aa")


@pytest.mark.parametrize(
    "meanwhile",
    [
        merged(SECOND_TASK, status={"state": pb.TASK_STATE_FAILED}),
        merged(SECOND_TASK, desired_state=pb.TASK_STATE_SHUTDOWN),
        merged(WEB, **IN_UPDATE),
        merged(WEB, **UNREVIEWED),
        merged(WEB, **CANARY_GATE),
        merged(SECOND_TASK, id="another"),
        merged(SECOND_TASK, id="yet another"),
    ],
)
def test_a_move_is_dropped_if_its_slot_or_its_service_has_changed_since_the_plan(meanwhile):
    state = RebalanceState(*nodes("ab"), WEB, FIRST_TASK, SECOND_TASK)

    state.put(meanwhile)

    assert state.acts() == []


@pytest.mark.parametrize("removed", [WEB, SECOND_TASK], ids=["service", "task"])
def test_a_move_is_dropped_if_its_task_or_its_service_is_gone(removed):
    state = RebalanceState(*nodes("ab"), WEB, FIRST_TASK, SECOND_TASK)

    state.view.table_for(removed).remove(removed.id)

    assert state.acts() == []


def test_one_transaction_gives_a_slot_one_successor():
    state = RebalanceState(*nodes("ab"), WEB, FIRST_TASK, SECOND_TASK)

    state.plan.edits *= 2

    assert state.acts() == ["move web.2 to b"]


@pytest.mark.parametrize("hosts", ["ab", "a"], ids=["end", "note"])
@pytest.mark.parametrize(
    ("asked", "is_written"), [(600, True), (0, False), (None, False), ("removed", False)]
)
def test_a_result_is_stored_only_for_the_request_that_it_answers(hosts, asked, is_written):
    state = RebalanceState(*nodes("ab"), *spread_over("web", hosts), WEB)

    state.view.services.remove("web")
    if asked != "removed":
        state.put(spread_over("web", "ab", asked=asked)[0])

    assert bool(state.acts()) == is_written
