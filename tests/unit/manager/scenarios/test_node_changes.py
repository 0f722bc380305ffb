"""What becomes of tasks when their nodes change."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.reaper import ORPHANED_AFTER, Reaper
from swarmlet.manager.returning_tasks import RETURN_WINDOW
from swarmlet.store.store import Transaction
from tests.builders import NOW, a_node, a_service, a_task, make_store
from tests.unit.manager.harness import BEHAVIOURS, Behaviour, Cluster


def test_tasks_of_a_drained_node_move_without_a_delay() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_service("web", replicas=4)) as cluster:
        cluster.run(1)

        cluster.set_node(nodes[0], availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(2)

        assert [t.slot for t in cluster.running() if t.node_id == nodes[1].id] == [1, 2, 3, 4]
        # The old ones stop once their replacements have been monitored.
        cluster.run(8)
        assert {t.node_id for t in cluster.running()} == {nodes[1].id}


def test_the_only_task_of_a_service_is_stopped_before_its_replacement_starts() -> None:
    def check(cluster: Cluster) -> None:
        slots = [t.slot for t in cluster.serving()]
        assert len(slots) == len(set(slots))

    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_service("web", replicas=1)) as cluster:
        cluster.run(1)
        cluster.checks.append(check)
        (used,) = (node for node in nodes if node.id == cluster.running()[0].node_id)

        cluster.set_node(used, availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(2)

        assert [t.node_id != used.id for t in cluster.running()] == [True]


def test_tasks_of_a_node_that_is_down_are_replaced_at_once() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_service("web", replicas=4)) as cluster:
        cluster.run(1)

        cluster.unreachable.add(nodes[0].id)
        cluster.set_node(nodes[0], state=pb.NODE_STATE_DOWN)
        cluster.run(0.5)

        assert {t.node_id for t in cluster.running()} == {nodes[1].id}
        assert [t.slot for t in cluster.running()] == [1, 2, 3, 4]


def test_a_node_that_returns_late_stops_its_replaced_tasks() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_service("web", replicas=4)) as cluster:
        cluster.run(1)
        cluster.unreachable.add(nodes[0].id)
        cluster.set_node(nodes[0], state=pb.NODE_STATE_DOWN)
        cluster.run(RETURN_WINDOW.total_seconds() + 1)

        cluster.unreachable.clear()
        cluster.set_node(nodes[0], state=pb.NODE_STATE_READY)
        cluster.run(5)

        assert len(cluster.serving()) == 4
        assert {t.node_id for t in cluster.running()} == {nodes[1].id}


@pytest.mark.parametrize(("directory", "running"), [("", 1), ("/srv/data", 0)])
def test_a_failed_tasks_successor_waits_for_a_slowly_stopping_task_only_if_they_share_data(
    monkeypatch: pytest.MonkeyPatch, directory: str, running: int
) -> None:
    monkeypatch.setitem(BEHAVIOURS, "draining", Behaviour(stop_seconds=3000))
    container = pb.ContainerSpec(image="draining", stop_grace_period_ns=3600 * 10**9)
    if directory:
        container.mounts.add(type=pb.MOUNT_TYPE_BIND, source=directory, target="/data")
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_service(task_template=pb.TaskSpec(container_spec=container))) as cluster:
        cluster.run(5)
        (left,) = (node for node in nodes if node.id == cluster.running()[0].node_id)
        cluster.set_node(left, state=pb.NODE_STATE_DOWN)
        cluster.run(RETURN_WINDOW.total_seconds() + 1)
        cluster.set_node(left, state=pb.NODE_STATE_READY)
        cluster.run(10)
        assert len(cluster.serving()) == 2

        (task,) = cluster.running()
        cluster.set_node(cluster.view.nodes.get(task.node_id), availability=pb.NODE_AVAILABILITY_PAUSE)
        cluster.report(task, pb.TASK_STATE_FAILED)
        cluster.run(10)

        assert len(cluster.running()) == running


def test_tasks_of_a_paused_node_stay() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_service("web", replicas=4)) as cluster:
        cluster.run(1)
        before = {t.id for t in cluster.running()}

        cluster.set_node(nodes[0], availability=pb.NODE_AVAILABILITY_PAUSE)
        cluster.run(30)
        cluster.update_service(replicas=6)
        cluster.run(1)

        assert before < {t.id for t in cluster.running()}
        assert {t.node_id for t in cluster.running() if t.id not in before} == {nodes[1].id}


def test_tasks_of_a_removed_node_are_orphans_and_replaced_at_once() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_service("web", replicas=4)) as cluster:
        cluster.run(1)

        cluster.remove_node(nodes[0])
        cluster.run(0.5)

        assert [t.slot for t in cluster.running()] == [1, 2, 3, 4]
        assert {t.node_id for t in cluster.running()} == {nodes[1].id}
        left = [t for t in cluster.tasks() if t.node_id == nodes[0].id]
        assert {t.status.state for t in left} == {pb.TASK_STATE_ORPHANED}


def test_tasks_of_a_node_that_stays_down_are_orphans_after_a_day() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_service("web", replicas=2)) as cluster:
        cluster.run(1)
        left = [t.id for t in cluster.running() if t.node_id == nodes[0].id]

        cluster.unreachable.add(nodes[0].id)
        cluster.set_node(nodes[0], state=pb.NODE_STATE_DOWN)
        cluster.run(23 * 3600)
        assert [cluster.view.tasks.get(i).status.state for i in left] == [pb.TASK_STATE_RUNNING]

        cluster.run(2 * 3600)
        assert [cluster.view.tasks.get(i).status.state for i in left] == [pb.TASK_STATE_ORPHANED]


async def test_a_node_that_returns_while_its_tasks_are_abandoned_keeps_them() -> None:
    node, service = a_node(state=pb.NODE_STATE_DOWN), a_service()
    task = a_task(service, node_id=node.id)
    store = make_store(node, service, task)
    reaper = Reaper()
    assert reaper.plan(store.view, ("node", node.id), NOW).requeue == NOW + ORPHANED_AFTER
    plan = reaper.plan(store.view, ("node", node.id), NOW + ORPHANED_AFTER)

    def come_back(tx: Transaction) -> None:
        with tx.edit(store.view.nodes.get(node.id) or node) as changed:
            changed.status.state = pb.NODE_STATE_READY

    await store.update(come_back)
    await store.batch(plan.edits)

    assert len(plan.edits) == 1
    assert [each.status.state for each in store.view.tasks] == [pb.TASK_STATE_RUNNING]


def test_a_node_removed_while_there_was_no_leader_is_noticed_by_the_next_leader() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_service("web", replicas=4)) as cluster:
        cluster.run(1)

        cluster.remove_node(nodes[0])
        cluster.change_leader()
        cluster.run(0.5)

        assert {t.node_id for t in cluster.running()} == {nodes[1].id}
        assert len(cluster.running()) == 4


def test_tasks_are_evicted_when_a_label_they_need_is_taken_away() -> None:
    nodes = [a_node("a", labels={"zone": "east"}), a_node("b", labels={"zone": "east"})]
    template = pb.TaskSpec(placement=pb.Placement(constraints=["node.labels.zone == east"]))
    with Cluster(*nodes, a_service("web", replicas=4, task_template=template)) as cluster:
        cluster.run(1)

        cluster.set_node(nodes[0], labels={"zone": "west"})
        cluster.run(2)

        assert {t.node_id for t in cluster.running()} == {nodes[1].id}
        assert len(cluster.running()) == 4
        assert {t.status.err for t in cluster.tasks() if t.node_id == nodes[0].id} == {
            "assigned node no longer meets constraints"
        }


def test_a_successor_stops_waiting_when_the_node_of_its_predecessor_goes_down() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_service("web")) as cluster:
        cluster.run(1)
        (task,) = cluster.running()
        node = cluster.view.nodes.get(task.node_id)
        cluster.unreachable.add(node.id)
        cluster.set_node(node, availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(5)
        assert cluster.wanted()[0].desired_state == pb.TASK_STATE_READY

        cluster.set_node(node, state=pb.NODE_STATE_DOWN)
        cluster.run(0.5)

        assert len(cluster.running()) == 1


def test_a_prepared_successor_whose_node_goes_down_is_prepared_elsewhere() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_service("web")) as cluster:
        cluster.run(1)
        cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)
        cluster.run(1)
        (follower,) = cluster.wanted()
        node = cluster.view.nodes.get(follower.node_id)

        cluster.unreachable.add(node.id)
        cluster.set_node(node, state=pb.NODE_STATE_DOWN)
        cluster.run(1)

        (second,) = cluster.wanted()
        assert second.id != follower.id
        assert second.start_after == follower.start_after
        assert second.desired_state == pb.TASK_STATE_READY
        cluster.run(4)
        assert len(cluster.running()) == 1


def test_tasks_without_an_available_node_wait_and_report_the_reason() -> None:
    with Cluster(a_service("web", replicas=2)) as cluster:
        cluster.run(1)
        assert {t.status.err for t in cluster.tasks()} == {"no suitable node"}

        cluster.add(a_node("a"))
        cluster.run(1)

        assert len(cluster.running()) == 2
        assert {t.status.err for t in cluster.tasks()} == {""}


def starts_first() -> pb.Service:
    return a_service("web", update_config=pb.UpdateConfig(order=pb.UPDATE_ORDER_START_FIRST))


@pytest.mark.parametrize("how", ["drain", "label"])
def test_a_task_that_starts_first_serves_until_its_successor_runs_elsewhere(how: str) -> None:
    nodes = [a_node(name, labels={"disk": "ssd"}) for name in ("a", "b")]
    service = starts_first()
    service.spec.task_template.placement.constraints.append("node.labels.disk == ssd")
    with Cluster(*nodes, service) as cluster:
        cluster.run(10)
        (before,) = cluster.running()
        node = cluster.view.nodes.get(before.node_id)
        cluster.checks.append(lambda c: assert_serving(c, 1))

        if how == "drain":
            cluster.set_node(node, availability=pb.NODE_AVAILABILITY_DRAIN)
        else:
            cluster.set_node(node, labels={})
        cluster.run(10)

        (after,) = cluster.running()
        assert after.node_id not in ("", before.node_id)
        assert len(cluster.serving()) == 1


def test_a_slot_keeps_serving_when_the_nodes_of_a_task_and_its_successor_are_both_drained() -> None:
    with Cluster(*(a_node(name) for name in ("a", "b", "c")), starts_first()) as cluster:
        cluster.run(10)
        (first,) = cluster.running()
        cluster.set_node(cluster.view.nodes.get(first.node_id), availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(5, until=lambda: any(t.node_id not in ("", first.node_id) for t in cluster.wanted()))
        (second,) = (task for task in cluster.wanted() if task.id != first.id)
        cluster.checks.append(lambda c: assert_serving(c, 1))

        cluster.report(second, pb.TASK_STATE_RUNNING)
        cluster.set_node(cluster.view.nodes.get(second.node_id), availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(10)

        (last,) = cluster.running()
        assert last.node_id not in ("", first.node_id, second.node_id)


def test_a_drained_node_is_emptied_even_if_no_other_node_can_run_its_tasks() -> None:
    node = a_node("a")
    with Cluster(node, starts_first()) as cluster:
        cluster.run(10)

        cluster.set_node(node, availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(10)

        assert cluster.serving() == []
        assert "not available for new tasks" in cluster.wanted()[0].status.err


def test_a_drained_node_is_emptied_even_if_the_successor_never_starts() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, starts_first()) as cluster:
        cluster.run(10)
        (before,) = cluster.running()
        other = next(node for node in nodes if node.id != before.node_id)
        cluster.unreachable.add(other.id)

        cluster.set_node(cluster.view.nodes.get(before.node_id), availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(60)
        assert [task.id for task in cluster.serving()] == [before.id]
        cluster.run(120)

        assert cluster.serving() == []


def assert_serving(cluster: Cluster, count: int) -> None:
    serving = [t for t in cluster.serving() if t.desired_state == pb.TASK_STATE_RUNNING]
    assert len(serving) >= count, f"only {len(serving)} serve"
