"""`status` during incidents in a swarm with many services."""

import asyncio
import json
import re
from contextlib import asynccontextmanager
from datetime import datetime

import pytest

from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.story import story
from tests.simulated import Behaviour


@asynccontextmanager
async def swarm(_name, directory, services=0):
    """Three managers. Every fourth service has a pinned volume."""
    async with operating(directory, managers=3, workers=0) as operator:
        for number in range(services):
            volume = "" if number % 4 else f"--pin-volumes --mount src=data{number},dst=/data"
            await operator.run(f"service create -d --no-resolve-image --name s{number:03} {volume} ok:1")
        await asyncio.sleep(10)
        operator.service_count = services
        yield operator


def slow_down_starts(operator):
    for host in operator.world.hosts.values():
        host.engine.behaviour = lambda task: Behaviour(start_seconds=40, stop_seconds=3)


async def screens_until(operator, is_over):
    """Returns what `status` has printed every few seconds. Each output must fit on a screen."""
    screens = []
    for _ in range(200):
        screens.append((await operator.run("status")).stdout)
        assert len(screens[-1].splitlines()) <= 20, screens[-1]
        if is_over(screens[-1]):
            return screens
        await asyncio.sleep(6)
    raise AssertionError(screens[-1])


async def since(operator):
    problems = json.loads((await operator.run("status --format json")).stdout)["Problems"]
    entries = (entry for problem in problems for entry in (problem, *problem["Consequences"]))
    return next(datetime.fromisoformat(entry["Since"]) for entry in entries if entry["Kind"] == "service")


async def go_through_incidents(operator):
    world, total = operator.world, operator.service_count
    slow_down_starts(operator)

    for name in world.hosts:
        world.crash(name, power=True)
    world.heal()
    await asyncio.sleep(15)
    everything = (await operator.run("status --all")).stdout
    listed = json.loads((await operator.run("status --format json")).stdout)["Problems"]
    first, *_ = await screens_until(operator, lambda text: text.startswith("All is well"))
    assert f"{total} of {total} services are down" in first and first.count("Critical:") == 1
    assert "status --all" in first and "service logs" not in everything
    assert len(listed) == everything.count("does not run") == total

    lost = sum(task.node_id == "m2" for task in operator.running())
    world.crash("m2", power=True)
    await asyncio.sleep(8)
    first, *_ = await screens_until(operator, lambda text: f"{lost} of {total} services are down" not in text)
    assert f"{lost} of {total} services are down" in first and "Node m2 is down" in first
    world.heal()
    await screens_until(operator, lambda text: text.startswith("All is well"))

    await operator.run("node update --availability drain m1")
    screens = await screens_until(operator, lambda text: "Under way" not in text)
    assert re.search(r"Under way: the drain of m1, where \d+ services still run", screens[0])
    assert "are down" in screens[-1] and "--availability active m1" in screens[-1]


@story(swarm, services=18)
async def test_status_fits_on_a_screen_after_a_power_cycle_node_loss_and_drain(operator):
    await go_through_incidents(operator)


@pytest.mark.slow
@story(swarm, services=120)
async def test_status_fits_on_a_screen_with_120_services(operator):
    await go_through_incidents(operator)


@story(swarm, services=1)
async def test_an_outage_keeps_its_start_time_when_the_lost_node_returns(operator):
    slow_down_starts(operator)
    operator.world.crash(operator.running()[0].node_id, power=True)
    await asyncio.sleep(45)
    began = await since(operator)

    operator.world.heal()
    await asyncio.sleep(35)

    assert await since(operator) == began


@story(swarm)
async def test_status_dates_a_paused_update_from_the_time_of_its_failure(operator):
    await operator.run("service create --no-resolve-image --name web --update-monitor 60s -d ok:1")
    await asyncio.sleep(5)

    await operator.run("service update --no-resolve-image --image late:1 web")
    await asyncio.sleep(40)

    (service,) = json.loads((await operator.run("service inspect web")).stdout)
    started = datetime.fromisoformat(service["UpdateStatus"]["StartedAt"])
    assert 24 < (await since(operator) - started).total_seconds() < 35
