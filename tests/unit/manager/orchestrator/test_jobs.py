"""Jobs: every slot of a run completes once, within the limit of concurrent tasks."""

from collections.abc import Callable

import pytest

from swarmlet.api import pb
from swarmlet.api.taskstate import has_completed, is_occupying
from swarmlet.manager.orchestrator.jobs import JOBS
from swarmlet.placement.overlap import STAND_IN_DELAY
from tests.builders import (
    NOW,
    a_global_job,
    a_job,
    a_node,
    a_service,
    a_task,
    make_store,
)
from tests.unit.manager.harness import Cluster
from tests.unit.manager.plans.controllers import concurrent_write, effects_of, effects_of_edits, planned
from tests.unit.manager.plans.nodes import NODES, with_nodes
from tests.unit.manager.plans.state import store_rollouts
from tests.unit.manager.plans.task_states import (
    ASSIGNED,
    COMPLETE,
    FAILED,
    PENDING,
    RUNNING,
    SHUTDOWN,
    STARTING,
)
from tests.unit.manager.plans.variants import NEVER_RESTARTED, OUTDATED, constrained, merged

DONE = pb.TaskSpec(container_spec=pb.ContainerSpec(image="done"))


def completed(cluster: Cluster, run: int = 0) -> list[int]:
    """The slots in which a task of the run has completed; once for each that did."""
    return [t.slot for t in cluster.tasks("job") if has_completed(t) and t.job_iteration.index == run]


def test_a_job_completes_once_in_every_slot_and_is_not_rerun() -> None:
    with Cluster(a_node(), a_job("job", 3, task_template=DONE)) as cluster:
        cluster.run(60)

        assert completed(cluster) == [1, 2, 3]
        assert len(cluster.tasks("job")) == 3
        assert {t.desired_state for t in cluster.tasks("job")} == {pb.TASK_STATE_COMPLETE}


def test_a_job_runs_at_most_max_concurrent_tasks() -> None:
    def check(cluster: Cluster) -> None:
        assert sum(is_occupying(t) for t in cluster.tasks("job")) <= 2

    with Cluster(a_node(), a_job("job", 5, concurrent=2, task_template=DONE)) as cluster:
        cluster.checks.append(check)
        cluster.run(60)

        assert completed(cluster) == [1, 2, 3, 4, 5]


def test_a_failed_task_is_restarted_until_it_completes() -> None:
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


def test_a_job_without_restarts_abandons_a_failed_slot_and_runs_the_others() -> None:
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


def test_an_update_stops_the_running_tasks_and_starts_a_new_run() -> None:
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


def test_a_task_of_a_lost_node_is_rerun_elsewhere_and_its_slot_completes_once() -> None:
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


def test_a_task_without_restarts_is_not_rerun_when_its_node_is_lost() -> None:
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


def test_a_task_of_a_drained_node_moves_to_another_node() -> None:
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


def test_the_history_limit_applies_to_past_runs_but_not_to_the_current_run() -> None:
    with Cluster(a_node(), a_job("job", 3, task_template=DONE)) as cluster:
        for number in range(8):
            cluster.run(30)
            cluster.update_service("job", image=f"done:{number}")
        cluster.run(30)

        runs = sorted({t.job_iteration.index for t in cluster.tasks("job")})
        assert runs == [3, 4, 5, 6, 7, 8]
        assert completed(cluster, run=8) == [1, 2, 3]


def test_lowering_the_completions_deletes_the_tasks_of_surplus_slots() -> None:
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


def test_past_runs_of_a_global_job_keep_no_tasks_of_removed_nodes() -> None:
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


def test_planning_a_large_job_yields_between_slots() -> None:
    job = a_job(completions=200)
    done = [a_task(job, slot, pb.TASK_STATE_COMPLETE, job_iteration=pb.Version()) for slot in range(1, 101)]
    failed = [a_task(job, slot, pb.TASK_STATE_FAILED, job_iteration=pb.Version()) for slot in range(101, 201)]
    store = make_store(job, *done, *failed)
    store_rollouts(store.view)

    steps = list(JOBS.plan(store.view, job.id, NOW).gradual)

    assert len(steps) >= 200


# ---- single plans

AT_WORK = {"state": RUNNING, "desired": COMPLETE, "node_id": "a", "job_iteration": {"index": 1}}
COMPLETED = AT_WORK | {"state": COMPLETE}
GIVEN_UP = AT_WORK | {"state": FAILED, "desired": SHUTDOWN, "spec": NEVER_RESTARTED}
PAST = {"job_iteration": {"index": 0}}
STOPPING = AT_WORK | PAST | {"desired": SHUTDOWN}
LOST = {"node_id": "down"}
NO_ROOM = {"state": PENDING, "status": {"err": "no suitable node"}}
HALF_DONE = [(1, COMPLETED), (2, COMPLETED), (3, COMPLETED), (4, AT_WORK), (5, AT_WORK), (6, GIVEN_UP)]


def store_of(job, tasks, newest=1, earlier=()):
    """A store with the job in these runs, and tasks from pairs of a slot and fields."""
    status = {"job_iteration": {"index": newest}, "earlier_iterations": earlier, "last_execution": NOW}
    job = merged(job, id="job", job_status=status)
    return make_store(
        job,
        NODES["a"],
        NODES["down"],
        NODES["drained"],
        *(a_task(job, slot, **fields) for slot, fields in tasks),
    )


def status_of(store):
    return store.view.services.get("job").job_status


@pytest.mark.parametrize(
    ("completions", "concurrent", "tasks", "filled"),
    [
        (3, 1, [], [1]),
        (1, 3, [], [1]),
        (13, 20, HALF_DONE, [7, 8, 9, 10, 11, 12, 13]),
        (13, 5, HALF_DONE, [7, 8, 9]),
        (13, 1, HALF_DONE, []),
        (5, 20, HALF_DONE, []),
        (1, 1, [(1, GIVEN_UP | {"spec": None})], [1]),
        (3, 2, [(1, STOPPING)], [2]),
        (1, 2, [(1, STOPPING)], []),
        (3, 2, [(1, STOPPING | {"node_id": "drained"})], [2]),
        (3, 2, [(1, STOPPING | LOST)], [1, 2]),
        (3, 2, [(1, STOPPING | {"state": SHUTDOWN})], [1, 2]),
        (3, 2, [(1, STOPPING), (1, AT_WORK)], [2]),
        (3, 2, [(1, COMPLETED | PAST)], [1, 2]),
    ],
)
def test_a_run_fills_open_slots_up_to_its_concurrency_counting_stopping_tasks(
    completions, concurrent, tasks, filled
):
    store = store_of(a_job("job", completions, concurrent=concurrent), tasks)

    edits = planned(JOBS, store, "job").edits

    assert len(edits) == len(filled)
    assert set(effects_of_edits(store, edits)) == {f"create job.{slot}" for slot in filled}


def test_a_pass_plans_a_bounded_number_of_tasks_of_a_job():
    assert len(planned(JOBS, store_of(a_job("job", 2001), []), "job").edits) == 2000


def test_a_run_begins_only_after_the_previous_runs_tasks_were_told_to_stop():
    store = store_of(a_job("job", 3), [(1, AT_WORK | PAST), (2, COMPLETED | PAST)])

    assert effects_of(JOBS, store, "job") == ["shutdown job.1"]


REPLACED = ["create job.1", "shutdown job.1"]
ONCE = {"spec": NEVER_RESTARTED}


@pytest.mark.parametrize(
    ("tasks", "effects"),
    [
        ([COMPLETED, AT_WORK], ["shutdown job.1"]),
        ([AT_WORK | {"state": STARTING}], []),
        ([AT_WORK | {"state": FAILED}], REPLACED),
        ([AT_WORK | LOST], REPLACED),
        ([AT_WORK | LOST | ONCE], []),
        ([AT_WORK | LOST | ONCE | {"state": FAILED}], ["shutdown job.1"]),
        ([AT_WORK | ONCE | {"node_id": "drained"}], ["shutdown job.1"]),
        ([AT_WORK | ONCE, AT_WORK | LOST | ONCE | {"replaces": {}}], ["shutdown job.1"]),
        ([AT_WORK | OUTDATED], []),
        ([AT_WORK | OUTDATED | {"state": STARTING}], []),
        ([AT_WORK | OUTDATED | {"state": pb.TASK_STATE_PREPARING}], REPLACED),
    ],
)
def test_a_task_is_replaced_if_it_fails_is_lost_or_was_updated_before_it_ran(tasks, effects):
    store = store_of(a_job(), [(1, fields) for fields in tasks])

    assert effects_of(JOBS, store, "job") == effects


@pytest.mark.parametrize(
    ("job", "slot", "fields", "has_ended"),
    [
        (a_job(), 1, COMPLETED, True),
        (a_job(completions=0), 1, COMPLETED, True),
        (a_job(), 1, GIVEN_UP, True),
        (a_job(), 1, AT_WORK, False),
        (a_job(), 1, AT_WORK | NO_ROOM, False),
        (a_job(completions=2), 1, COMPLETED, False),
        (a_global_job(), 0, COMPLETED, True),
        (a_global_job(), 0, GIVEN_UP | {"spec": None}, False),
        (a_global_job(), 0, AT_WORK | NO_ROOM, True),
        (a_global_job(), 0, AT_WORK | {"state": PENDING}, False),
        (a_global_job(), 0, AT_WORK | NO_ROOM | {"state": ASSIGNED}, False),
        (a_global_job(), 0, AT_WORK | NO_ROOM | {"state": RUNNING}, False),
    ],
)
def test_a_run_has_ended_when_no_slot_is_open_or_active(job, slot, fields, has_ended):
    store = store_of(job, [(slot, fields)], newest=2, earlier=[1])

    effects_of(JOBS, store, "job")

    assert status_of(store).earlier_iterations == ([] if has_ended else [1])


@pytest.mark.parametrize(("policy", "earlier"), [({}, []), (ONCE, [1])])
def test_a_global_run_waits_for_a_lost_node_only_if_its_task_may_not_be_repeated(policy, earlier):
    store = store_of(a_global_job(), [(0, COMPLETED), (0, AT_WORK | LOST | policy)], newest=2, earlier=[1])

    assert effects_of(JOBS, store, "job") == ["create job.a"]
    assert status_of(store).earlier_iterations == earlier


def test_concurrent_runs_have_different_slots_and_end_separately():
    store = store_of(a_job(), [(1, AT_WORK | PAST), (2, COMPLETED)], newest=2, earlier=[0, 1])

    assert effects_of(JOBS, store, "job") == ["create job.3"]
    assert status_of(store).earlier_iterations == [0]


def test_a_plan_to_end_a_run_is_dropped_if_the_job_has_changed():
    store = store_of(a_job(), [(1, COMPLETED)], newest=2, earlier=[1])
    edits = planned(JOBS, store, "job").edits

    concurrent_write(store, a_job(id="job"), {"spec": {"mode": {"replicated_job": {"total_completions": 2}}}})
    effects_of_edits(store, edits)

    assert status_of(store).earlier_iterations == [1]


@pytest.mark.parametrize(("fields", "newest"), [(COMPLETED, 2), (AT_WORK, 1)])
def test_a_due_run_begins_only_if_the_previous_run_has_ended(fields, newest):
    job = merged(
        a_job(schedule=pb.Schedule(cron="* * * * *")), job_status={"next_run": NOW.replace(second=0)}
    )
    store = store_of(job, [(1, fields)])

    # The first pass records the end of the run.
    effects_of(JOBS, store, "job")
    effects_of(JOBS, store, "job")

    assert status_of(store).job_iteration.index == newest
    assert status_of(store).next_run.ToDatetime(NOW.tzinfo) > NOW


@pytest.mark.parametrize(
    ("concurrency", "removed"),
    [
        (None, ["remove job.3"]),
        (pb.SCHEDULE_CONCURRENCY_FORBID, ["remove job.3"]),
        (pb.SCHEDULE_CONCURRENCY_REPLACE, ["remove job.3"]),
        (pb.SCHEDULE_CONCURRENCY_ALLOW, []),
    ],
)
def test_history_beyond_the_slots_of_a_run_is_removed_unless_runs_may_overlap(concurrency, removed):
    schedule = None if concurrency is None else pb.Schedule(cron="* * * * *", concurrency=concurrency)
    store = store_of(a_job("job", 2, schedule=schedule), [(slot, COMPLETED | PAST) for slot in (1, 2, 3)])

    assert effects_of(JOBS, store, "job") == ["create job.1", "create job.2", *removed]


def test_a_global_job_runs_on_eligible_nodes_and_keeps_history_on_all_existing_nodes():
    job = a_global_job(id="job", task_template=constrained("node.id!=b"))
    job.job_status.job_iteration.index = 1
    past = (a_task(job, 0, **COMPLETED | PAST | {"node_id": name}) for name in ("down", "removed"))
    store = with_nodes(job, *past, a_task(job, 0, **AT_WORK | {"node_id": "c"}))

    assert effects_of(JOBS, store, "job") == ["create job.a", "remove job.removed"]
    assert {task.slot for task in store.view.tasks} == {0}
