"""Tasks that a change of placement or a failed release has kept behave like those of a new service."""

import asyncio

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.services.updates import (
    ROLLBACK,
    UPDATE,
    WAITING_CREATE,
    WAITING_UPDATE,
    containers,
    engine_of,
    run_all,
    start_as,
    state_of,
)
from tests.simulated import Behaviour

WORKERS = ("w0", "w1", "w2")


@story(on_workers, {"image": "ok:2"}, {"image": "reject:2"})
async def test_a_release_rolls_after_a_constraint_and_its_label_were_removed(operator):
    await run_all(operator, *(f"node update --label-add tier=web {name}" for name in WORKERS))
    await run_all(operator, f"{WAITING_CREATE} --replicas 3 --constraint node.labels.tier==web ok:1")
    await run_all(operator, f"{WAITING_UPDATE} --constraint-rm node.labels.tier==web web")
    await run_all(operator, *(f"node update --label-rm tier {name}" for name in WORKERS))
    await asyncio.sleep(30)
    operator.count_from_now()

    await run_all(operator, f"{UPDATE} --image {operator.case['image']} web")
    await asyncio.sleep(60)

    assert operator.fewest >= 2


@story(on_workers)
async def test_replicas_added_during_a_canary_obey_an_earlier_constraint(operator):
    await run_all(
        operator,
        "node update --availability pause w2",
        f"{WAITING_CREATE} --replicas 3 --update-canary 1 ok:1",
        f"{WAITING_UPDATE} --constraint-add node.hostname!=w2 web",
        "node update --availability active w2",
        f"{WAITING_UPDATE} --image ok:2 web",
        "service scale web=5",
    )

    assert "w2" not in [task.node_id for task in containers(operator)]


@story(on_workers)
async def test_replicas_drained_during_a_canary_ignore_a_removed_constraint(operator):
    await run_all(
        operator,
        f"{WAITING_CREATE} --replicas 3 --update-canary 1 --constraint node.hostname==w0 ok:1",
        f"{WAITING_UPDATE} --constraint-rm node.hostname==w0 web",
        f"{WAITING_UPDATE} --image ok:2 web",
        "node update --availability drain w0",
    )
    await asyncio.sleep(150)

    assert len(containers(operator)) == 3


@story(on_workers)
async def test_removing_a_label_of_a_node_does_not_remove_a_constraint(operator):
    await run_all(operator, f"{WAITING_CREATE} {ROLLBACK} ok:1")
    node = containers(operator)[0].node_id
    await run_all(operator, f"node update --label-add audited=yes {node}")
    await run_all(operator, f"{WAITING_UPDATE} --constraint-add node.labels.audited==yes web")
    await asyncio.sleep(120)

    await run_all(operator, f"node update --label-rm audited {node}")
    await asyncio.sleep(60)

    constraints = list(operator.services()[0].spec.task_template.placement.constraints)
    assert constraints == ["node.labels.audited==yes"]


@story(on_workers)
async def test_a_constraint_that_is_added_during_a_canary_applies_to_the_stable_revision(operator):
    await run_all(
        operator,
        "node update --availability pause w2",
        f"{WAITING_CREATE} --replicas 3 --update-canary 1 ok:1",
        f"{WAITING_UPDATE} --image ok:2 web",
        f"{WAITING_UPDATE} --constraint-add node.hostname!=w2 web",
        "node update --availability active w2",
        "service scale web=5",
    )

    assert {task.node_id for task in containers(operator)} == {"w0", "w1"}


@story(
    on_workers,
    {"image": "reject:2", "action": "rollback"},
    {"image": "badstart:2", "action": "rollback"},
    {"image": "badstart:2", "action": "pause"},
)
async def test_a_start_first_replica_serves_through_a_drain_after_a_failed_release(operator):
    action = f"--update-failure-action {operator.case['action']}"
    await run_all(operator, f"{WAITING_CREATE} --update-order start-first {action} -p 80:80 ok:1")
    await operator.run(f"{WAITING_UPDATE} --image {operator.case['image']} web")
    await asyncio.sleep(60)
    start_as(operator, Behaviour(prepare_seconds=10, start_seconds=10))
    (task,) = containers(operator)
    operator.count_from_now()

    await run_all(operator, f"node update --availability drain {task.node_id}")
    await asyncio.sleep(60)

    assert operator.fewest == 1


@story(
    on_workers,
    {"condition": "none"},
    {"condition": "on-failure"},
)
async def test_a_task_that_succeeds_after_a_rollback_is_not_run_again(operator):
    await run_all(
        operator, f"{WAITING_CREATE} --restart-condition {operator.case['condition']} {ROLLBACK} ok:1"
    )
    await operator.run(f"{WAITING_UPDATE} --image reject:2 web")
    await asyncio.sleep(30)
    (task,) = containers(operator)

    engine_of(operator, task).end_task(task.id, 0)
    await asyncio.sleep(30)

    assert len(containers(operator)) == 0
    await run_all(operator, f"{WAITING_UPDATE} --label-add a=b web")


@story(on_workers)
async def test_a_restart_returns_to_the_data_of_the_task_that_survived_a_failed_release(operator):
    mount = "--mount type=bind,src=/srv/x,dst=/data"
    await run_all(operator, f"{WAITING_CREATE} {mount} --update-order start-first {ROLLBACK} ok:1")
    (task,) = containers(operator)
    await operator.run(f"{WAITING_UPDATE} --constraint-add node.id!={task.node_id} --image early:2 web")
    await asyncio.sleep(20)
    assert state_of(operator) == pb.UPDATE_STATE_ROLLBACK_COMPLETED

    engine_of(operator, task).end_task(task.id)
    await asyncio.sleep(20)

    assert [restarted.node_id for restarted in containers(operator)] == [task.node_id]
