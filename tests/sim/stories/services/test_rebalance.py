"""`service rebalance` with small services: what it moves, what it says, and that all keep running."""

import asyncio
import re
import sys
from collections import Counter

import pytest

from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.runs.search import without_collection
from tests.sim.harness.world.clock import run_virtually
from tests.simulated import Behaviour

SERVICES = {
    **dict.fromkeys("abcdef", "--update-order start-first"),
    "db": "--pin-volumes --mount source=data,target=/data",
    "web": "--replicas 4",
}
TASKS = 11


@pytest.fixture
def run_scenario(tmp_path):
    """Runs a story in which w0 has all tasks, and w1 has just become active."""

    def run(story, *, managers=1):
        async def main():
            async with operating(tmp_path, managers=managers, workers=2) as operator:
                for name in (*operator.world.manager_names, "w1"):
                    await operator.run(f"node update --availability pause {name}")
                for name, flags in SERVICES.items():
                    await operator.run(f"service create -d --no-resolve-image --name {name} {flags} ok:1")
                await operator.until_at_rest()
                await operator.run("node update --availability active w1")
                operator.count_from_now()
                try:
                    await story(operator)
                    assert operator.world.invariants.violations == []
                finally:
                    sys.stdout.write("\n".join(operator.story))

        with without_collection():
            run_virtually(main)

    return run


def on_w1(operator):
    return Counter(task.service_name for task in operator.running() if task.node_id == "w1")


def assert_is_even(operator, said):
    assert on_w1(operator).total() == 5 and on_w1(operator)["web"] == 2 and not on_w1(operator)["db"]
    moved = re.findall(r"(\w+)\.\d has moved from w0 to w1", said)
    assert Counter(moved) == on_w1(operator) and "Moved 5 tasks." in said
    assert operator.fewest == TASKS


def test_a_rebalance_evens_out_the_nodes_without_downtime_and_is_idempotent(run_scenario):
    async def story(operator):
        result = await operator.run("service rebalance")

        assert result.status == 0 and sorted(result.stdout.split()) == sorted(SERVICES)
        assert_is_even(operator, result.stderr)
        assert "Moved 0 tasks. No other move" in (await operator.run("service rebalance")).stderr

    run_scenario(story)


def test_a_new_leader_continues_a_rebalance(run_scenario):
    async def story(operator):
        await operator.run("service rebalance --detach")
        assert await operator.world.until(lambda: on_w1(operator), 30.0, poll_seconds=0.05)

        operator.world.crash(operator.world.leader().address)
        await asyncio.sleep(30.0)

        assert on_w1(operator).total() == 5 and on_w1(operator)["web"] == 2
        assert operator.fewest == TASKS

    run_scenario(story, managers=3)


def test_a_rebalance_reports_pinned_services_and_those_with_a_running_update(run_scenario):
    async def story(operator):
        await operator.run("service update -d --image ok:2 --update-delay 1h web")

        result = await operator.run("service rebalance db web")

        assert result.status == 0 and "db stays on w0: its data is there." in result.stderr
        assert "web waits until its update has ended" in result.stderr

    run_scenario(story)


def test_a_task_that_fails_on_its_new_node_is_not_moved_and_the_rebalance_fails(run_scenario):
    async def story(operator):
        broken = Behaviour(reject="no such image")
        operator.world.hosts["w1"].engine._behaviour_of_image = lambda _: broken

        result = await operator.run("service rebalance a")
        await asyncio.sleep(30.0)

        assert result.status == 1 and "a.1 could not be moved to w1, and stays on w0" in result.stderr
        assert "no such image" in result.stderr
        assert len(operator.world.invariants.truth.view.tasks) == TASKS + 1 and operator.fewest == TASKS

    run_scenario(story)
