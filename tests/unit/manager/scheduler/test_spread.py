"""Which of the nodes that can run a task gets it."""

from collections import Counter

import pytest

from swarmlet.api import pb
from swarmlet.manager.measured_memory import MeasuredMemory
from swarmlet.manager.scheduler.memory import MemoryRoom
from swarmlet.manager.scheduler.spread import Ranking
from swarmlet.placement.failures import NodeFailures
from swarmlet.placement.filters import Pipeline
from swarmlet.placement.node_set import NodeInfo
from swarmlet.rules.nodes.spread import Spread
from swarmlet.store.tables import Tables
from tests.builders import NOW, a_service, a_task
from tests.unit.manager.plans.nodes import DOWN, host
from tests.unit.manager.plans.parameters import in_both_orders
from tests.unit.manager.plans.placement import running, using
from tests.unit.manager.scheduling import a_waiting_task

WEB, OTHER = using(name="web"), using(name="other")
TASK = a_waiting_task(WEB)
ZONE, RACK = "node.labels.zone", "node.labels.rack"


def account(name, own=0, others=0, *, zone="", rack="", is_full=False, **fields):
    node = host(name, labels={"zone": zone, "rack": rack}, **fields)
    node.description.disk.nearly_full = is_full
    tasks = [running(service, name) for service in [WEB] * own + [OTHER] * others]
    return NodeInfo(node, tasks)


def spread(count, *accounts, over=(), replaced="", failed_at=None, blamed=(), free_mib=None):
    """How many of `count` new tasks each node gets. `free_mib` is what nodes of 1 GiB report."""
    measured = MeasuredMemory()
    for name, mib in (free_mib or {}).items():
        measured.note(name, pb.MemoryReport(total_bytes=1 << 30, available_bytes=mib << 20))
    memory_rank = MemoryRoom(Tables(), measured, NOW).ranking(TASK, {})
    nodes = [
        each.node for each in accounts for _ in range(each.tasks_by_service["web"] - (each.id == replaced))
    ]
    failures = NodeFailures(failed_at or {}, blamed)
    ranking, chosen = Ranking(TASK, Pipeline(TASK), Spread(over, nodes), {}, failures, memory_rank), Counter()

    def steps():
        yield from ranking.add_nodes(accounts)
        for _ in range(count):
            best = yield from ranking.best()
            best.reserve(TASK)
            ranking.count(best)
            chosen[best.id] += 1

    list(steps())
    return chosen


@in_both_orders
@pytest.mark.parametrize(
    ("better", "worse"),
    [
        ({"others": 5}, {"own": 1}),
        ({"own": 1, "others": 1}, {"own": 1, "others": 2}),
        ({"own": 9}, {"is_full": True}),
    ],
)
def test_nodes_rank_by_health_then_the_services_task_count_then_the_total_task_count(
    here, there, better, worse
):
    assert spread(1, account(here, **better), account(there, **worse)) == {here: 1}


def test_a_node_that_caused_failures_ranks_below_a_crowded_and_impaired_node():
    assert spread(3, account("n1"), account("n2", own=9, is_full=True), blamed={"n1"}) == {"n2": 3}


@in_both_orders
def test_other_failures_decide_only_between_nodes_with_equally_many_replicas(here, there):
    failed_at = {here: 1.0, there: 2.0}

    assert spread(1, account(here, others=5), account(there), failed_at=failed_at) == {here: 1}
    assert spread(1, account(here, own=1), account(there), failed_at=failed_at) == {there: 1}


@pytest.mark.parametrize(("blamed", "chosen"), [((), "n2"), ({"n2"}, "n1")])
def test_a_node_that_a_trial_avoids_ranks_like_a_node_that_caused_failures(blamed, chosen):
    avoided = account("n1")
    avoided.avoided_by.add("web")

    assert spread(1, avoided, account("n2", own=9), blamed=blamed) == {chosen: 1}


@in_both_orders
@pytest.mark.parametrize(
    ("tasks_here", "tasks_there", "stays"),
    [
        ((1, 0), (0, 1), True),
        ((1, 1), (0, 0), False),
        ((4, 0), (3, 1), True),
        ((4, 0), (2, 5), False),
        ((1, 3), (0, 2), False),
    ],
)
def test_a_task_that_is_being_replaced_is_not_counted_for_spreading(
    here, there, tasks_here, tasks_there, stays
):
    chosen = spread(1, account(here, *tasks_here), account(there, *tasks_there), replaced=here)

    assert chosen == {here if stays else there: 1}


def test_the_first_preference_divides_the_tasks_and_the_second_each_share():
    crowded = [account(name, zone="east", rack="r1") for name in ("n1", "n2", "n3")]
    others = [account("n4", zone="east", rack="r2"), account("n5", zone="west", rack="r3")]

    assert spread(12, *crowded, *others, over=[ZONE, RACK]) == {"n1": 1, "n2": 1, "n3": 1, "n4": 3, "n5": 6}


@in_both_orders
@pytest.mark.parametrize("over", [[ZONE], [ZONE, RACK]])
def test_a_zone_with_fewer_tasks_gets_new_tasks_first(here, there, over):
    accounts = account(here, 1, zone=here), account(there, 4, zone=there)

    assert spread(5, *accounts, over=over) == {here: 4, there: 1}


@pytest.mark.parametrize("over", [[ZONE], [ZONE, RACK]])
@pytest.mark.parametrize(("neighbour", "expected"), [({}, {"n2": 2, "n3": 2}), (DOWN, {"n3": 4})])
def test_a_zone_gets_its_share_while_it_has_a_healthy_node(over, neighbour, expected):
    east = account("n1", zone="east", rack="r1", is_full=True), account("n2", zone="east", **neighbour)

    assert spread(4, *east, account("n3", zone="west"), over=over) == expected


@pytest.mark.parametrize(
    ("count", "fields", "pauses"),
    [(99, {}, 0), (100, {}, 1), (200, {}, 2), (100, DOWN, 2), (101, DOWN, 3)],
)
def test_planning_may_pause_for_each_hundred_nodes_that_it_ranks_or_rejects(count, fields, pauses):
    ranking = Ranking(TASK, Pipeline(TASK), Spread([]), {})

    assert len([*ranking.add_nodes([account("n1", **fields)] * count), *ranking.best()]) == pauses


@pytest.mark.parametrize(
    ("other", "free_mib", "chosen"),
    [({"others": 3}, 600, "n2"), ({"others": 3}, 50, "n1"), ({"own": 1}, 600, "n1")],
)
def test_a_node_is_avoided_after_an_oom_kill_unless_the_other_is_full_or_has_a_replica(
    other, free_mib, chosen
):
    killed = a_task(WEB, state=pb.TASK_STATE_FAILED, node_id="n1")
    killed.status.err = "task: non-zero exit (137): killed because its node ran out of memory"
    accounts = NodeInfo(host("n1"), [killed]), account("n2", **other)

    assert spread(1, *accounts, free_mib={"n1": 700, "n2": free_mib}) == {chosen: 1}


@pytest.mark.parametrize(("free_mib", "chosen"), [(520, "n1"), (300, "n2")])
def test_memory_outranks_the_task_count_only_on_nodes_that_are_low_on_memory(free_mib, chosen):
    accounts = account("n1"), account("n2", others=1)

    assert spread(1, *accounts, free_mib={"n1": free_mib, "n2": 900}) == {chosen: 1}


@pytest.mark.parametrize(("booked", "is_short"), [(0, False), (1, True)])
def test_a_node_that_is_empty_now_is_short_of_memory_once_a_large_task_is_booked(booked, is_short):
    large, view, measured = a_service("large"), Tables(), MeasuredMemory()
    replica = a_task(large, node_id="other")
    view.tasks.put(replica)
    measured.note("other", pb.MemoryReport(tasks=[{"task_id": replica.id, "typical_bytes": 800 << 20}]))
    node = account("n1")
    measured.note(node.id, pb.MemoryReport(total_bytes=1000 << 20, available_bytes=850 << 20))
    node.booked[large.id] = booked

    rank = MemoryRoom(view, measured, NOW).ranking(TASK, {})(node)

    assert rank.becomes_nearly_full is is_short
