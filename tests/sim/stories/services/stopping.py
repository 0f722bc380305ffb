"""A simulated swarm and commands for stories about stopping tasks."""

import sys
from contextlib import asynccontextmanager

from tests.sim.harness.operators.member_operator import operating
from tests.simulated import Behaviour

CREATE = "service create --no-resolve-image --name db"
UPDATE = "service update --no-resolve-image"


@asynccontextmanager
async def swarm(_name, directory, *, case="", stop_seconds=17.0, **options):
    """Workers run the tasks, whose programs need `stop_seconds` to exit."""
    async with operating(directory, **{"workers": 2, **options}) as operator:
        operator.case, operator.directory = case, directory

        def behaviour(task):
            return Behaviour(
                stop_seconds=stop_seconds, run_seconds=1.0 if task.HasField("job_iteration") else None
            )

        for host in operator.world.hosts.values():
            host.engine.behaviour = behaviour
        for name in operator.world.manager_names:
            await operator.run(f"node update --availability pause {name}")
        try:
            yield operator
        finally:
            sys.stdout.write("\n".join(operator.story))


async def succeeds(operator, line):
    result = await operator.run(line)
    assert result.status == 0, result.stderr
    return result.stderr
