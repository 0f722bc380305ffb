"""A node's resource usage over the last hour, and its sum over all nodes."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from swarmlet.agent.usage_history import UsageHistory
from swarmlet.api import pb
from swarmlet.api.defaults import USAGE_POINTS
from swarmlet.control.streams import usage_history
from swarmlet.https.agent.routers import Routers
from swarmlet.runtime.base import Usage
from swarmlet.util.task_set import cancel
from tests.builders import a_cluster, a_node, a_service, a_task
from tests.sim.harness.world.clock import run_virtually
from tests.unit.control.fakes import make_fixture


def a_machine(task_id: str, service_id: str, cpus: float, used_before: float = 0):
    """A task that uses so many processors from now on, and 100 bytes."""
    clock = asyncio.get_running_loop().time
    started = clock()

    async def usage() -> Usage:
        return Usage(
            cpu_seconds=used_before + cpus * (clock() - started),
            memory_bytes=100,
            memory_limit_bytes=0,
            pids=1,
        )

    return SimpleNamespace(
        task=pb.Task(id=task_id, service_id=service_id),
        status=pb.TaskStatus(state=pb.TASK_STATE_RUNNING),
        controller=SimpleNamespace(usage=usage),
    )


def test_usage_neither_dips_for_a_replaced_task_nor_spikes_for_an_adopted_one() -> None:
    async def hours():
        machines = [a_machine("old", "web", 0.5, used_before=9999), a_machine("other", "db", 1)]
        history = UsageHistory(SimpleNamespace(machines=lambda: machines, hooks=Routers()))
        running = asyncio.create_task(history.run())
        await asyncio.sleep(600.001)
        machines[0] = a_machine("new", "web", 0.5)
        await asyncio.sleep(610)
        early = history.series("web")
        await asyncio.sleep(3 * 3600)
        await cancel(running)
        return early, history.series(""), len(history._samples)

    early, late, samples = run_virtually(hours)

    assert all(map(math.isnan, early.cpu_percent[:80]))
    assert list(early.cpu_percent[80:]) == pytest.approx([0] + [50] * 40, abs=0.1)
    assert list(late.cpu_percent) == pytest.approx([150] * USAGE_POINTS)
    assert list(late.memory_bytes) == [200] * USAGE_POINTS
    assert samples <= USAGE_POINTS + 1


async def test_usage_is_summed_over_nodes_and_large_swarms_query_only_nodes_with_tasks(monkeypatch) -> None:
    web = a_service("web")
    nodes = [a_node(name, id=name) for name in ("one", "two", "away", "idle")]
    tasks = [a_task(web, slot, node_id=node.id) for slot, node in enumerate(nodes[:3], start=1)]
    fixture = make_fixture(a_cluster(), web, *nodes, *tasks)
    for name, values in (("one", [math.nan, 1, 2]), ("two", [math.nan, math.nan, 3]), ("idle", [])):
        fixture.agents.answers[name] = [pb.AgentAnswer(usage_history=pb.UsageSeries(cpu_percent=values))]
    monkeypatch.setattr(usage_history, "ALL_NODES_MAX", 3)

    (response,) = [r async for r in fixture.control.usage_history(pb.UsageHistoryRequest(service="web"))]

    assert math.isnan(response.series.cpu_percent[0]) and response.series.cpu_percent[1:3] == [1, 5]
    assert response.missing_nodes == 1
    assert sorted(node_id for node_id, _ in fixture.agents.asked) == ["away", "one", "two"]
