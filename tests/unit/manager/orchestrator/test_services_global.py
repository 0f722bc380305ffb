"""Global services: one task on each eligible node, through node changes and updates."""

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.networks import ATTACHED_RUNTIME
from swarmlet.manager.orchestrator.services import GLOBAL
from tests.builders import (
    GIB,
    a_global_service,
    a_node,
    a_task,
    make_store,
)
from tests.unit.manager.harness import Cluster
from tests.unit.manager.plans.controllers import effects_of, effects_of_edits, planned
from tests.unit.manager.plans.nodes import NODES, with_nodes
from tests.unit.manager.plans.task_states import FAILED, SHUTDOWN
from tests.unit.manager.plans.variants import NEVER_RESTARTED, OUTDATED, constrained, held_back, merged


def on_nodes(cluster: Cluster) -> set[str]:
    running = cluster.running("agent")
    assert len({t.node_id for t in running}) == len(running)
    return {t.node_id for t in running}


def test_every_node_runs_one_task() -> None:
    nodes = [a_node(f"n{i}") for i in range(4)]
    with Cluster(*nodes, a_global_service()) as cluster:
        cluster.run(1)

        assert on_nodes(cluster) == {n.id for n in nodes}
        assert {t.slot for t in cluster.tasks("agent")} == {0}
        assert {t.name for t in cluster.tasks("agent")} == {f"agent.{n.id}" for n in nodes}


def test_a_node_that_joins_gets_a_task() -> None:
    with Cluster(a_node("a"), a_global_service()) as cluster:
        cluster.run(1)
        node = a_node("b")

        cluster.add(node)
        cluster.run(1)

        assert node.id in on_nodes(cluster)


def test_only_nodes_that_meet_the_constraints_run_a_task() -> None:
    nodes = [a_node("a", labels={"gpu": "yes"}), a_node("b")]
    template = pb.TaskSpec(placement=pb.Placement(constraints=["node.labels.gpu==yes"]))
    with Cluster(*nodes, a_global_service(task_template=template)) as cluster:
        cluster.run(1)
        assert on_nodes(cluster) == {nodes[0].id}

        cluster.set_node(nodes[1], labels={"gpu": "yes"})
        cluster.set_node(nodes[0], labels={})
        cluster.run(2)

        assert on_nodes(cluster) == {nodes[1].id}


def test_a_drained_or_lost_node_runs_no_global_task_until_it_returns() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_global_service()) as cluster:
        cluster.run(1)

        cluster.set_node(nodes[0], availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.unreachable.add(nodes[1].id)
        cluster.set_node(nodes[1], state=pb.NODE_STATE_DOWN)
        cluster.run(5)
        assert on_nodes(cluster) == set()
        assert cluster.wanted("agent") == []

        cluster.set_node(nodes[0], availability=pb.NODE_AVAILABILITY_ACTIVE)
        cluster.unreachable.clear()
        cluster.set_node(nodes[1], state=pb.NODE_STATE_READY)
        cluster.run(5)
        assert on_nodes(cluster) == {n.id for n in nodes}


def test_on_a_paused_node_tasks_stay_but_are_not_started_again() -> None:
    node = a_node("a")
    with Cluster(node, a_global_service()) as cluster:
        cluster.run(1)
        (task,) = cluster.running("agent")
        cluster.set_node(node, availability=pb.NODE_AVAILABILITY_PAUSE)
        cluster.run(20)
        assert [t.id for t in cluster.running("agent")] == [task.id]

        cluster.report(task, pb.TASK_STATE_FAILED)
        cluster.run(20)
        assert cluster.wanted("agent") == []

        cluster.set_node(node, availability=pb.NODE_AVAILABILITY_ACTIVE)
        cluster.run(20)
        assert len(cluster.running("agent")) == 1


def test_tasks_of_a_removed_node_are_deleted() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_global_service()) as cluster:
        cluster.run(1)

        cluster.remove_node(nodes[0])
        cluster.run(5)

        assert on_nodes(cluster) == {nodes[1].id}
        assert [t.node_id for t in cluster.tasks("agent")] == [nodes[1].id]


def test_a_failed_task_is_replaced_on_the_same_node() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_global_service()) as cluster:
        cluster.run(1)

        cluster.report(cluster.running("agent")[0], pb.TASK_STATE_FAILED)
        cluster.run(7)

        assert on_nodes(cluster) == {n.id for n in nodes}


def test_an_update_goes_from_node_to_node() -> None:
    nodes = [a_node(f"n{i}") for i in range(4)]
    with Cluster(*nodes, a_global_service()) as cluster:
        cluster.run(10)

        def check(c: Cluster) -> None:
            assert len([t for t in c.serving("agent") if t.desired_state == pb.TASK_STATE_RUNNING]) >= 3

        cluster.checks.append(check)
        cluster.update_service("agent", image="image:2")
        cluster.run(
            60, until=lambda: cluster.service("agent").update_status.state == pb.UPDATE_STATE_COMPLETED
        )

        assert cluster.images("agent") == ["image:2"] * 4


def test_a_global_task_reports_why_its_node_cannot_run_it() -> None:
    small = a_node("a", memory=1)
    template = pb.TaskSpec()
    template.resources.reservations.memory_bytes = 100
    with Cluster(small, a_global_service(task_template=template)) as cluster:
        cluster.run(1)

        (task,) = cluster.tasks("agent")
        assert task.status.state == pb.TASK_STATE_PENDING
        assert task.status.err == "no suitable node (insufficient resources on 1 node: 100B of memory)"


def test_removing_the_service_removes_its_tasks() -> None:
    with Cluster(a_node("a"), a_global_service()) as cluster:
        cluster.run(1)

        cluster.remove_service("agent")
        cluster.run(2)

        assert len(cluster.view.tasks) == 0


def test_a_task_whose_node_was_paused_during_an_update_is_updated_afterwards() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_global_service()) as cluster:
        cluster.run(1)
        cluster.set_node(nodes[0], availability=pb.NODE_AVAILABILITY_PAUSE)
        cluster.update_service("agent", image="image:2")
        cluster.run(30)
        assert sorted(cluster.images("agent")) == ["image:1", "image:2"]

        cluster.set_node(nodes[0], availability=pb.NODE_AVAILABILITY_ACTIVE)
        cluster.run(30)

        assert cluster.images("agent") == ["image:2", "image:2"]


def test_node_changes_during_an_update_create_no_duplicate_tasks() -> None:
    nodes = [a_node(f"n{i}") for i in range(4)]
    with Cluster(*nodes, a_global_service()) as cluster:
        cluster.run(1)
        start_first = pb.UpdateConfig(parallelism=2, delay_ns=20 * 10**9, order=pb.UPDATE_ORDER_START_FIRST)
        cluster.update_service("agent", image="image:2", update_config=start_first)

        for moment in range(200):
            for node in nodes:
                cluster.set_node(node, labels={"moment": str(moment)})
            cluster.settle()
            if cluster.service("agent").update_status.state == pb.UPDATE_STATE_COMPLETED:
                break
            cluster.now = cluster.next_due()

        updated = [t.node_id for t in cluster.tasks("agent") if t.spec.container_spec.image == "image:2"]
        assert sorted(updated) == sorted(node.id for node in nodes)


def test_a_node_that_already_lacked_resources_does_not_block_the_update_of_other_nodes() -> None:
    service = a_global_service()
    service.spec.task_template.resources.reservations.memory_bytes = 2 * GIB
    with Cluster(a_node("small", memory=GIB), a_node("a"), a_node("b"), service) as cluster:
        cluster.run(5)

        cluster.update_service("agent", image="image:2")
        cluster.run(60)

        assert cluster.images("agent") == ["image:2"] * 2
        assert cluster.service("agent").update_status.state == pb.UPDATE_STATE_COMPLETED


AGENT = a_global_service("agent", id="agent")


def test_nodes_that_are_down_paused_drained_or_shutting_down_get_no_task():
    effects = effects_of(GLOBAL, with_nodes(AGENT), "agent")

    assert effects == [f"create agent.{name}" for name in ("a", "b", "c", "disconnected", "unknown")]


@pytest.mark.parametrize(
    ("node_id", "fields", "verbs"),
    [
        ("a", {}, []),
        ("a", {"state": FAILED}, ["create", "shutdown"]),
        ("a", {"state": FAILED, "desired": SHUTDOWN}, ["create"]),
        ("a", {"state": FAILED, "desired": SHUTDOWN, "spec": NEVER_RESTARTED}, []),
        ("a", {"desired": SHUTDOWN, "may_return": True}, []),
        ("paused", {}, []),
        ("paused", {"state": FAILED}, ["shutdown"]),
        ("paused", {"state": FAILED, "desired": SHUTDOWN}, []),
        ("drained", {}, []),
        ("drained", {"drain": {"turn_at": {}}}, ["shutdown"]),
        ("drained", {"state": FAILED}, ["shutdown"]),
        ("drained", {"desired": SHUTDOWN}, []),
        ("down", {}, ["shutdown"]),
        ("removed", {"state": FAILED, "desired": SHUTDOWN}, ["remove"]),
    ],
)
def test_the_slot_of_a_node_gets_the_edits_that_it_needs_and_no_others(node_id, fields, verbs):
    task = a_task(AGENT, 0, node_id=node_id, **fields)
    service = merged(AGENT, spec={"task_template": task.spec})
    store = make_store(service, task, *(node for node in NODES.values() if node.id == node_id))

    edits = planned(GLOBAL, store, "agent").edits

    assert bool(edits) == bool(verbs)
    assert effects_of_edits(store, edits) == [f"{verb} agent.{node_id}" for verb in verbs]


def test_an_outdated_task_begins_an_update():
    store = make_store(AGENT, NODES["a"], a_task(AGENT, 0, node_id="a", **OUTDATED))

    assert effects_of(GLOBAL, store, "agent") == []
    assert store.view.services.get("agent").update_status.state == pb.UPDATE_STATE_UPDATING


CANARY = {"spec": constrained("node.id==b")}
STABLE = {"spec": merged(constrained("node.id==a"), **OUTDATED["spec"])}


@pytest.mark.parametrize(
    ("node_id", "fields", "effects"),
    [
        ("a", STABLE, []),
        ("b", CANARY, ["create agent.a"]),
        ("b", CANARY | {"desired": SHUTDOWN}, ["create agent.a"]),
        ("b", STABLE, ["create agent.a", "shutdown agent.b"]),
    ],
)
def test_behind_a_closed_gate_the_stable_constraints_hold_except_for_canaries(node_id, fields, effects):
    service = held_back(merged(AGENT, spec={"task_template": CANARY["spec"]}), constrained("node.id==a"))
    store = with_nodes(service, a_task(AGENT, 0, node_id=node_id, **fields))

    assert effects_of(GLOBAL, store, service.id) == effects


def test_the_router_runs_only_where_routes_work_and_also_on_drained_nodes():
    router = a_global_service("router", endpoint_spec={"is_router": True})
    attached = {"engine": {"runtime": ATTACHED_RUNTIME}, "feature_level": FEATURE_LEVEL}
    store = make_store(router, NODES["a"], merged(NODES["drained"], description=attached))

    assert effects_of(GLOBAL, store, router.id) == ["create router.drained"]
