"""An update pauses for a bad release, and for nothing else, also beside drains, stops and rotations."""

import asyncio

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import behave, compose, images, record_runs, run, stored, up
from tests.simulated import Behaviour

CREATE = "service create --no-resolve-image --name web"
UPDATE = "service update --no-resolve-image"


def state(operator, name="web"):
    return stored(operator, name).update_status.state


def secret_id(template):
    return template.container_spec.secrets[0].secret_id


@story(on_workers)
async def test_a_secret_that_the_old_image_cannot_use_costs_one_batch_behind_a_canary(operator):
    await run(operator, "secret create key FILE")
    await run(operator, f"{CREATE} --replicas 4 --secret key --update-canary 1 v:1")
    await run(operator, f"{UPDATE} --detach --image v:2 web")
    await asyncio.sleep(30)
    first_id = secret_id(stored(operator, "web").spec.task_template)

    def choose(task):
        is_broken = task.spec.container_spec.image == "v:1" and secret_id(task.spec) != first_id
        return Behaviour(start_seconds=0.3, run_seconds=1.5, exit_code=1) if is_broken else None

    behave(operator, choose)
    await run(operator, "secret update key FILE", status=1)
    await asyncio.sleep(60)

    untouched_tasks = [task for task in operator.running() if secret_id(task.spec) == first_id]
    assert (state(operator), len(untouched_tasks)) == (pb.UPDATE_STATE_PAUSED, 2)


@story(on_workers, {"flags": ""}, {"flags": "--update-order start-first -p 8080:80"})
async def test_an_ordinary_update_stores_no_stall(operator):
    behave(operator, lambda task: Behaviour(stop_seconds=3.0))
    await run(operator, f"{CREATE} --replicas 3 {operator.case['flags']} v:1")
    is_stalled = set()

    def record(*_):
        is_stalled.add(stored(operator, "web").update_status.wait.is_stall)

    with operator.world.invariants.truth.watching(record):
        await run(operator, f"{UPDATE} --image v:2 web")

    assert is_stalled == {False}


@story(on_workers)
async def test_a_release_to_a_stopped_service_is_judged_once_it_is_started(operator):
    record_runs(operator)
    await run(operator, f"{CREATE} --replicas 2 -p 8080:80 --restart-condition on-failure ok:1")
    await asyncio.sleep(10)
    await run(operator, "service scale web=0")
    await run(operator, f"{UPDATE} --image once:2 web")

    await run(operator, "service scale web=2", status=1)

    assert state(operator) == pb.UPDATE_STATE_PAUSED


@story(on_workers, {"action": "rollback"}, {"action": "pause"})
async def test_a_good_release_after_a_stop_runs_although_a_replica_has_no_node(operator):
    deploy = {
        "replicas": 3,
        "placement": {"max_replicas_per_node": 1},
        "update_config": {"failure_action": operator.case["action"]},
    }
    await up(operator, "--pull never", web={"image": "ok:1", "deploy": deploy})
    await run(operator, "node update --availability drain w2")
    await asyncio.sleep(30)
    await compose(operator, "stop")

    await up(operator, "--pull never -d", web={"image": "ok:2", "deploy": deploy})
    await asyncio.sleep(120)

    assert (images(operator, "shop_web"), state(operator, "shop_web")) == (["ok:2"] * 2, pb.UPDATE_STATE_NONE)


@story(on_workers)
async def test_an_update_waits_for_the_slow_start_of_a_drained_replica(operator):
    mount = "--mount type=bind,source=/mnt/shared,target=/data"
    await run(operator, f"{CREATE} --replicas 2 {mount} --update-delay 60s v:1")
    await run(operator, f"{UPDATE} --detach --image v:2 web")
    await asyncio.sleep(20)
    (updated,) = (task for task in operator.running() if task.spec.container_spec.image == "v:2")
    starts = [Behaviour(start_seconds=900.0)]
    behave(operator, lambda task: starts.pop() if starts and task.slot == updated.slot else None)

    await run(operator, f"node update --availability drain {operator._view.hostname(updated.node_id)}")
    await asyncio.sleep(1200)

    assert state(operator) == pb.UPDATE_STATE_COMPLETED


@story(on_workers)
async def test_a_budget_of_0_waits_for_its_monitor_time_after_a_tolerated_crash(operator):
    flags = "--update-order start-first --max-unavailable 0 --update-monitor 15m"
    await run(operator, f"{CREATE} --detach {flags} ok:1")
    await asyncio.sleep(1000)
    crashes = [Behaviour(start_seconds=0.3, run_seconds=1.0, exit_code=1)]
    behave(operator, lambda task: crashes.pop() if crashes else None)
    tolerance = "--update-failure-action continue --update-parallelism 0"

    await run(operator, f"{UPDATE} --detach {tolerance} --image ok:2 web")
    await asyncio.sleep(2000)

    assert state(operator) == pb.UPDATE_STATE_COMPLETED


@story(on_workers, {"flags": ""}, {"flags": "--max-unavailable 0"})
async def test_a_bad_release_during_a_drain_leaves_the_site_up_and_the_node_empty(operator):
    await run(operator, f"{CREATE} --update-order start-first {operator.case['flags']} ok:1")
    await asyncio.sleep(10)
    crash, slow_start = Behaviour(fail_start="broken"), Behaviour(start_seconds=20.0)
    behave(operator, lambda task: crash if task.spec.container_spec.image == "bad:2" else slow_start)
    (old,) = operator.running()
    await run(operator, f"node update --detach --availability drain {operator._view.hostname(old.node_id)}")
    await asyncio.sleep(4)

    await run(operator, f"{UPDATE} --image bad:2 web", status=1)
    await asyncio.sleep(400)

    (new,) = operator.running()
    assert (new.spec.container_spec.image, new.node_id != old.node_id) == ("ok:1", True)
