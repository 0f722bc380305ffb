"""The supervisor of the leader's background jobs."""

import asyncio
from itertools import pairwise

import pytest

from swarmlet.api.errors import Unavailable
from swarmlet.manager.supervisor import STABLE_SECONDS, supervise
from swarmlet.util.task_set import cancel
from tests.sim.harness.world.clock import run_virtually


def starts_of(seconds, **jobs):
    """Supervises the jobs for a while, and returns the times at which each was started."""
    starts = {name: [] for name in jobs}

    def recorded(name):
        starts[name].append(asyncio.get_running_loop().time())
        return jobs[name]()

    async def scenario():
        supervisor = asyncio.create_task(supervise({name: lambda n=name: recorded(n) for name in jobs}))
        await asyncio.sleep(seconds)
        await cancel(supervisor)

    run_virtually(scenario)
    return starts


def gaps(times):
    return [round(later - earlier, 1) for earlier, later in pairwise(times)]


@pytest.mark.integration
@pytest.mark.parametrize("error", [KeyError("a defect"), Unavailable("no majority")])
def test_a_job_that_fails_is_restarted_alone_with_backoff(error):
    async def fail():
        raise error

    async def broken():
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())

    starts = starts_of(30, broken=broken, sound=asyncio.Event().wait)

    assert gaps(starts["broken"]) == [0.5, 1, 2, 4, 8, 10]
    assert len(starts["sound"]) == 1


def test_a_job_that_fails_seldom_is_restarted_after_the_shortest_delay():
    async def seldom():
        await asyncio.sleep(STABLE_SECONDS + 1)
        raise KeyError

    assert gaps(starts_of(200, seldom=seldom)["seldom"]) == [STABLE_SECONDS + 1.5] * 3


def test_a_job_whose_clean_up_fails_still_ends_with_the_leadership():
    async def untidy():
        try:
            await asyncio.Event().wait()
        finally:
            raise KeyError

    assert len(starts_of(5, untidy=untidy)["untidy"]) == 1
