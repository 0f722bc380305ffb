"""A Compose project on nodes of different sizes, and with a migration whose node falls silent."""

import asyncio
import random

import pytest
import yaml

from tests.sim.harness.checks.ledger import DatabaseEngine
from tests.sim.harness.operators.project_operator import ProjectOperator
from tests.sim.harness.world.clock import run_virtually
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.sim.harness.world.engine import WORK

DB = {"image": "ok:1", "volumes": ["data:/d"], "deploy": {"resources": {"reservations": {"memory": "4G"}}}}


class ImageEngine(DatabaseEngine):
    def _behaviour_of(self, task):
        return self._behaviour_of_image(task)


def play(story, directory):
    async def main():
        world = ClusterWorld(0, managers=1, workers=2, new_engine=ImageEngine)
        world.hosts["m0"].engine.memory_bytes = 2 << 30
        operator = ProjectOperator(world, directory, random.Random(0))
        try:
            await world.form()
            await story(operator)
            assert not world.invariants.violations
        finally:
            operator.close()

    run_virtually(main)


async def up(operator, directory, services):
    content = {"services": services, "volumes": {"data": {}, "uploads": {}}}
    (directory / "compose.yaml").write_text(yaml.safe_dump(content))
    project = ("compose", "--project-directory", str(directory), "-p", "shop")
    result = await operator._run(*project, "up", "--pull=never", "--wait-timeout", "60s")
    assert result.status == 0, result.stderr


@pytest.mark.parametrize("shared", [["data:/d:ro"], ["data:/d:ro", "uploads:/u:ro"]])
def test_volumes_are_claimed_on_a_node_that_can_run_their_services(tmp_path, shared):
    services = {
        "backup": {"image": "ok:1", "volumes": shared},
        "db": {**DB, "depends_on": {"backup": {"condition": "service_healthy"}}},
        "web": {"image": "ok:1", "volumes": ["uploads:/u"]},
    }

    async def story(operator):
        # Of the large nodes one is left, and it has more tasks than the small one.
        await operator._run("node", "update", "--availability", "drain", "w0")
        busy = "service create --no-resolve-image --name busy --constraint node.id==w1 ok:1"
        await operator._run(*busy.split())
        await up(operator, tmp_path, services)

    play(story, tmp_path)


def test_a_short_partition_starts_no_second_migration(tmp_path):
    services = {
        "migrate": {"image": f"{WORK}:1", "restart": "on-failure"},
        "web": {"image": "ok:1", "depends_on": {"migrate": {"condition": "service_completed_successfully"}}},
    }

    async def story(operator):
        world = operator.world
        await operator._run("node", "update", "--availability", "pause", "m0")

        async def gap():
            await world.until(lambda: bool(world.invariants.starts), 20)
            (name,) = (host.name for host in world.hosts.values() if host.engine.starts)
            world.cut_off(name, ["m0"])
            await asyncio.sleep(6)
            world.heal()

        await asyncio.gather(up(operator, tmp_path, services), gap())
        engines = [host.engine for host in world.hosts.values()]
        started = [engine.known[task_id].service_name for engine in engines for task_id in engine.starts]
        assert started.count("shop_migrate") == 1

    play(story, tmp_path)
