"""A paced drain always ends, and `node update --detach=false` follows it."""

import asyncio
import os
import random
from contextlib import asynccontextmanager
from unittest import mock

import yaml

from swarmlet.api import pb
from swarmlet.api.taskstate import is_occupying, is_running
from swarmlet.manager.orchestrator import drain
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.story import story
from tests.simulated import Behaviour

DRAIN = "node update --availability drain --detach=false w0"
SEEDS = range(int(os.environ.get("DRAIN_SEEDS", "1")))
"""Set DRAIN_SEEDS to search further."""


def app(image="ok:1", **deploy):
    return {"image": image, "deploy": deploy}


class Swarm:
    def __init__(self, operator, directory, seed):
        self.world, self.run = operator.world, operator.run
        self.view = operator.world.invariants.truth.view
        self.rng = random.Random(seed)
        self._file = directory / "stack.yaml"

    async def fill(self, *hosts, **services):
        """Deploys the services with all their replicas on these hosts."""
        others = [host for host in self.world.hosts if host not in hosts]
        for host in others:
            await self.run(f"node update --availability pause {host}")
        self._file.write_text(yaml.safe_dump({"services": services, "volumes": {"data": {}}}))
        result = await self.run(f"compose -p s -f {self._file} up")
        assert result.status == 0, result.stderr
        for host in others:
            await self.run(f"node update --availability active {host}")

    def on(self, host):
        return list(filter(is_occupying, self.view.tasks.find("node", host)))

    def replicas(self):
        return sorted(task.name for task in self.view.tasks if task.slot and is_running(task))

    def check_globals_stop_last(self, change):
        task = change.current
        if (
            isinstance(task, pb.Task)
            and not task.slot
            and task.HasField("drain")
            and any(other.slot for other in self.on(task.node_id))
        ):
            self.world.invariants.violation(f"{task.name} leaves before the replicas of its node")
        return False

    async def activate(self, host):
        """Works while a command runs."""

        def change(transaction):
            with transaction.edit(transaction.get(pb.Node, host)) as node:
                node.spec.availability = pb.NODE_AVAILABILITY_ACTIVE

        leader = self.world.leader()
        await self.world.in_process(leader.address, lambda: leader.store.update(change))


@asynccontextmanager
async def swarm(name, directory, seed=0, managers=1, workers=1):
    async with operating(directory, seed, managers=managers, workers=workers) as operator:
        yield Swarm(operator, directory, seed)
        assert operator.world.invariants.violations == []


@story(swarm, *({"seed": seed} for seed in SEEDS), managers=3, workers=2)
async def test_two_drains_end_despite_budgets_dependencies_and_a_lost_leader(swarm):
    rng, world = swarm.rng, swarm.world
    services = {}
    for number in range(10):
        image, order = rng.choice(["ok:1", "slow:1", "slowstop:1"]), rng.choice(["stop-first", "start-first"])
        needs = rng.sample(sorted(services), min(number, rng.choice([0, 0, 1, 2])))
        services[f"app{number}"] = {
            **app(image, replicas=rng.randint(1, 3), update_config={"order": order, "monitor": "2s"}),
            "hostname": rng.choice(["", "app{{.Task.Slot}}"]),
            "depends_on": {name: {"condition": "service_healthy"} for name in needs},
            "x-swarmlet": rng.choice(
                [{}, {"max_unavailable": 1}, {"max_unavailable": 1, "max_unavailable_group": "g"}]
            ),
        }
    await swarm.fill("w0", "w1", logs=app(mode="global"), **services)
    assert any(service.dependencies.needs for service in swarm.view.services)
    replicas, leader = swarm.replicas(), world.leader().address

    with world.invariants.truth.watching(swarm.check_globals_stop_last):
        for host in ("w0", "w1"):
            await swarm.run(f"node update --availability drain {host}")
            await asyncio.sleep(rng.uniform(0, 4))
        assert swarm.on("w0") or swarm.on("w1")
        world.crash(leader, power=rng.random() < 0.5)
        await asyncio.sleep(rng.uniform(1, 10))
        world.start(leader)

        assert await world.until(lambda: not swarm.on("w0") and not swarm.on("w1"), 240)
        assert await world.until(lambda: swarm.replicas() == replicas, 30)


@story(swarm)
async def test_drain_names_what_stays_down_and_returns_when_the_rest_runs_elsewhere(swarm):
    here = {"constraints": ["node.hostname==w0"]}
    await swarm.fill(
        "w0",
        db={**app(), "volumes": ["data:/data"]},
        tied=app(placement=here),
        once=app(restart_policy={"condition": "none"}),
        probe=app(mode="global", placement=here),
        logs=app(mode="global"),
        web=app(replicas=2),
        worker=app("slowstop:1"),
    )
    assert await swarm.world.until(lambda: any(map(is_running, swarm.on("m0"))), 30)

    result = await swarm.run(DRAIN)

    assert (result.status, result.stdout) == (0, "w0\n")
    assert not swarm.on("w0") and swarm.replicas() == ["s_web.1", "s_web.2", "s_worker.1"]
    lines = result.stderr.splitlines()
    assert [line.split()[2] for line in lines[:4]] == ["s_db", "s_once", "s_probe", "s_tied"]
    assert result.stderr.count("WARNING") == 4 and "w0: 3 tasks left: s_logs, s_probe, s_worker" in lines
    assert lines[-1] == "w0 is drained, and can be switched off."
    again = await swarm.run(DRAIN)
    assert again.status == 0 and "s_db stays down" in again.stderr
    assert "s_db stays down" in (await swarm.run("node update --availability drain w0")).stderr


@story(swarm)
async def test_drain_fails_if_a_replacement_task_cannot_start(swarm):
    await swarm.fill("w0", web=app())
    swarm.world.hosts["m0"].engine.behaviour = lambda _: Behaviour(reject="no such image")

    result = await swarm.run(DRAIN)

    assert result.status == 1 and "s_web.1 has not started elsewhere: no such image" in result.stderr


@story(swarm)
async def test_drain_fails_if_the_node_dies(swarm):
    await swarm.fill("w0", web=app("slowstop:1"))
    swarm.world.loop.call_later(2, swarm.world.crash, "w0")

    result = await swarm.run(DRAIN)

    assert result.status == 1 and "w0 is Down" in result.stderr


@story(swarm)
async def test_drain_reports_a_wait_for_a_budget_and_fails_if_it_is_cancelled(swarm):
    await swarm.fill("w0", web={**app(), "x-swarmlet": {"max_unavailable": 0}})
    command = asyncio.create_task(swarm.run(DRAIN))
    await asyncio.sleep(5)

    await swarm.activate("w0")

    result = await command
    assert result.status == 1 and "the drain of w0 was cancelled" in result.stderr
    assert "waiting: s_web.1 keeps running" in result.stderr


@story(swarm)
async def test_detach_false_requires_a_drain_and_warns_of_a_lost_quorum(swarm):
    refused = await swarm.run("node update --availability pause --detach=false m0")
    assert refused.status == 1 and "use it with --availability drain" in refused.stderr

    assert "the managers have no majority" in (await swarm.run(DRAIN.replace("w0", "m0"))).stderr


@story(swarm, workers=2)
async def test_nodes_with_eight_cpus_drain_in_half_the_time_needed_at_two_parallel_moves(swarm):
    for name in ("w0", "w1"):
        swarm.world.hosts[name].engine.cpus = 8
        swarm.world.crash(name, power=False)
        swarm.world.start(name)
    await asyncio.sleep(10)
    await swarm.fill("w0", **{f"app{number}": app(replicas=2) for number in range(22)})
    clock, seconds = asyncio.get_running_loop().time, []

    for moves_max, source, target in ((2, "w0", "w1"), (drain.MOVES_MAX, "w1", "w0")):
        await swarm.run("node update --availability pause m0")
        await swarm.run(f"node update --availability active {target}")
        assert len(swarm.on(source)) == 44
        with mock.patch.object(drain, "MOVES_MAX", moves_max):
            began = clock()
            await swarm.run(f"node update --availability drain --detach=false {source}")
            seconds.append(clock() - began)

    assert seconds[1] <= seconds[0] / 2, seconds
