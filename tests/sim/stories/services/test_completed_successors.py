"""A start-first release whose task exits with 0 succeeds only once the old task has stopped."""

import asyncio

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import behave, run
from tests.sim.stories.services.updates import CREATE, WAITING_UPDATE, containers
from tests.simulated import Behaviour

EXIT_WITH_0 = Behaviour(start_seconds=0.5, run_seconds=1.0, exit_code=0)
START_FIRST = f"{CREATE} --restart-condition on-failure --update-order start-first"
UPDATE = f"{WAITING_UPDATE} --wait-timeout 60s"
CONTINUE = "--update-failure-action continue"
RAISE_BUDGET = "service update --detach --max-unavailable 1 web"


async def create(operator, flags, *, exiting):
    behave(operator, lambda task: EXIT_WITH_0 if task.spec.container_spec.image == exiting else None)
    await run(operator, f"{START_FIRST} {flags} ok:1")
    await asyncio.sleep(30)


async def check_that_the_budget_keeps(operator, image, line):
    """Checks that the command fails while the image's task runs, and that its advice stops that task."""
    result = await operator.run(line)
    assert result.status == 1 and RAISE_BUDGET in result.stderr
    assert len(containers(operator, image)) == 1

    await run(operator, RAISE_BUDGET)
    await run(operator, "service wait web")
    assert not containers(operator, image)


@story(on_workers, {"is_paused_first": False}, {"is_paused_first": True})
async def test_a_release_that_is_meant_to_end_waits_for_a_budget_of_0(operator):
    await create(operator, "--max-unavailable 0", exiting="ok:2")
    if operator.case["is_paused_first"]:
        assert CONTINUE in (await operator.run(f"{UPDATE} --image ok:2 web")).stderr

    await check_that_the_budget_keeps(operator, "ok:1", f"{UPDATE} {CONTINUE} --image ok:2 web")


@story(on_workers)
async def test_a_rollback_to_a_one_shot_waits_for_a_budget_of_0(operator):
    await create(operator, "--max-unavailable 0", exiting="ok:1")
    await run(operator, f"{UPDATE} --image ok:2 web")
    await asyncio.sleep(30)

    await check_that_the_budget_keeps(operator, "ok:2", "service rollback --wait-timeout 60s web")


@story(on_workers, {"replicas": 1}, {"replicas": 3})
async def test_a_release_that_is_meant_to_end_stops_all_old_tasks_without_a_budget(operator):
    await create(operator, f"--replicas {operator.case['replicas']}", exiting="ok:2")

    await run(operator, f"{UPDATE} {CONTINUE} --image ok:2 web")

    assert not containers(operator, "ok:1")
