"""Scheduled jobs and periodic services run when they are due, and only then."""

import asyncio
from datetime import UTC, datetime

from swarmlet.api import pb
from tests.sim.harness.operators.lockstep import wall_clock
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.services.updates import (
    CREATE,
    UPDATE,
    containers,
    engine_of,
    run_all,
    start_as,
)
from tests.simulated import Behaviour


@story(on_workers, {"before": 0, "after": 1}, {"before": 1, "after": 3})
async def test_scaling_a_scheduled_job_starts_nothing_before_its_time(operator):
    await run_all(operator, f"{CREATE} --mode replicated-job --cron '*/5 * * * *' long:1")
    start_as(operator, Behaviour(run_seconds=5))
    assert await operator.world.until(lambda: bool(containers(operator)), 310)
    await asyncio.sleep(60)
    await run_all(operator, f"service scale -d web={operator.case['before']}")
    await asyncio.sleep(300)

    await run_all(operator, f"service scale -d web={operator.case['after']}")

    assert not await operator.world.until(lambda: bool(containers(operator)), 60)


@story(on_workers)
async def test_a_scheduled_global_job_runs_on_a_node_that_was_rebooting_at_its_time(operator):
    start_as(operator, Behaviour(run_seconds=5))
    await run_all(
        operator, f"{CREATE} --mode global-job --constraint node.id==w0 --cron '*/2 * * * *' long:1"
    )
    assert await operator.world.until(lambda: bool(containers(operator)), 130)
    await asyncio.sleep(100)
    operator.world.crash("w0", power=True)
    await asyncio.sleep(40)

    operator.world.start("w0")

    assert await operator.world.until(lambda: bool(containers(operator)), 60)


@story(on_workers)
async def test_a_failed_pull_long_before_a_periodic_run_does_not_skip_that_run(operator):
    start_as(operator, Behaviour(run_seconds=10))
    await run_all(operator, f"{CREATE} --restart-delay 5m ok:1")
    await asyncio.sleep(5)

    start_as(operator, Behaviour(reject="the registry does not answer"))
    await asyncio.sleep(15)
    start_as(operator, Behaviour(run_seconds=10))

    assert await operator.world.until(lambda: bool(containers(operator)), 360)


@story(on_workers)
async def test_a_failing_scheduled_job_that_is_scaled_to_0_starts_no_more_tasks(operator):
    start_as(operator, Behaviour(run_seconds=2, exit_code=1))
    await run_all(operator, f"{CREATE} --mode replicated-job --cron '* * * * *' long:1")
    assert await operator.world.until(lambda: bool(containers(operator)), 70)

    await run_all(operator, "service update web --replicas 0")
    await asyncio.sleep(5)

    assert not await operator.world.until(lambda: bool(containers(operator)), 70)


@story(on_workers)
async def test_a_scheduled_global_job_that_is_started_again_waits_for_its_time(operator):
    start_as(operator, Behaviour(run_seconds=5))
    await run_all(operator, f"{CREATE} --mode global-job --cron '*/2 * * * *' long:1")
    assert await operator.world.until(lambda: bool(containers(operator)), 130)
    await asyncio.sleep(30)
    await run_all(operator, f"{UPDATE} --constraint-add node.hostname==none web")
    await asyncio.sleep(120)

    await run_all(operator, f"{UPDATE} --constraint-rm node.hostname==none web")

    assert not await operator.world.until(lambda: bool(containers(operator)), 30)


@story(on_workers)
async def test_a_node_that_missed_a_release_of_a_finished_global_service_gets_it(operator):
    start_as(operator, Behaviour(run_seconds=8))
    await run_all(operator, f"{CREATE} --mode global --restart-condition on-failure ok:1")
    await asyncio.sleep(30)
    await run_all(operator, "node update --availability drain w2", f"{UPDATE} --image ok:2 web")
    await asyncio.sleep(90)

    await run_all(operator, "node update --availability active w2")

    assert await operator.world.until(lambda: bool(containers(operator, "ok:2")), 30)


def cron_soon():
    """Returns a daily schedule that is next due within two minutes."""
    due = datetime.fromtimestamp(wall_clock() + 120, UTC)
    return f"--mode replicated-job --cron '{due.minute} {due.hour} * * *'"


@story(on_workers)
async def test_a_nightly_job_that_always_fails_backs_off_and_keeps_its_first_log(operator):
    start_as(operator, Behaviour(run_seconds=2, log_lines=("the last good run",)))
    await run_all(operator, f"{CREATE} {cron_soon()} --restart-condition on-failure long:1")
    await run_all(operator, f"{UPDATE} --force web")
    await asyncio.sleep(10)
    start_as(operator, Behaviour(run_seconds=2, exit_code=3, log_lines=("the first failure",)))
    assert await operator.world.until(lambda: bool(containers(operator)), 130)
    start_as(operator, Behaviour(run_seconds=2, exit_code=3, log_lines=("a retry",)))

    await asyncio.sleep(700)

    # The good run and the task that waits have numbers too.
    assert max(task.sequence for task in operator._view.tasks) - 2 == 8
    kept = (engine_of(operator, task).task(task.id) for task in operator._view.tasks)
    logs = {line for container in kept if container for line in container.behaviour.log_lines}
    assert logs == {"the last good run", "the first failure", "a retry"}


@story(on_workers)
async def test_a_run_that_hangs_fails_at_its_timeout_and_the_next_one_begins_on_time(operator):
    await run_all(operator, f"{CREATE} --mode replicated-job --cron '*/2 * * * *' --cron-timeout 30s long:1")
    start_as(operator, Behaviour())
    assert await operator.world.until(lambda: bool(containers(operator)), 130)

    assert not await operator.world.until(lambda: not containers(operator), 28)
    assert await operator.world.until(lambda: not containers(operator), 10)

    assert not await operator.world.until(lambda: bool(containers(operator)), 70)
    status = (await operator.run("status")).stdout
    assert "Job web fails" in status and "cron timeout of 30s" in status
    assert await operator.world.until(lambda: bool(containers(operator)), 30)


TIMED_JOB = f"{CREATE} --mode replicated-job --cron '*/5 * * * *' --cron-timeout 30s"


@story(on_workers, *({"step": step, "seconds": n} for step in ("prepare", "start") for n in (20, 3600)))
async def test_the_timeout_of_a_run_includes_its_pull_and_its_start(operator):
    step, seconds = operator.case["step"], operator.case["seconds"]
    await run_all(operator, f"{TIMED_JOB} long:1")
    start_as(operator, Behaviour(run_seconds=1, **{f"{step}_seconds": seconds}))
    assert await operator.world.until(lambda: bool(len(operator._view.tasks)), 310)

    await asyncio.sleep(40)

    (task,) = operator._view.tasks
    assert task.status.state == (pb.TASK_STATE_FAILED if seconds > 30 else pb.TASK_STATE_COMPLETE)
    assert ("cron timeout of 30s" in task.status.err) == (seconds > 30)
    assert not containers(operator)
    assert await operator.world.until(lambda: len(operator._view.tasks) == 2, 270)


@story(on_workers, {"mode": "replicated-job"}, {"mode": "global-job"})
async def test_a_run_that_finds_no_room_fails_at_its_timeout(operator):
    await run_all(operator, f"{TIMED_JOB} --mode {operator.case['mode']} --reserve-cpu 999 long:1")
    assert await operator.world.until(lambda: bool(len(operator._view.tasks)), 310)
    await asyncio.sleep(25)
    first_run = {task.id: task.status.state for task in operator._view.tasks}

    await asyncio.sleep(60)

    assert set(first_run.values()) == {pb.TASK_STATE_PENDING}
    assert {task.id: task.status.state for task in operator._view.tasks} == dict.fromkeys(
        first_run, pb.TASK_STATE_FAILED
    )
    status = (await operator.run("status")).stdout
    assert "cron timeout of 30s" in status and "no suitable node" in status
    assert await operator.world.until(lambda: len(operator._view.tasks) == 2 * len(first_run), 230)


@story(on_workers, {"pull_seconds": 0}, {"pull_seconds": 3600})
async def test_the_timeout_of_a_retry_begins_after_its_restart_delay(operator):
    await run_all(operator, f"{TIMED_JOB} --restart-delay 2m long:1")
    start_as(operator, Behaviour(run_seconds=5, exit_code=1))
    assert await operator.world.until(lambda: bool(containers(operator)), 310)
    start_as(operator, Behaviour(run_seconds=20, prepare_seconds=operator.case["pull_seconds"]))

    await asyncio.sleep(140)
    retry = max(operator._view.tasks, key=lambda task: task.sequence)
    assert (retry.sequence, retry.status.err) == (2, "")
    await asyncio.sleep(25)

    end = pb.TASK_STATE_FAILED if operator.case["pull_seconds"] else pb.TASK_STATE_COMPLETE
    assert operator._view.tasks.get(retry.id).status.state == end
