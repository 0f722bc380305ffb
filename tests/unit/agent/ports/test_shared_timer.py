"""The timer that the polls of idle tasks share."""

import asyncio

from swarmlet.agent.ports import shared_timer
from tests.sim.harness.world.clock import run_virtually


def test_a_failing_or_cancelled_poll_does_not_end_the_others():
    async def main():
        due = asyncio.get_running_loop().time() + 10
        conditions = (lambda _: 1 / 0, lambda _: False, lambda now: now > due)
        failing, cancelled, late = (asyncio.create_task(shared_timer.poll_until(c, 1.5)) for c in conditions)
        await asyncio.sleep(5)
        cancelled.cancel()

        assert isinstance(failing.exception(), ZeroDivisionError) and not late.done()
        await asyncio.wait_for(late, 6.6)
        assert (asyncio.get_running_loop(), 1.5) not in shared_timer._timers

    run_virtually(main)
