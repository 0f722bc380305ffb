"""Which tasks are moved to even out the nodes, and when none is."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from swarmlet.api import pb
from tests.builders import NOW, a_node, a_service
from tests.unit.manager.harness import BEHAVIOURS, Behaviour, Cluster


def per_node(cluster: Cluster, name: str = "web") -> list[int]:
    counts = Counter(task.node_id for task in cluster.running(name))
    return sorted(counts[node.id] for node in cluster.view.nodes)


def send_request(cluster: Cluster, name: str = "web") -> None:
    def change(tx: Any) -> None:
        service = pb.Service()
        service.CopyFrom(cluster.service(name))
        service.rebalance_asked.FromDatetime(NOW)
        tx.update(service)

    cluster.commit(change)


def lopsided(replicas: int = 6, **spec: Any) -> Cluster:
    """A cluster whose second and third node came after all tasks were placed."""
    cluster = Cluster(a_node("a", labels={"zone": "x"}), a_service("web", replicas, **spec))
    cluster.run(10)
    cluster.add(a_node("b", labels={"zone": "y"}))
    cluster.add(a_node("c", labels={"zone": "y"}))
    cluster.run(120)
    assert per_node(cluster) == [0, 0, replicas]
    return cluster


def test_tasks_are_moved_until_no_move_helps() -> None:
    with lopsided() as cluster:
        send_request(cluster)
        cluster.run(120)

        assert per_node(cluster) == [2, 2, 2]
        assert not cluster.service().HasField("rebalance_asked")


def test_tasks_stay_with_their_volumes() -> None:
    template = pb.TaskSpec(placement=pb.Placement(sticky_volumes=True))
    with lopsided(task_template=template) as cluster:
        send_request(cluster)
        cluster.run(120)

        assert per_node(cluster) == [0, 0, 6]
        assert not cluster.service().HasField("rebalance_asked")


def test_every_slot_is_served_all_the_time_and_one_task_is_moved_at_a_time() -> None:
    with lopsided() as cluster:
        fewest, most = 6, 0

        def count(cluster: Cluster) -> None:
            nonlocal fewest, most
            fewest = min(fewest, len({task.slot for task in cluster.serving()}))
            most = max(most, len(cluster.wanted()))

        cluster.checks.append(count)
        send_request(cluster)
        cluster.run(120)

        assert (fewest, most) == (6, 7)


def test_a_moved_task_that_fails_is_replaced_while_the_one_before_has_an_hour_to_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(BEHAVIOURS, "draining", Behaviour(stop_seconds=3000))
    container = pb.ContainerSpec(image="draining", stop_grace_period_ns=3600 * 10**9)
    with lopsided(replicas=2, task_template=pb.TaskSpec(container_spec=container)) as cluster:
        send_request(cluster)
        cluster.run(30)
        (moved,) = (task for task in cluster.running() if task.moves_from)
        assert len(cluster.serving()) == 3

        cluster.report(moved, pb.TASK_STATE_FAILED)
        cluster.run(10)

        assert len(cluster.running()) == 2


def test_a_difference_of_one_is_left_alone() -> None:
    with lopsided(replicas=1) as cluster:
        (task,) = cluster.running()
        send_request(cluster)
        cluster.run(60)

        assert [t.id for t in cluster.running()] == [task.id]


def test_tasks_stay_where_their_constraints_keep_them() -> None:
    template = pb.TaskSpec(placement=pb.Placement(constraints=["node.labels.zone==x"]))
    with lopsided(task_template=template) as cluster:
        send_request(cluster)
        cluster.run(60)

        assert per_node(cluster) == [0, 0, 6]


def test_a_constraint_that_came_after_the_tasks_does_not_keep_them_moving_for_ever() -> None:
    with lopsided() as cluster:
        elsewhere = pb.TaskSpec(placement=pb.Placement(constraints=["node.hostname!=b"]))
        cluster.update_service(task_template=elsewhere)
        send_request(cluster)
        cluster.run(120)

        assert per_node(cluster) == [0, 3, 3]
        assert not cluster.service().HasField("rebalance_asked")


def test_preferences_are_evened_out_first() -> None:
    template = pb.TaskSpec()
    template.placement.preferences.add().spread.spread_descriptor = "node.labels.zone"
    with lopsided(replicas=8, task_template=template) as cluster:
        send_request(cluster)
        cluster.run(200)

        assert per_node(cluster) == [2, 2, 4]


def test_nothing_is_moved_during_an_update() -> None:
    with lopsided(update_config=pb.UpdateConfig(parallelism=1, delay_ns=60 * 10**9)) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(10)
        send_request(cluster)
        cluster.run(60)

        assert not any(task.moves_from for task in cluster.tasks())


def test_a_task_that_does_not_come_to_run_elsewhere_stays_where_it_is() -> None:
    with lopsided(replicas=2) as cluster:
        before = {task.id for task in cluster.running()}
        cluster.unreachable = {node.id for node in cluster.view.nodes if node.description.hostname != "a"}
        send_request(cluster)
        cluster.run(60)
        assert len(cluster.wanted()) == 3

        cluster.run(80)

        assert {task.id for task in cluster.running()} == before


def test_a_cluster_may_be_rebalanced_by_itself() -> None:
    with lopsided() as cluster:
        turn_on(cluster)
        cluster.run(600)

        assert per_node(cluster) == [2, 2, 2]


def test_a_node_that_was_drained_gets_tasks_as_soon_as_it_takes_them_again() -> None:
    nodes = [a_node(name) for name in "abc"]
    nodes[0].spec.availability = pb.NODE_AVAILABILITY_DRAIN
    with Cluster(*nodes, a_service("web", 3)) as cluster:
        turn_on(cluster)
        cluster.run(10)
        assert per_node(cluster) == [0, 1, 2]

        cluster.set_node(nodes[0], availability=pb.NODE_AVAILABILITY_ACTIVE)
        cluster.run(10)

        assert per_node(cluster) == [1, 1, 1]


def turn_on(cluster: Cluster) -> None:
    def change(tx: Any) -> None:
        changed = pb.Cluster()
        changed.CopyFrom(cluster.view.cluster())
        changed.spec.orchestration.rebalance = True
        tx.update(changed)

    cluster.commit(change)
