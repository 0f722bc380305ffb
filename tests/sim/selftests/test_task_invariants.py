"""Each check of a promise about tasks finds a product that breaks the promise."""

import asyncio

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator import context, rollout, services, stand_ins
from swarmlet.manager.scheduler import predecessors, scheduler
from swarmlet.placement.filters import FILTERS, Pipeline
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.world.clock import run_virtually
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.sim.harness.world.engine import LONG_JOB
from tests.sim.harness.world.users import a_spec
from tests.sim.harness.world.volumes import VolumeEngine

ON_WORKERS = ["node.role==worker"]


def violations(spec, act=None):
    async def play():
        world = ClusterWorld(0, managers=1, workers=2, new_engine=VolumeEngine)
        try:
            stage = Scenario(world)
            await stage.begin()
            service_id = await stage.begin_service(spec)
            await asyncio.sleep(3)
            if act is not None:
                await act(stage, service_id)
                await asyncio.sleep(5)
        finally:
            world.close()
        return "\n".join(world.invariants.violations)

    return run_virtually(play)


async def update(stage, service_id):
    await stage.update(service_id, image="ok:2")


async def cut_off(stage, service_id):
    stage.world.cut_off(stage.running(service_id)[0].node_id, ["m0"])


@pytest.mark.parametrize(
    ("reason", "settings", "found"),
    [
        ("constraints", {"constraints": ON_WORKERS}, "which is not fit for it"),
        ("max_replicas", {"max_replicas": 1}, "more replicas than its limit"),
        ("resources", {"cpus": 3}, "lacks processors"),
        ("resources", {"memory_gib": 5}, "lacks memory"),
        ("host_port", {"host_port": 8000}, "lacks host ports"),
    ],
)
def test_the_checker_detects_a_disabled_scheduler_filter(monkeypatch, reason, settings, found):
    others = [each for each in FILTERS if each.reason != reason]
    monkeypatch.setattr(Pipeline.__init__, "__defaults__", (others,))
    monkeypatch.setattr(scheduler, "FILTERS", others)

    assert found in violations(a_spec("web", 4, **settings))


@pytest.mark.parametrize(
    ("start_first", "used", "found"),
    [
        (False, {"parallelism": 2}, "more slots at once"),
        (True, {"parallelism": 2, "order": pb.UPDATE_ORDER_START_FIRST}, "more slots at once"),
        (True, {"parallelism": 1}, "despite start-first"),
        (False, {"parallelism": 1, "order": pb.UPDATE_ORDER_START_FIRST}, "slot run"),
    ],
)
def test_the_checker_detects_an_update_that_ignores_its_parallelism_or_order(
    monkeypatch, start_first, used, found
):
    monkeypatch.setattr(context, "update_config_of", lambda *_: pb.UpdateConfig(**used))

    assert found in violations(a_spec("web", 3, start_first=start_first), update)


def test_the_checker_detects_a_second_writer(monkeypatch):
    monkeypatch.setattr(predecessors, "exclude_each_other", lambda *_: False)

    assert "two writers" in violations(a_spec("db", volume="data", is_pinned=True, start_first=True), update)


@pytest.mark.parametrize(
    ("settings", "found"),
    [
        ({"runs_to_end": True, "image": LONG_JOB}, "a job runs twice"),
        ({"is_named": True}, "an identity runs twice"),
        ({"volume": "data"}, "with data runs twice"),
    ],
)
def test_the_checker_detects_a_premature_stand_in_task(monkeypatch, settings, found):
    monkeypatch.setattr(stand_ins, "why_no_stand_in", lambda *_: "")

    assert found in violations(a_spec("one", constraints=ON_WORKERS, **settings), cut_off)


def test_the_checker_detects_a_held_update_that_continues_by_itself(monkeypatch):
    async def hold_and_forget(stage, service_id):
        await update(stage, service_id)
        await stage.until(lambda: stage.service(service_id).update_status.state == pb.UPDATE_STATE_HELD)
        monkeypatch.setattr(services, "canary_actions", rollout.batch_actions)
        await stage.update(service_id, replicas=4)

    assert "has gone on to" in violations(a_spec("web", 3, canary=1), hold_and_forget)
