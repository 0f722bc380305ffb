"""How many tasks of a node hold a start permit at once, and which gets the next."""

import asyncio

import pytest

from swarmlet.agent.start_queue import StartQueue, StartRank
from tests.unit.agent.exact_time import in_exact_time


def ranks(count):
    return [StartRank(is_additional=False, is_held=False, arrival=number) for number in range(count)]


def start_all(queue, ranked, seconds=1):
    """Returns an asyncio task for each rank, whose result is the seconds that it waited for its permit."""
    loop = asyncio.get_running_loop()
    began = loop.time()

    async def start(index):
        async with queue.permit(lambda: ranked[index]):
            return await asyncio.sleep(seconds, loop.time() - began)

    return [asyncio.create_task(start(index)) for index in range(len(ranked))]


@pytest.mark.parametrize(("processors", "permits"), [(1, 4), (8, 8), (64, 12)])
@in_exact_time
async def test_the_number_of_start_permits_depends_on_the_cpu_count(processors, permits):
    waits = await asyncio.gather(*start_all(StartQueue(processors), ranks(permits + 1)))

    assert waits == [0] * permits + [1]


@in_exact_time
async def test_additional_replicas_start_last_and_held_tasks_just_before_them():
    ranked = [
        rank._replace(is_additional=rank.arrival < 4, is_held=4 <= rank.arrival < 8) for rank in ranks(12)
    ]

    assert await asyncio.gather(*start_all(StartQueue(), ranked)) == [2] * 4 + [1] * 4 + [0] * 4


@in_exact_time
async def test_a_waiting_task_gains_priority_when_its_service_loses_its_last_replica():
    ranked = [rank._replace(is_additional=True) for rank in ranks(12)]
    starts = start_all(StartQueue(), ranked)
    await asyncio.sleep(0.5)

    ranked[-1] = ranked[-1]._replace(is_additional=False)

    assert (await asyncio.gather(*starts))[-1] == 1


@in_exact_time
async def test_a_slow_start_step_loses_its_permit_and_does_not_release_it_twice():
    queue = StartQueue()
    slow = start_all(queue, ranks(3), seconds=6.5)
    await asyncio.sleep(6)

    assert await asyncio.gather(*start_all(queue, ranks(9))) == [0] * 4 + [1] * 4 + [2]
    await asyncio.gather(*slow)


@pytest.mark.parametrize("count", [4, 500])
@in_exact_time
async def test_any_number_of_hung_starts_delays_others_once_and_pacing_resumes_after_them(count):
    queue, ranked = StartQueue(), ranks(count + 1)
    hung = start_all(queue, ranked[:-1], seconds=3600)

    assert await asyncio.gather(*start_all(queue, ranked[-1:])) == [5]
    assert await asyncio.gather(*start_all(queue, ranked[-1:])) == [0]

    await asyncio.gather(*hung)
    assert await asyncio.gather(*start_all(queue, ranks(40))) == [number // 4 for number in range(40)]


@in_exact_time
async def test_cancelled_holders_and_waiters_keep_no_permit():
    starts = start_all(StartQueue(), ranks(12))
    await asyncio.sleep(0.5)

    for start in starts[:8]:
        start.cancel()

    assert await asyncio.gather(*starts[8:]) == [0.5] * 4
