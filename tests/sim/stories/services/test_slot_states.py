"""What an ended task means for an update and for a waiting command: done, due later, failed or given up."""

import asyncio

import yaml

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.harness.world.cluster_world import run_in
from tests.simulated import Behaviour

CREATE = "service create --no-resolve-image --name web"
UPDATE = "service update --no-resolve-image"
BEHAVIOURS = {
    "once": Behaviour(run_seconds=1),
    "batch": Behaviour(run_seconds=100),
    "warmup": Behaviour(start_seconds=30, run_seconds=5),
    "lingering": Behaviour(stop_seconds=100),
}


class Swarm:
    """Its images also behave as `BEHAVIOURS` says. Those in `broken` crash."""

    def __init__(self, operator):
        self.operator, self.case, self.broken = operator, operator.case, set()
        for host in operator.world.hosts.values():
            host.engine.behaviour = lambda task, usual=host.engine.behaviour: self._of(task) or usual(task)

    def _of(self, task):
        image = task.spec.container_spec.image
        return Behaviour(fail_start="no") if image in self.broken else BEHAVIOURS.get(image.partition(":")[0])

    async def run(self, *lines, status=0):
        """Returns the last command's output, and sets `seconds` to the time that it took."""
        for line in lines:
            began = self.operator.world.time()
            result = await self.operator.run(line)
            self.seconds = self.operator.world.time() - began
            assert result.status == status
        return result.stdout + result.stderr

    async def deploy(self, tool, status=0, **services):
        (path := self.operator._directory / "compose.yaml").write_text(yaml.safe_dump({"services": services}))
        stack = f"stack deploy --resolve-image never -c {path} shop"
        return await self.run(stack if tool == "stack" else f"compose -f {path} -p shop up", status=status)

    async def drain(self, task):
        await self.run(f"node update --availability drain {task.node_id}")
        await asyncio.sleep(10)

    @property
    def images(self):
        return sorted(task.spec.container_spec.image for task in self.operator.running())

    @property
    def tasks(self):
        return list(self.operator._view.tasks)

    @property
    def state(self):
        return self.operator.services()[0].update_status.state


# ---- an exit with 0


@story(
    on_workers,
    {"flags": "-p 80:80 --replicas 1", "left": 0},
    {"flags": "-p 80:80 --replicas 1 --update-order start-first", "left": 1},
    {"flags": "--replicas 3", "left": 2},
)
async def test_an_exit_with_0_fails_the_update_of_a_server_or_of_a_service_with_more_replicas(operator):
    swarm = Swarm(operator)
    await swarm.run("swarm update --task-history-limit 1")
    await swarm.run(f"{CREATE} --restart-condition on-failure {swarm.case['flags']} ok:1")

    output = await swarm.run(
        f"{UPDATE} --image once:2 web", f"{UPDATE} web", f"{UPDATE} --env-add A=b web", status=1
    )

    assert swarm.images == ["ok:1"] * swarm.case["left"]
    assert "--update-failure-action continue" in output
    await swarm.run(f"{UPDATE} --update-failure-action continue web")
    assert (swarm.state, swarm.images) == (pb.UPDATE_STATE_COMPLETED, [])


@story(
    on_workers,
    {"tool": "compose", "first": "once:1", "ports": 1, "condition": "on-failure", "delay": "5s"},
    {"tool": "stack", "first": "once:1", "ports": 1, "condition": "none", "delay": "5s"},
    {"tool": "stack", "first": "once:1", "ports": 0, "condition": "any", "delay": "24h"},
    {"tool": "compose", "first": "ok:1", "ports": 0, "condition": "on-failure", "delay": "5s"},
)
async def test_a_one_shot_service_that_exits_with_0_is_updated_even_if_it_has_a_port(operator):
    swarm, case = Swarm(operator), operator.case
    policy = {"condition": case["condition"], "delay": case["delay"]}
    settings = {"ports": ["80:80"] * case["ports"], "deploy": {"restart_policy": policy}}

    for image in (case["first"], "once:2", "once:3"):
        await swarm.deploy(case["tool"], web={"image": image, **settings})

    assert swarm.state == pb.UPDATE_STATE_COMPLETED


@story(on_workers)
async def test_a_rollback_may_turn_a_server_into_a_one_shot(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} -p 80:80 --restart-condition none once:1", f"{UPDATE} --image ok:2 web")

    await swarm.run("service rollback web")

    assert swarm.state == pb.UPDATE_STATE_ROLLBACK_COMPLETED


@story(on_workers)
async def test_the_advice_works_when_an_update_turns_a_server_into_a_one_shot(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} -p 80:80 --restart-condition none ok:1")
    output = await swarm.run(f"{UPDATE} --image once:2 web", status=1)

    flag = output.partition("If it is meant to end, use ")[2].split()[0]
    await swarm.run(f"{UPDATE} {flag} continue web")

    assert swarm.state == pb.UPDATE_STATE_COMPLETED


@story(on_workers, {"tool": "compose"}, {"tool": "stack"})
async def test_the_advice_works_when_a_file_switches_a_server_off(operator):
    swarm, tool = Swarm(operator), operator.case["tool"]
    settings = {"ports": ["80:80"], "deploy": {"restart_policy": {"condition": "none"}}}
    await swarm.deploy(tool, web={"image": "ok:1", **settings})
    output = await swarm.deploy(tool, 1, web={"image": "once:2", **settings})

    assert "deploy.update_config" in output
    settings["deploy"]["update_config"] = {"failure_action": "continue"}
    await swarm.deploy(tool, web={"image": "once:2", **settings})

    assert swarm.state == pb.UPDATE_STATE_COMPLETED


@story(on_workers, {"flags": ""}, {"flags": "--update-canary 1 --update-canary-wait 20s"})
async def test_the_failure_action_continue_does_not_resume_a_release_that_crashes(operator):
    swarm = Swarm(operator)
    swarm.broken.add("ok:2")
    await swarm.run(f"{CREATE} --replicas 3 {swarm.case['flags']} ok:1")
    await swarm.run(f"{UPDATE} --image ok:2 web", status=1)

    await swarm.run(f"{UPDATE} --detach --update-failure-action continue web")
    await asyncio.sleep(60)

    assert (swarm.state, swarm.images) == (pb.UPDATE_STATE_PAUSED, ["ok:1"] * 2)


@story(on_workers)
async def test_a_one_shot_service_is_updated_while_one_of_its_replicas_still_works(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} --replicas 2 --restart-condition on-failure batch:1")
    await asyncio.sleep(BEHAVIOURS["batch"].run_seconds)
    await swarm.run("service scale web=3")
    assert swarm.images == ["batch:1"]

    await swarm.run(f"{UPDATE} --image once:2 web")

    assert (swarm.state, swarm.images) == (pb.UPDATE_STATE_COMPLETED, [])


# ---- commands end


@story(on_workers, {"flags": ""}, {"flags": "--mode replicated-job"})
async def test_a_wait_ends_when_a_drain_stops_a_task_that_is_not_restarted(operator):
    swarm = Swarm(operator)
    line = f"{CREATE} --restart-condition none {swarm.case['flags']} warmup:1"
    command = asyncio.create_task(operator.run(line))
    await asyncio.sleep(5)

    # The terminal runs one command at a time.
    node = operator._view.nodes.get(swarm.tasks[0].node_id)
    request = pb.UpdateNodeRequest(node_id=node.id, version=node.version.index, spec=node.spec)
    request.spec.availability = pb.NODE_AVAILABILITY_DRAIN
    leader = operator.world.leader()
    await run_in(leader.listener.process, lambda: leader.control.update_node(request))

    assert (
        "was stopped and is not restarted: run `swarmlet service update --force web`"
        in (await command).stderr
    )
    await swarm.run(f"{UPDATE} --force web")


@story(on_workers, {"history": 5}, {"history": 1})
async def test_a_nightly_service_does_not_rerun_after_a_drain_or_the_rollback_of_a_label(operator):
    swarm = Swarm(operator)
    await swarm.run(f"swarm update --task-history-limit {swarm.case['history']}")
    await swarm.run(f"{CREATE} --restart-delay 24h once:1", f"{UPDATE} --image once:2 web")
    await swarm.drain(next(task for task in swarm.tasks if task.desired_state == pb.TASK_STATE_READY))

    await swarm.run(f"{UPDATE} --label-add a=b web", "service rollback web")

    assert swarm.state == pb.UPDATE_STATE_ROLLBACK_COMPLETED


@story(on_workers)
async def test_resuming_does_not_wait_for_the_restart_delay(operator):
    swarm = Swarm(operator)
    swarm.broken = {"once:2"}
    await swarm.run(f"{CREATE} --restart-delay 24h once:1")
    await swarm.run(f"{UPDATE} --image once:2 web", f"{UPDATE} web", status=1)
    swarm.broken = set()

    await swarm.run(f"{UPDATE} web")


@story(on_workers)
async def test_a_command_that_changes_nothing_does_not_wait_for_a_replica_of_a_down_node(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} --replicas 3 --replicas-max-per-node 1 ok:1")
    operator.world.crash("w1", power=True)
    await asyncio.sleep(40)

    assert "still waiting for a node" in await swarm.run("service scale web=3")


@story(on_workers, {"flags": "", "is_awaited": False}, {"flags": "--wait-timeout 5m", "is_awaited": True})
async def test_old_tasks_are_awaited_for_30_seconds_or_for_the_timeout(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} --stop-grace-period 5m --update-order start-first lingering:1")

    output = await swarm.run(f"{UPDATE} {swarm.case['flags']} --env-add A=b web")

    assert swarm.seconds > 100 if swarm.case["is_awaited"] else 30 < swarm.seconds < 45
    assert ("an old task of web.1 is still stopping" in output) is not swarm.case["is_awaited"]


@story(on_workers)
async def test_a_scheduled_run_is_neither_awaited_nor_restarted_and_gets_no_slots_afterwards(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} --mode replicated-job --cron '0 0 1 6 *' warmup:1")

    assert "Not waiting for the run" in await swarm.run(f"{UPDATE} --force web")
    await asyncio.sleep(5)
    assert "Not waiting for the run" not in await swarm.run(f"{UPDATE} --env-add A=b web")
    await asyncio.sleep(40)
    await swarm.run(f"{UPDATE} --cron '' --replicas 2 web")

    assert [task.status.state for task in swarm.tasks] == [pb.TASK_STATE_COMPLETE]


@story(on_workers)
async def test_a_global_service_without_restarts_runs_again_once_its_constraint_is_removed(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} --mode global --restart-condition none ok:1")

    await swarm.run(f"{UPDATE} --constraint-add node.id==none web")
    await asyncio.sleep(20)
    assert len(swarm.tasks) == 3, "the stopped tasks keep their logs"
    await swarm.run(f"{UPDATE} --constraint-rm node.id==none web")

    assert swarm.images == ["ok:1"] * 3


@story(on_workers)
async def test_start_treats_a_global_service_as_exited_although_it_has_left_a_node(operator):
    swarm = Swarm(operator)
    await swarm.deploy("compose", web={"image": "ok:1", "deploy": {"mode": "global"}})
    await swarm.drain(next(task for task in operator.running() if task.node_id == "w0"))
    for task in operator.running():
        operator.world.hosts[task.node_id].engine.end_task(task.id, 0)
    await asyncio.sleep(3)

    await swarm.run("compose -p shop start web")

    assert swarm.images == ["ok:1"] * 2


# ---- paused updates and rollbacks


@story(on_workers)
async def test_a_paused_rollback_spares_good_replicas_and_resumes_with_its_own_settings(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} --replicas 3 --restart-max-attempts 1 --update-delay 1m ok:1")
    await swarm.run(f"{UPDATE} --image ok:2 web")
    swarm.broken = {"ok:1"}
    await swarm.run("service rollback web", status=1)

    await swarm.drain(operator.running()[0])
    await swarm.run(f"{UPDATE} --label-add a=b web")
    assert swarm.images == ["ok:2"] * 2
    swarm.broken = set()
    await swarm.run(f"{UPDATE} web")

    assert (swarm.state, swarm.images) == (pb.UPDATE_STATE_ROLLBACK_COMPLETED, ["ok:1"] * 3)
    assert swarm.seconds < 60


@story(on_workers)
async def test_a_resumed_automatic_rollback_retries_a_replica_without_attempts_left(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} --restart-max-attempts 1 --update-failure-action rollback ok:1")
    swarm.broken = {"ok:1", "ok:2"}
    await swarm.run(f"{UPDATE} --image ok:2 web", status=1)
    await asyncio.sleep(20)
    swarm.broken = set()

    await swarm.run(f"{UPDATE} web")

    assert swarm.images == ["ok:1"]


@story(on_workers, {"later": False}, {"later": True})
async def test_a_rollback_with_a_budget_of_0_starts_first_as_the_updates_do(operator):
    swarm = Swarm(operator)
    flags = "--max-unavailable 0 --update-order start-first"
    await swarm.run(f"{CREATE} --replicas 2 {'' if swarm.case['later'] else flags} ok:1")
    await swarm.run(f"{UPDATE} {flags} --image ok:2 web")
    operator.count_from_now()

    await swarm.run("service rollback web")

    assert (swarm.images, operator.fewest) == (["ok:1"] * 2, 2)


@story(on_workers)
async def test_a_budget_of_0_fails_a_rollback_at_once_if_it_would_have_to_stop_a_task_first(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} ok:1", f"{UPDATE} --image ok:2 web", f"{UPDATE} --max-unavailable 0 web")
    await swarm.run(f"{UPDATE} -d --image ok:3 web")
    await asyncio.sleep(20)
    await swarm.run("service rollback web")

    output = await swarm.run("service rollback --to 1 web", status=1)

    assert swarm.seconds < 5 and "would have to stop a task first" in output
    await swarm.run(output.partition("To go on anyway: swarmlet ")[2].splitlines()[0])
    await asyncio.sleep(30)
    assert swarm.images == ["ok:1"]


@story(on_workers)
async def test_removing_the_canary_does_not_resume_an_update_that_it_has_paused(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} --replicas 3 --update-canary 1 ok:1", f"{UPDATE} --image late:2 web")
    await asyncio.sleep(30)

    await swarm.run(f"{UPDATE} --update-canary 0 web")

    assert (swarm.state, swarm.images.count("ok:1")) == (pb.UPDATE_STATE_PAUSED, 2)


@story(on_workers)
async def test_a_deployment_fails_if_its_held_canary_is_rolled_back_while_it_waits(operator):
    swarm = Swarm(operator)
    rollout = {"replicas": 2, "update_config": {"failure_action": "rollback"}}
    web = {"deploy": rollout, "x-swarmlet": {"update_canary": 1}}
    await swarm.deploy("stack", web={"image": "ok:1", **web})
    once = {"image": "warmup:1", "deploy": {"restart_policy": {"condition": "none"}}}

    output = await swarm.deploy("stack", status=1, web={"image": "late:2", **web}, once=once)

    assert "The update was rolled back" in output


@story(on_workers)
async def test_a_drained_replica_keeps_its_revision_during_the_update_delay(operator):
    swarm = Swarm(operator)
    await swarm.run(f"{CREATE} --replicas 3 --update-delay 24h ok:1", f"{UPDATE} -d --image ok:2 web")
    await asyncio.sleep(15)

    await swarm.drain(next(task for task in operator.running() if task.spec.container_spec.image == "ok:1"))

    assert swarm.images == ["ok:1", "ok:1", "ok:2"]


@story(on_workers)
async def test_the_update_delay_ends_while_a_tolerated_replica_keeps_crashing(operator):
    swarm = Swarm(operator)
    await swarm.run("swarm update --task-history-limit 2")
    await swarm.run(f"{CREATE} --replicas 2 --update-delay 40s --update-max-failure-ratio 0.5 ok:1")
    swarm.broken = {"ok:2"}

    await swarm.run(f"{UPDATE} --image ok:2 web", status=1)

    assert swarm.state == pb.UPDATE_STATE_PAUSED


@story(on_workers)
async def test_a_deployment_that_resumes_an_update_waits_for_its_old_tasks(operator):
    swarm = Swarm(operator)
    deploy = {"update_config": {"order": "start-first"}}
    await swarm.deploy("stack", web={"image": "lingering:1", "deploy": deploy, "stop_grace_period": "20s"})
    web = {"image": "ok:2", "deploy": deploy}
    swarm.broken = {"ok:2"}
    await swarm.deploy("stack", status=1, web=web)
    swarm.broken = set()

    await swarm.deploy("stack", web=web)

    assert [task for task in swarm.tasks if task.status.state == pb.TASK_STATE_RUNNING] == operator.running()
    assert swarm.images == ["ok:2"]


@story(on_workers, {"delay": "24h", "is_early": True}, {"delay": "70s", "is_early": False})
async def test_a_command_waits_only_for_a_retry_that_is_due_within_its_timeout(operator):
    swarm = Swarm(operator)
    swarm.broken = {"once:1"}

    output = await swarm.run(f"{CREATE} --restart-delay {operator.case['delay']} once:1", status=1)

    assert "web.1: failed, tried again every" in output
    assert (swarm.seconds < 10) is operator.case["is_early"]
