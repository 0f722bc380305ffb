"""How rollouts end beside late crashes, checks, clocks and silent nodes. Each first case is the control."""

import asyncio
from datetime import timedelta

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import (
    SLOW,
    behave,
    compose,
    crash,
    images,
    outcomes,
    run,
    service,
    stored,
    up,
)
from tests.simulated import Behaviour

CREATE = "service create --no-resolve-image --name web"
UPDATE = "service update --no-resolve-image"


async def seconds_of(operator, command):
    began = operator.world.time()
    await command
    return operator.world.time() - began


@story(on_workers, {"restart": "no"}, {"restart": "always"})
async def test_a_release_that_keeps_crashing_during_a_deployment_fails_it(operator):
    crash(operator, 12)
    restart = operator.case["restart"]
    await up(operator, web=service("v:1", restart=restart), api={"image": "v:1", "deploy": SLOW})

    await up(operator, status=1, web=service("bad:1", restart=restart), api={"image": "v:2", "deploy": SLOW})


@story(on_workers, {"seconds": 1}, {"seconds": 12})
async def test_a_rotation_fails_if_one_user_dies_while_another_is_updated(operator):
    crashing = Behaviour(run_seconds=operator.case["seconds"], exit_code=1)
    behave(operator, lambda t: crashing if t.service_name == "web" and t.spec_version.index > 1 else None)
    await run(operator, "secret create key FILE")
    await run(operator, f"{CREATE} --restart-condition none --secret key v:1")
    await run(
        operator,
        "service create --no-resolve-image --name api --secret key --replicas 3 --update-delay 30s v:1",
    )

    await run(operator, "secret update key FILE", status=1)


@story(on_workers, {"flags": ""}, {"flags": "--detach"})
async def test_stack_wait_ends_as_the_deployment_would_have(operator):
    crash(operator, 12)
    flags = operator.case["flags"]
    await up(operator, web=service("v:1", restart="no"), api={"image": "v:1", "deploy": SLOW})
    new = {"web": service("bad:1", restart="no"), "api": {"image": "v:2", "deploy": SLOW}}
    await up(operator, flags, 0 if flags else 1, **new)

    await run(operator, "stack wait shop", status=1)


@story(on_workers, {"monitor": "5s"}, {"monitor": "1m"})
async def test_a_rollback_of_a_stack_takes_the_rollbacks_monitor_time(operator):
    deploy = {"update_config": {"monitor": operator.case["monitor"]}, "rollback_config": {"monitor": "5s"}}
    for image in ("v:1", "v:2"):
        await up(
            operator,
            web={"image": image, "deploy": deploy},
            api={"image": image, "deploy": deploy | {"replicas": 3}},
        )

    assert await seconds_of(operator, compose(operator, "rollback")) < 30


@story(on_workers, {"pull": 0}, {"pull": 200})
async def test_a_forced_run_of_a_scheduled_job_is_not_awaited(operator):
    behave(operator, lambda _: Behaviour(prepare_seconds=operator.case["pull"], run_seconds=300))
    await run(operator, f"{CREATE} --mode replicated-job --cron '0 3 * * *' v:1")

    command = run(operator, f"{UPDATE} --force --wait-timeout 10s web")

    assert await seconds_of(operator, command) < 15


@story(on_workers, {"back": 0}, {"back": 400})
async def test_a_clock_that_was_set_back_while_the_daemon_was_off_delays_no_check(operator):
    await run(operator, f"{CREATE} --replicas 2 v:1")
    operator.world.crash("m0")
    operator.world.jump("m0", timedelta(seconds=-operator.case["back"]))
    operator.world.start("m0")
    await asyncio.sleep(15)

    assert await seconds_of(operator, run(operator, "service scale web=3")) < 30


@story(on_workers, {"act": "none"}, {"act": "up"})
async def test_a_deployment_that_succeeded_stays_deployed_in_the_history(operator):
    await up(operator, web=service("v:1"))
    for node in ("w0", "w1", "w2"):
        await run(operator, f"node update --availability drain {node}")
    await asyncio.sleep(200)
    if operator.case["act"] == "up":
        await compose(operator, "up --wait-timeout 10s", 1)
    await up(operator, "--detach", web=service("v:2"))
    await run(operator, "node update --availability active w0")
    await run(operator, "stack wait shop")

    assert await outcomes(operator) == ["deployed", "deployed"]


@story(on_workers, {"act": "none"}, {"act": "update"})
async def test_canaries_can_be_promoted_after_a_check_has_failed_for_an_old_replica(operator):
    await run(operator, f"{CREATE} --replicas 3 --restart-condition none --update-canary 1 v:1")
    await run(operator, f"{UPDATE} --image v:2 web")
    old = next(task for task in operator.running() if task.spec.container_spec.image == "v:1")
    operator.world.hosts[old.node_id].engine.end_task(old.id, 1)
    await asyncio.sleep(5)
    if operator.case["act"] == "update":
        await run(operator, f"{UPDATE} web", status=1)
    assert stored(operator, "web").update_status.state == pb.UPDATE_STATE_HELD

    await run(operator, "service promote web")

    assert images(operator, "web") == ["v:2"] * 3
    states = [rollout.state for rollout in stored(operator, "web").rollouts]
    assert states.count(pb.ROLLOUT_STATE_FAILED) == (operator.case["act"] == "update")


@story(on_workers, {"then": "service wait web"}, {"then": f"{UPDATE} --label-add a=b web"})
async def test_a_silent_node_does_not_pass_the_monitor_time(operator):
    await run(operator, f"{CREATE} -d --update-monitor 3s --restart-condition none v:1")
    await asyncio.sleep(2.2)
    task, world = operator.running()[0], operator.world
    world.pause(task.node_id)
    world.hosts[task.node_id].engine.end_task(task.id, 1)
    world.loop.call_later(3, world.resume, task.node_id)

    await run(operator, operator.case["then"], status=1)


@story(on_workers, {"rollback": "works"}, {"rollback": "fails"})
async def test_a_failed_rollback_is_not_said_to_run(operator):
    flags = "--update-failure-action rollback --rollback-failure-action continue --update-parallelism 0"
    await run(operator, f"{CREATE} --replicas 2 --restart-condition none {flags} v:1")
    crash(operator, 1, "bad:1" if operator.case["rollback"] == "works" else "")

    output = await run(operator, f"{UPDATE} --image bad:1 web", status=1)

    assert ("runs its last good revision" in output) == bool(images(operator, "web"))


@story(on_workers, {"good": 0, "replicas": 3}, {"good": 1, "replicas": 2}, {"good": 1, "replicas": 3})
async def test_crashing_replicas_are_not_excused_as_lacking_a_node(operator):
    """The release runs only in the first `good` slots. No failure ratio tolerates the others."""
    good, crashing = operator.case["good"], Behaviour(run_seconds=1, exit_code=1)
    behave(operator, lambda t: crashing if t.slot > good and t.spec.container_spec.image == "v:2" else None)
    flags = "--update-failure-action continue --update-parallelism 0"
    await run(operator, f"{CREATE} --replicas {operator.case['replicas']} {flags} v:1")

    await run(operator, f"{UPDATE} --wait-timeout 30s --image v:2 web", status=1)


@story(on_workers, {"action": "pause"}, {"action": "continue"})
async def test_one_crashing_replica_fails_an_update_whatever_its_failure_action(operator):
    crashing = Behaviour(run_seconds=1, exit_code=1)
    behave(operator, lambda t: crashing if t.slot == 2 and t.spec.container_spec.image == "v:2" else None)
    await run(operator, f"{CREATE} --replicas 3 --update-failure-action {operator.case['action']} v:1")

    await run(operator, f"{UPDATE} --wait-timeout 30s --image v:2 web", status=1)


@story(on_workers, {"outage": False}, {"outage": True})
async def test_an_outage_in_a_slots_past_does_not_excuse_its_crashes(operator):
    """All settings are the defaults."""
    await run(operator, f"{CREATE} --replicas 2 v:1")
    task, world = operator.running()[0], operator.world
    if operator.case["outage"]:
        world.crash(task.node_id, power=True)
        await asyncio.sleep(120)
    crashing = Behaviour(run_seconds=1, exit_code=1)
    behave(operator, lambda t: crashing if t.slot == task.slot else None)
    operator.crash_member(0)
    await asyncio.sleep(3)

    await run(operator, f"{UPDATE} --wait-timeout 30s web", status=1)


@story(on_workers)
async def test_scaling_a_paused_service_down_keeps_its_only_running_replica(operator):
    await run(operator, f"{CREATE} --replicas 3 --restart-condition none --update-canary 1 v:1")
    await run(operator, f"{UPDATE} --image v:2 web")
    for task in [task for task in operator.running() if task.spec.container_spec.image == "v:1"]:
        operator.world.hosts[task.node_id].engine.end_task(task.id, 1)
    crash(operator, 1)
    await run(operator, f"{UPDATE} --update-order start-first --image bad:1 web", status=1)

    await run(operator, "service scale --detach web=1")

    await asyncio.sleep(10)
    assert images(operator, "web") == ["v:2"]
