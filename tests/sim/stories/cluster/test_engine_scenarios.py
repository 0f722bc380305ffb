"""Whole clusters in which one engine hangs, restarts or has a broken disk."""

import asyncio

from swarmlet.api import pb
from swarmlet.rules.nodes.disks import FULL, READ_ONLY
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.story import story
from tests.sim.harness.world.engine import DISK_CHECK_SECONDS
from tests.sim.harness.world.users import a_spec
from tests.sim.harness.world.volumes import VolumeEngine


def state_of(stage: Scenario, name: str) -> pb.NodeState.ValueType:
    return stage.world.invariants.truth.view.nodes.get(name).status.state


def ids(tasks):
    return sorted(task.id for task in tasks)


def a_database():
    spec = a_spec("db", restart_seconds=5.0, attempts=1)
    spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")
    spec.task_template.placement.pin_volumes = True
    spec.task_template.placement.single_writer = True
    return spec


async def until_replaced(stage: Scenario, service_id: str, name: str) -> list[str]:
    """Returns the running tasks, once there are as many as before, and none of them on the node."""
    replicas = stage.service(service_id).spec.mode.replicated.replicas
    await stage.until(lambda: sum(task.node_id != name for task in stage.running(service_id)) == replicas)
    return ids(stage.running(service_id))


@story(workers=1)
async def test_a_node_stays_down_while_its_engine_starts_and_its_replacement_task_keeps_running(
    stage: Scenario,
) -> None:
    service_id = await stage.create(a_spec("web", 4, port=0))
    engine = stage.world.hosts["w0"].engine
    engine.kill()
    serving = await until_replaced(stage, service_id, "w0")

    engine.begin_start()
    assert not await stage.world.until(lambda: state_of(stage, "w0") == pb.NODE_STATE_READY, 20)
    engine.recover()

    await stage.until(lambda: state_of(stage, "w0") == pb.NODE_STATE_READY, 3)
    assert not await stage.world.until(lambda: ids(stage.running(service_id)) != serving, 20)


@story(workers=1)
async def test_a_task_returns_from_a_partition_only_when_its_engine_has_answered(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 4, port=0))
    before, engine = ids(stage.running(service_id)), stage.world.hosts["w0"].engine
    stage.world.cut_off("w0", stage.world.manager_names)
    engine.fall_silent()
    serving = await until_replaced(stage, service_id, "w0")

    stage.world.reconnect("w0", stage.world.manager_names)
    assert not await stage.world.until(lambda: ids(stage.running(service_id)) != serving, 15)
    leader = stage.leader()
    stage.world.crash(leader)
    stage.world.start(leader)
    assert not await stage.world.until(lambda: ids(stage.running(service_id)) != serving, 5)
    engine.recover()

    await stage.until(lambda: ids(stage.running(service_id)) == before, 3)


@story(new_engine=VolumeEngine)
async def test_a_pinned_task_reports_why_it_is_pending_after_its_node_has_returned(stage: Scenario) -> None:
    service_id = await stage.create(a_database())
    (task,) = stage.running(service_id)
    engine, others = stage.world.hosts[task.node_id].engine, set(stage.world.hosts) - {task.node_id}
    stage.world.cut_off(task.node_id, sorted(others))
    engine.fall_silent()
    await stage.until(lambda: len(stage.tasks(service_id)) == 2)

    stage.world.reconnect(task.node_id, sorted(others))
    await stage.until(lambda: any("which is back" in each.status.err for each in stage.tasks(service_id)), 15)
    engine.recover()

    await stage.until(lambda: ids(stage.running(service_id)) == [task.id], 3)


@story(workers=1)
async def test_tasks_that_wait_for_an_unresponsive_engine_report_that_reason(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", constraints=["node.hostname==w0"]))
    engine = stage.world.hosts["w0"].engine

    def reasons() -> set[str]:
        return {task.status.wait_reason for task in stage.tasks(service_id)} - {""}

    engine.fall_silent()
    await stage.update(service_id, image="ok:2")
    await stage.until(lambda: reasons() == {"waits for the engine"}, 7)

    engine.recover()
    await stage.until_updated(service_id)
    assert not reasons()


@story(new_engine=VolumeEngine)
async def test_a_single_writer_starts_again_when_its_full_disk_is_freed(stage: Scenario) -> None:
    service_id = await stage.create(a_database())
    (task,) = stage.running(service_id)
    engine = stage.world.hosts[task.node_id].engine

    engine.break_disk(FULL)
    await asyncio.sleep(120)
    errors = {each.id == task.id: each.status.err for each in stage.tasks(service_id)}
    assert errors[True].endswith(f"the engine's disk on {task.node_id} is full")
    assert "out of disk space" in errors[False]
    engine.repair_disk()

    await stage.until(lambda: [each.node_id for each in stage.running(service_id)] == [task.node_id], 5)
    assert task.id in engine.stale


@story(workers=1)
async def test_an_update_continues_elsewhere_when_a_disk_turns_read_only(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 4, port=0, parallelism=0, restart_seconds=1.0))

    stage.world.hosts["w0"].engine.break_disk(READ_ONLY)
    await stage.update(service_id, image="ok:2")
    await stage.until_updated(service_id, DISK_CHECK_SECONDS)

    assert not stage.tasks_on("w0")
    assert {task.spec.container_spec.image for task in stage.running(service_id)} == {"ok:2"}
    errors = [task.status.err for task in stage.tasks(service_id) if task.status.err]
    assert errors == ["the engine's disk on w0 is read-only"]


@story(workers=1)
async def test_a_global_service_is_updated_on_a_node_once_its_disk_is_writable(stage: Scenario) -> None:
    service_id = await stage.begin_service(a_spec("agent", is_global=True, parallelism=0))
    await stage.until(lambda: len(stage.running(service_id)) == 4)
    engine = stage.world.hosts["w0"].engine

    def images() -> list[str]:
        return [task.spec.container_spec.image for task in stage.tasks_on("w0")]

    before = images()
    engine.break_disk(READ_ONLY)
    await stage.update(service_id, image="ok:2")
    await stage.until_updated(service_id)
    assert images() == before

    engine.repair_disk()
    await stage.until(lambda: images() == ["ok:2"], 15)


@story(workers=1)
async def test_a_bad_image_still_pauses_an_update_beside_a_read_only_disk(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 4, port=0, parallelism=0))

    stage.world.hosts["w0"].engine.break_disk(READ_ONLY)
    await stage.update(service_id, image="reject:2")

    await stage.until(lambda: stage.service(service_id).update_status.state == pb.UPDATE_STATE_PAUSED)
    assert stage.service(service_id).update_status.message.endswith("no such image")
    await stage.update(service_id, image="ok:3")


@story(workers=1)
async def test_a_node_with_a_read_only_disk_can_be_drained(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 4, port=0))
    stage.world.hosts["w0"].engine.break_disk(READ_ONLY)
    await asyncio.sleep(DISK_CHECK_SECONDS + 1)
    assert stage.tasks_on("w0")

    await stage.set_node("w0", availability=pb.NODE_AVAILABILITY_DRAIN)

    await until_replaced(stage, service_id, "w0")
