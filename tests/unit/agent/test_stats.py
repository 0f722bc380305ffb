"""What a scrape gets from a slow runtime."""

import asyncio
from unittest.mock import Mock

from swarmlet.agent.stats import usages
from swarmlet.runtime.base import Usage
from tests.sim.harness.world.clock import run_virtually

USAGE = Usage(1.5, 100, 200, 1)


def test_stats_are_reported_for_the_tasks_measured_before_the_timeout():
    def machine(seconds):
        return Mock(controller=Mock(usage=lambda: asyncio.sleep(seconds, USAGE)))

    slow, quick = machine(3600), machine(1)

    assert run_virtually(lambda: usages(Mock(machines=lambda: [slow, quick]))) == [(quick.task, USAGE)]
