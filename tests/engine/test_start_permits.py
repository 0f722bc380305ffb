"""Which steps of a task's start hold a permit of the node's start queue."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from swarmlet.api import pb
from swarmlet.runtime.base import TaskFailed
from swarmlet.runtime.docker.config import TASK_ID_LABEL
from tests.engine.daemons import client, daemon, make_task
from tests.unit.runtime.builders import RESOURCES, no_progress

__all__ = ["client", "daemon"]

pytestmark = [pytest.mark.engine, pytest.mark.root]


class Permits:
    """Records the state of the task's container at the beginning and the end of each permit."""

    def __init__(self, runtime, client, task):
        self.client, self.task = client, task
        self.is_free, self.is_awaited, self.steps = asyncio.Event(), asyncio.Event(), asyncio.Queue()
        self.is_free.set()
        self.controller = runtime.controller(task, replace(RESOURCES, start_permit=self.permit), no_progress)

    async def state(self):
        filters = {"label": f"{TASK_ID_LABEL}={self.task.id}"}
        found = await asyncio.to_thread(self.client.containers, all=True, filters=filters)
        return found[0]["State"] if found else ""

    @asynccontextmanager
    async def permit(self):
        if not self.is_free.is_set():
            self.is_awaited.set()
        await self.is_free.wait()
        before = await self.state()
        yield
        self.steps.put_nowait((before, await self.state()))


async def test_engine_calls_hold_a_start_permit_but_the_wait_for_health_does_not(daemon, client):
    check = pb.HealthConfig(test=["CMD", "false"], start_period_ns=600 * 10**9)
    permits = Permits(daemon(), client, make_task("sleep", "600", healthcheck=check))

    await permits.controller.prepare()
    starting = asyncio.create_task(permits.controller.start())

    steps = [await permits.steps.get() for _ in range(3)]
    assert steps == [("", ""), ("", "created"), ("created", "running")]
    assert not starting.done()
    await permits.controller.terminate()
    with pytest.raises(TaskFailed):
        await starting


async def test_a_stop_needs_no_permit_and_the_waiting_task_never_starts(daemon, client):
    permits = Permits(daemon(), client, make_task("sleep", "600"))
    await permits.controller.prepare()
    permits.is_free.clear()
    starting = asyncio.create_task(permits.controller.start())
    await permits.is_awaited.wait()
    assert permits.controller.wait_reason() == "waits for other tasks of its node to start"

    await permits.controller.shutdown()
    permits.is_free.set()

    with pytest.raises(TaskFailed, match="stopped before it was started"):
        await starting
    assert await permits.state() == "created"
