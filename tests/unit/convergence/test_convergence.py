"""When a command that waits for a service reports convergence, a failure or a timeout."""

import pytest

from swarmlet.api import pb
from swarmlet.cli.wait.timeout import parse_wait_timeout
from swarmlet.convergence.results import NotConverged
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.services.revision import Revision
from tests.unit.cli.fakes import NODE_IDS, lines, node, seen, service, task
from tests.unit.cli.watched import Watched

FAILED, COMPLETE, PENDING = pb.TASK_STATE_FAILED, pb.TASK_STATE_COMPLETE, pb.TASK_STATE_PENDING
GONE = pb.TASK_STATE_SHUTDOWN


def updating(
    state: pb.UpdateState.ValueType, *, message: str = "", image: str = "nginx:2", revision: int = 2
) -> pb.Service:
    changed = service(replicas=2, version=6, image=image)
    changed.spec_version.index = revision
    changed.previous_spec.name = "web"
    changed.update_status.state = state
    changed.update_status.message = message
    return changed


def everywhere(*constraints: str) -> pb.Service:
    found = service()
    getattr(found.spec.mode, "global").SetInParent()
    found.spec.task_template.placement.constraints.extend(constraints)
    return found


def one_shot(condition: pb.RestartCondition.ValueType = pb.RESTART_CONDITION_ON_FAILURE) -> pb.Service:
    found = service(replicas=1)
    found.spec.task_template.restart_policy.condition = condition
    return found


def ended(found: pb.Service, state: pb.TaskState.ValueType, **fields: object) -> pb.Task:
    built = task(1, state, desired=GONE, **fields)  # type: ignore[arg-type]
    built.spec.CopyFrom(found.spec.task_template)
    return built


# ---- done


def test_a_service_converges_once_its_task_has_run_for_the_monitor_time() -> None:
    watched = Watched()
    created = service(replicas=1)

    early = watched.see(created, task(1))
    still_early = watched.see(after=4.9)
    done = watched.see(after=0.2)

    assert (early, still_early, done) == (False, False, True)
    assert watched.text == lines(
        "overall progress: 1 out of 1 tasks",
        "verify: Waiting 5 seconds to verify that tasks are stable...",
        "verify: Service converged",
    )


def test_the_monitor_time_comes_from_the_services_update_config() -> None:
    watched = Watched()
    quick = service(replicas=1)
    quick.spec.update_config.monitor_ns = 2 * 10**9

    assert not watched.see(quick, task(1))
    assert watched.see(after=2.1)


def test_a_task_that_has_already_run_for_the_monitor_time_is_not_monitored_again() -> None:
    old = task(1)
    old.running_since.FromSeconds(5000)

    assert Watched(is_changed=False, wall_clock=5006).see(service(replicas=1), old)
    assert not Watched(is_changed=False, wall_clock=5003).see(service(replicas=1), old)


@pytest.mark.parametrize("condition", [pb.RESTART_CONDITION_ON_FAILURE, pb.RESTART_CONDITION_NONE])
def test_a_one_shot_service_converges_when_it_exits_with_0(
    condition: pb.RestartCondition.ValueType,
) -> None:
    migration = one_shot(condition)
    watched = Watched()

    watched.see(migration, ended(migration, COMPLETE))

    assert watched.see(after=1)


def test_a_service_without_replicas_converges_immediately() -> None:
    watched = Watched()
    watched.see(service(replicas=0))

    assert watched.see(after=1)
    assert watched.text == "Nothing to wait for: it has 0 replicas\n"


def test_scaling_to_zero_waits_for_the_tasks_of_nodes_that_are_up() -> None:
    up, down = node(1, "one"), node(2, "two")
    down.status.state = pb.NODE_STATE_DOWN
    stopping, lost = (task(slot, desired=pb.TASK_STATE_REMOVE) for slot in (1, 2))
    stopping.node_id, lost.node_id = up.id, down.id
    watched = Watched(up, down)
    watched.see(service(replicas=0), stopping, lost)

    assert not watched.see(after=5)
    stopping.status.state = pb.TASK_STATE_SHUTDOWN
    assert watched.see(stopping)
    assert "Nothing to wait for" not in watched.text


def test_a_global_service_without_an_eligible_node_counts_as_converged() -> None:
    drained, down, other = node(1, "one"), node(2, "two"), node(2, "three")
    drained.spec.availability = pb.NODE_AVAILABILITY_DRAIN
    down.status.state = pb.NODE_STATE_DOWN
    other.id = "other"
    watched = Watched(drained, down, other)
    watched.see(everywhere("node.labels.x==y"))

    assert watched.see(after=1)
    assert watched.text == (
        "Nothing to wait for: no node can run it: 1 drained, 1 down, 1 not satisfying node.labels.x==y\n"
    )


def test_a_global_service_is_awaited_on_every_node_and_each_is_shown_by_name() -> None:
    watched = Watched(node(1, "one"), node(2, "two"))
    failing = task(0, FAILED, identifier="b", node=NODE_IDS[1], err="no such image")

    watched.see(everywhere(), task(0, identifier="a", node=NODE_IDS[0]))
    watched.see(failing)
    watched.see(task(0, identifier="c", node=NODE_IDS[1], age_seconds=0), after=1)
    done = watched.see(after=5)

    assert done
    assert watched.text == lines(
        "overall progress: 1 out of 2 tasks",
        "two: failed, tried again every 5s: no such image",
        "overall progress: 2 out of 2 tasks",
        "verify: Service converged",
    )


def test_a_stale_service_version_from_a_follower_does_not_count_as_converged() -> None:
    watched = Watched(version=6)

    early = watched.see(service(replicas=1, version=5), task(1))
    watched.see(service(replicas=1, version=6), after=5)
    late = watched.see(after=6)

    assert (early, late) == (False, True)


def test_an_update_is_finished_only_when_the_cluster_reports_its_completion() -> None:
    watched = Watched(version=6)
    new = [task(n, identifier=f"n{n}", revision=2, image="nginx:2") for n in (1, 2)]

    steps = [
        watched.see(updating(pb.UPDATE_STATE_NONE), task(1), task(2)),
        watched.see(updating(pb.UPDATE_STATE_UPDATING), new[0]),
        watched.see(new[1]),
        watched.see(after=2),
        watched.see(updating(pb.UPDATE_STATE_COMPLETED), after=3),
    ]

    assert steps == [False, False, False, False, True]
    assert watched.text == lines(
        "overall progress: 0 out of 2 tasks",
        "overall progress: 1 out of 2 tasks",
        "overall progress: 2 out of 2 tasks",
        "verify: Waiting 5 seconds to verify that tasks are stable...",
        "verify: Service converged",
    )


def test_an_update_may_tolerate_failures() -> None:
    watched = Watched(version=6)
    tolerant = updating(pb.UPDATE_STATE_UPDATING)
    tolerant.spec.update_config.max_failure_ratio = 0.5
    watched.see(
        tolerant,
        task(1, identifier="a", revision=2, image="nginx:2"),
        task(2, FAILED, identifier="b", revision=2, image="nginx:2"),
    )
    tolerant.update_status.state = pb.UPDATE_STATE_COMPLETED

    assert watched.see(tolerant, after=5)


def test_failures_that_equal_the_failure_ratio_end_the_wait() -> None:
    watched = Watched(version=6)
    tolerant = updating(pb.UPDATE_STATE_UPDATING)
    tolerant.spec.mode.replicated.replicas = 25
    tolerant.spec.update_config.max_failure_ratio = 0.04
    running = (task(slot, revision=2, image="nginx:2") for slot in range(2, 26))
    watched.see(tolerant, task(1, FAILED, identifier="a", revision=2, image="nginx:2"), *running)
    tolerant.update_status.state = pb.UPDATE_STATE_COMPLETED

    assert watched.see(tolerant, after=5)


# ---- failed


def test_a_command_that_fails_after_a_moment_has_not_converged() -> None:
    watched = Watched()
    watched.see(service(replicas=1), task(1))

    done = watched.see(task(1, FAILED, err="task: non-zero exit (1)"), after=3)

    assert not done
    assert watched.text.endswith(
        lines(
            "overall progress: 0 out of 1 tasks",
            "1/1: failed, tried again every 5s: task: non-zero exit (1)",
            "verify: Detected task failure",
        )
    )


def test_a_failure_before_a_task_that_ran_until_it_was_stopped_is_not_shown() -> None:
    ended = {"desired": pb.TASK_STATE_SHUTDOWN}
    failed = task(1, pb.TASK_STATE_REJECTED, identifier="a", err="No such image", age_seconds=600, **ended)
    stopped = task(1, pb.TASK_STATE_SHUTDOWN, identifier="b", age_seconds=500, **ended)
    stopped.running_since.CopyFrom(stopped.created_at)
    watched = Watched()

    watched.see(service(replicas=1), failed, stopped, task(1, pb.TASK_STATE_PREPARING, identifier="c"))

    assert "0 out of 1" in watched.text and "No such image" not in watched.text


def test_a_crash_loop_times_out_with_the_tasks_error() -> None:
    watched = Watched(timeout=WaitTimeout(60))
    reason = "No such image: " + 30 * "very/" + "long:1"
    watched.see(service(replicas=1), task(1, pb.TASK_STATE_REJECTED, identifier="t0", err=reason))
    for attempt in range(1, 7):
        watched.see(task(1, identifier=f"t{attempt}", age_seconds=4), after=5)
        watched.see(task(1, FAILED, identifier=f"t{attempt}", age_seconds=4, err=reason), after=4.5)

    with pytest.raises(NotConverged) as raised:
        watched.see(after=9)

    assert str(raised.value) == (
        f"web.1: failed, tried again every 5s: {reason}\n"
        "Gave up waiting for service web after 1m without progress (--wait-timeout). The cluster keeps "
        "trying: see `swarmlet service ps web`"
    )


def test_a_command_that_exits_with_0_is_shown_as_ended_and_restarted() -> None:
    watched = Watched()

    watched.see(service(replicas=1), task(1, COMPLETE))

    assert "1/1: ended, tried again every 5s: its command ended with exit code 0" in watched.text


def test_unplaceable_tasks_show_their_reason_and_time_out() -> None:
    watched = Watched(timeout=WaitTimeout(60))
    reason = (
        "no suitable node (scheduling constraints not satisfied on 3 nodes: node.labels.disk==ssd, "
        "node.labels.zone==east (1 node))"
    )
    waiting = [task(n, PENDING, node="", err=reason) for n in range(1, 6)]

    watched.see(service(replicas=5), *waiting)

    assert f"1/5: {reason}\n" in watched.text
    assert not watched.see(after=59)
    with pytest.raises(
        NotConverged, match=r"^web\.1, web\.2, web\.3 and 2 more: no suitable node \(scheduling"
    ):
        watched.see(after=1)


def test_progress_resets_the_wait_timeout() -> None:
    watched = Watched(timeout=WaitTimeout(60))
    watched.see(service(replicas=2), *(task(n, PENDING, node="", err="no room") for n in (1, 2)))
    watched.see(task(1), after=50)

    assert not watched.see(after=50)
    with pytest.raises(NotConverged, match=r"^web\.2: no room"):
        watched.see(after=60)


def test_an_image_pull_has_no_time_limit_unless_the_user_sets_a_timeout() -> None:
    pulling = task(1, pb.TASK_STATE_PREPARING)
    pulling.status.message = "pulling image big:1"
    patient, impatient = Watched(), Watched(timeout=parse_wait_timeout("5m"))

    for watched in (patient, impatient):
        watched.see(service(replicas=1), pulling)
        watched.see(after=200)

    assert patient.text.endswith("1/1: preparing on node1aaaaaaa (pulling image big:1)\n")
    assert not patient.see(after=3600)
    with pytest.raises(NotConverged, match=r"^web\.1: preparing on \w+ \(pulling image big:1\)\nGave up"):
        impatient.see(after=100)


def test_an_update_delay_between_tasks_does_not_count_as_lack_of_progress() -> None:
    watched = Watched(version=6, timeout=parse_wait_timeout("10s"))
    watched.see(
        updating(pb.UPDATE_STATE_UPDATING), task(1, identifier="n", revision=2, image="nginx:2"), task(2)
    )

    assert not watched.see(after=6)
    assert not watched.see(after=3600)


def test_a_failed_task_that_is_not_replaced_ends_the_wait() -> None:
    once = one_shot(pb.RESTART_CONDITION_NONE)
    watched = Watched()

    with pytest.raises(
        NotConverged, match=r"^web\.1: failed and is not restarted: task: non-zero exit \(3\)$"
    ):
        watched.see(once, ended(once, FAILED, err="task: non-zero exit (3)"))
    assert "tried again" not in watched.text


def test_a_paused_update_fails_with_one_cause_and_the_rollback_command() -> None:
    watched = Watched(version=6)
    reason = "No such image: busybox:1.99"
    failed = task(1, pb.TASK_STATE_REJECTED, identifier="bad", revision=2, err=reason)
    other = task(2, pb.TASK_STATE_REJECTED, identifier="worse", revision=2, err="out of luck")

    with pytest.raises(NotConverged) as raised:
        watched.see(failed, other, updating(pb.UPDATE_STATE_PAUSED, message=f"web.1: {reason}"))

    assert str(raised.value) == (
        "web.1: No such image: busybox:1.99. The update is paused: "
        "go back with `swarmlet service rollback web`"
    )


def test_an_update_that_cannot_be_rolled_back_advises_no_rollback() -> None:
    message = "web.1: task: non-zero exit (1). It cannot be rolled back: secret s1 was removed"

    with pytest.raises(NotConverged) as raised:
        Watched(version=6).see(updating(pb.UPDATE_STATE_PAUSED, message=message))

    assert str(raised.value) == f"{message}. The update is paused: see `swarmlet service ps web`"


def test_an_update_that_was_rolled_back_is_reported_as_failed() -> None:
    watched = Watched(version=6)
    failed = task(1, FAILED, identifier="bad", revision=2, image="nginx:2", err="task: non-zero exit (1)")
    watched.see(updating(pb.UPDATE_STATE_UPDATING), failed)
    message = "web.1: task: non-zero exit (1)"
    back = updating(pb.UPDATE_STATE_ROLLBACK_STARTED, message=message, image="nginx:1", revision=3)
    back.update_status.failure = message
    assert not watched.see(back, task(1, identifier="c", revision=3), task(2))
    back.update_status.state = pb.UPDATE_STATE_ROLLBACK_COMPLETED

    with pytest.raises(NotConverged) as raised:
        watched.see(back, after=5)

    assert "overall progress: rolling back update: 2 out of 2 tasks\n" in watched.text
    assert str(raised.value) == (
        "web.1: task: non-zero exit (1). The update was rolled back: service web runs its last good revision"
    )


def test_a_requested_rollback_converges_when_it_completes() -> None:
    watched = Watched(version=6)
    back = updating(pb.UPDATE_STATE_ROLLBACK_STARTED, message="manually requested rollback", revision=3)
    new = [task(n, identifier=f"n{n}", revision=3, image="nginx:2") for n in (1, 2)]
    watched.see(back, *new)
    back.update_status.state = pb.UPDATE_STATE_ROLLBACK_COMPLETED

    assert watched.see(back, after=5)


def test_an_earlier_rollback_does_not_fail_an_unchanged_service() -> None:
    watched = Watched(version=6, wall_clock=2000, is_changed=False)
    before = updating(pb.UPDATE_STATE_ROLLBACK_COMPLETED, message="rollback completed", revision=3)
    running = [task(n, revision=3, image="nginx:2") for n in (1, 2)]
    for each in running:
        each.running_since.FromSeconds(1000)

    assert watched.see(before, *running)


def test_old_failures_of_a_redeployed_revision_are_not_shown() -> None:
    """After one, two and one again, the failures of the first time are history."""
    watched = Watched(version=6)
    once_more = updating(pb.UPDATE_STATE_NONE, image="nginx:1", revision=3)
    history = task(1, FAILED, identifier="a", desired=GONE, revision=1, err="then")
    between = task(1, identifier="b", revision=2, image="nginx:2")

    watched.see(once_more, history, between, task(2))

    assert not watched.see(after=3)
    assert "then" not in watched.text


def test_a_removed_service_ends_the_wait() -> None:
    watched = Watched()
    (event,) = seen(service()).events
    event.kind = pb.CHANGE_KIND_DELETE

    with pytest.raises(NotConverged, match="was removed"):
        watched.convergence.take(event)


# ---- details


def test_per_task_progress_lines_are_omitted_above_twenty_tasks() -> None:
    watched = Watched()

    watched.see(service(replicas=25), *(task(n, identifier=f"t{n}x") for n in range(1, 26)))
    done = watched.see(after=5)

    assert done
    assert watched.text == lines(
        "overall progress: 25 out of 25 tasks",
        "verify: Waiting 5 seconds to verify that tasks are stable...",
        "verify: Service converged",
    )


def test_after_scaling_the_tasks_of_the_previous_revision_count_as_up_to_date() -> None:
    scaled = service(replicas=5)
    scaled.spec_version.index = 2

    revision = Revision(scaled, {}.get)
    assert not revision.is_outdated(task(1, revision=1))
    assert revision.is_outdated(task(1, revision=1, image="nginx:0"))


def test_a_task_stays_where_its_node_suits_the_new_constraints() -> None:
    moved = service()
    moved.spec_version.index = 2
    moved.spec.task_template.placement.constraints.append("node.hostname==one")

    revision = Revision(moved, {found.id: found for found in (node(1, "one"), node(2, "two"))}.get)
    assert not revision.is_outdated(task(1, revision=1, node=NODE_IDS[0]))
    assert revision.is_outdated(task(1, revision=1, node=NODE_IDS[1]))


@pytest.mark.parametrize(
    ("text", "seconds", "shown"),
    [("90", 90, "1m30s"), ("2m", 120, "2m"), ("1h", 3600, "1h"), ("0", float("inf"), "")],
)
def test_the_wait_timeout_is_parsed_as_a_duration_or_as_seconds(
    text: str, seconds: float, shown: str
) -> None:
    timeout = parse_wait_timeout(text)

    assert timeout.seconds == seconds
    assert not shown or str(timeout) == shown


# ---- outages and closed ports


@pytest.mark.parametrize("had_a_task", [True, False])
def test_an_unplaced_slot_blocks_convergence_of_an_update_only_if_the_slot_is_new(
    had_a_task,
) -> None:
    watched = Watched(version=6)
    new = {"revision": 2, "image": "nginx:2"}
    waiting = task(2, PENDING, identifier="waiting", node="", err="no suitable node", **new)
    lost = [task(2, desired=GONE, age_seconds=60)] if had_a_task else []
    assert not watched.see(updating(pb.UPDATE_STATE_UPDATING), task(1, **new), waiting, *lost)

    assert watched.see(updating(pb.UPDATE_STATE_COMPLETED), after=6) is had_a_task
    assert watched.convergence.evaluate(watched.now).unplaced == (
        "web.2: no suitable node" if had_a_task else ""
    )


@pytest.mark.parametrize(("state", "is_over"), [(pb.NODE_STATE_DOWN, True), (pb.NODE_STATE_READY, False)])
def test_an_unchanged_service_of_a_stack_is_not_waited_for_while_a_replicas_node_is_down(
    state, is_over
) -> None:
    lost = node(2, "lost")
    lost.status.state = state
    watched = Watched(node(1, "up"), lost, is_changed=False)
    waiting = task(2, PENDING, identifier="waiting", node="", err="no suitable node")
    watched.see(service(replicas=2), task(1), waiting, task(2, desired=GONE, node=lost.id, age_seconds=60))

    assert watched.see(after=6) is is_over


def test_a_new_service_whose_port_stays_closed_is_not_waited_for_twice() -> None:
    watched = Watched()
    assert not watched.see(service(replicas=1), task(1, pb.TASK_STATE_STARTING))
    assert not watched.see(after=119)
    failed = task(1, FAILED, err="task: nothing accepts connections on port 81")
    failed.status.closed_ports.ports.append(81)

    with pytest.raises(NotConverged, match="nothing accepts connections on port 81"):
        watched.see(failed, after=2)
