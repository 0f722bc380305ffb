"""The agent resends task statuses until a manager confirms them."""

import asyncio

from swarmlet.agent.reporter import UPDATES_MAX, Reporter
from swarmlet.api import pb
from tests.sim.harness.world.clock import run_virtually

RUNNING = pb.TaskStatus(state=pb.TASK_STATE_RUNNING)


async def test_unconfirmed_statuses_are_resent_in_the_next_session() -> None:
    reporter = Reporter()
    reporter.report("task", RUNNING)
    await reporter.next()

    reporter.restart()

    assert (await reporter.next()).updates[0].task_id == "task"


async def test_a_status_that_is_reported_again_before_its_confirmation_is_not_resent() -> None:
    reporter = Reporter()
    reporter.report("task", RUNNING)
    sequence = (await reporter.next()).sequence

    reporter.report("task", RUNNING)
    reporter.confirmed(sequence)
    reporter.report("other", RUNNING)
    report = await asyncio.wait_for(reporter.next(), 10)

    assert [update.task_id for update in report.updates] == ["other"]


def test_tasks_that_start_within_a_millisecond_are_reported_together_up_to_a_limit() -> None:
    async def story() -> list[int]:
        reporter, loop = Reporter(), asyncio.get_running_loop()
        reporter.report("first", RUNNING)
        for number in range(UPDATES_MAX):
            loop.call_later(0.001, reporter.report, str(number), RUNNING)
        return [len((await reporter.next()).updates) for _ in range(2)]

    assert run_virtually(story) == [UPDATES_MAX, 1]
