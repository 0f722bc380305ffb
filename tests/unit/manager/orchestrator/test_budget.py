"""What only the store's order decides about a budget.

tests/sim/stories/services/test_budget.py has the acts.
"""

from __future__ import annotations

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Conflict
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.taskstate import is_running
from swarmlet.manager.orchestrator.budget import Budget
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.slot import retire
from swarmlet.manager.reconcile import ReconcilePlan
from swarmlet.store.transaction import Transaction
from tests.builders import NOW, a_node, a_service, a_task, make_store


def a_group(*stacks):
    """Returns a store with a service of one replica for each stack, and each one's edit that stops it."""
    budget = {"max_unavailable": 1, "group": "etcd"}
    services = [
        a_service(f"e{number}", disruption_budget=budget, labels={STACK_LABEL: stack})
        for number, stack in enumerate(stacks)
    ]
    tasks = [a_task(each, node_id="node", running_since=NOW - timedelta(hours=1)) for each in services]
    store = make_store(a_node(id="node"), *services, *tasks)
    contexts = (PlanContext(store.view, store.view.services.get(each.id), NOW) for each in services)
    return store, [retire(context, task) for context, task in zip(contexts, tasks, strict=True)]


def running(store):
    return sum(map(is_running, store.view.tasks))


async def test_of_stops_that_were_planned_together_only_one_is_made():
    store, stops = a_group("a", "a", "a")

    await store.batch(stops)

    assert running(store) == 2


async def test_a_stop_that_another_leader_has_counted_on_the_same_state_is_refused():
    store, (first, second, _) = a_group("a", "a", "a")
    late = Transaction(store.view, str)
    second(late)
    await store.update(first)

    with pytest.raises(Conflict):
        await store._commit(late, "")

    assert running(store) == 2


def test_a_service_is_planned_again_in_case_its_stop_is_refused_for_a_change_of_another():
    store, _ = a_group("a", "a")
    service, plan = store.view.services.by_name("e0"), ReconcilePlan()
    budget = Budget(store.view, service, NOW)

    assert budget.allows(store.view.tasks.find("service", service.id)[0])
    budget.report(plan)

    assert plan.requeue is not None


async def test_groups_of_the_same_name_in_two_stacks_do_not_wait_for_each_other():
    store, stops = a_group("a", "a", "b", "b")

    await store.batch(stops)

    assert running(store) == 2


async def test_a_task_does_not_count_until_its_node_has_reported_after_a_gap():
    store, (first, _) = a_group("a", "a")

    def come_back(tx):
        with tx.edit(tx.get(pb.Node, "node")) as node:
            node.status.reports_due_at.FromDatetime(NOW + timedelta(seconds=1))

    await store.update(come_back)
    await store.update(first)

    assert running(store) == 2
    later = Budget(store.view, store.view.services.by_name("e0"), NOW + timedelta(seconds=2))
    assert later.missing_besides([]) == []
