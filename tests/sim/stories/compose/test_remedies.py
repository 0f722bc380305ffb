"""The remedies of `status` for a refused login and a full network work when they are followed."""

import asyncio
import re
from unittest import mock

from swarmlet.runtime.docker.images.pulls import _pull_error
from tests.sim.harness.story import story
from tests.sim.stories.compose.overlays import UP, compose, containers, run, swarm
from tests.simulated import Behaviour


async def later_status(operator):
    await asyncio.sleep(120)
    return " ".join((await operator.run("status")).stdout.split())


def private_registry(task):
    container = task.spec.container_spec
    if container.image == "ok:1" or container.pull_auth == b"renewed":
        return Behaviour()
    return Behaviour(reject=str(_pull_error(container.image, b"expired", "unauthorized")))


@story(swarm, {"first": "ok:2"}, {"first": "ok:1"})
async def test_the_command_advised_for_a_refused_registry_login_starts_the_tasks(operator):
    for host in operator.world.hosts.values():
        host.engine.behaviour = private_registry
    await run(operator, f"service create -d --no-resolve-image --name web {operator.case['first']}")
    await asyncio.sleep(30)
    await run(operator, "service update -d --no-resolve-image --image ok:2 web")

    (command,) = re.findall(r'"swarmlet (service update [^"]*)"', await later_status(operator))
    with mock.patch("swarmlet.cli.commands.service.change.registry_auth", return_value=b"renewed"):
        await run(operator, command)

    assert [task.spec.container_spec.image for task in containers(operator)] == ["ok:2"]


@story(swarm, {"count": 4}, {"count": 7})
async def test_the_advice_for_a_full_network_starts_all_services(operator):
    network = {"ipam": {"config": [{"subnet": "10.9.0.0/29"}]}}
    services = {f"s{number}": {"image": "ok:1"} for number in range(operator.case["count"])}
    content = {"services": services, "networks": {"default": network}}
    await operator.run(f"{compose(operator, 'shop', content)} {UP} --wait-timeout=30s")

    status = await later_status(operator)
    assert "a node" not in status
    subnet = re.search(r'another "name" and an "ipam" subnet such as (\S+),', status)[1]
    network |= {"name": "larger", "ipam": {"config": [{"subnet": subnet}]}}
    await run(operator, f"{compose(operator, 'shop', content)} {UP}", "status")

    assert len(containers(operator)) == len(services)
