"""Updates and rollbacks while users do other things, and what they are told of them."""

import asyncio
import re

import pytest

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import HARMLESS_CHANGES, on_workers
from tests.sim.harness.runs.search import play, schedule_of
from tests.sim.harness.story import story
from tests.sim.stories.services.updates import (
    CREATE,
    ROLLBACK,
    UPDATE,
    WAITING_CREATE,
    WAITING_UPDATE,
    containers,
    engine_of,
    run_all,
    state_of,
)
from tests.simulated import Behaviour


@story(on_workers, {"first": "by a user"}, {"first": "automatic"})
async def test_a_rollback_that_is_rolling_out_is_not_undone_by_a_second_rollback(operator):
    await operator.run(f"{CREATE} --replicas 3 --rollback-delay 20s --update-monitor 30s ok:1")
    await operator.until_at_rest()
    if operator.case["first"] == "automatic":
        await operator.run(f"{UPDATE} --update-failure-action rollback --image late:2 web")
    else:
        await operator.run("service update --no-resolve-image --image ok:2 web")
        await operator.run("service rollback -d web")
    assert await operator.world.until(lambda: state_of(operator) == pb.UPDATE_STATE_ROLLBACK_STARTED, 60)
    await asyncio.sleep(5)

    dry = await operator.run("service update --rollback --dry-run --exit-code web")
    again = await operator.run("service rollback web")

    assert again.status == dry.status == 0 and "is being rolled back already" in again.stderr
    assert operator.images() == {"ok:1": 3} and state_of(operator) == pb.UPDATE_STATE_ROLLBACK_COMPLETED


WATCHED = "--replicas 3 --update-monitor 30s --update-failure-action rollback"


@story(on_workers, *({"change": each, "after": after} for each in HARMLESS_CHANGES for after in (0, 15)))
async def test_a_release_that_fails_late_is_rolled_back_whatever_changes_meanwhile(operator):
    await operator.run(f"{CREATE} {WATCHED} --limit-cpu 1 ok:1")
    await operator.until_at_rest()

    await operator.run(f"{UPDATE} --image late:2 web")
    await asyncio.sleep(operator.case["after"])
    assert (await operator.run(f"service update -d {operator.case['change']} web")).status == 0
    await asyncio.sleep(40)
    await operator.until_at_rest()

    assert set(operator.images()) == {"ok:1"} and state_of(operator) == pb.UPDATE_STATE_ROLLBACK_COMPLETED


@story(on_workers)
async def test_a_release_is_still_monitored_if_scaling_leaves_only_a_newly_added_slot(operator):
    await operator.run(f"{CREATE} {WATCHED} --replicas 1 --stop-grace-period 10s slowstop:1")
    await operator.until_at_rest()

    for line in (f"{UPDATE} --image late:2 web", "service scale -d web=2", "service scale -d web=1"):
        await operator.run(line)
        await asyncio.sleep(3)
    assert [task.slot for task in operator.running()] == [2]
    await asyncio.sleep(60)

    assert state_of(operator) == pb.UPDATE_STATE_ROLLBACK_COMPLETED


@pytest.mark.parametrize("seed", range(6))
def test_random_harmless_changes_never_let_a_failing_release_complete(seed):
    assert play(schedule_of("release", seed)).violations == []


@story(on_workers)
async def test_a_change_during_an_automatic_rollback_does_not_hide_the_failure(operator):
    await operator.run(f"{CREATE} {WATCHED} --rollback-delay 10s ok:1")
    await operator.until_at_rest()
    await operator.run(f"{UPDATE} --image late:2 web")
    assert await operator.world.until(lambda: state_of(operator) == pb.UPDATE_STATE_ROLLBACK_STARTED, 60)

    await operator.run("service scale -d web=4")
    await operator.until_at_rest()

    assert [each.title for each in operator.problems()] == [
        "The last update of web failed and was rolled back"
    ]


@story(on_workers)
async def test_the_advised_command_clears_the_warning_of_an_automatic_rollback(operator):
    await operator.run(f"{CREATE} {WATCHED} ok:1")
    await operator.until_at_rest()
    await operator.run(f"{UPDATE} --image late:2 web")
    assert await operator.world.until(lambda: state_of(operator) == pb.UPDATE_STATE_ROLLBACK_COMPLETED, 120)
    (problem,) = operator.problems()
    assert '"swarmlet service update web" clears this warning' in problem.advice

    await operator.run("service update web")

    assert not operator.problems()


@story(on_workers)
async def test_a_rollback_keeps_a_disabled_disruption_budget_disabled(operator):
    await operator.run(f"{CREATE} --replicas 3 --max-unavailable 0 ok:1")
    await operator.until_at_rest()
    await operator.run("service update --no-resolve-image --max-unavailable off --image ok:2 web")

    result = await operator.run("service rollback web")

    assert result.status == 0 and "keeps its present --max-unavailable" in result.stderr
    assert operator.images() == {"ok:1": 3}


@story(on_workers, {"replicas": (3,)}, {"replicas": (1, 1, 1)})
async def test_relaxing_a_budget_as_advised_keeps_the_monitor_and_the_stack_rollback(operator):
    await operator.start(replicas=operator.case["replicas"], monitor="30s", failure_action="rollback")
    await asyncio.sleep(35)
    await operator.run(f"node update --availability drain {operator.running()[0].node_id}")
    await asyncio.sleep(5)
    result = await operator.deploy("--detach=false", "--wait-timeout", "10s", image="late:2")
    remedies = dict.fromkeys(re.findall(r"To go on anyway: swarmlet (.*)", result.stderr))

    assert {(await operator.run(line)).status for line in remedies} == {0}

    assert (await operator.run("stack rollback --dry-run m")).status == 0
    await asyncio.sleep(100)
    assert "late:2" not in operator.images()


@story(on_workers)
async def test_an_update_blocked_forever_by_its_budget_gets_a_warning_and_is_listed_as_a_problem(operator):
    created = await operator.run(f"{CREATE} --replicas 3 --max-unavailable 0 ok:1")
    assert "with --max-unavailable 0, no update can replace a running task" in created.stderr
    await operator.until_at_rest()
    assert operator.problems() == []

    await operator.run(f"{UPDATE} --image ok:2 web")
    await asyncio.sleep(5)

    (problem,) = operator.problems()
    assert problem.title == "The update of web is stalled, 3 of 3 running"
    assert "keeps running, as no replica may be missing" in problem.reason
    await operator.run(re.search(r'"swarmlet (service update .*?)"', problem.advice)[1])
    await operator.until_at_rest()
    assert operator.problems() == []


@story(on_workers)
async def test_an_update_whose_new_task_never_gets_healthy_becomes_a_problem(operator):
    await operator.run(f"{CREATE} --update-order start-first --constraint node.hostname==w1 ok:1")
    await operator.until_at_rest()
    operator.world.hosts["w1"].engine._behaviour_of_image = lambda _: Behaviour(start_seconds=3600)

    await operator.run(f"{UPDATE} --image ok:2 web")
    await asyncio.sleep(280)
    assert operator.problems() == []
    await asyncio.sleep(40)

    (problem,) = operator.problems()
    assert problem.title == "The update of web is stalled, 1 of 1 running"
    assert problem.reason.startswith("web.1 on w1 ")


@story(on_workers)
async def test_status_lists_a_start_and_a_rollback_in_progress_and_reports_no_problems_only_after(operator):
    async def check(line, under_way):
        await operator.run(line)
        await asyncio.sleep(0.5)
        during = await operator.run("status")
        verdict = "No problem so far" if "create" in line else "1 of 1 service is down: web."
        assert during.status == 0 and during.stdout.startswith(verdict)
        assert f"Under way: {under_way}" in during.stdout
        await operator.until_at_rest()
        assert (await operator.run("status")).stdout.startswith("All is well")

    await check(f"{CREATE} ok:1", "the start of web, 0 of 1 running")
    await check(f"{UPDATE} --image ok:2 web", "the update of web")
    await check("service rollback -d web", "the rollback of web")


@story(on_workers)
async def test_every_progress_display_names_an_old_task_that_does_not_stop_and_its_node(operator):
    await operator.run(f"{CREATE} --stop-grace-period 1h --constraint node.hostname==w1 slowstop:1")
    await operator.until_at_rest()
    cause = f"waits for the end of task {operator.running()[0].id[:12]} on w1"

    update = await operator.run("service update --no-resolve-image --wait-timeout 35s --image ok:2 web")

    assert update.status == 1 and cause in update.stdout and cause in update.stderr
    assert cause in (await operator.run("service ps --no-trunc web")).stdout
    (problem,) = operator.problems()
    assert cause in problem.reason
    assert cause in operator.view_model().snapshot().partition('"rollout"')[2].partition('"problems"')[0]


@story(
    on_workers,
    {"flags": "--replicas-max-per-node 1"},
    {"flags": "--hostname web{{.Task.Slot}}"},
    {"flags": "--mount type=bind,src=/srv/x,dst=/data"},
    {"flags": ""},
)
async def test_a_lost_node_does_not_roll_a_good_release_back(operator):
    await run_all(
        operator, f"{WAITING_CREATE} --replicas 3 {operator.case['flags']} --update-delay 60s {ROLLBACK} ok:1"
    )
    await run_all(operator, f"{UPDATE} --image ok:2 web")
    await asyncio.sleep(20)
    (updated,) = containers(operator, "ok:2")

    operator.world.crash(updated.node_id, power=True)
    await asyncio.sleep(60)
    operator.world.start(updated.node_id)
    await asyncio.sleep(200)

    assert len(containers(operator, "ok:2")) == 3


@story(on_workers, {"image": "ok:1"}, {"image": "ok:2"})
async def test_a_drain_that_leaves_a_replica_without_a_node_does_not_roll_a_good_release_back(operator):
    await run_all(
        operator,
        f"{WAITING_CREATE} --replicas 3 --replicas-max-per-node 1 --update-delay 40s {ROLLBACK} ok:1",
        f"{UPDATE} --image ok:2 web",
    )
    await asyncio.sleep(10)
    node = containers(operator, operator.case["image"])[0].node_id

    await run_all(operator, f"node update --availability drain {node}")
    await asyncio.sleep(40)
    await run_all(operator, f"node update --availability active {node}")

    await operator.until_at_rest()
    assert operator.images() == {"ok:2": 3}


@story(on_workers, {"availability": "drain"}, {"availability": "active"})
async def test_a_pending_replica_does_not_delay_a_new_secret_for_the_other_replicas(operator):
    await run_all(
        operator,
        "secret create password FILE",
        f"{WAITING_CREATE} --replicas 3 --replicas-max-per-node 1 --secret password --update-canary 1 ok:1",
        f"{WAITING_UPDATE} --image ok:2 web",
    )
    node = containers(operator, "ok:1")[0].node_id
    await run_all(operator, f"node update --availability {operator.case['availability']} {node}")
    await asyncio.sleep(20)

    await run_all(operator, "secret update -d password FILE")
    await asyncio.sleep(300)

    assert len({task.spec.container_spec.secrets[0].secret_id for task in containers(operator)}) == 1


@story(on_workers, {"change": "--image ok:2"}, {"change": "--label-add a=b"})
async def test_replicas_that_hang_during_an_update_with_a_budget_are_replaced(operator):
    await run_all(operator, f"{WAITING_CREATE} --replicas 3 --max-unavailable 1 ok:1")
    await asyncio.sleep(20)
    await run_all(operator, f"{UPDATE} {operator.case['change']} web")
    await asyncio.sleep(1)
    hung = containers(operator)

    for task in hung:
        engine_of(operator, task).set_health(task.id, "no answer")
    await asyncio.sleep(500)

    assert {task.id for task in containers(operator)} - {task.id for task in hung}


@story(on_workers)
async def test_a_global_update_continues_when_its_stuck_node_is_paused(operator):
    await run_all(operator, f"{CREATE} --mode global ok:1")
    await asyncio.sleep(10)
    operator.world.hosts["w1"].engine.behaviour = lambda _: Behaviour(start_seconds=3600)
    await run_all(operator, f"{UPDATE} --image ok:2 web")
    await asyncio.sleep(60)

    await run_all(operator, "node update --availability pause w1")
    await asyncio.sleep(200)

    assert len(containers(operator, "ok:1")) == 0


@story(
    on_workers,
    {"flags": "--replicas 3"},
    {"flags": "--mode global"},
    {"flags": "--replicas 3 --max-unavailable 0"},
)
async def test_a_new_secret_reaches_non_canary_tasks_in_start_first_order(operator):
    flags = f"{operator.case['flags']} --secret password --update-canary 1 --update-order start-first"
    await run_all(
        operator,
        "secret create password FILE",
        f"{WAITING_CREATE} {flags} ok:1",
        f"{WAITING_UPDATE} --image ok:2 web",
    )
    operator.count_from_now()

    await run_all(operator, "secret update --wait-timeout 1m password FILE")

    assert len({task.spec.container_spec.secrets[0].secret_id for task in containers(operator)}) == 1
    assert (operator.fewest, operator.images()) == (3, {"ok:1": 2, "ok:2": 1})


@story(on_workers)
async def test_a_start_first_non_canary_task_stays_if_its_replacement_fails_with_a_new_secret(operator):
    flags = "--replicas 3 --secret password --update-canary 1 --update-order start-first"
    await run_all(
        operator,
        "secret create password FILE",
        f"{WAITING_CREATE} {flags} ok:1",
        f"{WAITING_UPDATE} --image ok:2 web",
    )
    stable = containers(operator, "ok:1")
    for host in operator.world.hosts.values():
        host.engine.behaviour = lambda task: Behaviour(
            fail_start="denied" * (task.spec.container_spec.image == "ok:1")
        )

    result = await operator.run("secret update password FILE")
    await asyncio.sleep(30)

    assert (result.status, containers(operator, "ok:1")) == (1, stable)


@story(on_workers)
async def test_a_rollback_skips_a_failed_release_that_was_fixed_with_the_earlier_image(operator):
    await run_all(operator, f"{WAITING_CREATE} --replicas 2 ok:1")
    await operator.run(f"{WAITING_UPDATE} --image badstart:2 web")
    await run_all(operator, f"{WAITING_UPDATE} --image ok:1 web")

    result = await operator.run("service rollback web")

    assert operator.images() == {"ok:1": 2}
    assert "changes nothing" in result.stderr


@story(on_workers)
async def test_a_release_that_is_tried_again_reaches_a_replica_that_has_finished_since_its_rollback(operator):
    await run_all(
        operator, f"{WAITING_CREATE} --restart-condition on-failure --update-order start-first ok:1"
    )
    (survivor,) = containers(operator)
    fault = "the database is away"
    for host in operator.world.hosts.values():
        host.engine.behaviour = lambda _: Behaviour(fail_start=fault)
    await operator.run(f"{WAITING_UPDATE} --image ok:2 web")
    fault = ""
    await run_all(operator, "service rollback web")
    engine_of(operator, survivor).end_task(survivor.id, 0)
    await asyncio.sleep(10)

    await operator.run(f"{WAITING_UPDATE} --image ok:2 web")

    assert operator.images() == {"ok:2": 1}
