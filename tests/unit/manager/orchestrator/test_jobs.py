"""Stories of jobs: every slot of a run completes once, and no more tasks are at work than may be."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from swarmlet.api import pb
from swarmlet.api.taskstate import has_completed, is_occupying
from swarmlet.manager.orchestrator.jobs import JOBS
from swarmlet.manager.orchestrator.stand_ins import STAND_IN_DELAY
from tests.builders import NOW, a_global_job, a_job, a_node, a_service, a_task, make_store
from tests.unit.manager.harness import Cluster

DONE = pb.TaskSpec(container_spec=pb.ContainerSpec(image="done"))


def completed(cluster: Cluster, run: int = 0) -> list[int]:
    """The slots in which a task of the run has completed; once for each that did."""
    return [t.slot for t in cluster.tasks("job") if has_completed(t) and t.job_iteration.index == run]


def test_a_job_completes_once_in_every_slot_and_is_left_alone_then() -> None:
    with Cluster(a_node(), a_job("job", 3, task_template=DONE)) as cluster:
        cluster.run(60)

        assert completed(cluster) == [1, 2, 3]
        assert len(cluster.tasks("job")) == 3
        assert {t.desired_state for t in cluster.tasks("job")} == {pb.TASK_STATE_COMPLETE}


def test_no_more_tasks_are_at_work_than_may_be() -> None:
    def check(cluster: Cluster) -> None:
        assert sum(is_occupying(t) for t in cluster.tasks("job")) <= 2

    with Cluster(a_node(), a_job("job", 5, concurrent=2, task_template=DONE)) as cluster:
        cluster.checks.append(check)
        cluster.run(60)

        assert completed(cluster) == [1, 2, 3, 4, 5]


def test_a_failed_task_is_followed_until_one_completes() -> None:
    with Cluster(a_node(), a_job()) as cluster:
        cluster.run(1)
        cluster.report(cluster.running("job")[0], pb.TASK_STATE_FAILED)
        cluster.run(4)
        assert cluster.running("job") == []

        cluster.run(2)
        cluster.report(cluster.running("job")[0], pb.TASK_STATE_COMPLETE)
        cluster.run(60)

        assert [t.status.state for t in cluster.tasks("job")] == [
            pb.TASK_STATE_FAILED,
            pb.TASK_STATE_COMPLETE,
        ]


def test_a_job_that_is_not_to_be_restarted_gives_its_slot_up() -> None:
    template = pb.TaskSpec(restart_policy=pb.RestartPolicy(condition=pb.RESTART_CONDITION_NONE))
    with Cluster(a_node(), a_job("job", 3, concurrent=1, task_template=template)) as cluster:
        cluster.run(1)
        cluster.report(cluster.running("job")[0], pb.TASK_STATE_FAILED)
        cluster.run(1)
        for _ in range(2):
            cluster.report(cluster.running("job")[0], pb.TASK_STATE_COMPLETE)
            cluster.run(60)

        assert completed(cluster) == [2, 3]
        assert len(cluster.tasks("job")) == 3


def test_an_update_stops_what_runs_and_begins_anew() -> None:
    with Cluster(a_node(), a_job("job", 2, concurrent=1)) as cluster:
        cluster.run(1)
        cluster.report(cluster.running("job")[0], pb.TASK_STATE_COMPLETE)
        cluster.run(1)
        (old,) = cluster.running("job")

        cluster.update_service("job", image="done")
        cluster.run(0.1)
        assert cluster.wanted("job") == [], "the old task is still stopping"
        cluster.run(60)

        assert completed(cluster, run=1) == [1, 2]
        assert cluster.view.tasks.get(old.id).status.state == pb.TASK_STATE_SHUTDOWN


def test_work_of_a_lost_node_is_done_elsewhere_and_counts_once() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_job()) as cluster:
        cluster.run(1)
        (lost,) = cluster.running("job")
        node = next(n for n in nodes if n.id == lost.node_id)
        cluster.unreachable.add(node.id)
        cluster.set_node(node, state=pb.NODE_STATE_DOWN)
        cluster.run(STAND_IN_DELAY.total_seconds() + 1)
        (second,) = cluster.running("job")
        assert second.node_id != node.id

        # It was cut off, and had gone on.
        cluster.report(lost, pb.TASK_STATE_COMPLETE)
        cluster.run(60)

        assert completed(cluster) == [1]
        assert cluster.view.tasks.get(second.id).status.state == pb.TASK_STATE_SHUTDOWN


def test_work_that_may_not_be_repeated_is_waited_for_while_its_node_is_lost() -> None:
    template = pb.TaskSpec(restart_policy=pb.RestartPolicy(condition=pb.RESTART_CONDITION_NONE))
    node = a_node("a")
    with Cluster(node, a_node("b"), a_job(task_template=template)) as cluster:
        cluster.run(1)
        (task,) = cluster.running("job")
        cluster.set_node(cluster.view.nodes.get(task.node_id), state=pb.NODE_STATE_DOWN)
        cluster.run(60)
        assert [t.id for t in cluster.wanted("job")] == [task.id]

        cluster.remove_node(cluster.view.nodes.get(task.node_id))
        cluster.run(60)

        assert cluster.wanted("job") == []
        assert len(cluster.tasks("job")) == 1


def test_a_drained_nodes_work_moves() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_job()) as cluster:
        cluster.run(1)
        (task,) = cluster.running("job")

        cluster.set_node(cluster.view.nodes.get(task.node_id), availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(1)

        (moved,) = cluster.running("job")
        assert moved.node_id != task.node_id


def test_a_new_leader_repeats_nothing_that_completed() -> None:
    with Cluster(a_node(), a_job("job", 6, concurrent=2, task_template=DONE)) as cluster:
        for _ in range(60):
            cluster.run(0.1)
            cluster.change_leader()
        cluster.run(60)

        assert completed(cluster) == [1, 2, 3, 4, 5, 6]
        assert len(cluster.tasks("job")) == 6


def test_past_runs_are_history_and_the_present_one_is_not() -> None:
    with Cluster(a_node(), a_job("job", 3, task_template=DONE)) as cluster:
        for number in range(8):
            cluster.run(30)
            cluster.update_service("job", image=f"done:{number}")
        cluster.run(30)

        runs = sorted({t.job_iteration.index for t in cluster.tasks("job")})
        assert runs == [3, 4, 5, 6, 7, 8]
        assert completed(cluster, run=8) == [1, 2, 3]


def test_slots_that_are_not_wanted_any_more_are_forgotten() -> None:
    with Cluster(a_node(), a_job("job", 3, task_template=DONE)) as cluster:
        cluster.run(30)

        one = pb.ReplicatedJobMode(max_concurrent=1, total_completions=1)
        cluster.update_service("job", mode=pb.ServiceMode(replicated_job=one))
        cluster.run(30)

        assert {t.slot for t in cluster.tasks("job")} == {1}


def test_a_global_job_runs_once_on_every_node_also_on_those_that_join() -> None:
    nodes = [a_node(f"n{i}") for i in range(3)]
    with Cluster(*nodes, a_global_job(task_template=DONE)) as cluster:
        cluster.set_node(nodes[2], availability=pb.NODE_AVAILABILITY_PAUSE)
        cluster.run(30)
        assert {t.node_id for t in cluster.tasks("job")} == {n.id for n in nodes[:2]}

        late = a_node("late")
        cluster.add(late)
        cluster.set_node(nodes[2], availability=pb.NODE_AVAILABILITY_ACTIVE)
        cluster.run(30)

        tasks = cluster.tasks("job")
        assert sorted(t.node_id for t in tasks) == sorted(n.id for n in (*nodes, late))
        assert all(has_completed(t) for t in tasks)


def test_a_global_job_waits_for_a_node_that_is_lost() -> None:
    node = a_node("a")
    with Cluster(node, a_global_job()) as cluster:
        cluster.run(1)
        (task,) = cluster.running("job")
        cluster.set_node(node, state=pb.NODE_STATE_DOWN)
        cluster.run(60)
        cluster.set_node(node, state=pb.NODE_STATE_READY)
        cluster.run(60)

        assert [t.id for t in cluster.running("job")] == [task.id]


def test_of_past_runs_of_a_global_job_nothing_is_kept_for_removed_nodes() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_global_job(task_template=DONE)) as cluster:
        cluster.run(10)
        cluster.remove_node(nodes[0])

        cluster.update_service("job")
        cluster.run(10)

        assert {t.node_id for t in cluster.tasks("job")} == {nodes[1].id}


def test_removing_a_job_removes_its_tasks() -> None:
    with Cluster(a_node(), a_job("job", 3, concurrent=1)) as cluster:
        cluster.run(1)
        cluster.report(cluster.running("job")[0], pb.TASK_STATE_COMPLETE)
        cluster.run(1)

        cluster.remove_service("job")
        cluster.run(2)

        assert len(cluster.view.tasks) == 0


@pytest.mark.parametrize("make_job", [a_job, a_global_job])
def test_a_job_starts_as_soon_as_a_removed_service_has_left_its_volume(
    make_job: Callable[..., pb.Service],
) -> None:
    template = pb.TaskSpec()
    template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")
    with Cluster(a_node(), a_service("db", task_template=template)) as cluster:
        cluster.run(1)

        cluster.remove_service("db")
        cluster.add(make_job("job", task_template=template))
        cluster.run(2)

        assert len(cluster.running("job")) == 1


def test_others_have_their_turn_between_the_slots_of_a_large_job() -> None:
    job = a_job(completions=200)
    done = [a_task(job, slot, pb.TASK_STATE_COMPLETE, job_iteration=pb.Version()) for slot in range(1, 101)]
    failed = [a_task(job, slot, pb.TASK_STATE_FAILED, job_iteration=pb.Version()) for slot in range(101, 201)]
    store = make_store(job, *done, *failed)

    steps = list(JOBS.plan(store.view, job.id, NOW).gradual)

    assert len(steps) >= 200
