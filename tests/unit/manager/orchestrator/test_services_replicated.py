"""Creation, scaling and removal of replicated services."""

from collections import Counter
from copy import deepcopy

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.services import REPLICATED
from swarmlet.rules.tasks.task_changes import task_changes
from tests.builders import (
    NOW,
    a_node,
    a_service,
    a_task,
    make_store,
)
from tests.unit.manager.harness import BEHAVIOURS, Behaviour, Cluster
from tests.unit.manager.plans.controllers import effects_of, planned
from tests.unit.manager.plans.nodes import with_nodes
from tests.unit.manager.plans.state import store_rollouts
from tests.unit.manager.plans.task_states import FAILED, REMOVE, SHUTDOWN, STARTING
from tests.unit.manager.plans.variants import NEVER_RESTARTED, OUTDATED, held_back


def test_a_new_service_gets_one_running_task_per_replica() -> None:
    with Cluster(a_node("a"), a_node("b"), a_service("web", replicas=4)) as cluster:
        cluster.run(1)

        running = cluster.running()
        assert [t.slot for t in running] == [1, 2, 3, 4]
        assert [t.name for t in running] == ["web.1", "web.2", "web.3", "web.4"]
        assert len(cluster.tasks()) == 4


def test_a_task_carries_the_service_fields_that_it_needs() -> None:
    service = a_service("web", labels={"tier": "front"})
    service.spec.endpoint_spec.ports.add(target_port=80)
    with Cluster(a_node(), service) as cluster:
        cluster.run(1)

        (task,) = cluster.running()
        assert task.service_name == "web"
        assert dict(task.service_labels) == {"tier": "front"}
        assert task.spec == service.spec.task_template
        assert task.spec_version == service.spec_version
        assert task.endpoint.ports[0].published_port == 30000


@pytest.mark.integration
def test_replicas_are_spread_over_the_nodes() -> None:
    nodes = [a_node(f"n{i}") for i in range(5)]
    with Cluster(*nodes, a_service("web", replicas=100)) as cluster:
        cluster.run(1)

        assert set(Counter(t.node_id for t in cluster.running()).values()) == {20}


def test_scaling_up_fills_the_lowest_free_slots() -> None:
    with Cluster(a_node(), a_service("web", replicas=2)) as cluster:
        cluster.run(1)

        cluster.update_service(replicas=5)
        cluster.run(1)

        assert [t.slot for t in cluster.running()] == [1, 2, 3, 4, 5]
        assert cluster.service().update_status.state == pb.UPDATE_STATE_NONE


def test_scaling_down_removes_the_highest_slots_and_deletes_their_tasks() -> None:
    with Cluster(a_node(), a_service("web", replicas=5)) as cluster:
        cluster.run(1)

        cluster.update_service(replicas=2)
        cluster.run(2)

        assert [t.slot for t in cluster.tasks()] == [1, 2]
        assert len(cluster.running()) == 2


def test_scaling_down_prefers_slots_that_do_not_run() -> None:
    web = a_service("web", replicas=3)
    with Cluster(a_node(), web) as cluster:
        cluster.run(1)
        cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)
        cluster.run(1)

        cluster.update_service(replicas=2)
        cluster.run(10)

        assert [t.slot for t in cluster.running()] == [2, 3]


@pytest.mark.parametrize("names_slot", ["hostname", "volume"])
def test_scaling_down_keeps_the_lowest_slots_of_replicas_with_an_identity(names_slot: str) -> None:
    web = a_service("web", replicas=5)
    container = web.spec.task_template.container_spec
    if names_slot == "hostname":
        container.hostname = "web-{{ .Task.Slot }}"
    else:
        container.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data-{{.Task.Slot}}", target="/data")
    with Cluster(a_node(), web) as cluster:
        cluster.run(2)
        cluster.report(cluster.running()[1], pb.TASK_STATE_FAILED)
        cluster.run(1)
        smaller = deepcopy(web.spec)
        smaller.mode.replicated.replicas = 3
        previewed = task_changes(web.spec, smaller, cluster.tasks(), {}).removed

        cluster.update_service(replicas=3)
        cluster.run(10)

        assert [t.slot for t in cluster.running()] == [1, 2, 3]
        assert [t.slot for t in previewed] == [5, 4]


def test_scaling_down_leaves_the_nodes_evenly_used() -> None:
    nodes = [a_node(f"n{i}") for i in range(3)]
    with Cluster(*nodes, a_service("web", replicas=9)) as cluster:
        cluster.run(1)

        cluster.update_service(replicas=3)
        cluster.run(2)

        assert set(Counter(t.node_id for t in cluster.running()).values()) == {1}


@pytest.mark.parametrize(("has_volume", "expected"), [(False, [3]), (True, [4])])
def test_a_preview_names_the_slots_that_scaling_down_removes(has_volume: bool, expected: list[int]) -> None:
    web = a_service("web", replicas=4)
    web.spec.task_template.placement.preferences.add().spread.spread_descriptor = "node.labels.zone"
    if has_volume:
        web.spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="v", target="/v")
    nodes = [a_node(f"n{number}", labels={"zone": zone}) for number, zone in enumerate("aaab")]
    tasks = [
        a_task(web, slot=slot, node_id=node.id, state=pb.TASK_STATE_RUNNING)
        for slot, node in enumerate(nodes, start=1)
    ]
    smaller = deepcopy(web.spec)
    smaller.mode.replicated.replicas = 3

    previewed = task_changes(web.spec, smaller, reversed(tasks), {node.id: node for node in nodes}).removed
    with Cluster(*nodes, web, *tasks) as cluster:
        cluster.update_service(replicas=3)
        cluster.run(2)
        removed = {1, 2, 3, 4} - {task.slot for task in cluster.running()}

    assert [task.slot for task in previewed] == list(removed) == expected


def test_scaling_down_and_up_again_waits_for_the_slots_old_task_to_stop() -> None:
    with Cluster(a_node(), a_service("web", replicas=2)) as cluster:
        cluster.run(1)

        cluster.update_service(replicas=1)
        cluster.settle()
        cluster.update_service(replicas=2)
        cluster.settle()

        (new,) = [t for t in cluster.wanted() if t.slot == 2]
        assert new.desired_state == pb.TASK_STATE_READY
        cluster.run(3)
        assert [t.slot for t in cluster.running()] == [1, 2]
        assert len(cluster.wanted()) == 2


@pytest.mark.parametrize(("directory", "running"), [("", 2), ("/srv/data", 1)])
def test_a_new_replica_waits_for_a_slowly_stopping_removed_one_only_if_they_share_data(
    monkeypatch: pytest.MonkeyPatch, directory: str, running: int
) -> None:
    monkeypatch.setitem(BEHAVIOURS, "draining", Behaviour(stop_seconds=3000))
    container = pb.ContainerSpec(image="draining", stop_grace_period_ns=3600 * 10**9)
    if directory:
        container.mounts.add(type=pb.MOUNT_TYPE_BIND, source=directory, target="/data")
    service = a_service("web", replicas=2, task_template=pb.TaskSpec(container_spec=container))
    with Cluster(a_node(), service) as cluster:
        cluster.run(1)

        cluster.update_service(replicas=1)
        cluster.run(1)
        cluster.update_service(replicas=2)
        cluster.run(90)

        assert len(cluster.running()) == running


def test_a_service_scales_to_zero_and_back() -> None:
    with Cluster(a_node(), a_service("web", replicas=3)) as cluster:
        cluster.run(1)

        cluster.update_service(replicas=0)
        cluster.run(2)
        assert [task.status.state for task in cluster.tasks()] == [pb.TASK_STATE_SHUTDOWN] * 3

        cluster.update_service(replicas=3)
        cluster.run(2)
        assert len(cluster.running()) == 3


def test_tasks_of_a_removed_service_are_stopped_and_deleted() -> None:
    with Cluster(a_node(), a_service("web", replicas=3)) as cluster:
        cluster.run(1)

        cluster.remove_service()
        cluster.settle()
        assert {t.desired_state for t in cluster.view.tasks} == {pb.TASK_STATE_REMOVE}

        cluster.run(2)
        assert len(cluster.view.tasks) == 0


def test_a_service_removed_while_there_was_no_leader_is_cleaned_up_by_the_next_leader() -> None:
    with Cluster(a_node(), a_service("web", replicas=3)) as cluster:
        cluster.run(1)

        cluster.remove_service()
        cluster.change_leader()
        cluster.run(2)

        assert len(cluster.view.tasks) == 0


def test_a_service_removed_before_its_tasks_were_placed_leaves_nothing() -> None:
    with Cluster(a_service("web", replicas=3)) as cluster:
        cluster.run(1)
        assert len(cluster.tasks()) == 3

        cluster.remove_service()
        cluster.run(1)

        assert len(cluster.view.tasks) == 0


def test_a_new_leader_changes_nothing_in_a_converged_cluster() -> None:
    with Cluster(a_node(), a_service("web", replicas=3)) as cluster:
        cluster.run(20)
        commits = cluster.commits

        cluster.change_leader()
        cluster.run(20)

        assert cluster.commits == commits


@pytest.mark.integration
def test_the_next_leader_finishes_an_interrupted_reconciliation() -> None:
    with Cluster(a_node(), a_service("web", replicas=1)) as cluster:
        cluster.run(0.1)
        cluster.update_service(replicas=50)
        for _ in range(3):
            cluster._deliver()
            for controller in cluster._controllers[:2]:
                cluster._plan(controller)
        cluster.change_leader()

        cluster.run(2)

        assert [t.slot for t in cluster.running()] == list(range(1, 51))


def test_planning_a_large_service_yields_between_slots() -> None:
    service = a_service("web", replicas=100)
    store = make_store(service, *(a_task(service, slot) for slot in range(1, 101)))
    store_rollouts(store.view)

    steps = list(REPLICATED.plan(store.view, service.id, NOW).gradual)

    assert len(steps) >= 100


@pytest.mark.parametrize(
    ("replicas", "edits", "requeue"), [(3, 3, None), (2000, 2000, None), (2001, 2000, NOW)]
)
def test_a_pass_plans_a_bounded_number_of_new_tasks(replicas, edits, requeue) -> None:
    plan = planned(REPLICATED, make_store(a_service("web", replicas, id="web")), "web")

    assert (len(plan.edits), plan.requeue) == (edits, requeue)


A, B, C = ({"node_id": name} for name in "abc")
ENDED = {"state": FAILED, "desired": SHUTDOWN}


@pytest.mark.parametrize(
    ("replicas", "slots", "effects"),
    [
        (2, {1: [A], 2: [A]}, []),
        (3, {3: [A], 1: [A]}, ["create web.2"]),
        (5, {2: [A], 7: [A]}, ["create web.1", "create web.3", "create web.4"]),
        (1, {2: [A | OUTDATED]}, []),
        (1, {1: [ENDED]}, ["create web.1"]),
        (1, {2: [ENDED]}, ["create web.1", "remove web.2"]),
        (1, {2: [ENDED | {"spec": NEVER_RESTARTED}]}, []),
        (1, {1: [A | {"state": FAILED}]}, ["create web.1", "shutdown web.1"]),
    ],
)
def test_missing_replicas_take_the_lowest_slots_that_are_neither_in_use_nor_being_removed(
    replicas, slots, effects
):
    assert scaled(a_service("web", replicas), slots) == effects


@pytest.mark.parametrize(
    ("slots", "removed"),
    [
        ({3: [A], 2: [A], 1: [A]}, 3),
        ({1: [A], 2: [A], 3: [B]}, 2),
        ({1: [A], 2: [A], 3: [A], 4: [B], 5: [B]}, 3),
        ({1: [A | OUTDATED], 2: [B]}, 2),
        ({1: [A | {"state": STARTING}], 2: [B], 3: [B]}, 1),
        ({1: [{"node_id": "drained"}], 2: [B], 3: [B]}, 1),
        ({1: [A | {"sequence": 2}, B | OUTDATED], 2: [A], 3: [B]}, 2),
        ({1: [B], 2: [A | {"sequence": 2}, B | OUTDATED], 3: [C]}, 3),
    ],
)
def test_scaling_down_removes_an_idle_slot_or_else_the_highest_on_the_fullest_node(slots, removed):
    effects = scaled(a_service("web", len(slots) - 1), slots)

    assert [each for each in effects if each.startswith("remove")] == [f"remove web.{removed}"]


@pytest.mark.parametrize(
    ("replicas", "effects"),
    [(1, ["remove web.2", "remove web.3"]), (2, ["remove web.3"]), (3, []), (4, ["create web.4"])],
)
def test_replicas_with_an_identity_are_removed_from_the_highest_slot_down(replicas, effects):
    service = a_service("web", replicas, task_template={"container_spec": {"hostname": "web-{{.Task.Slot}}"}})

    assert scaled(service, {3: [B], 2: [A], 1: [A | {"state": STARTING}]}) == effects


def test_a_slot_that_is_being_removed_needs_no_further_edit():
    service = a_service("web", 0)
    store = make_store(service, a_task(service, desired=REMOVE))

    assert planned(REPLICATED, store, service.id).edits == []


def test_the_gate_reviews_a_new_spec_before_any_task_is_created():
    service = a_service("web", canary={"tasks": 1})
    store = make_store(service)

    passes = [effects_of(REPLICATED, store, service.id) for _ in range(2)]

    assert passes == [[], ["create web.1"]]


def test_behind_a_closed_gate_slots_are_filled_only_if_there_is_a_stable_revision():
    service = held_back(a_service("web"))
    assert scaled(service, {}) == ["create web.1"]

    service.gate.ClearField("stable")

    assert planned(REPLICATED, make_store(service), service.id).edits == []


def scaled(service, slots):
    """What one plan does to a service whose slots have tasks with these fields."""
    tasks = [a_task(service, number, **fields) for number, slot in slots.items() for fields in slot]
    return effects_of(REPLICATED, with_nodes(service, *tasks), service.id)
