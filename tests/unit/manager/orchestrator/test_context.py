"""What a plan knows of a service, and how it sorts the tasks of a slot."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.context import PlanContext, sort_slot
from swarmlet.manager.orchestrator.stand_ins import leftovers
from swarmlet.manager.orchestrator.tasks import NodeFit
from swarmlet.rules.tasks.slot_tasks import is_given_up
from tests.builders import (
    NOW,
    a_service,
    a_task,
)
from tests.unit.manager.plans.controllers import concurrent_write
from tests.unit.manager.plans.nodes import NODES, with_nodes
from tests.unit.manager.plans.task_states import (
    COMPLETE,
    FAILED,
    PENDING,
    READY,
    REMOVE,
    RUNNING,
    SHUTDOWN,
    STARTING,
)
from tests.unit.manager.plans.variants import (
    NEVER_RESTARTED,
    OUTDATED,
    WITH_VOLUME,
    constrained,
    held_back,
    merged,
)

WEB = a_service("web", id="web")
ITS_TURN = {"drain": {"turn_at": NOW}}


def context_of(service, *objects):
    return PlanContext(with_nodes(service, *objects).view, service, NOW)


def running_since(seconds):
    return {"running_since": NOW - timedelta(seconds=seconds)}


def test_a_context_caches_a_node_after_the_first_lookup():
    store = with_nodes()
    context = PlanContext(store.view, WEB, NOW)
    first = context.node("a")

    concurrent_write(store, NODES["a"], None)

    assert first is not None
    assert context.node("a") == first


@pytest.mark.parametrize(
    ("required", "fields", "fit"),
    [
        ("node.id==b", {}, NodeFit.LEAVING),
        ("node.id==c", {}, NodeFit.LEAVING),
        ("node.id==a", {}, NodeFit.FITS),
        ("node.id==a", OUTDATED, NodeFit.LEAVING),
    ],
)
def test_a_tasks_old_constraints_are_ignored_only_if_it_meets_all_current_ones(required, fields, fit):
    task = a_task(a_service(task_template=constrained("node.id==b")), node_id="a", **fields)

    assert context_of(a_service(task_template=constrained(required))).node_fit(task) is fit


@pytest.mark.parametrize(
    ("node_id", "healthy", "up", "serving_while_leaving"),
    [
        ("a", [READY, STARTING, RUNNING], [STARTING, RUNNING], []),
        ("drained", [], [], [RUNNING]),
        ("down", [], [], []),
    ],
)
def test_state_and_node_decide_whether_a_task_is_viable_up_or_serves_while_leaving(
    node_id, healthy, up, serving_while_leaving
):
    context = context_of(WEB)
    tasks = {
        state: a_task(WEB, 1, state, node_id=node_id, **ITS_TURN)
        for state in (READY, STARTING, RUNNING, FAILED)
    }

    assert [state for state, task in tasks.items() if context.is_viable(task)] == healthy
    assert [state for state, task in tasks.items() if context.is_up(task)] == up
    assert [s for s, task in tasks.items() if context.serves_while_leaving(task)] == serving_while_leaving


@pytest.mark.parametrize(
    ("state", "configs", "parallelism"),
    [
        (pb.UPDATE_STATE_UPDATING, ["update_config", "rollback_config"], 2),
        (pb.UPDATE_STATE_HELD, ["update_config", "rollback_config"], 2),
        (pb.UPDATE_STATE_ROLLBACK_STARTED, ["update_config", "rollback_config"], 3),
        (pb.UPDATE_STATE_UPDATING, ["rollback_config"], 1),
        (pb.UPDATE_STATE_ROLLBACK_STARTED, ["update_config"], 1),
    ],
)
def test_updates_and_rollbacks_have_their_own_settings_or_go_slot_by_slot(state, configs, parallelism):
    settings = {"update_config": {"parallelism": 2}, "rollback_config": {"parallelism": 3}}
    service = merged(WEB, spec={name: settings[name] for name in configs}, update_status={"state": state})

    assert context_of(service).update_config.parallelism == parallelism


def test_an_update_stops_first_and_is_monitored_for_five_seconds_unless_its_settings_differ():
    config = pb.UpdateConfig(order=pb.UPDATE_ORDER_START_FIRST, monitor_ns=0)
    default = context_of(WEB)
    own = context_of(a_service(update_config=config, canary={"wait_ns": 9 * 10**9}))

    assert (default.stops_first(pb.Task()), default.monitor) == (True, timedelta(seconds=5))
    assert not own.stops_first(pb.Task())
    assert (own.monitor, own.canary_wait) == (timedelta(0), timedelta(seconds=9))


def test_an_update_replaces_every_task_only_once_it_has_passed_its_gate():
    updating = {"state": pb.UPDATE_STATE_UPDATING}
    services = (WEB, merged(held_back(WEB), update_status=updating), merged(WEB, update_status=updating))

    assert [context_of(service).is_rolling for service in services] == [False, False, True]


def test_leftovers_on_a_volume_are_tasks_of_removed_services_that_still_occupy_a_node():
    service, removed = (a_service(name, task_template=WITH_VOLUME) for name in ("web", "removed"))
    stopping = a_task(removed, 1, RUNNING, REMOVE, "a")
    context = context_of(service, stopping, a_task(removed, 2, PENDING), a_task(service, node_id="a"))

    assert [task.id for task in leftovers(context.view, context.data)] == [stopping.id]


@pytest.mark.parametrize("count", [1, 2, 3])
def test_the_tasks_of_a_slot_are_sorted_by_age(count):
    tasks = [a_task(WEB, 4) for _ in range(count)]

    slot = sort_slot(context_of(WEB), tasks[::-1])

    assert (slot.tasks, slot.newest, slot.number) == (tasks, tasks[-1], 4)
    assert slot.current == tasks[::-1]


@pytest.mark.parametrize(("kind", "revision"), [("current", {}), ("outdated", OUTDATED)])
@pytest.mark.parametrize(
    ("older", "newer", "best"),
    [
        ({"state": PENDING}, {"node_id": "drained", **ITS_TURN}, "older"),
        (running_since(0), {"state": STARTING}, "older"),
        ({"node_id": "drained", **ITS_TURN, **running_since(0)}, {"state": FAILED}, "older"),
        (running_since(2), running_since(1.999), "older"),
        (running_since(9), running_since(2), "newer"),
        ({"state": READY}, {"state": READY, "desired": READY}, "older"),
        ({"state": STARTING}, {"state": PENDING}, "newer"),
    ],
)
def test_tasks_rank_by_health_then_running_then_uptime_then_startability_then_newness(
    kind, revision, older, newer, best
):
    tasks = [a_task(WEB, name="older", **older, **revision), a_task(WEB, name="newer", **newer, **revision)]

    slot = sort_slot(context_of(WEB), [*tasks, a_task(WEB, desired=SHUTDOWN, **revision)])

    first, _ = getattr(slot, kind)
    assert first.name == best


LAST = {"state": FAILED, "desired": SHUTDOWN, "spec": NEVER_RESTARTED}
"""A task whose policy wants no other after it."""


@pytest.mark.parametrize(
    ("tasks", "expected"),
    [
        ([LAST], True),
        ([LAST, {"desired": REMOVE}], True),
        ([{"desired": SHUTDOWN}, LAST], True),
        ([LAST, {"desired": SHUTDOWN}], False),
        ([{**LAST, "desired": REMOVE}], False),
        ([{**LAST, "state": COMPLETE, "desired": COMPLETE, "job_iteration": {}}], False),
        ([{}, LAST], False),
        ([OUTDATED, LAST], False),
    ],
)
def test_a_slot_is_abandoned_if_no_task_is_desired_and_no_restart_is_allowed(tasks, expected):
    slot = sort_slot(context_of(WEB), [a_task(WEB, **fields) for fields in tasks])

    assert is_given_up(slot.tasks) is expected
