"""The virtual event loop itself."""

import asyncio
import threading

from tests.sim.harness.world.clock import run_virtually


def test_to_thread_runs_in_the_calling_thread_on_the_virtual_loop():
    assert run_virtually(lambda: asyncio.to_thread(threading.get_ident)) == threading.get_ident()
