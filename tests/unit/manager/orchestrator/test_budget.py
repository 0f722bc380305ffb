"""Disruption budgets: which stops they allow, their messages, and concurrent stops.

tests/sim/stories/services/test_budget.py has whole scenarios.
"""

from datetime import timedelta
from unittest import mock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Conflict
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.taskstate import is_running
from swarmlet.manager.orchestrator import services
from swarmlet.manager.orchestrator.budget import Budget, Missing, spend, until
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.replacement import ask_to_stop, budget_wait, retire
from swarmlet.manager.reconcile import ReconcilePlan
from swarmlet.rules.tasks.slot_tasks import SlotTasks
from swarmlet.store.transaction import Transaction
from tests.builders import NOW, a_node, a_service, a_task, make_store
from tests.unit.manager.plans.rollout_state import RolloutState, new, old, remove_service, unplaced, web
from tests.unit.manager.plans.slot_state import no_rollout
from tests.unit.manager.plans.task_states import FAILED, SHUTDOWN, STARTING
from tests.unit.manager.plans.times import at
from tests.unit.manager.rollouts import SECOND


def a_group(*stacks):
    """Returns a store with a service of one replica for each stack, and each one's edit that stops it."""
    budget = {"max_unavailable": 1, "group": "etcd"}
    members = [
        a_service(f"e{number}", disruption_budget=budget, labels={STACK_LABEL: stack})
        for number, stack in enumerate(stacks)
    ]
    tasks = [a_task(each, node_id="node", running_since=NOW - timedelta(hours=1)) for each in members]
    store = make_store(a_node(id="node"), *members, *tasks)
    contexts = (PlanContext(store.view, store.view.services.get(each.id), NOW) for each in members)
    return store, [retire(context, task) for context, task in zip(contexts, tasks, strict=True)]


def with_stops(context, tasks, plan):
    """Plans slots that ask to stop these tasks."""
    slots = [SlotTasks([task]) for task in tasks]
    with (
        mock.patch.object(services, "slot_actions", lambda _, slot: [ask_to_stop(context, slot.newest, "")]),
        mock.patch.object(services, "rollout_actions", no_rollout),
    ):
        list(services.plan_slots(context, slots, plan))


def count_running(store):
    return sum(map(is_running, store.view.tasks))


async def test_only_one_of_several_stops_that_were_planned_together_is_committed():
    store, stops = a_group("a", "a", "a")

    await store.batch(stops)

    assert count_running(store) == 2


async def test_a_stop_that_was_counted_against_a_stale_budget_conflicts():
    store, (first, second, _) = a_group("a", "a", "a")
    late = Transaction(store.view, str)
    second(late)
    await store.update(first)

    refusal = store.apply(store.applied_index + 1, pb.Transaction(changes=late.changes).SerializeToString())

    assert isinstance(refusal, Conflict)
    assert count_running(store) == 2


def test_an_allowed_stop_requeues_the_service_in_case_its_group_spends_the_budget_first():
    store, _ = a_group("a", "a")
    service, plan = store.view.services.by_name("e0"), ReconcilePlan()

    with_stops(PlanContext(store.view, service, NOW), store.view.tasks.find("service", service.id), plan)

    assert plan.edits
    assert plan.requeue is not None


async def test_groups_of_the_same_name_in_two_stacks_do_not_wait_for_each_other():
    store, stops = a_group("a", "a", "b", "b")

    await store.batch(stops)

    assert count_running(store) == 2


async def test_a_task_counts_as_missing_until_its_node_has_reported_after_a_partition():
    store, (first, _) = a_group("a", "a")

    def come_back(tx):
        with tx.edit(tx.get(pb.Node, "node")) as node:
            node.status.reports_due_at.FromDatetime(NOW + timedelta(seconds=1))

    await store.update(come_back)
    await store.update(first)

    assert count_running(store) == 2
    later = Budget(store.view, store.view.services.by_name("e0"), NOW + timedelta(seconds=2))
    assert later.missing_besides([]) == []


def limited(limit, replicas=1, *, group="", **fields):
    return web(replicas, disruption_budget={"max_unavailable": limit, "group": group}, **fields)


def asked(service, task, *others, **cluster):
    """Asks whether the task may be stopped, and returns the state after the budget's report."""
    state = RolloutState(service, task, *others, **cluster)
    is_allowed = state.context.budget.why_wait(task) is None
    with_stops(state.context, [task], state.plan)
    assert is_allowed != state.commit().service.HasField("budget_wait")
    return state


BACK = "web.1 is back"
MISSING = {
    "monitored": ([new(ran=-5)], []),
    "one of two monitored": ([old(), new(ran=-1)], []),
    "running": ([new(ran=-4)], [("web.1 has run for 5s", False, True, False)]),
    "running again": ([new(1, FAILED), new(ran=-4)], [("web.1 has run for 5s", True, True, False)]),
    "not scheduled yet": ([new(1, pb.TASK_STATE_PENDING, node="")], [(BACK, False, False, False)]),
    "without a node": ([unplaced(new)], [(BACK, True, False, True)]),
    "assigned": ([new(1, pb.TASK_STATE_ASSIGNED, err="slow")], [(BACK, False, False, False)]),
    "starting": ([new(1, STARTING, err="slow")], [(BACK, False, False, False)]),
    "stopping": ([new(is_stopped=True)], [(BACK, True, False, False)]),
    "restarting": ([new(1, FAILED), new(1, STARTING)], [(BACK, True, False, False)]),
    "moved": ([new(1, FAILED), new(1, SHUTDOWN), new(1, STARTING)], [(BACK, False, False, False)]),
    "corrected": ([old(1, FAILED), new(1, STARTING)], [(BACK, False, False, False)]),
    "scaled away": ([new(), new(2, STARTING, desired=pb.TASK_STATE_REMOVE)], []),
    "about to be scaled away": ([new(), new(2)], []),
    **{
        f"node {node}": ([new(node=node)], [(BACK, False, False, False)])
        for node in ("down", "unknown", "disconnected", "removed")
    },
}


@pytest.mark.parametrize(("tasks", "missing"), MISSING.values(), ids=MISSING)
def test_a_replica_is_missing_until_it_has_run_for_the_monitor_time(tasks, missing):
    assert RolloutState(limited(1), *tasks).context.budget.missing_besides([]) == missing


def test_every_replica_without_a_task_is_missing():
    missing = RolloutState(limited(1, 5), new(1), new(2)).context.budget.missing_besides([])

    assert missing == [("the new replicas of web run", False, False, False)] * 3


@pytest.mark.parametrize(
    ("state", "seconds", "monitor"),
    [
        (pb.UPDATE_STATE_UPDATING, (2, 20, 30), "2s"),
        (pb.UPDATE_STATE_ROLLBACK_COMPLETED, (2, 20, 30), "2s"),
        (pb.UPDATE_STATE_ROLLBACK_STARTED, (2, 20, 30), "30s"),
        (pb.UPDATE_STATE_ROLLBACK_STARTED, (2, 20, 3), "20s"),
    ],
)
def test_a_rollback_does_not_shorten_the_monitor_time(state, seconds, monitor):
    update, rollback, previous = ({"monitor_ns": each * SECOND} for each in seconds)
    service = limited(1, state=state, update_config=update, rollback_config=rollback)
    service.previous_spec.update_config.CopyFrom(pb.UpdateConfig(**previous))

    (missing,) = RolloutState(service, new(ran=-1)).context.budget.missing_besides([])

    assert missing.awaited == f"web.1 has run for {monitor}"


@pytest.mark.parametrize(("group", "names"), [("", ["web"]), ("etcd", ["api", "web", "worker"])])
def test_the_services_of_a_group_share_a_budget(group, names):
    others = [a_service(name, id=name, disruption_budget={"group": group}) for name in ("worker", "api")]

    members = RolloutState(limited(1, group=group), *others).context.budget.members

    assert [each.spec.name for each in members] == names


@pytest.mark.parametrize(
    ("limit", "group", "text"),
    [(0, "", "no replica"), (1, "", "at most 1 replica"), (2, "etcd", "at most 2 replicas of group etcd")],
)
def test_the_limit_is_described_as_how_many_replicas_may_be_missing(limit, group, text):
    assert (
        RolloutState(limited(limit, group=group)).context.budget.describe_limit() == f"{text} may be missing"
    )


@pytest.mark.parametrize(
    ("awaited", "text"),
    [
        ("", ""),
        ("aba", " until a and b"),
        ("abc", " until a and b and c"),
        ("abcd", " until a and b and 2 more are back"),
        ("abcdefgh", " until a and b and 6 more are back"),
    ],
)
def test_at_most_three_awaited_replicas_are_named(awaited, text):
    assert until(map(Missing, awaited)) == text


def starting_in(*slots):
    return [new(slot, STARTING) for slot in slots]


WAITS = {
    "no limit": (0, starting_in(2), "", 2, True),
    "at the limit": (1, starting_in(2), " until web.2 is back", 2, False),
    "above it": (1, [unplaced(new, 2), *starting_in(3)], " until web.3 is back and web.2 is back", 3, True),
    "one will do": (2, [unplaced(new, 2), *starting_in(3)], " until web.3 is back", 3, False),
    "many": (
        2,
        starting_in(2, 3, 4, 5, 6),
        " until web.2 is back and web.3 is back and 2 more are back",
        6,
        False,
    ),
    "successor": (0, [new(ran=-1, id="z"), new(2)], " until its successor has run for 5s", 1, False),
}


@pytest.mark.parametrize(("limit", "others", "awaited", "needed", "is_stalled"), WAITS.values(), ids=WAITS)
def test_a_refusal_names_the_awaited_replicas_and_a_sufficient_limit(
    limit, others, awaited, needed, is_stalled
):
    wait = asked(limited(limit, 2), old(), *others).service.budget_wait

    assert wait.reason.startswith(f"web.1 keeps running{awaited}, as ")
    assert wait.remedy == f"swarmlet service update --detach --max-unavailable {needed} web"
    assert wait.is_stalled == is_stalled


STOPS = {
    "no budget": (web(), [old()], True, None),
    "below the limit": (limited(2, 2), [old(), *starting_in(2)], True, 1),
    "not running": (limited(0), [old(1, STARTING)], True, 1),
    "succeeded by a lower id": (limited(0), [old(), new(id="a")], True, 1),
    "succeeded by a higher id": (limited(0), [old(), new(id="z")], True, 1),
    **{node: (limited(0), [old(node=node)], True, 1) for node in ("down", "removed")},
    **{node: (limited(0), [old(node=node)], False, 1) for node in ("a", "unknown", "disconnected")},
}


@pytest.mark.parametrize(("service", "tasks", "is_allowed", "requeue"), STOPS.values(), ids=STOPS)
def test_a_task_may_be_stopped_unless_that_exceeds_the_budget(service, tasks, is_allowed, requeue):
    state = asked(service, *tasks)

    assert (not state.service.HasField("budget_wait"), state.requeue) == (is_allowed, requeue)
    assert spend(Transaction(state.view, str), tasks[0], NOW) == is_allowed


@pytest.mark.parametrize("task", [old(1, STARTING), old(node="down"), old(service_id="removed")])
def test_stopping_an_unavailable_task_spends_no_budget(task):
    other = old(2)
    tx = Transaction(RolloutState(limited(2, 2), other).view, str)

    assert [spend(tx, each, NOW) for each in (task, other, task, other)] == [True, True, True, False]


@pytest.mark.parametrize(
    ("limit", "began", "changed", "period", "waits"),
    [
        (1, -3, {}, 1, True),
        (1, -4, {}, 1, False),
        (1, -19, {}, 5, True),
        (1, -20, {}, 5, False),
        (2, 0, {}, 1, False),
        (3, 0, {}, 1, False),
        (1, -100, {"updated_at": at(-3)}, 1, False),
        (1, -100, {"updated_at": at(-3), "availability": pb.NODE_AVAILABILITY_DRAIN}, 1, True),
        (1, -100, {"updated_at": at(-4), "availability": pb.NODE_AVAILABILITY_DRAIN}, 1, False),
    ],
)
def test_the_first_task_stop_waits_until_the_other_replicas_nodes_are_confirmed_alive(
    limit, began, changed, period, waits
):
    objects = [old(node="own"), old(2), a_node("own", id="own", **changed)]
    spec = {"dispatcher": {"heartbeat_period_ns": period * SECOND}}

    wait = asked(limited(limit, 2, began=began), *objects, spec=spec).service.budget_wait

    expected = pb.BudgetWait(
        reason="web.1 keeps running until the nodes of the others have proved alive",
        remedy="swarmlet service update --detach --max-unavailable 2 web",
    )
    assert wait == (expected if waits else pb.BudgetWait())


@pytest.mark.parametrize(
    ("service", "other", "is_allowed"),
    [
        (web(2), unplaced(new, 2), True),
        (limited(1, 2), new(2, STARTING), True),
        (limited(1, 2), unplaced(new, 2), False),
        (limited(2, 2), unplaced(new, 2), True),
        (limited(0), unplaced(new, 1), True),
    ],
)
def test_no_successor_takes_the_resources_that_an_awaited_replica_needs(service, other, is_allowed):
    task = old()

    assert (
        budget_wait(RolloutState(service, task, other).context, task, is_prepared_for=True) is None
    ) == is_allowed


def reported(state, *tasks):
    """Returns the report of a new plan that has asked for these stops."""
    plan = ReconcilePlan()
    with_stops(
        PlanContext(state.view, state.service, NOW), [task for task in tasks if is_running(task)], plan
    )
    return plan.edits


def test_a_wait_for_the_budget_is_stored_once_and_cleared_when_it_ends():
    tasks = [old(1, STARTING), old(2), old(3), old(4, STARTING)]
    state = RolloutState(limited(0, 4), *tasks)

    state.commit(*reported(state, *tasks))
    assert state.service.budget_wait.reason.startswith("web.2 keeps running")
    assert reported(state, *tasks) == []

    state.commit(*reported(state))
    assert not state.service.HasField("budget_wait")


def test_no_refusal_is_stored_for_a_removed_service():
    task = old()
    state = RolloutState(limited(0), task)

    assert state.is_dropped_after(remove_service, *reported(state, task))
