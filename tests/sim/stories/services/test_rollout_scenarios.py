"""Canaries and pre_start in whole clusters. `rollout_invariants` judges every moment of these stories."""

import asyncio
from collections import Counter
from datetime import timedelta

from swarmlet.api import pb, taskstate
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.story import story
from tests.sim.harness.world.users import a_spec

ON_WORKERS = ("node.role==worker",)


def images(stage: Scenario, service_id: str) -> Counter[str]:
    return Counter(task.spec.container_spec.image for task in stage.running(service_id))


def steps(stage: Scenario, service_id: str) -> list[pb.Task]:
    return stage.world.invariants.truth.view.tasks.find("one_off", service_id)


async def until_state(stage: Scenario, service_id: str, state: pb.UpdateState.ValueType) -> None:
    await stage.until(lambda: stage.service(service_id).update_status.state == state, 120.0)


async def held(stage: Scenario, spec: pb.ServiceSpec) -> str:
    service_id = await stage.begin_service(spec)
    await asyncio.sleep(15.0)
    await stage.update(service_id, image="ok:2")
    await until_state(stage, service_id, pb.UPDATE_STATE_HELD)
    return service_id


async def running_step(stage: Scenario, service_id: str) -> pb.Task:
    await stage.until(lambda: any(map(taskstate.is_running, steps(stage, service_id))))
    return next(filter(taskstate.is_running, steps(stage, service_id)))


async def change_leader(stage: Scenario) -> None:
    leader = stage.leader()
    stage.world.crash(leader)
    await asyncio.sleep(4.0)
    stage.world.start(leader)
    await stage.until(lambda: stage.world.leader() is not None)


def crash_task(stage: Scenario, service_id: str, image: str) -> None:
    task = next(t for t in stage.running(service_id) if t.spec.container_spec.image == image)
    running = stage.world.hosts[task.node_id].engine.task(task.id)
    assert running is not None
    running.end(1)


# ---- canaries


@story(workers=2)
async def test_a_canary_hold_survives_leader_changes_crashes_and_scaling(stage: Scenario) -> None:
    service_id = await held(stage, a_spec("web", 4, port=0, canary=1))
    assert images(stage, service_id) == {"ok:1": 3, "ok:2": 1}

    crash_task(stage, service_id, "ok:1")
    await change_leader(stage)
    await stage.update(service_id, replicas=6)
    await change_leader(stage)
    await asyncio.sleep(60.0)
    assert images(stage, service_id) == {"ok:1": 5, "ok:2": 1}

    for replicas in (1, 0, 3):
        await stage.update(service_id, replicas=replicas)
        await asyncio.sleep(10.0)
        assert stage.service(service_id).update_status.state == pb.UPDATE_STATE_HELD
    assert images(stage, service_id) == {"ok:1": 2, "ok:2": 1}

    await stage.update(service_id, promote=True)
    await change_leader(stage)
    await stage.until_updated(service_id)
    assert images(stage, service_id) == {"ok:2": 3}


@story()
async def test_a_second_update_takes_over_the_canaries_and_a_rollback_undoes_both(stage: Scenario) -> None:
    service_id = await held(stage, a_spec("web", 5, canary=2, start_first=True))

    await stage.update(service_id, image="ok:3")
    await stage.until(lambda: images(stage, service_id) == {"ok:1": 3, "ok:3": 2})
    await until_state(stage, service_id, pb.UPDATE_STATE_HELD)
    await stage.update(service_id, replicas=6)
    await stage.update(service_id, rollback=True)

    await until_state(stage, service_id, pb.UPDATE_STATE_ROLLBACK_COMPLETED)
    await stage.until(lambda: images(stage, service_id) == {"ok:1": 6})


@story()
async def test_deploying_the_old_revision_ends_a_canary_hold(stage: Scenario) -> None:
    service_id = await held(stage, a_spec("web", 3, canary=1, pre_start_seconds=1.0))

    await stage.update(service_id, image="ok:1")

    await stage.until_updated(service_id)
    assert images(stage, service_id) == {"ok:1": 3}
    assert len(steps(stage, service_id)) == 2


@story(workers=2)
async def test_a_global_service_keeps_its_canaries_while_nodes_come_and_go(stage: Scenario) -> None:
    service_id = await held(stage, a_spec("agent", is_global=True, canary=1, pre_start_seconds=1.0))
    assert images(stage, service_id) == {"ok:1": 4, "ok:2": 1}

    for image in ("ok:1", "ok:2"):
        node = next(t.node_id for t in stage.running(service_id) if t.spec.container_spec.image == image)
        await stage.set_node(node, availability=pb.NODE_AVAILABILITY_DRAIN)
        await asyncio.sleep(10.0)
        await stage.set_node(node, availability=pb.NODE_AVAILABILITY_ACTIVE)
        await asyncio.sleep(10.0)
        assert images(stage, service_id) == {"ok:1": 4, "ok:2": 1}

    await stage.update(service_id, promote=True)
    await stage.until_updated(service_id)


@story(workers=2)
async def test_a_canary_on_a_paused_node_still_counts_as_the_canary(stage: Scenario) -> None:
    service_id = await held(stage, a_spec("agent", is_global=True, canary=1))
    node = next(t.node_id for t in stage.running(service_id) if t.spec.container_spec.image == "ok:2")

    await stage.set_node(node, availability=pb.NODE_AVAILABILITY_PAUSE)
    await asyncio.sleep(10.0)

    assert images(stage, service_id) == {"ok:1": 4, "ok:2": 1}
    assert "held with 1 of 5 tasks" in stage.service(service_id).update_status.message

    await stage.set_node(node, availability=pb.NODE_AVAILABILITY_ACTIVE)
    await stage.update(service_id, promote=True)
    await stage.until_updated(service_id)


@story()
async def test_a_new_leader_neither_shortens_nor_resets_the_canary_wait(stage: Scenario) -> None:
    service_id = await held(stage, a_spec("web", 3, canary=1, canary_wait_seconds=40.0))

    await asyncio.sleep(20.0)
    await change_leader(stage)
    await asyncio.sleep(10.0)
    assert images(stage, service_id) == {"ok:1": 2, "ok:2": 1}

    await stage.until_updated(service_id, 15.0)


@story()
async def test_a_clock_that_is_set_back_does_not_end_the_canary_wait(stage: Scenario) -> None:
    service_id = await held(stage, a_spec("web", 3, canary=1, canary_wait_seconds=100.0))

    stage.world.jump(stage.leader(), timedelta(hours=-10))
    await asyncio.sleep(90.0)

    assert images(stage, service_id) == {"ok:1": 2, "ok:2": 1}
    await stage.until_updated(service_id, 90.0)


@story()
async def test_a_canary_that_fails_late_in_the_wait_is_rolled_back(stage: Scenario) -> None:
    spec = a_spec("web", 4, canary=1, canary_wait_seconds=60.0, on_failure=pb.FAILURE_ACTION_ROLLBACK)
    spec.update_config.max_failure_ratio = 0.5
    service_id = await held(stage, spec)
    await stage.update(service_id, replicas=5)
    await asyncio.sleep(30.0)

    crash_task(stage, service_id, "ok:2")

    await until_state(stage, service_id, pb.UPDATE_STATE_ROLLBACK_COMPLETED)
    assert images(stage, service_id) == {"ok:1": 5}


@story()
async def test_with_no_more_replicas_than_canaries_nothing_is_held(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 2, canary=2))

    await stage.update(service_id, image="ok:2")

    await stage.until_updated(service_id)


# ---- pre_start


@story(workers=2)
async def test_pre_start_runs_once_per_rollout_despite_leader_crashes(stage: Scenario) -> None:
    service_id = await stage.begin_service(a_spec("web", 3, pre_start_seconds=15.0))
    await running_step(stage, service_id)
    await change_leader(stage)
    assert stage.tasks(service_id) == []
    await stage.until(lambda: images(stage, service_id) == {"ok:1": 3})

    await stage.update(service_id, replicas=4)
    await stage.update(service_id, image="ok:2")
    await running_step(stage, service_id)
    await change_leader(stage)
    crash_task(stage, service_id, "ok:1")
    await change_leader(stage)
    assert set(images(stage, service_id)) == {"ok:1"}
    await stage.until_updated(service_id)
    await stage.update(service_id, rollback=True)
    await until_state(stage, service_id, pb.UPDATE_STATE_ROLLBACK_COMPLETED)

    assert [task.spec.container_spec.image for task in steps(stage, service_id)] == ["ok:1", "ok:2"]


@story()
async def test_after_a_failed_pre_start_the_old_tasks_stay_until_it_is_deployed_again(
    stage: Scenario,
) -> None:
    service_id = await stage.create(a_spec("web", 2, pre_start_seconds=1.0))
    before = {task.id for task in stage.running(service_id)}

    await stage.update(service_id, image="crash:2")
    await until_state(stage, service_id, pb.UPDATE_STATE_PAUSED)
    await stage.update(service_id, replicas=3)
    await change_leader(stage)
    await asyncio.sleep(10.0)

    assert images(stage, service_id) == {"ok:1": 3}
    assert before < {task.id for task in stage.running(service_id)}
    assert len(steps(stage, service_id)) == 2
    await stage.update(service_id)
    await stage.until(lambda: len(steps(stage, service_id)) == 3)
    await stage.update(service_id, image="ok:3")
    await stage.until_updated(service_id)


@story(workers=2)
async def test_pre_start_is_not_repeated_while_a_lost_node_may_still_run_it(stage: Scenario) -> None:
    service_id = await stage.begin_service(a_spec("web", 1, pre_start_seconds=100.0, constraints=ON_WORKERS))
    node = (await running_step(stage, service_id)).node_id
    others = [name for name in stage.world.hosts if name != node]

    stage.world.cut_off(node, others)
    await until_state(stage, service_id, pb.UPDATE_STATE_PAUSED)
    await stage.update(service_id)
    await asyncio.sleep(5.0)

    assert f"may still be running on {node}" in stage.service(service_id).update_status.message
    assert len(steps(stage, service_id)) == 1
    stage.world.reconnect(node, others)
    await stage.until(lambda: stage.in_engine(node) == [])
    await asyncio.sleep(5.0)
    await stage.update(service_id)
    await stage.until(lambda: len(stage.running(service_id)) == 1, 120.0)


@story()
async def test_a_pre_start_that_takes_too_long_is_stopped_and_the_update_rolled_back(stage: Scenario) -> None:
    spec = a_spec("web", 2, pre_start_seconds=5.0, on_failure=pb.FAILURE_ACTION_ROLLBACK)
    service_id = await stage.create(spec)
    before = {task.id for task in stage.running(service_id)}

    await stage.update(service_id, image="ok:2", pre_start_timeout_seconds=2.0)

    await until_state(stage, service_id, pb.UPDATE_STATE_ROLLBACK_COMPLETED)
    assert {task.id for task in stage.running(service_id)} == before
    assert [task.status.state for task in steps(stage, service_id)] == [
        pb.TASK_STATE_COMPLETE,
        pb.TASK_STATE_SHUTDOWN,
    ]


@story()
async def test_a_newer_rollout_waits_for_the_superseded_pre_start_step_to_end(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 0, pre_start_seconds=20.0))
    await asyncio.sleep(25.0)
    await stage.update(service_id, image="stubborn:2")
    await running_step(stage, service_id)

    await stage.update(service_id, image="ok:3", replicas=2)
    await change_leader(stage)

    await stage.until(lambda: images(stage, service_id) == {"ok:3": 2})
