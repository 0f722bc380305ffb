"""What one plan does with the `pre_start` steps of an update."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.pre_start import plan_pre_start
from swarmlet.store.transaction import Transaction
from tests.builders import a_node
from tests.unit.manager.plans.rollout_state import RolloutState, deploy_again, new, old, web
from tests.unit.manager.plans.task_states import ASSIGNED, COMPLETE, FAILED, PENDING, PREPARING, RUNNING
from tests.unit.manager.plans.times import at
from tests.unit.manager.rollouts import SECOND

UPDATING, PAUSED = pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_PAUSED
STABLE = {"spec": {"container_spec": {"image": "image:1"}}}
MAY_STILL_RUN = (
    "may still be running on beta, which is down: "
    "bring that node back, or remove it with `swarmlet node rm beta`"
)


def at_steps(count=1, *, step=0, task="step", timeout=0, stable=STABLE, image="", **spec):
    steps = [{"command": [f"step{number + 1}"], "image": image} for number in range(count)]
    gate = {"stage": pb.ROLLOUT_STAGE_PRE_START, "step": step, "step_task_id": task, "stable": stable}
    return web(gate=gate, pre_start={"steps": steps, "timeout_ns": timeout * SECOND}, **spec)


def a_step(state=RUNNING, *, id="step", desired=COMPLETE, one_off=pb.ONE_OFF_PRE_START, **fields):
    return new(1, state, id=id, desired=desired, one_off=one_off, **fields)


def down_since(seconds):
    return a_node("beta", id="down", state=pb.NODE_STATE_DOWN, updated_at=at(seconds))


def planned_steps(service, *objects):
    state = RolloutState(service, *objects)
    plan_pre_start(state.context, state.plan)
    return state


@pytest.mark.parametrize(
    ("count", "step", "name"),
    [(1, 0, "pre_start"), (2, 0, "pre_start step 1 of 2"), (3, 1, "pre_start step 2 of 3")],
)
def test_a_task_is_created_for_the_next_pre_start_step(count, step, name):
    state = planned_steps(at_steps(count, step=step, task=""), a_step(COMPLETE, id="earlier")).commit()

    (task,) = state.created
    assert (task.one_off, task.id) == (pb.ONE_OFF_PRE_START, state.service.gate.step_task_id)
    assert (task.spec.container_spec.image, task.spec.container_spec.command) == (
        "image:2",
        [f"step{step + 1}"],
    )
    assert state.status.message == f"{name} is running"


@pytest.mark.parametrize(
    ("stage", "state"),
    [
        (pb.ROLLOUT_STAGE_RELEASED, UPDATING),
        (pb.ROLLOUT_STAGE_CANARY, UPDATING),
        (pb.ROLLOUT_STAGE_PRE_START, PAUSED),
    ],
)
def test_no_step_runs_outside_the_pre_start_stage_or_while_the_update_is_paused(stage, state):
    service = at_steps(task="")
    service.gate.stage = stage
    service.update_status.state = state

    assert planned_steps(service).plan.edits == []


def test_only_the_tasks_of_other_steps_are_stopped():
    others = [a_step(id="earlier"), a_step(id="superseded"), a_step(id="run", one_off=pb.ONE_OFF_RUN), old()]

    assert planned_steps(at_steps(), a_step(), *others).commit().stopped == ["earlier", "superseded"]


@pytest.mark.parametrize(
    ("node", "since", "requeue", "message"),
    [
        ("a", -30, None, ""),
        ("down", -29, 1, ""),
        ("down", -30, None, f"web: pre_start failed: an earlier run {MAY_STILL_RUN}"),
    ],
)
def test_a_step_does_not_start_while_an_earlier_step_may_still_run(node, since, requeue, message):
    earlier = a_step(id="earlier", node=node, desired=pb.TASK_STATE_SHUTDOWN)

    state = planned_steps(at_steps(task=""), earlier, down_since(since)).commit()

    assert (state.created, state.requeue, state.status.message) == ([], requeue, message)


def test_a_plan_is_dropped_if_another_step_has_started():
    assert planned_steps(at_steps(task="")).is_dropped_after(lambda tx: tx.create(a_step()))


@pytest.mark.parametrize(
    ("task", "objects"), [("", []), ("step", [a_step(COMPLETE)]), ("step", [a_step(FAILED)])]
)
def test_a_plan_for_a_step_is_dropped_after_another_deployment(task, objects):
    assert planned_steps(at_steps(task=task), *objects).is_dropped_after(deploy_again)


@pytest.mark.parametrize(
    ("own", "image", "login"),
    [
        ("m.test/app", "m.test/tools", b"login"),
        ("m.test/app", "a.test/tools", b""),
        ("m.test/app", "z.test/tools", b""),
        ("not a reference", "m.test/tools", b""),
    ],
)
def test_a_step_with_its_own_image_gets_the_login_only_for_the_same_registry(own, image, login):
    template = {
        "container_spec": {"image": own, "pull_auth": b"login", "user": "app"},
        "placement": {"platforms": [{"os": "linux"}]},
    }

    (task,) = planned_steps(at_steps(task="", image=image, task_template=template)).commit().created

    container = task.spec.container_spec
    assert (container.image, container.pull_auth, container.user) == (image, login, "")
    assert not task.spec.placement.platforms


VOLUME = {"mounts": [{"type": pb.MOUNT_TYPE_VOLUME, "source": "data", "target": "/data"}]}


@pytest.mark.parametrize(
    ("container", "reason"),
    [
        ({"privileges": {"privileged": True}}, "this cluster does not allow"),
        (VOLUME, "its volume data is on"),
    ],
)
def test_a_step_that_is_refused_or_cannot_be_placed_fails_without_a_task(container, reason):
    holders = [a_node(name, description={"volumes": {"names": ["data"]}}) for name in "ab"]

    state = planned_steps(at_steps(task="", task_template={"container_spec": container}), *holders).commit()

    assert (state.created, state.status.state) == ([], PAUSED)
    assert state.status.message.startswith(f"web: pre_start failed: {reason}")


WAITS = {
    "running": (10, a_step(ran=-9), 1),
    "running, by default": (0, a_step(ran=-599), 1),
    "pulling": (10, a_step(PREPARING, created=-599), 1),
    "pulling, with a long limit": (700, a_step(PREPARING, created=-699), 1),
    "stopping": (10, a_step(ran=-9, desired=pb.TASK_STATE_SHUTDOWN), None),
    "without a node": (0, a_step(PENDING, node="", err="no node", created=-29), 1),
    "not scheduled yet": (0, a_step(PENDING, node="down"), 100),
    "assigned, with an error": (0, a_step(ASSIGNED, err="slow"), 100),
    "preparing, with an error": (0, a_step(PREPARING, err="slow"), 100),
    **{f"node {node}": (0, a_step(node=node), 550) for node in ("unknown", "disconnected", "removed")},
}


@pytest.mark.parametrize(("timeout", "task", "requeue"), WAITS.values(), ids=WAITS)
def test_a_running_step_is_awaited_until_its_time_limit(timeout, task, requeue):
    state = planned_steps(at_steps(timeout=timeout), task, down_since(-100))

    assert (state.plan.edits, state.requeue) == ([], requeue)


@pytest.mark.parametrize("task", [a_step(ran=-10), a_step(PREPARING, created=-600)])
def test_a_step_is_stopped_at_its_time_limit_but_not_yet_marked_failed(task):
    state = planned_steps(at_steps(timeout=10), task).commit()

    assert (state.stopped, state.status.state) == (["step"], UPDATING)


HAS_STOPPED = {"state": pb.TASK_STATE_SHUTDOWN, "desired": pb.TASK_STATE_SHUTDOWN}


@pytest.mark.parametrize(
    ("task", "reason"),
    [
        (a_step(FAILED, id="another"), "its task is gone"),
        (a_step(FAILED, err=" exit 1. ", status={"message": "started"}), "exit 1"),
        (a_step(pb.TASK_STATE_ORPHANED, status={"message": "node removed"}), "node removed"),
        (a_step(ran=-20, **HAS_STOPPED), "it did not end within 10s"),
        (a_step(**HAS_STOPPED), "it did not start within 10m0s"),
        (a_step(PENDING, node="", err="no node", created=-30), "no node"),
        (a_step(ASSIGNED, node="down"), f"it {MAY_STILL_RUN}"),
        (a_step(node="down"), f"it {MAY_STILL_RUN}"),
    ],
)
def test_a_failed_step_pauses_the_update_and_records_the_reason(task, reason):
    state = planned_steps(at_steps(timeout=10), task, down_since(-30)).commit()

    assert (state.status.state, state.status.message) == (PAUSED, f"web: pre_start failed: {reason}")
    assert state.service.gate.step_task_id == ""


@pytest.mark.parametrize(
    ("action", "stable", "expected", "author"),
    [
        (pb.FAILURE_ACTION_PAUSE, STABLE, PAUSED, "swarm"),
        (pb.FAILURE_ACTION_CONTINUE, STABLE, PAUSED, "swarm"),
        (pb.FAILURE_ACTION_ROLLBACK, None, PAUSED, "swarm"),
        (pb.FAILURE_ACTION_ROLLBACK, STABLE, pb.UPDATE_STATE_ROLLBACK_STARTED, "auto-rollback"),
    ],
)
def test_a_step_that_fails_is_rolled_back_if_there_is_a_stable_revision(action, stable, expected, author):
    service = at_steps(stable=stable, update_config={"failure_action": action})
    state = planned_steps(service, a_step(FAILED, status={"output": "no such table"}))
    (fail,), tx = state.plan.edits, Transaction(state.view, str)

    fail(tx)

    status = tx.get(pb.Service, "web").update_status
    assert (status.state, status.output, tx.author_of(service).name) == (expected, "no such table", author)


@pytest.mark.parametrize(
    ("step", "spec", "expected"),
    [
        (0, {}, (pb.ROLLOUT_STAGE_PRE_START, 1, "")),
        (1, {}, (pb.ROLLOUT_STAGE_RELEASED, 0, "update in progress")),
        (1, {"canary": {"tasks": 1}}, (pb.ROLLOUT_STAGE_CANARY, 2, "update in progress")),
    ],
)
def test_the_update_continues_when_its_last_step_has_succeeded(step, spec, expected):
    state = planned_steps(at_steps(2, step=step, **spec), a_step(COMPLETE)).commit()

    gate = state.service.gate
    assert (gate.stage, gate.step, state.status.message) == expected
    assert (gate.step_task_id, state.stopped) == ("", ["step"])
