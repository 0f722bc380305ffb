"""Durations do not follow the wall clock, when it is set or when a manager with another clock leads."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from unittest import mock

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up
from swarmlet.manager import leader_clock
from swarmlet.rules.tasks.slot_tasks import age_order
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.scenario import Scenario, cluster
from tests.sim.harness.story import story
from tests.sim.harness.world.users import a_spec
from tests.sim.stories.services.updates import WAITING_CREATE, WAITING_UPDATE, containers, run_all

SECOND = 10**9
BOTH_WAYS = ({"seconds": 600}, {"seconds": -600})
ALL_WAYS = (
    *BOTH_WAYS,
    {"seconds": 30},
    {"seconds": 600, "how": "failover"},
)
ON_WORKERS = ("node.role==worker",)


@dataclass
class Stepping:
    stage: Scenario
    by: timedelta
    how: str

    async def step(self) -> None:
        """Takes no time, or the few seconds of a failover."""
        stage, world = self.stage, self.stage.world
        if self.how == "failover":
            former = stage.leader()
            world.crash(former)
            await stage.until(lambda: world.leader() not in (None, former))
            return
        for name in [stage.leader()] if self.how == "leader" else world.hosts:
            world.jump(name, self.by)

    def crash_task(self, service_id: str) -> None:
        task = self.stage.running(service_id)[0]
        self.stage.world.hosts[task.node_id].engine.end_task(task.id, 1)

    def state(self, service_id: str) -> pb.UpdateState.ValueType:
        return self.stage.service(service_id).update_status.state

    async def update(self, service_id: str) -> None:
        """Returns once the first new task runs."""
        stage = self.stage
        await stage.update(service_id, image="ok:2")
        await stage.until(
            lambda: any(t.spec.container_spec.image == "ok:2" for t in stage.running(service_id))
        )


@asynccontextmanager
async def stepping(name: str, directory: Path, seconds: int, how: str = "all") -> AsyncIterator[Stepping]:
    async with cluster(name, directory, workers=2) as stage:
        by = timedelta(seconds=seconds)
        for follower in stage.followers() if how == "failover" else ():
            stage.world.jump(follower, by)
        await asyncio.sleep(10.0)
        yield Stepping(stage, by, how)


@story(stepping, *ALL_WAYS)
async def test_a_failure_within_the_monitor_time_is_rolled_back_despite_a_clock_step(s: Stepping) -> None:
    spec = a_spec("web", monitor_seconds=40.0, on_failure=pb.FAILURE_ACTION_ROLLBACK, constraints=ON_WORKERS)
    service_id = await s.stage.create(spec)
    await s.update(service_id)

    await s.step()
    await asyncio.sleep(20.0)
    s.crash_task(service_id)

    await s.stage.until(lambda: s.state(service_id) == pb.UPDATE_STATE_ROLLBACK_COMPLETED, 90.0)


@story(stepping, *BOTH_WAYS, {"seconds": -30})
async def test_a_clock_step_does_not_change_the_monitor_time_of_an_update(s: Stepping) -> None:
    service_id = await s.stage.create(a_spec("web", monitor_seconds=40.0))
    await s.update(service_id)

    await s.step()
    await s.stage.update(service_id, replicas=2)
    await asyncio.sleep(35.0)

    assert s.state(service_id) == pb.UPDATE_STATE_UPDATING
    await s.stage.until_updated(service_id, 10.0)


@story(stepping, {"seconds": -600})
async def test_a_task_created_after_a_clock_step_can_fail_the_update(s: Stepping) -> None:
    service_id = await s.stage.create(a_spec("web", 2, delay_seconds=10.0, monitor_seconds=30.0))
    await s.update(service_id)

    await s.step()
    await s.stage.until(
        lambda: [t.spec.container_spec.image for t in s.stage.running(service_id)] == ["ok:2"] * 2
    )
    last = min(s.stage.running(service_id), key=lambda task: task.created_at.seconds)
    s.stage.world.hosts[last.node_id].engine.end_task(last.id, 1)

    await s.stage.until(lambda: s.state(service_id) == pb.UPDATE_STATE_PAUSED, 10.0)


@story(stepping, *BOTH_WAYS)
async def test_a_clock_step_does_not_change_the_canary_wait(s: Stepping) -> None:
    service_id = await s.stage.create(a_spec("web", 2, canary=1, canary_wait_seconds=100.0))
    await s.update(service_id)
    await asyncio.sleep(30.0)

    await s.step()
    await asyncio.sleep(65.0)

    assert s.state(service_id) == pb.UPDATE_STATE_HELD
    await s.stage.until_updated(service_id, 15.0)


@story(on_workers, {"seconds": 5}, {"seconds": -5})
async def test_a_new_secret_reaches_all_replicas_of_an_update_held_since_before_a_clock_step(
    operator,
) -> None:
    await run_all(
        operator,
        "secret create key FILE",
        f"{WAITING_CREATE} --replicas 3 --secret key --update-canary 1 ok:1",
        f"{WAITING_UPDATE} --image ok:2 web",
    )
    before = {task.id for task in containers(operator)}
    await asyncio.sleep(30.0)
    for name in operator.world.hosts:
        operator.world.jump(name, timedelta(seconds=operator.case["seconds"]))
    await asyncio.sleep(30.0)

    await run_all(operator, "secret update --detach key FILE")

    assert await operator.world.until(lambda: len({t.id for t in containers(operator)} - before) == 3, 120)
    assert len(containers(operator, "ok:2")) == 1


@story(stepping, *BOTH_WAYS)
async def test_a_clock_step_does_not_change_the_restart_delay(s: Stepping) -> None:
    service_id = await s.stage.create(a_spec("web", restart_seconds=90.0))
    s.crash_task(service_id)
    await asyncio.sleep(5.0)

    await s.step()
    await asyncio.sleep(80.0)

    assert not s.stage.running(service_id)
    await s.stage.until(lambda: bool(s.stage.running(service_id)), 10.0)


@story(stepping, *BOTH_WAYS)
async def test_a_restart_window_counts_the_attempts_that_were_within_it(s: Stepping) -> None:
    spec = a_spec("web", attempts=1)
    spec.task_template.restart_policy.window_ns = 60 * SECOND
    soon = await s.stage.create(spec)
    spec.name = "late"
    late = await s.stage.create(spec)
    s.crash_task(soon)
    s.crash_task(late)
    await asyncio.sleep(10.0)

    await s.step()
    await asyncio.sleep(10.0)
    s.crash_task(soon)
    await asyncio.sleep(60.0)
    s.crash_task(late)
    await asyncio.sleep(10.0)

    assert not any(map(is_desired_up, s.stage.tasks(soon)))
    assert s.stage.running(late)
    await s.stage.remove(soon)


@story(stepping, {"seconds": 3600})
async def test_a_clock_step_does_not_time_out_a_pre_start_step(s: Stepping) -> None:
    service_id = await s.stage.begin_service(a_spec("web", pre_start_seconds=100.0))
    await asyncio.sleep(10.0)

    await s.step()

    await s.stage.until(lambda: bool(s.stage.running(service_id)), 120.0)


@story(stepping, {"seconds": 2 * 86400})
async def test_a_clock_step_does_not_shorten_the_return_window_of_a_lost_node(s: Stepping) -> None:
    stage = s.stage
    service_id = await stage.create(a_spec("db", is_named=True, constraints=ON_WORKERS))
    (task,) = stage.running(service_id)
    stage.world.crash(task.node_id)
    await stage.until(lambda: len(stage.tasks(service_id)) == 2)

    await s.step()
    await stage.update(service_id, replicas=1)
    await stage.set_node(stage.leader(), availability=pb.NODE_AVAILABILITY_PAUSE)
    await asyncio.sleep(20.0)

    assert {t.id for t in stage.tasks(service_id) if t.node_id} == {task.id}
    await stage.until(lambda: any(t.id != task.id for t in stage.running(service_id)), 20.0)


@story(stepping, {"seconds": -86400})
async def test_a_clock_step_does_not_reorder_the_task_history_of_a_slot(s: Stepping) -> None:
    stage = s.stage
    service_id = await stage.create(a_spec("web"))
    ran = [stage.running(service_id)[0].id]

    for number in range(7):
        if number == 2:
            await s.step()
        s.crash_task(service_id)
        await stage.until(lambda: any(task.id not in ran for task in stage.running(service_id)))
        ran.append(stage.running(service_id)[0].id)
    await asyncio.sleep(5.0)

    assert [task.id for task in sorted(stage.tasks(service_id), key=age_order)] == ran[-6:]


@story(stepping, {"seconds": -120}, {"seconds": -120, "how": "failover"})
async def test_a_daily_job_does_not_run_again_when_the_clock_is_set_back(s: Stepping) -> None:
    stage = s.stage
    due = stage.world.hosts[stage.leader()].now() + timedelta(minutes=1)
    spec = a_spec("nightly", runs_to_end=True)
    spec.mode.replicated_job.schedule.cron = f"{due.minute} {due.hour} * * *"
    job_id = await stage.begin_service(spec)
    await stage.until(lambda: stage.completed(job_id) == 1, 180.0)
    run = stage.service(job_id).job_status.job_iteration.index

    await s.step()
    await asyncio.sleep(130.0)

    assert stage.service(job_id).job_status.job_iteration.index == run


def offsets(stage: Scenario) -> set[int]:
    return {node.status.clock_offset_seconds for node in stage.world.leader().store.view.nodes}


@story(stepping, {"seconds": 600})
async def test_no_node_has_a_clock_offset_after_a_clock_step_that_the_leader_stored_late(s: Stepping) -> None:
    with mock.patch.object(leader_clock, "PAUSE_SECONDS", 20.0):
        await s.step()
        await asyncio.sleep(30.0)

    assert offsets(s.stage) == {0}


@story(stepping, {"seconds": 600})
async def test_a_node_that_was_down_during_a_clock_step_returns_without_a_clock_offset(s: Stepping) -> None:
    stage = s.stage
    stage.world.crash("w0")
    await s.step()
    await asyncio.sleep(30.0)

    stage.world.start("w0")

    await stage.until(
        lambda: stage.world.leader().store.view.nodes.get("w0").status.state == pb.NODE_STATE_READY
    )
    assert offsets(stage) == {0}
