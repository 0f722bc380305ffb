"""What a bad release costs with default settings, where its rollback leads, and what commands say of it."""

import asyncio
import json
import re
from functools import partial

import pytest

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import on_workers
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
    start_as,
    state_of,
)
from tests.simulated import Behaviour


async def create(operator, flags=""):
    result = await operator.run(f"{CREATE} {'' if 'global' in flags else '--replicas 3'} {flags} ok:1")
    await asyncio.sleep(10)
    return result


def good_tasks(operator):
    return {task.id for task in operator.running() if task.spec.container_spec.image == "ok:1"}


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 8))]
)
def test_a_bad_release_takes_down_one_replica_and_is_rolled_back_to_a_verified_revision(seed):
    assert play(schedule_of("bad-releases", seed)).violations == []


@story(
    on_workers,
    {"flags": "", "left": 2},
    {"flags": "--mode global", "left": 2},
    {"flags": "--restart-max-attempts 1", "left": 2},
    {"flags": "--pin-volumes --mount source=d{{.Task.Slot}},target=/d", "left": 2},
    {"flags": "--update-order start-first", "left": 3},
)
async def test_retrying_a_bad_release_takes_down_no_further_replica(operator):
    await create(operator, operator.case["flags"])
    original = good_tasks(operator)

    for flags in ("--image early:2", "", "--image early:3", "--force"):
        assert (await operator.run(f"{WAITING_UPDATE} {flags} web")).status == 1
        # Restarts push the good task out of the slot's history.
        await asyncio.sleep(67)
        assert len(good_tasks(operator) & original) == operator.case["left"]

    assert (await operator.run(f"{WAITING_UPDATE} --image ok:2 web")).status == 0


@story(
    on_workers,
    {"flags": "", "start_seconds": 3},
    {"flags": "--update-order start-first", "start_seconds": 3},
    {"flags": "--max-unavailable 1", "start_seconds": 20},
)
async def test_a_bad_release_costs_one_batch_of_replicas_that_were_still_starting(operator):
    good = Behaviour(start_seconds=operator.case["start_seconds"])
    bad = Behaviour(prepare_seconds=5, run_seconds=4, exit_code=1)
    for host in operator.world.hosts.values():
        host.engine.behaviour = lambda task: good if task.spec.container_spec.image == "ok:1" else bad
    await operator.run(f"{CREATE} --replicas 3 {operator.case['flags']} ok:1")
    await asyncio.sleep(1)

    result = await operator.run(f"{WAITING_UPDATE} --image bad:2 web")
    await asyncio.sleep(25)

    assert result.status == 1 and len(good_tasks(operator)) >= 2


@story(on_workers, *({"slow_node": name} for name in ("w0", "w1", "w2")))
async def test_one_slow_pull_does_not_delay_the_fix_of_replicas_that_never_start(operator):
    start_as(operator, Behaviour(start_seconds=3600))
    await operator.run(f"{CREATE} --replicas 3 hung:1")
    await asyncio.sleep(10)
    start_as(operator, Behaviour(prepare_seconds=3))
    operator.world.hosts[operator.case["slow_node"]].engine.behaviour = lambda _: Behaviour(
        prepare_seconds=200
    )

    await operator.run(f"{UPDATE} --image ok:1 web")

    assert await operator.world.until(lambda: len(good_tasks(operator)) == 2, 20)
    assert await operator.world.until(lambda: state_of(operator) == pb.UPDATE_STATE_COMPLETED, 240)


@story(on_workers)
async def test_the_first_batch_does_not_wait_for_a_budget_that_a_held_replica_uses_up(operator):
    for host in operator.world.hosts.values():
        host.engine.behaviour = lambda task: Behaviour(start_seconds=8 if task.slot == 3 else 3600)
    await operator.run(f"{CREATE} --replicas 3 --max-unavailable 1 hung:1")
    await asyncio.sleep(5)
    start_as(operator, Behaviour(prepare_seconds=5))

    await operator.run(f"{UPDATE} --image ok:1 web")

    assert await operator.world.until(lambda: state_of(operator) == pb.UPDATE_STATE_COMPLETED, 90)


@story(on_workers, {"is_lost_first": True}, {"is_lost_first": False})
async def test_the_first_batch_waits_for_a_replica_whose_node_may_return(operator):
    await create(operator, "--hostname web{{.Task.Slot}}")
    (node,) = (task.node_id for task in operator.running() if task.slot == 1)
    if operator.case["is_lost_first"]:
        operator.world.crash(node, power=True)
        assert await operator.world.until(lambda: len(good_tasks(operator)) == 2, 10)

    await operator.run(f"{UPDATE} --image early:2 web")
    if not operator.case["is_lost_first"]:
        assert await operator.world.until(lambda: operator.images()["early:2"], 10)
        operator.world.crash(node, power=True)

    assert await operator.world.until(lambda: state_of(operator) == pb.UPDATE_STATE_PAUSED, 60)
    assert len(good_tasks(operator)) == 2


@story(on_workers)
async def test_a_release_goes_first_to_the_replica_with_the_latest_unproven_release(operator):
    await create(operator, "--update-monitor 1m")
    await operator.run(f"{UPDATE} --image ok:2 web")
    assert await operator.world.until(lambda: operator.images()["ok:2"] == 3, 30)
    operator.crash_member(1)
    await asyncio.sleep(1)
    await operator.run(f"{UPDATE} --image early:3 web")
    assert await operator.world.until(lambda: operator.images()["early:3"], 10)

    result = await operator.run(f"{WAITING_UPDATE} --image early:4 web")

    assert result.status == 1 and operator.images()["ok:2"] == 2


@story(on_workers)
async def test_a_wait_monitors_the_replicas_that_a_rollback_has_only_added(operator):
    await run_all(
        operator, f"{CREATE} --replicas 3 early:1", "service scale web=0", "service rollback -d web"
    )

    assert (await operator.run("service wait --wait-timeout 30s web")).status == 1


@story(on_workers, {"image": "early:1", "state": "PAUSED"}, {"image": "ok:1", "state": "COMPLETED"})
async def test_a_rollback_that_only_adds_replicas_ends_when_they_have_proved_themselves(operator):
    await run_all(operator, f"{CREATE} --replicas 3 {operator.case['image']}", "service scale web=0")

    await run_all(operator, "service rollback -d web")
    await operator.world.until(lambda: state_of(operator) != pb.UPDATE_STATE_ROLLBACK_STARTED, 60)

    assert pb.UpdateState.Name(state_of(operator)) == f"UPDATE_STATE_ROLLBACK_{operator.case['state']}"
    assert operator.case["state"] == "PAUSED" or operator.images() == {"ok:1": 3}


@story(on_workers)
async def test_a_rollback_monitors_added_replicas_beside_one_that_an_earlier_update_has_replaced(operator):
    create, update = f"{WAITING_CREATE} --replicas 3 ok:1", f"{WAITING_UPDATE} --image ok:2 web"
    await run_all(operator, create, update, "service scale web=1")
    start_as(operator, Behaviour(run_seconds=1, exit_code=1))

    await run_all(operator, "service rollback -d web")
    await asyncio.sleep(30)

    assert state_of(operator) == pb.UPDATE_STATE_ROLLBACK_PAUSED


with_default_timers = partial(on_workers, world={"workers": 4, "heartbeat_seconds": 5, "election_seconds": 5})


@story(
    with_default_timers,
    {"replicas": 4, "flags": "", "crash": 3.5},
    {"replicas": 1, "flags": "", "crash": 3.5},
    {"replicas": 1, "flags": "--update-monitor 20s", "crash": 18.5},
    {"replicas": 1, "flags": "--update-monitor 20s", "crash": 18.5, "reboots": True},
)
async def test_a_task_whose_node_misses_heartbeats_does_not_pass_the_monitor_time(operator):
    replicas, crash_seconds = operator.case["replicas"], operator.case["crash"]
    await run_all(operator, f"{WAITING_CREATE} --replicas {replicas} {operator.case['flags']} ok:1")
    start_as(operator, behaviour := Behaviour(start_seconds=0.5, run_seconds=crash_seconds, exit_code=1))
    updating = asyncio.ensure_future(operator.run(f"{WAITING_UPDATE} --image ok:2 web"))
    await operator.world.until(lambda: "ok:2" in operator.images(), 60)
    await asyncio.sleep(crash_seconds - 0.5)

    operator.world.crash(node_id := containers(operator, "ok:2")[0].node_id, power=True)
    if operator.case.get("reboots"):
        await asyncio.sleep(8)
        operator.world.start(node_id)
        start_as(operator, behaviour)

    assert (await updating).status == 1 and state_of(operator) == pb.UPDATE_STATE_PAUSED
    assert len(good_tasks(operator)) == replicas - 1


@story(with_default_timers)
async def test_a_good_release_does_not_wait_for_the_next_regular_heartbeat(operator):
    await run_all(operator, f"{WAITING_CREATE} ok:1")

    await run_all(operator, f"{WAITING_UPDATE} --image ok:2 web")

    (task,) = operator.running()
    completed_at = operator.services()[0].update_status.completed_at
    assert 5 <= (completed_at.ToDatetime() - task.running_since.ToDatetime()).total_seconds() < 5.3


@story(on_workers)
async def test_only_the_first_batch_of_an_update_is_held_and_at_most_for_ten_seconds(operator):
    await create(operator, "--replicas 4 --update-monitor 1m")

    await operator.run(f"{WAITING_UPDATE} --image ok:2 web")

    first, second, _, last = sorted(task.running_since.ToSeconds() for task in operator.running())
    assert 10 <= second - first < 15 and last - second < 10


@story(on_workers)
async def test_during_a_paused_update_new_tasks_get_the_good_revision_with_the_current_placement(operator):
    await create(operator)
    await operator.run(f"{WAITING_UPDATE} --image early:2 web")
    crashing = next(task for task in operator.running() if task.id in good_tasks(operator))
    await operator.run(f"{UPDATE} --constraint-add node.hostname!={crashing.node_id} web")

    scaled = await operator.run("service scale web=5")
    assert scaled.status == 0 and "service rollback web" in scaled.stderr and len(good_tasks(operator)) == 4

    operator.crash_member(operator.running().index(crashing))
    await asyncio.sleep(10)
    good = [task for task in operator.running() if task.id in good_tasks(operator)]
    assert len(good) == 4 and crashing.node_id not in {task.node_id for task in good}

    assert await operator.world.until(lambda: operator.images()["early:2"] == 1, 20)
    assert (await operator.run("service scale web=2")).status == 0
    assert operator.images() == {"ok:1": 2} and state_of(operator) == pb.UPDATE_STATE_PAUSED


@story(on_workers)
async def test_a_command_that_repeats_the_paused_release_fails_and_its_advice_works(operator):
    await operator.start(limit=None, has_volumes=False, per_node=0)
    await operator.deploy(image="early:2")
    before = good_tasks(operator)

    dry = await operator.run(f"{WAITING_UPDATE} --dry-run --replicas 4 m_db")
    deployed = await operator.deploy(replicas=(4,))
    updated = await operator.run(f"{WAITING_UPDATE} --image early:2 --label-add build=2 m_db")

    assert "replaced" not in dry.stdout and "1 created" in dry.stdout
    assert deployed.status == updated.status == 1 and good_tasks(operator) >= before
    rollback = re.search(r"`swarmlet (service rollback .*?)`", updated.stderr)[1]
    assert (await operator.run(rollback)).status == 0 and operator.images() == {"ok:1": 4}


@story(on_workers, {"fault": "drain"}, {"fault": "power"})
async def test_a_good_replica_that_loses_its_node_during_the_first_batch_keeps_its_revision(operator):
    await create(operator)
    node = operator.running()[-1].node_id

    await operator.run(f"{UPDATE} --image early:2 web")
    await asyncio.sleep(1)
    if operator.case["fault"] == "drain":
        await operator.run(f"node update --availability drain {node}")
    else:
        operator.world.crash(node, power=True)
    await asyncio.sleep(40)

    assert len(good_tasks(operator)) == 2


@story(on_workers, *({"second": flags} for flags in ("--image late:3", "--force", "--env-add DEBUG=1")))
async def test_two_bad_releases_in_a_row_are_rolled_back_to_the_last_good_one(operator):
    await create(operator, f"--update-monitor 30s {ROLLBACK}")
    await operator.run(f"{UPDATE} --image late:2 web")
    await asyncio.sleep(15)

    result = await operator.run(f"{WAITING_UPDATE} {operator.case['second']} web")

    assert result.status == 1 and operator.images() == {"ok:1": 3}
    assert "was already rolled back" in (await operator.run("service rollback web")).stderr


@story(on_workers, {"untried": "ok:2", "good": "ok:2"}, {"untried": "early:2", "good": "ok:1"})
async def test_a_release_to_a_stopped_service_counts_as_good_only_once_it_has_run(operator):
    await create(operator, ROLLBACK)
    await operator.run("service scale web=0")
    await operator.run(f"{WAITING_UPDATE} --image {operator.case['untried']} web")
    await operator.run("service scale -d web=3")
    await asyncio.sleep(20)

    await operator.run(f"{WAITING_UPDATE} --image crash:3 web")

    assert operator.images() == {operator.case["good"]: 3}


@story(on_workers, {"during": pb.UPDATE_STATE_UPDATING}, {"during": pb.UPDATE_STATE_ROLLBACK_STARTED})
async def test_constraints_and_labels_survive_a_rollback_and_do_not_hide_it(operator):
    await create(operator, ROLLBACK)
    await operator.run(f"{UPDATE} --image early:2 --label-add version=2 web")
    assert await operator.world.until(lambda: state_of(operator) == operator.case["during"], 30)

    await operator.run(f"{UPDATE} --constraint-add node.hostname!=w0 --label-add team=a web")
    await operator.until_at_rest()

    assert operator.images() == {"ok:1": 3} and "w0" not in {task.node_id for task in operator.running()}
    assert operator.services()[0].spec.labels == {"team": "a"}
    (problem,) = operator.problems()
    assert "was rolled back" in problem.title and "swarmlet service logs web" in problem.advice


@story(on_workers)
async def test_a_constraint_that_fails_the_update_is_rolled_back_with_it(operator):
    await create(operator, ROLLBACK)
    await operator.run(f"{UPDATE} --image ok:2 web")

    result = await operator.run(f"{WAITING_UPDATE} --constraint-add node.hostname==gone web")

    assert "The placement rules that were changed during the update" in result.stderr
    assert operator.images() == {"ok:1": 3} and state_of(operator) == pb.UPDATE_STATE_ROLLBACK_COMPLETED


@story(on_workers, {"added": "node.hostname==w1"}, {"added": "node.hostname!=w0"})
async def test_a_rollback_drops_a_constraint_that_contradicts_one_which_it_restores(operator):
    await create(operator, "--constraint node.hostname==w0")
    await operator.run(f"{WAITING_UPDATE} --image badstart:2 --constraint-rm node.hostname==w0 web")
    await operator.run(f"{WAITING_UPDATE} --constraint-add {operator.case['added']} web")

    result = await operator.run("service rollback web")

    assert (result.status, operator.images()) == (0, {"ok:1": 3})
    assert operator.services()[0].spec.task_template.placement.constraints == ["node.hostname==w0"]


@story(on_workers, {"image": "ok:1"}, {"image": "ok:2"})
async def test_correcting_the_constraint_that_paused_an_update_resumes_it(operator):
    await create(operator)
    image = operator.case["image"]
    await operator.run(f"{WAITING_UPDATE} --image {image} --constraint-add node.hostname==gone web")
    assert state_of(operator) == pb.UPDATE_STATE_PAUSED

    flags = "--constraint-rm node.hostname==gone --constraint-add node.hostname==w1"
    assert (await operator.run(f"{WAITING_UPDATE} {flags} web")).status == 0

    assert operator.images() == {image: 3} and {task.node_id for task in operator.running()} == {"w1"}


@story(on_workers)
async def test_deploying_the_good_file_again_clears_the_rollback_status(operator):
    await operator.start(limit=None, has_volumes=False, failure_action="rollback")
    assert (await operator.deploy(image="early:2")).status == 1

    assert (await operator.deploy(image="ok:1")).status == 0

    assert state_of(operator) == pb.UPDATE_STATE_NONE and operator.problems() == []


@story(on_workers)
async def test_a_crash_loop_that_outlasts_the_monitor_time_ends_the_command(operator):
    await create(operator, "--update-failure-action continue --update-delay 3s")

    result = await operator.run(f"{WAITING_UPDATE} --wait-timeout 30s --image looping:2 web")

    assert result.status == 1 and "Gave up waiting" in result.stderr


@story(on_workers)
async def test_start_first_is_not_advised_where_pinned_volumes_prevent_it(operator):
    flags = "--max-unavailable 0 --pin-volumes --mount source=d{{.Task.Slot}},target=/d"

    created = await create(operator, flags)

    assert "it must release volume" in created.stderr and "start-first" not in created.stderr


@story(on_workers)
async def test_downtime_is_announced_and_following_the_advice_avoids_it(operator):
    await create(operator, "--replicas 1 --publish 8080:80")
    result = await operator.run(f"{UPDATE} --image ok:2 web")
    assert "the update of web interrupts port 8080" in result.stderr
    await operator.until_at_rest()
    operator.count_from_now()

    advice = re.search(r"use (--\S+ \S+)", result.stderr)[1]
    result = await operator.run(f"{UPDATE} {advice} --image ok:3 web")
    await operator.until_at_rest()

    assert result.stderr == "" and operator.fewest == 1


@story(on_workers, {"second": "early:3"}, {"second": "ok:3"})
async def test_undoing_a_deployment_skips_the_bad_release_before_it(operator):
    await operator.start(limit=None, has_volumes=False)
    for image in ("early:2", operator.case["second"]):
        await operator.deploy(image=image)

    for _ in range(2):
        result = await operator.run("stack rollback m")
        assert result.status == 0 and "skips revision 2" in result.stderr
        assert operator.images() == {"ok:1": 3}


@story(on_workers)
async def test_a_second_rollback_that_restores_the_bad_release_takes_down_only_one_replica(operator):
    await create(operator)
    await operator.run(f"{WAITING_UPDATE} --image early:2 web")
    await operator.run("service rollback web")

    assert (await operator.run("service rollback web")).status == 1

    await asyncio.sleep(20)
    assert len(good_tasks(operator)) == 2


@story(on_workers)
async def test_a_service_can_start_tasks_after_its_failed_release_freed_a_port_for_another(operator):
    await run_all(operator, f"{WAITING_CREATE} --replicas 2 -p 80:80 {ROLLBACK} ok:1")
    await run_all(operator, f"{UPDATE} --publish-rm 80 --image early:2 web")
    await operator.run("service create -d --no-resolve-image --name proxy -p 80:80 ok:1")
    await asyncio.sleep(60)

    for task in containers(operator):
        engine_of(operator, task).end_task(task.id)
    await asyncio.sleep(60)

    assert len(containers(operator, "ok:1")) >= 1


@story(on_workers, {"node": "drained"}, {"node": "lost"})
async def test_a_canary_without_a_node_is_not_promoted(operator):
    canary = "--update-canary 1 --update-canary-wait 90s"
    await run_all(operator, f"{WAITING_CREATE} --replicas 3 --replicas-max-per-node 1 {canary} ok:1")
    await run_all(operator, "service update -d --image late:2 web")
    await asyncio.sleep(15)
    (first,) = (task for task in containers(operator) if "late" in task.spec.container_spec.image)

    if operator.case["node"] == "drained":
        await run_all(operator, f"node update --availability drain {first.node_id}")
    else:
        operator.world.crash(first.node_id, power=True)
    await asyncio.sleep(200)

    assert len(containers(operator, "ok:1")) == 2


@story(on_workers)
async def test_a_release_replaces_the_held_canary_even_if_no_other_replica_works(operator):
    await run_all(operator, f"{CREATE} --replicas 2 --update-canary 1 badstart:1")
    await asyncio.sleep(10)
    await run_all(operator, "service update --image ok:2 web")
    assert len(containers(operator, "ok:2")) == 1

    await run_all(operator, "service update --image ok:3 web")

    assert (len(containers(operator, "ok:2")), len(containers(operator, "ok:3"))) == (0, 1)


@story(on_workers)
async def test_a_return_to_the_last_good_revision_is_not_held_behind_a_bad_one(operator):
    await run_all(operator, f"{WAITING_CREATE} --replicas 3 --update-canary 1 ok:1", "service scale web=0")
    await run_all(operator, "service update --image badstart:2 web", "service scale -d web=3")
    await asyncio.sleep(10)

    await run_all(operator, "service update --image ok:1 web")

    assert len(containers(operator, "ok:1")) == 3


@story(on_workers)
async def test_a_tolerated_failure_stays_tolerated_however_often_it_restarts(operator):
    flags = f"--replicas 4 --update-max-failure-ratio 0.25 --update-delay 30s {ROLLBACK}"
    await run_all(operator, f"{WAITING_CREATE} {flags} ok:1")
    crashing = Behaviour(run_seconds=1, exit_code=1)
    for host in operator.world.hosts.values():
        host.engine.behaviour = lambda task: crashing if task.slot == 2 else Behaviour()

    await run_all(operator, f"{UPDATE} --image ok:2 web")
    await asyncio.sleep(180)

    assert state_of(operator) == pb.UPDATE_STATE_COMPLETED


@story(on_workers)
async def test_the_command_and_a_later_wait_name_a_replica_whose_failure_is_tolerated(operator):
    await run_all(operator, f"{WAITING_CREATE} --replicas 2 --update-max-failure-ratio 0.5 ok:1")
    crashing = Behaviour(run_seconds=1, exit_code=1)
    for host in operator.world.hosts.values():
        host.engine.behaviour = lambda task: crashing if task.slot == 2 else Behaviour()

    for command in (f"{WAITING_UPDATE} --image ok:2", "service wait"):
        result = await operator.run(f"{command} --format json web")

        assert result.status == 0 and re.search(r"Warning: .*tolerates.*web\.2", result.stderr)
        assert "web.2" in json.loads(result.stdout)["Services"][0]["Reason"]


@story(on_workers)
async def test_a_resumed_rollback_whose_task_still_crashes_pauses_again(operator):
    await run_all(operator, f"{WAITING_CREATE} {ROLLBACK} ok:1")
    start_as(operator, Behaviour(run_seconds=1, exit_code=1))
    await operator.run(f"{WAITING_UPDATE} --image ok:2 web")
    await asyncio.sleep(120)
    assert state_of(operator) == pb.UPDATE_STATE_ROLLBACK_PAUSED

    result = await operator.run(f"{WAITING_UPDATE} web")
    await asyncio.sleep(30)

    assert (result.status, state_of(operator)) == (1, pb.UPDATE_STATE_ROLLBACK_PAUSED)


@story(on_workers, {"mode": "dnsrr", "others": 4}, {"mode": "vip", "others": 3})
async def test_a_replica_keeps_serving_if_the_network_that_it_is_to_join_is_full(operator):
    mode, others = operator.case.values()
    await run_all(
        operator,
        "network create -d overlay --subnet 10.9.0.0/29 small",
        f"service create --no-resolve-image --name other --network small --replicas {others} ok:1",
        f"{WAITING_CREATE} --update-order start-first --endpoint-mode {mode} ok:1",
    )

    await run_all(operator, f"{UPDATE} --network-add small web")
    await asyncio.sleep(60)

    assert containers(operator)
