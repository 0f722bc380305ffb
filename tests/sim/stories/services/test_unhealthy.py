"""Running tasks that fail their health checks. The world checks that each is drained before it stops."""

import asyncio
from contextlib import asynccontextmanager

from swarmlet.api import pb
from swarmlet.api.taskstate import is_ready
from tests.sim.harness.story import story
from tests.sim.stories.services.stopping import CREATE, UPDATE, succeeds, swarm
from tests.sim.stories.services.updates import start_as
from tests.simulated import Behaviour

ERROR = "task: unhealthy: no database"
NEVER_HEALTHY = Behaviour(start_seconds=15, fail_start=ERROR)


@asynccontextmanager
async def replicas(name, directory, *, flags="--replicas 3 --publish 8080:80", **options):
    async with swarm(name, directory, stop_seconds=2.0, **options) as operator:
        await succeeds(operator, f"{CREATE} {flags} ok:1")
        yield operator


def set_health(operator, tasks, error):
    for task in tasks:
        operator.world.hosts[task.node_id].engine.set_health(task.id, error)


def alive(operator, tasks):
    return [task for task in tasks if task.id in operator.world.hosts[task.node_id].engine.running_task_ids()]


def outcome(operator, task):
    status = operator._view.tasks.get(task.id).status
    return status.state, status.err


@story(replicas, managers=3)
async def test_two_of_three_unhealthy_replicas_keep_running_while_no_successor_is_healthy(operator):
    world, tasks = operator.world, operator.running()
    start_as(operator, NEVER_HEALTHY)
    for task in tasks:
        set_health(operator, [task], ERROR)
        await asyncio.sleep(2)

    for name in world.hosts:
        await asyncio.sleep(40)
        world.crash(name)
        world.start(name)
    await asyncio.sleep(10)

    assert alive(operator, tasks) == tasks[1:]
    assert not any(map(is_ready, operator.running()))
    assert "fails its health check" in operator.problems()[0].reason
    assert (await operator.run("service ps --no-trunc -f desired-state=running db")).stdout.count(ERROR) >= 2

    start_as(operator, Behaviour())
    set_health(operator, tasks[1:], "")

    assert await world.until(lambda: sum(map(is_ready, operator.running())) == 3, 60)
    assert alive(operator, tasks) == tasks[1:]


@story(
    replicas,
    {"flags": "--replicas 3 --publish 8080:80"},
    {"flags": "--replicas 3"},
    {"flags": "--replicas 1"},
)
async def test_replicas_that_hang_together_are_all_replaced_one_at_a_time(operator):
    tasks = operator.running()
    start_as(operator, Behaviour(start_seconds=10))
    operator.count_from_now()

    set_health(operator, tasks, ERROR)
    await asyncio.sleep(70)

    assert {outcome(operator, task) for task in tasks} == {(pb.TASK_STATE_FAILED, ERROR)}
    assert (operator.fewest, len(operator.running())) == (len(tasks) - 1, len(tasks))


@story(replicas)
async def test_a_slot_that_never_starts_delays_other_replacements_only_for_a_limited_time(operator):
    tasks = operator.running()
    start_as(operator, NEVER_HEALTHY)

    set_health(operator, tasks[:2], ERROR)

    await asyncio.sleep(100)
    assert len(alive(operator, tasks)) == 2
    await asyncio.sleep(40)
    assert alive(operator, tasks) == tasks[2:]


@story(replicas, flags="--replicas 2 --restart-condition none")
async def test_unhealthy_tasks_are_not_replaced_with_restart_condition_none(operator):
    set_health(operator, operator.running(), ERROR)
    await asyncio.sleep(30)

    assert [task.status.state for task in operator._view.tasks] == [pb.TASK_STATE_FAILED] * 2


@story(replicas)
async def test_a_new_task_that_turns_unhealthy_pauses_its_update(operator):
    old = operator.running()
    start_as(operator, Behaviour(start_seconds=20))
    await succeeds(operator, f"{UPDATE} --detach --update-monitor 30s --image ok:2 db")
    assert await operator.world.until(lambda: len(alive(operator, old)) == 1, 60)

    set_health(operator, [task for task in operator.running() if "ok:2" in str(task.spec)], ERROR)
    await asyncio.sleep(60)

    assert operator._view.services.by_name("db").update_status.state == pb.UPDATE_STATE_PAUSED
    assert len(alive(operator, old)) == 1


@story(replicas, managers=1)
async def test_without_a_leader_an_unhealthy_task_keeps_running_until_it_can_be_replaced(operator):
    (manager,), (task, *_) = operator.world.manager_names, operator.running()
    operator.world.crash(manager)

    set_health(operator, [task], ERROR)
    await asyncio.sleep(60)
    assert alive(operator, [task])

    operator.world.start(manager)
    assert await operator.world.until(lambda: outcome(operator, task) == (pb.TASK_STATE_FAILED, ERROR), 60)


@story(replicas)
async def test_a_task_that_a_partition_has_made_unhealthy_does_not_displace_its_stand_in(operator):
    world, (task, *_) = operator.world, operator.running()
    others = [name for name in world.hosts if name != task.node_id]
    world.cut_off(task.node_id, others)
    set_health(operator, [task], ERROR)
    await asyncio.sleep(20)
    (stand_in,) = [other for other in operator.running() if other.slot == task.slot]

    world.reconnect(task.node_id, others)
    await asyncio.sleep(30)

    assert alive(operator, [task, stand_in]) == [stand_in]


@story(replicas)
async def test_a_good_release_replaces_unhealthy_replicas(operator):
    start_as(operator, NEVER_HEALTHY)
    set_health(operator, operator.running(), ERROR)
    await asyncio.sleep(30)
    start_as(operator, Behaviour(start_seconds=10))

    await succeeds(operator, f"{UPDATE} --image ok:2 db")

    assert sum(map(is_ready, operator.running())) == 3


@story(replicas)
async def test_a_command_does_not_count_unhealthy_replicas_as_converged(operator):
    start_as(operator, Behaviour(start_seconds=10))
    set_health(operator, operator.running(), ERROR)
    await asyncio.sleep(1)

    await succeeds(operator, "service scale db=4")

    assert sum(map(is_ready, operator.running())) == 4


@story(replicas, flags="--replicas 2 --stop-grace-period 60s")
async def test_a_command_waits_for_the_successor_of_an_evicted_task(operator):
    start_as(operator, Behaviour(stop_seconds=20))
    await succeeds(operator, f"{UPDATE} --force db")
    set_health(operator, operator.running()[:1], ERROR)

    await succeeds(operator, "service scale db=3")

    assert sum(map(is_ready, operator.running())) == 3


@story(replicas, flags="--replicas 1 --update-order start-first --update-monitor 5s")
async def test_the_old_task_stays_if_its_unhealthy_successor_outlasts_the_monitor_time(operator):
    (old,) = operator.running()
    start_as(operator, Behaviour(stop_seconds=9))
    await succeeds(operator, f"{UPDATE} --detach --image ok:2 db")
    assert await operator.world.until(lambda: len(operator.running()) == 2, 60)

    set_health(operator, [task for task in operator.running() if task.id != old.id], ERROR)
    await asyncio.sleep(60)

    assert operator._view.services.by_name("db").update_status.state == pb.UPDATE_STATE_PAUSED
    assert alive(operator, [old])
