"""What wakes the rebalancer, and what a move waits for."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.scheduler.balance import is_arriving
from swarmlet.manager.scheduler.rebalance import KEY, Rebalancer
from tests.builders import GIB, a_cluster, a_global_service, a_job, a_network, a_service, a_task
from tests.unit.manager.plans.controllers import keys_after_change
from tests.unit.manager.plans.nodes import node, nodes
from tests.unit.manager.plans.rebalance_state import (
    AUTOMATIC,
    CANARY_GATE,
    HAS_STOPPED,
    IN_UPDATE,
    IS_PREPARING,
    IS_UNPLACED,
    PAUSE,
    UNREVIEWED,
    RebalanceState,
    aged,
    move_successor,
    others,
    spread_over,
)
from tests.unit.manager.plans.variants import merged


def moves_under_way(count, age=60):
    """Moves that are under way between two nodes that get no more tasks."""
    far = spread_over("far", "y" * count, asked=None)
    arriving = [move_successor(far[0], slot + 1, "z", age, **IS_PREPARING) for slot in range(count)]
    return [node("y", availability=PAUSE), node("z", availability=PAUSE), *far, *arriving]


@pytest.mark.parametrize(
    ("old", "new", "wakes"),
    [
        (None, spread_over("web", "")[0], True),
        (None, a_service(), False),
        (None, pb.Task(moves_from="old"), True),
        (None, pb.Task(), False),
        (None, node("a"), True),
        (node("a", availability=PAUSE), node("a"), True),
        (node("a"), node("a"), False),
        (node("a"), node("a", availability=PAUSE), False),
        (None, node("a", availability=PAUSE), False),
        (a_cluster(), AUTOMATIC, True),
        (None, a_network(), False),
    ],
)
def test_requests_moves_freed_resources_and_setting_changes_wake_the_rebalancer(old, new, wakes):
    assert keys_after_change(Rebalancer(), old, new) == ([KEY] if wakes else [])


def test_only_automatic_rebalancing_replans_every_minute():
    assert RebalanceState(a_cluster(), *nodes("ab"), *others("aa")).outcome() == ([], None)
    assert RebalanceState(AUTOMATIC, *nodes("ab"), *others("ab")).outcome() == ([], 60)


@pytest.mark.parametrize("made", [a_global_service(), a_job()])
def test_global_services_and_jobs_are_not_rebalanced(made):
    tasks = [a_task(made, slot, node_id="a") for slot in (1, 2)]

    assert RebalanceState(AUTOMATIC, *nodes("ab"), made, *tasks).outcome() == ([], 60)


@pytest.mark.parametrize(
    ("asked", "outcome"),
    [(0.999, ([], 0.001)), (1, (["move web.2 to b"], 1)), (-3600, (["move web.2 to b"], 1))],
)
def test_moves_begin_a_second_after_the_last_request_unless_the_clock_was_set_back(asked, outcome):
    state = [*nodes("ab"), *spread_over("web", "aa"), *spread_over("api", "ab", asked=asked)]

    assert RebalanceState(*state).outcome() == outcome


def test_all_rebalance_requests_end_together_when_no_move_improves_the_balance():
    state = [*nodes("ab"), *spread_over("web", "ab"), *spread_over("api", "a"), *spread_over("off", "")]

    assert RebalanceState(*state).outcome() == (["end web", "end api", "end off"], None)


@pytest.mark.parametrize(
    ("fields", "arrives"),
    [
        (IS_UNPLACED, True),
        ({"state": pb.TASK_STATE_STARTING}, True),
        ({}, False),
        ({"state": pb.TASK_STATE_FAILED}, False),
        ({"state": pb.TASK_STATE_STARTING, "desired": pb.TASK_STATE_SHUTDOWN}, False),
    ],
)
def test_a_successor_counts_as_arriving_until_it_runs_ends_or_is_stopped(fields, arrives):
    assert is_arriving(move_successor(a_service(), 1, "b", **fields)) == arrives


@pytest.mark.parametrize("hosts", ["aa", "aaaa"], ids=["last move", "more to come"])
@pytest.mark.parametrize(
    ("new", "old_desired"),
    [
        (IS_PREPARING, pb.TASK_STATE_RUNNING),
        ({}, pb.TASK_STATE_RUNNING),
        (IS_PREPARING, pb.TASK_STATE_SHUTDOWN),
    ],
)
def test_a_request_waits_for_the_move_that_is_under_way(hosts, new, old_desired):
    web = spread_over("web", hosts)
    web[1].desired_state = old_desired

    assert RebalanceState(*nodes("ab"), *web, move_successor(web[0], 1, "b", **new)).outcome() == ([], 1)


@pytest.mark.parametrize(
    ("age", "moves_from", "acts"),
    [(4.999, "gone", []), (5, "gone", ["move web.3 to b"]), (0, "", ["move web.3 to b"])],
)
def test_five_seconds_pass_between_two_moves_of_a_service(age, moves_from, acts):
    web = spread_over("web", "aaab", asked=None)
    aged(web[4], age).moves_from = moves_from

    assert RebalanceState(AUTOMATIC, *nodes("ab"), *web, *others("ab")).outcome() == (acts, 1)


def test_services_that_need_no_move_or_cannot_move_yet_do_not_hold_up_the_next():
    unseen, *tasks = spread_over("api", "aa")
    state = [
        *nodes("ab"),
        *spread_over("db", "ab"),
        merged(unseen, **UNREVIEWED),
        *tasks,
        *spread_over("web", "aa"),
    ]

    assert RebalanceState(*state).acts() == ["move web.2 to b"]


@pytest.mark.parametrize(
    ("count", "age", "moves"),
    [(2, 60, True), (3, 60, False), (4, 60, False), (3, 120, False), (3, 121, True)],
)
def test_at_most_three_moves_are_in_progress_not_counting_overdue_ones(count, age, moves):
    state = [*nodes("ab"), *spread_over("web", "aa"), *moves_under_way(count, age)]

    assert RebalanceState(*state).outcome() == (["move web.2 to b"] if moves else [], 1)


@pytest.mark.parametrize(
    ("to", "where", "room", "moves"),
    [
        ("b", IS_UNPLACED, 1, False),
        ("b", IS_UNPLACED, 2, True),
        ("b", IS_PREPARING, 2, True),
        ("gone", IS_UNPLACED, 1, True),
    ],
)
def test_a_successors_reservation_counts_once_even_before_it_is_placed(to, where, room, moves):
    template = {"resources": {"reservations": {"memory_bytes": GIB}}}
    api = spread_over("api", "a", template, asked=None)
    state = [node("a"), node("b", memory=room * GIB), *api, move_successor(api[0], 1, to, **where)]

    (act,) = RebalanceState(*state, *spread_over("web", "aa", template)).acts()

    assert (act == "move web.2 to b") == moves


@pytest.mark.parametrize(("on", "target"), [("", "c"), ("b", "c"), ("c", "b")])
def test_a_moved_task_counts_on_its_assigned_node_or_else_on_its_target_node(on, target):
    api = spread_over("api", "a")
    arriving = move_successor(api[0], 1, "b", **{**(IS_PREPARING if on else IS_UNPLACED), "on": on})
    state = [*nodes("abc"), *api, arriving, *spread_over("web", "a"), *others("a")]

    assert RebalanceState(*state).acts() == [f"move web.1 to {target}"]


@pytest.mark.parametrize(
    ("fields", "awaited"),
    [
        (IN_UPDATE, "its update has ended"),
        ({"update_status": {"state": pb.UPDATE_STATE_PAUSED}}, "its update has ended"),
        (CANARY_GATE, "its update has ended"),
        ({"spec": {"mode": {"replicated": {"replicas": 1}}}}, "all its replicas run"),
        ({"spec": {"mode": {"replicated": {"replicas": 3}}}}, "all its replicas run"),
    ],
)
def test_a_waiting_request_stores_its_reason_once_and_is_replanned_every_five_seconds(fields, awaited):
    web, *tasks = spread_over("web", "aa")

    first = RebalanceState(*nodes("ab"), merged(web, **fields), *tasks)
    second = RebalanceState(*nodes("ab"), *first.written(), *tasks)

    assert first.outcome() == ([f"note: web waits until {awaited}, and is rebalanced then"], 5)
    assert second.outcome() == ([], 5)


def test_a_request_does_not_wait_for_a_migration_that_has_completed():
    migrate, task = spread_over("migrate", "a")
    migrate.dependencies.must_complete = True
    task.desired_state, task.status.state = pb.TASK_STATE_SHUTDOWN, pb.TASK_STATE_COMPLETE

    assert RebalanceState(*nodes("ab"), migrate, task).acts() == ["end migrate"]


def test_a_request_waits_for_a_replica_that_starts():
    web = spread_over("web", "aaa")
    web[1].status.state = pb.TASK_STATE_STARTING

    assert RebalanceState(*nodes("ab"), *web).acts() == [
        "note: web waits until all its replicas run, and is rebalanced then"
    ]


def test_a_successor_that_an_update_has_stopped_is_no_failure():
    web, *tasks = spread_over("web", "aa")
    state = [*nodes("ab"), merged(web, **IN_UPDATE), *tasks, move_successor(web, 2, "b", **HAS_STOPPED)]

    assert RebalanceState(*state).acts() == [
        "note: web waits until its update has ended, and is rebalanced then"
    ]


@pytest.mark.parametrize(
    ("limit", "young", "moves"),
    [(None, 1, True), (0, 0, True), (0, 1, False), (1, 1, False), (1, 2, False), (2, 1, True)],
)
def test_no_move_begins_while_replicas_that_have_just_started_use_up_the_budget(limit, young, moves):
    web = spread_over("web", "aaa", disruption_budget=None if limit is None else {"max_unavailable": limit})
    for task in web[1 : 1 + young]:
        aged(task, 1)

    assert RebalanceState(*nodes("ab"), *web).outcome() == (["move web.3 to b"] if moves else [], 1)


@pytest.mark.parametrize(
    ("state", "moves", "is_told"),
    [(pb.TASK_STATE_STARTING, 0, True), (pb.TASK_STATE_STARTING, 1, False), (pb.TASK_STATE_FAILED, 1, True)],
)
def test_a_missing_replica_of_the_group_is_named_unless_a_move_may_explain_it(state, moves, is_told):
    budget = {"max_unavailable": 1, "group": "all"}
    db = spread_over("db", "a", asked=None, disruption_budget=budget)
    db[1].status.state = state

    acts = RebalanceState(
        *nodes("ab"), *db, *spread_over("web", "aa", disruption_budget=budget), *moves_under_way(moves)
    ).acts()

    assert acts == (["note: web waits until db.1 is back, and is rebalanced then"] if is_told else [])
