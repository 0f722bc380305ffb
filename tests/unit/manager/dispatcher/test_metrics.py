"""The leader's metrics of tasks and heartbeats."""

import asyncio
from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.manager.dispatcher.metrics import TaskMetrics
from swarmlet.store.watch import ObjectChange
from tests.builders import NOW, a_node, a_service, a_task, make_store
from tests.sim.harness.world.clock import run_virtually
from tests.unit.manager.dispatcher.fakes import FakeAgent, leading


def moved(
    service: pb.Service,
    before: pb.TaskState.ValueType,
    after: pb.TaskState.ValueType,
    *,
    seconds: float = 0,
    desired: pb.TaskState.ValueType = pb.TASK_STATE_RUNNING,
) -> ObjectChange:
    old, new = a_task(service, state=before), a_task(service, state=after, desired=desired)
    new.status.timestamp.FromDatetime(NOW + timedelta(seconds=seconds))
    if after == pb.TASK_STATE_RUNNING:
        new.running_since.FromDatetime(NOW + timedelta(seconds=seconds))
    return ObjectChange(pb.CHANGE_KIND_UPDATE, 1, old, new)


def test_task_placement_and_start_durations_are_each_recorded_once() -> None:
    metrics, web = TaskMetrics(), a_service()

    metrics.note(moved(web, pb.TASK_STATE_PENDING, pb.TASK_STATE_ASSIGNED, seconds=0.5))
    metrics.note(moved(web, pb.TASK_STATE_ASSIGNED, pb.TASK_STATE_PREPARING, seconds=1))
    metrics.note(moved(web, pb.TASK_STATE_STARTING, pb.TASK_STATE_RUNNING, seconds=2))
    metrics.note(moved(web, pb.TASK_STATE_RUNNING, pb.TASK_STATE_RUNNING, seconds=9))

    assert (metrics.placing_seconds.count, metrics.placing_seconds.sum) == (1, 0.5)
    assert (metrics.starting_seconds.count, metrics.starting_seconds.sum) == (1, 2.0)


def test_a_failure_is_counted_only_if_the_task_was_desired_to_run() -> None:
    metrics, web = TaskMetrics(), a_service()

    metrics.note(moved(web, pb.TASK_STATE_RUNNING, pb.TASK_STATE_FAILED))
    metrics.note(moved(web, pb.TASK_STATE_RUNNING, pb.TASK_STATE_FAILED, desired=pb.TASK_STATE_SHUTDOWN))

    assert metrics.failures[web.id] == 1


def test_the_metrics_of_a_removed_service_are_dropped() -> None:
    metrics, web = TaskMetrics(), a_service()
    metrics.note(moved(web, pb.TASK_STATE_RUNNING, pb.TASK_STATE_FAILED))

    metrics.note(ObjectChange(pb.CHANGE_KIND_DELETE, 2, web, None))

    assert not metrics.failures


def test_heartbeat_lateness_is_the_time_beyond_the_heartbeat_period() -> None:
    async def story() -> None:
        node = a_node()
        async with leading(make_store(node), heartbeat_seconds=5) as dispatcher:
            agent = await FakeAgent(dispatcher, node.id).connect()
            agent.stop_heartbeats()
            session, heartbeat = dispatcher.sessions.get(node.id), pb.AgentMessage(heartbeat={})
            assert session is not None
            for seconds in (1, session.period_seconds + 0.25):
                await asyncio.sleep(seconds)
                dispatcher.receive(session, heartbeat)
            await agent.close()

        assert dispatcher.heartbeat_delay_seconds.sum == pytest.approx(0.25, abs=0.01)

    run_virtually(story)
