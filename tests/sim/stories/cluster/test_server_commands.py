"""Reboots, upgrades and removals of servers stop before they harm a service."""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

from swarmlet.node.stopping import depart
from swarmlet.provision.host import Host
from tests.sim.harness.operators import lockstep
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.story import story
from tests.simulated import Behaviour

CREATE = "service create -d --no-resolve-image --name"
BOOT_SECONDS = 20.0


def orderly_reboots(world, after_restart=lambda name: None):
    """Unlike in `hosts_without_ssh`, a worker announces its shutdown with the daemon's own code."""
    boots = dict.fromkeys(world.hosts, 0)

    async def reboot(name):
        node = SimpleNamespace(agent=world.hosts[name].daemon.agent, manager=None, error="")
        with world.disturbed_for(BOOT_SECONDS):
            await world.in_process(name, lambda: depart(node, is_shutdown=True, restart_grace=timedelta(0)))
            world.crash(name, power=True)
        after_restart(name)
        world.loop.call_later(BOOT_SECONDS, world.start, name)
        await asyncio.sleep(BOOT_SECONDS)
        boots[name] += 1

    def step(host, name, *words):
        node = host.destination.host
        if name == "end_boot" and words == (f"boot-{boots[node]}",):
            lockstep.block_on(lambda: reboot(node))
        facts = {"system": "Linux", "venv": "python3"}
        return {**facts, "node": f"active,{node},simulated", "boot": f"boot-{boots[node]}"}

    return mock.patch.multiple(Host, _run=step, activate=lambda host: after_restart(host.destination.host))


@asynccontextmanager
async def swarm(_name, directory, **case):
    """The workers w0 and w1 run all tasks. Each has 8 GiB."""
    async with operating(directory, workers=2) as operator:
        operator.case = SimpleNamespace(**case)
        await operator.run("node update --availability pause m0")
        try:
            yield operator
        finally:
            sys.stdout.write("\n".join(operator.story))


async def given(operator, *lines):
    for line in lines:
        result = await operator.run(line)
        assert result.status == 0, result.stderr
        await asyncio.sleep(10)


async def create_on(operator, node, words):
    other = {"w0": "w1", "w1": "w0"}[node]
    await given(
        operator,
        f"node update --availability pause {other}",
        f"{CREATE} {words} ok:1",
        f"node update --availability active {other}",
    )


async def hostnames(operator):
    return (await operator.run("node ls --format {{.Hostname}}")).stdout.split()


@story(swarm)
async def test_a_reboot_stops_when_an_earlier_one_has_made_room_for_a_database_to_leave_its_data(operator):
    flags = "--constraint node.role==worker --mount source=data,target=/data"
    await create_on(operator, "w1", f"db --reserve-memory 5G {flags}")
    await create_on(operator, "w0", "web --reserve-memory 4G")
    await given(operator, "node update --availability active m0")

    with orderly_reboots(operator.world):
        refused = await operator.run("node reboot w0 w1")
        await given(operator, "service update -d --pin-volumes db")
        repeated = await operator.run("node reboot w0 w1")

    assert refused.status == 1 and "w1 was not rebooted" in refused.stderr
    assert (repeated.status, repeated.stdout) == (0, "w1 was rebooted.\n")
    assert operator.running()[0].node_id == "w1"


BROKEN = {
    "no image": Behaviour(prepare_seconds=3, reject="No such image"),
    "hangs": Behaviour(start_seconds=3600),
    "crashes": Behaviour(run_seconds=3, exit_code=1),
}


@story(swarm, *({"name": name} for name in BROKEN))
async def test_a_server_stays_while_its_service_does_not_run_elsewhere(operator):
    await create_on(operator, "w0", "web")
    operator.world.hosts["w1"].engine.behaviour = lambda _: BROKEN[operator.case.name]

    results = [await operator.run("node rm --uninstall --wait-timeout 1m w0") for _ in range(2)]

    assert [result.status for result in results] == [1, 1] and "w0" in await hostnames(operator)


@story(
    swarm, {"remedy": "node update --availability active w0"}, {"remedy": "node rm --uninstall --force w0"}
)
async def test_both_remedies_for_a_failed_removal_work(operator):
    await create_on(operator, "w0", "web")
    operator.world.hosts["w1"].engine.behaviour = lambda _: BROKEN["no image"]
    assert "No such image" in (await operator.run("node rm --uninstall --wait-timeout 20s w0")).stderr

    await given(operator, operator.case.remedy)

    assert bool(operator.running()) == ("w0" in await hostnames(operator))


@story(
    swarm,
    {"flags": "--update-monitor 1m"},
    {"flags": "--replicas-max-per-node 1"},
    {"flags": "--restart-condition none"},
)
async def test_a_server_is_removed_if_its_services_keep_serving(operator):
    await given(
        operator, f"{CREATE} web --replicas 2 {operator.case.flags} ok:1", f"{CREATE} broken reject:1"
    )

    await given(operator, "node rm --uninstall --wait-timeout 20s w0")

    assert "w0" not in await hostnames(operator)


ON_EDGE = "node.labels.edge==true"
PLACEMENTS = {
    "global": (f"--mode global --constraint {ON_EDGE}", []),
    "constraint added later": ("", [f"service update -d --constraint-add {ON_EDGE} web"]),
    "no room": ("--reserve-memory 5G", [f"{CREATE} api --reserve-memory 5G ok:1"]),
    "constraint from the start": (f"--constraint {ON_EDGE}", []),
}


@story(swarm, *({"name": name} for name in PLACEMENTS))
async def test_the_only_server_that_can_run_a_service_is_not_removed(operator):
    flags, later = PLACEMENTS[operator.case.name]
    await given(operator, "node update --label-add edge=true w0")
    await create_on(operator, "w0", f"web {flags}")
    await given(operator, *later)

    result = await operator.run("node rm --uninstall w0")

    assert result.status == 1 and "without w0, service web stays down" in result.stderr
    assert "w0" in [task.node_id for task in operator.running()]


@story(
    swarm,
    {"name": "crashes", "command": "reboot"},
    {"name": "crashes", "command": "upgrade"},
    {"name": "does not start", "command": "reboot"},
    {"name": "does not start", "command": "upgrade"},
)
async def test_a_rolling_restart_stops_at_the_first_node_on_which_a_service_breaks(operator):
    await given(operator, f"{CREATE} web --replicas 2 --replicas-max-per-node 1 ok:1")
    crashes = operator.case.name == "crashes"
    broken = Behaviour(run_seconds=3, exit_code=1) if crashes else Behaviour(fail_start="cannot start")

    def break_new_tasks(name):
        operator.world.hosts[name].engine.behaviour = lambda _: broken

    with orderly_reboots(operator.world, break_new_tasks):
        result = await operator.run(f"node {operator.case.command} --wait-timeout 1m w0 w1")
    operator.count_from_now()
    await asyncio.sleep(20)

    assert (result.status, operator.fewest) == (1, 1), result.stdout + result.stderr
