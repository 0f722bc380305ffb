"""The leader's record of a rollout decides the command, a later wait, the history and `status`."""

import asyncio

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import (
    behave,
    follow_advice,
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


def crash(operator, **seconds_by_name):
    """Lets the tasks of the images `NAME:1` crash after so many seconds."""

    def choose(task):
        seconds = seconds_by_name.get(task.spec.container_spec.image.partition(":")[0])
        return None if seconds is None else Behaviour(run_seconds=seconds, exit_code=1)

    behave(operator, choose)


def rollouts(operator, name="web"):
    return [
        " ".join((pb.RolloutCause.Name(rollout.cause), pb.RolloutState.Name(rollout.state)))
        .replace("ROLLOUT_CAUSE_", "")
        .replace("ROLLOUT_STATE_", "")
        .lower()
        for rollout in stored(operator, name).rollouts
    ]


@story(on_workers)
async def test_every_change_opens_a_rollout_and_a_check_of_a_healthy_service_writes_nothing(operator):
    crash(operator, bad=1)
    await run(operator, f"{CREATE} --replicas 2 v:1")
    await run(operator, "service scale web=3")
    version = stored(operator, "web").version.index
    await run(operator, "service update web")
    assert stored(operator, "web").version.index == version

    await run(operator, f"{UPDATE} --update-failure-action rollback --image bad:1 web", status=1)

    assert rollouts(operator) == [
        "create succeeded",
        "scale succeeded",
        "update failed",
        "automatic_rollback succeeded",
    ]
    assert "The update was rolled back" in await run(operator, "service wait web", status=1)


@story(on_workers)
async def test_the_tasks_of_an_update_name_its_rollout_and_have_its_verdict(operator):
    crash(operator, bad=1)
    await run(operator, f"{CREATE} --replicas 2 v:1")
    await run(operator, f"{UPDATE} --image v:2 web")
    await run(operator, f"{UPDATE} --image bad:1 web", status=1)

    tasks = (task for task in operator._view.tasks if task.HasField("running_since"))
    verdicts = sorted((task.rollout, task.spec.container_spec.image, task.verdict) for task in tasks)

    assert verdicts[2:] == [(2, "v:2", pb.VERDICT_HEALTHY)] * 2 + [(3, "bad:1", pb.VERDICT_FAILED)]


@story(on_workers)
async def test_scaling_joins_a_running_update_and_leaves_a_paused_one_as_it_is(operator):
    crash(operator, bad=1)
    await run(operator, f"{CREATE} --replicas 2 v:1")
    await run(operator, f"{UPDATE} --detach --image v:2 web")
    await run(operator, "service scale web=3")
    assert rollouts(operator) == ["create succeeded", "update succeeded"]
    await run(operator, f"{UPDATE} --image bad:1 web", status=1)

    for replicas in range(4, 12):
        await run(operator, f"service scale web={replicas}")

    assert rollouts(operator)[-5:] == ["update paused", *["scale succeeded"] * 4]
    assert "The update is paused" in await run(operator, "service wait web", status=1)


@story(on_workers)
async def test_a_later_crash_leaves_the_rollout_as_it_ended_but_fails_the_next_check(operator):
    crash(operator, late=40)
    await run(operator, f"{CREATE} --restart-condition none late:1")
    await asyncio.sleep(60)

    await run(operator, "service wait web")
    assert "web does not run" in await run(operator, "status", status=1)
    assert "is not restarted" in await run(operator, "service update web", status=1)
    assert "is not restarted" in await run(operator, "service wait web", status=1)


@story(on_workers)
async def test_a_deployment_fails_for_a_service_that_has_crashed_while_a_later_one_was_updated(operator):
    crash(operator, late=12)
    slow = {"replicas": 3, "update_config": {"delay": "15s"}}
    await up(operator, web=service("v:1", restart="no"), api={"image": "v:1", "deploy": slow})

    output = await up(
        operator, status=1, web=service("late:1", restart="no"), api={"image": "v:2", "deploy": slow}
    )

    assert "shop_web.1: failed and is not restarted" in output
    assert (await outcomes(operator))[-1] == "failed"
    await run(operator, "stack wait shop", status=1)


@story(
    on_workers, {"image": "bad:1", "constraints": []}, {"image": "v:1", "constraints": ["node.labels.no==1"]}
)
async def test_a_first_deployment_that_has_failed_stays_so_in_the_history(operator):
    crash(operator, bad=1)
    deploy = {"placement": {"constraints": operator.case["constraints"]}}
    await up(operator, "--wait-timeout 20s", 1, web={"image": operator.case["image"], "deploy": deploy})
    assert await outcomes(operator) == ["failed"]

    for number in range(2, 9):
        await up(operator, web=service(f"v:{number}"))

    assert await outcomes(operator) == ["failed", *["deployed"] * 7]


@story(on_workers, {"change": "service scale -d web=2"}, {"change": "service update -d --label-add a=b web"})
async def test_status_still_undoes_a_crashing_release_after_a_change_that_replaces_no_task(operator):
    crash(operator, late=12)
    await run(operator, f"{CREATE} v:1")
    await run(operator, f"{UPDATE} --image late:1 web")
    await run(operator, operator.case["change"])
    await asyncio.sleep(60)

    await follow_advice(operator, await run(operator, "status", status=1), "service rollback")

    assert set(images(operator, "web")) == {"v:1"}


@story(on_workers)
async def test_a_service_keeps_only_the_rollouts_of_its_history_and_the_newest_few(operator):
    await run(operator, f"{CREATE} --replicas 0 v:1")

    for number in range(2, 20):
        await run(operator, f"{UPDATE} --image v:{number} web")

    assert [rollout.revision for rollout in stored(operator, "web").rollouts] == list(range(9, 20))
