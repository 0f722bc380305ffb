"""A command succeeds, and goes on to its next service, only when its goal is reached."""

import asyncio
from contextlib import asynccontextmanager
from unittest import mock

from swarmlet.api.taskstate import is_occupying
from swarmlet.cli.wait import published_ports
from swarmlet.rules.services.scaling import NO_NODE
from tests.sim.harness.operators.member_operator import MemberEngine, on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import (
    AFTER_MIGRATION,
    behave,
    images,
    run,
    service,
    up,
)
from tests.simulated import Behaviour

CREATE = "service create --name web"


def crash(operator, name):
    """Makes the service's newest task exit with 1."""
    tasks = (task for task in operator._view.tasks if task.service_name == name)
    task = max(tasks, key=lambda task: task.created_at.ToNanoseconds())
    operator.world.hosts[task.node_id].engine.task(task.id).end(1)


@asynccontextmanager
async def with_routes(name, directory, **case):
    """Like `on_workers`, with nodes that say that they run containers, as routes require."""
    describe = MemberEngine.describe

    async def as_docker(engine):
        description = await describe(engine)
        description.engine.runtime = "docker"
        return description

    with mock.patch.object(MemberEngine, "describe", as_docker):
        async with on_workers(name, directory, **case) as operator:
            yield operator


@story(
    on_workers,
    {"flags": "--update-canary 1", "release": "--image crash:2"},
    {"flags": "--update-canary 1", "release": "--env-add BROKEN=1"},
    {"flags": "", "release": "--env-add BROKEN=1"},
)
async def test_a_failed_release_fails_again_when_it_is_retried_with_a_new_label(operator):
    crash = Behaviour(run_seconds=1, exit_code=1)
    behave(operator, lambda task: crash if task.spec.container_spec.env else None)
    await run(operator, f"{CREATE} --replicas 3 {operator.case['flags']} ok:1")

    for build in (1, 2):
        await run(
            operator, f"service update {operator.case['release']} --label-add build={build} web", status=1
        )

    assert "still paused" in await run(operator, "service update --replicas 4 --label-add note=x web")


@story(on_workers)
async def test_a_release_with_more_time_for_its_migration_succeeds_only_once_it_runs(operator):
    behave(operator, lambda task: Behaviour(run_seconds=1) if task.one_off else None)
    await run(operator, f"{CREATE} --pre-start migrate --pre-start-timeout 10s ok:1")
    behave(operator, lambda task: Behaviour(run_seconds=20) if task.one_off else None)
    await run(operator, "service update --image ok:2 web", status=1)

    output = await run(operator, "service update --image ok:2 --pre-start-timeout 5m web", status=1)

    assert "`swarmlet service update web`" in output
    await run(operator, "service update web")
    assert images(operator, "web") == ["ok:2"]


@story(on_workers)
async def test_a_failed_migration_blocks_the_dependents_of_an_unchanged_service(operator):
    def release(migrate, worker):
        return {
            "migrate": service(migrate, restart="no"),
            "api": service("ok:1", depends_on=AFTER_MIGRATION),
            "worker": service(worker, depends_on=["api"]),
        }

    await up(operator, **release("work:1", "ok:1"))

    await up(operator, status=1, **release("early:2", "ok:2"))

    assert images(operator, "shop_worker") == ["ok:1"]


@story(with_routes, {"old": "is removed"}, {"old": "stays"})
async def test_a_route_keeps_its_service_if_the_new_one_crashes_within_the_monitor_time(operator):
    routed = {"x-swarmlet": {"routes": ["shop.invalid:8000"]}}
    await up(operator, "--detach", web=service("ok:1", 2, **routed))
    assert await operator.world.until(lambda: len(images(operator, "shop_web")) == 2, 20)
    others = {"web": service("ok:2", 2)} if operator.case["old"] == "stays" else {}

    site = service("early:2", 2, **routed)
    await up(operator, "--remove-orphans --wait-timeout 20s", status=1, site=site, **others)

    assert images(operator, "shop_web") == ["ok:1"] * 2


@story(with_routes)
async def test_a_finished_swap_of_two_routes_warns_of_no_move(operator):
    def routed(host):
        return service("ok:1", **{"x-swarmlet": {"routes": [f"{host}.invalid:8000"]}})

    await up(operator, "--pull never", blue=routed("live"), green=routed("next"))

    output = await up(operator, "--pull never", blue=routed("next"), green=routed("live"))

    assert "https://live.invalid" in output
    assert "is moving" not in output


@story(on_workers)
async def test_a_retried_deployment_fails_while_its_published_port_does_not_answer(operator):
    web, fault = service("ok:1", ports=["8080:80"]), "w0: port 8080 is in use on the host by nginx"

    # The simulation has no kernel, so the nodes' report is given here.
    with mock.patch.object(published_ports, "_probe_ports", return_value=([fault], {})) as probe:
        for _ in range(2):
            assert fault in await up(operator, status=1, web=web)
        probe.return_value = [], {}
        assert "converged" not in await up(operator, web=web)


@story(on_workers, {"availability": "pause"}, {"availability": "drain"})
async def test_a_global_migration_blocks_its_dependents_until_a_node_can_run_it(operator):
    def release(image):
        deploy = {"mode": "global-job", "placement": {"constraints": ["node.hostname==w0"]}}
        return {
            "migrate": {"image": image, "deploy": deploy},
            "web": service(image, depends_on=AFTER_MIGRATION),
        }

    await up(operator, **release("ok:1"))
    await run(operator, f"node update --availability {operator.case['availability']} w0")
    await up(operator, **release("ok:1"))

    for _ in range(2):
        assert "no node can run it" in await up(operator, "--wait-timeout 20s", status=1, **release("ok:2"))

    assert images(operator, "shop_web") == ["ok:1"]
    await run(operator, "node update --availability active w0")
    await up(operator, **release("ok:2"))
    assert images(operator, "shop_web") == ["ok:2"]


@story(on_workers, {"constraint": "node.hostname==m0", "status": 1}, {"constraint": NO_NODE, "status": 0})
async def test_a_global_job_that_runs_nowhere_succeeds_only_if_it_is_meant_for_no_node(operator):
    flags = f"--mode global-job --constraint {operator.case['constraint']} --wait-timeout 20s"

    assert "no node can run it" in await run(operator, f"{CREATE} {flags} ok:1", operator.case["status"])


@story(on_workers, {"change": "--image ok:2", "left": 2}, {"change": "--replicas 1", "left": 1})
async def test_a_command_returns_once_the_tasks_that_it_stops_are_gone(operator):
    behave(operator, lambda _: Behaviour(stop_seconds=8))
    await run(operator, f"{CREATE} --replicas 2 --update-order start-first ok:1")

    output = await run(operator, f"service update {operator.case['change']} web")

    assert sum(map(is_occupying, operator._view.tasks)) == operator.case["left"]
    assert "Waiting for 1 task to stop" in output


@story(on_workers, {"worker": "unchanged"}, {"worker": "released"})
async def test_a_worker_that_exits_does_not_delay_a_deployment_beyond_its_timeout(operator):
    def worker(image):
        deploy = {"update_config": {"order": "start-first"}}
        return {"image": image, "stop_grace_period": "5m", "deploy": deploy}

    await up(operator, web=service("ok:1"), worker=worker("slowstop:1"))
    if operator.case["worker"] == "unchanged":
        await up(operator, "--detach", web=service("ok:1"), worker=worker("slowstop:2"))
        await asyncio.sleep(30)
    began = operator.world.time()

    await up(operator, "--wait-timeout 30s", web=service("ok:2"), worker=worker("slowstop:2"))

    assert operator.world.time() - began < 90


@story(on_workers)
async def test_the_command_for_a_global_job_ends_although_a_node_is_lost(operator):
    behave(operator, lambda _: Behaviour(run_seconds=20))
    operator.world.loop.call_later(10, lambda: operator.world.crash("w1", power=True))
    operator.world.loop.call_later(400, operator.world.start, "w1")
    began = operator.world.time()

    await operator.run("service create --name web --mode global-job ok:1")

    assert operator.world.time() - began < 300


@story(on_workers)
async def test_a_release_is_deployed_while_an_unchanged_indirect_dependency_has_no_node(operator):
    mail = {"image": "ok:1", "deploy": {"placement": {"constraints": ["node.hostname==w2"]}}}
    await run(operator, "node update --availability pause w2")
    await up(operator, api=service("ok:1"))
    await run(operator, "node update --availability active w2")
    others = {"mail": mail, "api": service("ok:1", depends_on=["mail"])}
    await up(operator, web=service("ok:1", depends_on=["api"]), **others)
    await run(operator, "node update --availability drain w2")
    await asyncio.sleep(30)

    output = await up(operator, "--wait-timeout 30s", 1, web=service("ok:2", depends_on=["api"]), **others)

    assert images(operator, "shop_web") == ["ok:2"], output


@story(on_workers, {"pull": 150, "delay": 0}, {"pull": 0, "delay": 150})
async def test_a_slow_update_succeeds_beside_a_replica_that_was_already_waiting(operator):
    await run(operator, f"{CREATE} -d --replicas 4 --replicas-max-per-node 1 ok:1")
    assert await operator.world.until(lambda: len(images(operator, "web")) == 3, 20)
    behave(operator, lambda _: Behaviour(prepare_seconds=operator.case["pull"]))

    await run(operator, f"service update --image ok:2 --update-delay {operator.case['delay']}s web")


@story(on_workers)
async def test_a_job_is_awaited_while_a_task_queues_behind_its_running_ones(operator):
    behave(operator, lambda _: Behaviour(run_seconds=150))

    await run(operator, f"{CREATE} --mode replicated-job --replicas 4 --replicas-max-per-node 1 ok:1")


@story(on_workers, {"deploy": {"mode": "replicated-job"}}, {"restart": "no"})
async def test_the_wait_timeout_ends_the_wait_for_a_hanging_migration(operator):
    behave(operator, lambda _: Behaviour(run_seconds=100))
    migrate, web = {"image": "ok:1", **operator.case}, service("ok:1", depends_on=AFTER_MIGRATION)

    assert "Gave up" in await up(operator, "--wait-timeout 20s", status=1, migrate=migrate, web=web)


@story(on_workers, {"crashes": 0}, {"crashes": 1})
async def test_the_monitor_time_does_not_count_as_lack_of_progress(operator):
    crashes = [Behaviour(run_seconds=1, exit_code=1)] * operator.case["crashes"]
    behave(operator, lambda _: crashes.pop() if crashes else None)

    await run(operator, f"{CREATE} --update-monitor 40s --wait-timeout 20s ok:1")


@story(
    on_workers,
    {"image": "early:2", "other": "--image ok:1", "status": 1},
    {"image": "ok:2", "other": "--force --replicas 2", "status": 0},
)
async def test_a_deployment_fails_if_another_supersedes_it_during_the_wait(operator):
    await up(operator, web=service("ok:1", 3))
    image, status = operator.case["image"], operator.case["status"]
    release = asyncio.ensure_future(up(operator, status=status, web=service(image, 3)))
    assert await operator.world.until(lambda: image in images(operator, "shop_web"), 20)

    await run(operator, f"service update -d {operator.case['other']} shop_web")

    assert ("was changed again" in await release) is bool(status)


@story(on_workers, {"paused": "w0", "status": 0}, {"paused": "w0 w1 w2", "status": 1})
async def test_a_global_release_names_the_paused_nodes_and_fails_if_it_reaches_no_other(operator):
    paused = operator.case["paused"].split()
    await run(operator, f"{CREATE} --mode global ok:1")
    for name in paused:
        await run(operator, f"node update --availability pause {name}")

    output = await run(
        operator, "service update --image ok:2 --wait-timeout 20s web", operator.case["status"]
    )

    assert f"an earlier revision stays on {', '.join(paused)} while paused" in output
    for name in paused:
        await run(operator, f"node update --availability active {name}")
    assert await operator.world.until(lambda: images(operator, "web") == ["ok:2"] * 3, 60)


@story(on_workers)
async def test_up_fails_if_an_unchanged_service_keeps_crashing_since_the_release(operator):
    await up(operator, db=service("ok:1"), web=service("ok:1"))
    broken, slow = Behaviour(start_seconds=1, run_seconds=1, exit_code=1), Behaviour(start_seconds=60)
    behave(operator, lambda task: broken if task.service_name == "shop_web" else slow)
    (task,) = (task for task in operator._view.tasks if task.service_name == "shop_web")
    operator.world.loop.call_later(3, operator.world.hosts[task.node_id].engine.task(task.id).end, 1)

    assert "shop_web.1" in await up(operator, status=1, db=service("ok:2"), web=service("ok:1"))


@story(on_workers)
async def test_up_fails_if_a_converged_service_keeps_crashing_while_another_starts(operator):
    behave(operator, lambda task: Behaviour(start_seconds=120) if "worker" in task.service_name else None)

    assert "shop_web.1" in await up(operator, status=1, web=service("looping:1"), worker=service("ok:1"))


@story(on_workers)
async def test_one_late_restart_of_a_converged_service_does_not_fail_up(operator):
    crashes, slow = [Behaviour(run_seconds=1, exit_code=1)], Behaviour(start_seconds=200)
    behave(operator, lambda t: slow if "worker" in t.service_name else crashes.pop() if crashes else None)
    operator.world.loop.call_later(160, crash, operator, "shop_web")

    await up(operator, web=service("ok:1"), worker=service("ok:1"))


@story(on_workers)
async def test_up_succeeds_if_an_unchanged_service_is_down_only_while_its_dependency_starts(operator):
    web, loop = service("ok:1", depends_on=["db"]), operator.world.loop
    await up(operator, db=service("ok:1"), web=web)
    back = loop.time() + 150
    broken, slow = Behaviour(start_seconds=1, run_seconds=1, exit_code=1), Behaviour(start_seconds=150)
    behave(operator, lambda t: slow if "db" in t.service_name else broken if loop.time() < back else None)
    loop.call_later(3, crash, operator, "shop_web")

    await up(operator, db=service("ok:2"), web=web)


@story(on_workers)
async def test_create_succeeds_if_the_service_is_scaled_during_the_wait(operator):
    behave(operator, lambda _: Behaviour(start_seconds=20))
    await run(operator, "network create -d overlay net")
    creating = asyncio.ensure_future(run(operator, f"{CREATE} --network net ok:1"))
    await asyncio.sleep(8)

    await run(operator, "service scale -d web=2")

    await creating


@story(on_workers)
async def test_a_command_does_not_wait_for_a_task_that_an_earlier_command_has_stopped(operator):
    await run(operator, f"{CREATE} --replicas 2 --stop-grace-period 10m slowstop:1")
    await run(operator, "service scale --detach web=1")
    await asyncio.sleep(10)

    output = await run(operator, "service update --label-add a=1 web")

    assert "to stop" not in output
    assert sum(map(is_occupying, operator._view.tasks)) == 2


@story(on_workers, {"services": 6, "replicas": 1}, {"services": 1, "replicas": 6})
async def test_up_ends_although_workers_keep_exiting_with_0_at_different_times(operator):
    starts = list(range(0, 18, 3))
    behave(operator, lambda _: Behaviour(start_seconds=starts.pop() if starts else 0, run_seconds=11))
    worker = service("ok:1", operator.case["replicas"], restart="always")

    async with asyncio.timeout(60):
        await up(operator, **{f"worker{number}": worker for number in range(operator.case["services"])})


@story(on_workers, *({"later": later, "code": code} for later in ("unhealthy", "exits") for code in (0, 1)))
async def test_up_fails_if_a_service_ends_and_never_serves_again(operator):
    first, slow = [Behaviour(run_seconds=8, exit_code=operator.case["code"])], Behaviour(start_seconds=40)
    unhealthy = Behaviour(start_seconds=60, fail_start="unhealthy container")
    later = unhealthy if operator.case["later"] == "unhealthy" else Behaviour(run_seconds=0.1)
    behave(operator, lambda task: slow if "slow" in task.service_name else first.pop() if first else later)

    await up(operator, status=1, web=service("ok:1", restart="always"), slow=service("ok:1"))
