"""Tasks crash while their nodes have no leader."""

import asyncio

from swarmlet.api import pb
from tests.sim.harness.story import story
from tests.sim.harness.world.engine import LONG_JOB
from tests.sim.harness.world.users import a_spec
from tests.sim.harness.world.volumes import VolumeEngine
from tests.simulated import Behaviour

ONE_MANAGER = {"managers": 1, "workers": 2, "new_engine": VolumeEngine}
ON_W0 = ["node.hostname==w0"]
STOPPED_BY_HAND = 143


async def lose_manager(stage):
    """Returns as soon as both workers have noticed."""
    await asyncio.sleep(1)
    stage.world.crash("m0")
    await stage.until(
        lambda: not any(stage.world.hosts[name].daemon.agent.is_connected for name in ("w0", "w1"))
    )


def task_on_w0(stage, service_id):
    return next(task.id for task in stage.running(service_id) if task.node_id == "w0")


async def is_restarted(stage, task_id, exit_code=1, seconds=8):
    stage.world.hosts["w0"].engine.end_task(task_id, exit_code)
    return await stage.world.until(lambda: task_id in stage.in_engine("w0"), seconds)


def users_of(stage, task_id):
    return [name for name in ("w0", "w1") if task_id in stage.world.hosts[name].daemon.proxy.active]


@story(**ONE_MANAGER)
async def test_a_crashed_replica_is_avoided_until_it_is_ready_again_and_then_keeps_its_slot(stage):
    web = await stage.create(a_spec("web", 3, port=8080, restart_seconds=10))
    before, crashed = {task.id for task in stage.running(web)}, task_on_w0(stage, web)
    engine = stage.world.hosts["w0"].engine
    engine.task(crashed).behaviour = Behaviour(start_seconds=10)
    await lose_manager(stage)

    engine.end_task(crashed, 1)
    await asyncio.sleep(3)
    assert users_of(stage, crashed) == []
    await asyncio.sleep(16)
    assert users_of(stage, crashed) == [] and crashed not in stage.in_engine("w0")
    await asyncio.sleep(3)
    assert users_of(stage, crashed) == ["w0", "w1"] and crashed in stage.in_engine("w0")

    stage.world.start("m0")
    await asyncio.sleep(20)
    assert {task.id for task in stage.tasks(web)} == {task.id for task in stage.running(web)} == before


@story(**ONE_MANAGER)
async def test_the_last_replica_stays_in_the_balancers_and_so_does_that_of_a_silent_node(stage):
    last = task_on_w0(
        stage, await stage.create(a_spec("last", port=8080, constraints=ON_W0, restart_seconds=30))
    )
    other = task_on_w0(stage, await stage.create(a_spec("web", 3, port=8081, restart_seconds=30)))
    await lose_manager(stage)

    for task_id in (last, other):
        stage.world.hosts["w0"].engine.end_task(task_id, 1)
    await asyncio.sleep(3)
    assert (users_of(stage, last), users_of(stage, other)) == (["w0", "w1"], [])

    stage.world.pause("w0")
    await asyncio.sleep(7)
    assert users_of(stage, other) == ["w1"]


@story(**ONE_MANAGER)
async def test_a_leader_that_returns_within_five_seconds_replaces_the_task_as_usual(stage):
    web = await stage.create(a_spec("web", constraints=ON_W0))
    crashed = task_on_w0(stage, web)
    await lose_manager(stage)

    assert not await is_restarted(stage, crashed, seconds=2)
    stage.world.start("m0")

    await stage.until(lambda: [task for task in stage.running(web) if task.id != crashed])
    assert stage.world.hosts["w0"].engine.starts.count(crashed) == 1
    assert [task.status.err for task in stage.tasks(web) if task.id == crashed] == ["task: non-zero exit (1)"]


@story(**ONE_MANAGER)
async def test_only_what_may_run_beside_a_stand_in_is_restarted_and_only_by_its_policy(stage):
    on_failure = {"condition": pb.RESTART_CONDITION_ON_FAILURE}
    writer = {"single_writer": True, "volume": "data"}
    cases = {
        "any": ({}, 0, True),
        "failed": (on_failure, 1, True),
        "pinned": (writer | {"is_pinned": True, "volume": "own"}, 1, True),
        "succeeded": (on_failure, 0, False),
        "none": ({"condition": pb.RESTART_CONDITION_NONE}, 1, False),
        "stopped": ({}, STOPPED_BY_HAND, False),
        "job": ({"runs_to_end": True, "image": LONG_JOB}, 1, False),
        "migration": (on_failure, 1, False),
        "unpinned": (writer, 1, False),
        "share": (writer | {"is_pinned": True, "volume": "share"}, 1, False),
    }
    ids = {}
    for name, (options, _, _) in cases.items():
        spec = a_spec(name, constraints=ON_W0, **options)
        if name == "share":
            driver = spec.task_template.container_spec.mounts[0].volume_options.driver_config
            driver.options.update(type="nfs", device=":/export", o="addr=files.invalid")
        ids[name] = await stage.begin_service(spec, must_complete=name == "migration")
    await stage.until(lambda: all(map(stage.running, ids.values())))
    await lose_manager(stage)

    restarted = {
        name: await is_restarted(stage, task_on_w0(stage, ids[name]), cases[name][1]) for name in cases
    }

    assert restarted == {name: is_expected for name, (_, _, is_expected) in cases.items()}
    stage.world.start("m0")
    for service_id in ids.values():
        await stage.remove(service_id)


@story(**ONE_MANAGER)
async def test_attempts_with_and_without_a_leader_add_up(stage):
    web = await stage.create(a_spec("web", constraints=ON_W0, attempts=3))
    first = task_on_w0(stage, web)
    stage.world.hosts["w0"].engine.end_task(first, 1)
    await stage.until(lambda: [task for task in stage.running(web) if task.id != first])
    second = task_on_w0(stage, web)
    await lose_manager(stage)

    assert [await is_restarted(stage, second) for _ in range(3)] == [True, True, False]

    stage.world.start("m0")
    await asyncio.sleep(20)
    assert [task.status.state for task in stage.tasks(web)] == [pb.TASK_STATE_FAILED] * 2
    await stage.remove(web)


@story(**ONE_MANAGER)
async def test_a_restart_within_the_monitor_time_fails_the_update(stage):
    web = await stage.create(a_spec("web", constraints=ON_W0, monitor_seconds=15))
    await stage.update(web, image="ok:2")
    await stage.until(lambda: [task.spec.container_spec.image for task in stage.running(web)] == ["ok:2"])
    await lose_manager(stage)

    assert await is_restarted(stage, task_on_w0(stage, web))
    await asyncio.sleep(30)
    stage.world.start("m0")

    await stage.until(lambda: stage.service(web).update_status.state != pb.UPDATE_STATE_UPDATING)
    status = stage.service(web).update_status
    assert status.state == pb.UPDATE_STATE_PAUSED and "non-zero exit (1)" in status.message


@story(**ONE_MANAGER)
async def test_a_new_daemon_restarts_a_task_but_a_host_that_has_booted_does_not(stage):
    task_id = task_on_w0(stage, await stage.create(a_spec("web", constraints=ON_W0)))
    await lose_manager(stage)

    stage.world.crash("w0")
    stage.world.start("w0")
    assert await is_restarted(stage, task_id)

    stage.world.crash("w0", power=True)
    stage.world.start("w0")
    await asyncio.sleep(20)
    assert stage.in_engine("w0") == []


@story(**ONE_MANAGER, delay_seconds=0.02)
async def test_a_slow_engine_at_the_daemons_start_is_not_taken_for_a_missing_leader(stage):
    await stage.set_node("m0", availability=pb.NODE_AVAILABILITY_DRAIN)
    web = await stage.create(a_spec("web", 1))
    (task,) = stage.running(web)
    engine = stage.world.hosts[task.node_id].engine
    await asyncio.sleep(3)
    stage.world.crash(task.node_id)
    engine.end_task(task.id, 1)
    await stage.until(lambda: [other for other in stage.running(web) if other.node_id != task.node_id])

    engine.fall_silent()
    stage.world.start(task.node_id)
    await asyncio.sleep(8)
    engine.recover()
    await asyncio.sleep(20)

    assert engine.starts.count(task.id) == 1
