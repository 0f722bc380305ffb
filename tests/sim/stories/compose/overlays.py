"""A simulated swarm whose nodes have overlay networks, and commands for its projects."""

from contextlib import asynccontextmanager
from unittest import mock

import yaml

from swarmlet.api import networks
from tests.sim.harness.operators.member_operator import MemberEngine, on_workers

UP = "up --pull=never"


@asynccontextmanager
async def swarm(name, directory, **case):
    describe = MemberEngine.describe

    async def with_overlays(engine):
        description = await describe(engine)
        description.engine.runtime = networks.ATTACHED_RUNTIME
        return description

    with mock.patch.object(MemberEngine, "describe", with_overlays):
        async with on_workers(name, directory, **case) as operator:
            operator.directory = directory
            yield operator


async def run(operator, *lines):
    for line in lines:
        result = await operator.run(line)
        assert result.status == 0, result.stderr


def compose(operator, project, content):
    """Writes the file, and returns the beginning of a command for it."""
    (operator.directory / "compose.yaml").write_text(yaml.safe_dump(content))
    return f"compose --project-directory {operator.directory} -p {project}"


def containers(operator, service=""):
    """Returns the tasks that the engines really run."""
    engines = [host.engine for host in operator.world.hosts.values()]
    tasks = [engine.known[task_id] for engine in engines for task_id in engine.running_task_ids()]
    return [task for task in tasks if service in ("", task.service_name)]
