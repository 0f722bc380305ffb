"""A node follows its host's name, and the services that name the old one keep running."""

import asyncio
from contextlib import asynccontextmanager
from unittest import mock

from swarmlet.api.taskstate import is_running
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.story import story

CREATE = "service create --no-resolve-image"


@asynccontextmanager
async def swarm(_name, directory):
    async with operating(directory, workers=2) as operator:
        await operator.run(f"{CREATE} --name on --constraint node.hostname==W0 ok:1")
        await operator.run(f"{CREATE} --name off --mode global --constraint node.hostname!=w0 ok:1")
        yield operator


def running(operator):
    return {task.id: (task.service_name, task.node_id) for task in operator._view.tasks if is_running(task)}


async def rename(operator, host, name):
    operator.world.hosts[host].engine.hostname = name
    await asyncio.sleep(60)
    assert operator._view.hostname(host) == name


@story(swarm)
async def test_constraints_match_a_renamed_node_until_another_node_takes_its_name(operator):
    data = "--pin-volumes --mount source=data,target=/data"
    await operator.run(f"{CREATE} --name db --constraint node.id==w0 {data} ok:1")
    before = running(operator)

    await rename(operator, "w0", "interim")
    await rename(operator, "w0", "db1")

    assert running(operator) == before
    assert operator._view.nodes.get("w0").former_hostnames == ["w0"]
    assert [claim.spec.hostname for claim in operator._view.volume_claims] == ["db1"]
    await rename(operator, "w1", "w0")
    assert {("on", "w1"), ("off", "w0")} <= set(running(operator).values())


@story(swarm)
async def test_a_hostname_change_during_a_daemon_restart_stops_no_task(operator):
    before = running(operator)

    operator.world.crash("w0")
    operator.world.loop.call_later(0.5, operator.world.start, "w0")
    await rename(operator, "w0", "db1")

    assert running(operator) == before


@story(swarm)
async def test_templates_of_new_tasks_get_the_new_hostname(operator):
    engine = operator.world.hosts["w0"].engine
    await rename(operator, "w0", "db1")

    with mock.patch.object(engine, "controller", wraps=engine.controller) as controller:
        await operator.run("service update --force on")

    assert controller.call_args.args[1].node_hostname == "db1"
