"""The virtual event loop itself."""

import asyncio
import time

from tests.sim.clock import run_virtually


def test_work_for_a_thread_is_done_however_long_it_really_takes():
    def slow():
        time.sleep(0.05)
        return "done"

    assert run_virtually(lambda: asyncio.to_thread(slow)) == "done"
