"""Docker's client does not report success before our commands would, and ends where they do."""

import shutil
from contextlib import asynccontextmanager

import pytest

from tests import docker_client
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import images, run
from tests.sim.stories.services.docker_cli import docker
from tests.simulated_sockets import SimulatedSockets, simulate_sockets

pytestmark = pytest.mark.skipif(not shutil.which(docker_client.program()), reason="needs Docker's client")

CREATE = "service create --no-resolve-image --update-monitor 500ms --name web"
UPDATE = "service update --no-resolve-image"


@asynccontextmanager
async def with_sockets(name, directory, **case):
    """Like `on_workers`. Tasks listen on port 80: "ok:slow" after 20 s, and "ok:loopback" on loopback."""
    sockets = {}

    def sockets_of(task):
        if task.id not in sockets:
            made = sockets[task.id] = SimulatedSockets()
            image = task.spec.container_spec.image
            ports = made.loopback_ports if image == "ok:loopback" else made.ports
            operator.world.loop.call_later(20 if image == "ok:slow" else 0, ports.add, 80)
        return sockets[task.id]

    with pytest.MonkeyPatch.context() as patch:
        simulate_sockets(patch, sockets_of)
        async with on_workers(name, directory, **case) as operator:
            yield operator


async def converge(operator, line):
    status, output = await docker(operator, line)
    assert status == 0, output
    assert "Detected task failure" not in output


@story(with_sockets)
async def test_a_single_replica_that_never_gets_ready_fails_the_update(operator):
    await run(operator, f"{CREATE} -p 8000:80 --update-order start-first ok:1")

    status, output = await docker(operator, f"{UPDATE} --image ok:loopback web")

    assert status == 1 and "paused" in output, output


@story(with_sockets)
async def test_the_update_of_a_slow_starter_is_complete_when_the_client_ends(operator):
    await run(operator, f"{CREATE} -p 8000:80 ok:1")

    await converge(operator, f"{UPDATE} --image ok:slow web")

    assert operator.is_at_rest()


@story(on_workers)
async def test_a_global_service_is_waited_for_on_all_nodes_that_its_update_reaches(operator):
    await run(operator, f"{CREATE} --mode global --update-delay 40s ok:1")
    await run(operator, "node update --availability pause w2")

    await converge(operator, f"{UPDATE} --image ok:2 web")

    assert images(operator, "web") == ["ok:1", "ok:2", "ok:2"]


@story(on_workers, {"mode": "replicated"}, {"mode": "global"})
async def test_a_constraint_that_replaces_no_task_converges(operator):
    await run(operator, f"{CREATE} --mode {operator.case['mode']} ok:1")
    await run(operator, "node update --availability drain --detach=false w2")

    await converge(operator, f"{UPDATE} --constraint-add node.role==worker web")
