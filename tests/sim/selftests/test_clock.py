"""The virtual event loop itself."""

import asyncio
import threading

from tests.sim.harness.world.clock import run_virtually


def test_work_for_a_thread_gets_none_since_the_clock_would_not_wait_for_it():
    assert run_virtually(lambda: asyncio.to_thread(threading.get_ident)) == threading.get_ident()
