"""What is called a problem, and what is not."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.enum_names import by_word
from swarmlet.monitoring.health import health_of
from swarmlet.monitoring.problems.detection import CRITICAL, WARNING, node_problem, port_problem
from swarmlet.monitoring.problems.gaps import gap_problem
from swarmlet.monitoring.problems.managers import manager_problems
from swarmlet.monitoring.rows import node_row, service_row
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from swarmlet.rules.tasks.slot_tasks import group_slots
from swarmlet.rules.tasks.task_errors import LOST_MESSAGE
from swarmlet.store.tables import wrap
from tests.builders import NOW, a_job, a_node, a_service, a_task

NOW_SECONDS = NOW.timestamp()
LATE = "A task has not started within 30 s, and reports no error."
ENDED = "A task is missing, and none has been created in its place."


def task_of(service, state, *, error="", ago=1, slot=1, desired="running", node="one", **fields):
    states = by_word(pb.TaskState)
    task = a_task(service, slot, states[state], states[desired], node, **fields)
    task.endpoint.spec.CopyFrom(service.spec.endpoint_spec)
    task.status.err = error
    task.status.timestamp.FromDatetime(NOW - timedelta(seconds=ago))
    task.created_at.CopyFrom(task.status.timestamp)
    return task


def shown(service, *tasks):
    view_model = ViewModel({**NO_STANDING, "leader": "one"})
    view_model.apply(pb.WatchEvent(object=wrap(each)) for each in (service, *tasks))
    view_model.changes(NOW_SECONDS)
    return view_model


def problem_of(service, *tasks):
    return next(iter(shown(service, *tasks).problems), None)


def judged(service, *tasks):
    found = problem_of(service, *tasks)
    return None if found is None else (found.severity, found.title, found.reason)


def test_a_running_or_just_starting_service_is_not_a_problem() -> None:
    service = a_service("web", replicas=2)

    assert judged(service, task_of(service, "running"), task_of(service, "running", slot=2)) is None
    assert judged(service, task_of(service, "preparing"), task_of(service, "preparing", slot=2)) is None
    assert judged(a_service("web", replicas=0)) is None


@pytest.mark.parametrize(
    ("state", "desired", "is_router", "is_under_way"),
    [
        ("running", "running", False, True),
        ("running", "shutdown", False, True),
        ("shutdown", "shutdown", False, False),
        ("running", "running", True, False),
    ],
)
def test_a_drain_is_under_way_until_all_tasks_but_the_router_have_ended(
    state, desired, is_router, is_under_way
):
    service = a_service("web")
    service.spec.endpoint_spec.is_router = is_router
    drained = a_node("node2", id="two", availability=pb.NODE_AVAILABILITY_DRAIN)
    old = task_of(service, state, desired=desired, node="two", ago=60)

    lines = shown(service, drained, old, task_of(service, "running")).under_way(NOW_SECONDS)

    assert lines == (["the drain of node2, where web still runs"] if is_under_way else [])


def test_starts_and_rollbacks_are_listed_as_under_way_and_not_as_problems():
    service = a_service("web")
    running, starting = task_of(service, "running"), task_of(service, "preparing")

    assert shown(service, running).under_way(NOW_SECONDS) == []
    assert shown(service, starting).under_way(NOW_SECONDS) == ["the start of web, 0 of 1 running"]
    service.previous_spec.CopyFrom(service.spec)
    service.update_status.state = pb.UPDATE_STATE_ROLLBACK_STARTED
    assert shown(service, running).under_way(NOW_SECONDS) == ["the rollback of web, 1 of 1 running"]
    assert judged(service, running) is None


def test_two_tasks_in_one_slot_do_not_compensate_for_an_empty_slot():
    service = a_service("web", replicas=2)
    both = [task_of(service, "running"), task_of(service, "running")]

    found = judged(service, *both, task_of(service, "pending", slot=2, ago=31))

    assert found == (WARNING, "web has 1 of 2 running", LATE)


def test_a_service_on_an_unresponsive_node_is_not_reported_as_stopped():
    service = a_service("db")
    lost = task_of(service, "running", desired="shutdown", ago=600, node_lost_at=NOW)

    assert judged(service, lost, an_unplaced_task(service))[:2] == (
        CRITICAL,
        "Whether db still runs is not known",
    )
    lost.status.state = pb.TASK_STATE_FAILED
    assert judged(service, lost, an_unplaced_task(service))[:2] == (CRITICAL, "db does not run")


@pytest.mark.parametrize("age", [72, 600])
def test_the_replacement_of_a_lost_task_of_any_age_gets_time_to_start(age):
    service = a_service("web")
    lost = task_of(service, "running", desired="shutdown", ago=age, error="node down", node_lost_at=NOW)

    assert judged(service, lost, task_of(service, "preparing", node="two")) is None


def test_a_service_is_down_as_soon_as_it_loses_its_last_task_but_not_during_its_first_start():
    service = a_service("web", replicas=2)
    lost = task_of(service, "running", desired="shutdown", ago=600, node_lost_at=NOW)
    new = task_of(service, "starting", node="two")

    assert shown(service, lost, new).down_services() == ["web"]
    assert shown(service, new).down_services() == []
    assert shown(service, lost, new, task_of(service, "running", slot=2)).down_services() == []


def test_a_service_is_reported_down_if_the_replacement_of_its_lost_task_is_slow():
    service = a_service("db")
    lost = task_of(service, "running", desired="shutdown", ago=600, node_lost_at=NOW)

    assert problem_of(service, lost, task_of(service, "starting", ago=41)).title == "db does not run"


def test_a_service_problem_has_the_full_task_error_as_its_reason() -> None:
    service = a_service("web", replicas=2)
    reason = "No such image: web:typo " * 50
    failed = task_of(service, "rejected", error=reason, desired="shutdown")
    waiting = task_of(service, "ready", desired="ready")

    assert judged(service, failed, waiting) == (CRITICAL, "web does not run", reason)
    assert judged(service, failed, task_of(service, "running", slot=2)) == (
        WARNING,
        "web has 1 of 2 running",
        reason,
    )


def a_migration(condition=pb.RESTART_CONDITION_NONE, **options):
    service = a_service("migrate", **options)
    service.spec.task_template.restart_policy.condition = condition
    return service


def a_success(service, *, ago=600):
    return task_of(service, "complete", ago=ago, desired="shutdown")


@pytest.mark.parametrize("condition", [pb.RESTART_CONDITION_NONE, pb.RESTART_CONDITION_ON_FAILURE])
def test_a_completed_migration_is_not_a_problem_despite_earlier_failures(condition):
    service = a_migration(condition)
    failures = [
        task_of(service, "failed", error="exit 1", ago=ago, desired="shutdown") for ago in (70, 80, 90)
    ]
    tasks = [*failures, a_success(service, ago=60)]

    assert judged(service, *tasks) is None
    assert health_of(service_row(service), group_slots(tasks), NOW_SECONDS).completed == 1


@pytest.mark.parametrize(("state", "desired"), [("failed", "shutdown"), ("pending", "running")])
def test_an_earlier_successful_migration_does_not_hide_a_problem_of_the_next_one(state, desired):
    service = a_migration()

    found = judged(service, a_success(service), task_of(service, state, error="why", ago=60, desired=desired))

    assert found == (CRITICAL, "migrate does not run", "why")


def test_a_long_running_service_that_exits_successfully_is_reported_down():
    server, restarted = a_migration(), a_migration(pb.RESTART_CONDITION_ANY)
    server.spec.endpoint_spec.routes.add()

    for service in (server, restarted):
        service.updated_at.FromSeconds(1)
        assert judged(service, a_success(service)) == (CRITICAL, "migrate does not run", ENDED)


def test_a_problem_dates_from_the_first_of_the_recent_task_failures():
    service = a_service("web")
    tasks = [
        task_of(service, "failed", error="exit 1", ago=ago, desired="shutdown") for ago in (7, 60, 120, 9000)
    ]

    found = problem_of(service, *tasks)

    assert found.since == NOW_SECONDS - 120


def a_nightly_run(service, *, ago):
    service.spec.task_template.restart_policy.delay_ns = 86_400 * 10**9
    return a_success(service, ago=ago + 1)


@pytest.mark.parametrize(
    ("ago", "state", "is_missed"),
    [(3600, "ready", False), (86_402, "starting", False), (86_500, "pending", True)],
)
def test_a_command_repeated_by_its_restart_delay_is_a_problem_only_when_overdue(ago, state, is_missed):
    service = a_service("dump")

    found = judged(service, a_nightly_run(service, ago=ago), task_of(service, state, ago=ago))

    assert found == ((CRITICAL, "dump does not run", LATE) if is_missed else None)


def test_a_repeated_command_whose_last_run_has_failed_is_a_problem():
    service = a_service("dump")
    failed = task_of(service, "failed", error="exit 1", ago=600, desired="shutdown")

    found = judged(service, failed, a_nightly_run(service, ago=3600), task_of(service, "ready", ago=600))

    assert found == (CRITICAL, "dump does not run", "exit 1")


@pytest.mark.parametrize("kind", ["ports", "routes"])
def test_a_server_that_has_exited_is_a_problem_whatever_its_restart_delay(kind):
    service = a_service("web")
    getattr(service.spec.endpoint_spec, kind).add()

    found = judged(service, a_nightly_run(service, ago=60), task_of(service, "ready", ago=60))

    assert found == (CRITICAL, "web does not run", LATE)


def test_a_task_that_is_pending_for_too_long_is_a_problem() -> None:
    service = a_service("web")

    assert judged(service, task_of(service, "pending", ago=31)) == (CRITICAL, "web does not run", LATE)


def test_a_service_that_was_just_scaled_is_given_time_to_get_its_tasks() -> None:
    service = a_service("web", replicas=2)
    service.updated_at.FromDatetime(NOW - timedelta(seconds=1))
    assert judged(service, task_of(service, "running", ago=600)) is None

    service.updated_at.FromDatetime(NOW - timedelta(seconds=31))
    assert judged(service, task_of(service, "running", ago=600)) == (WARNING, "web has 1 of 2 running", ENDED)


def test_an_old_failure_is_not_given_as_the_reason_for_a_starting_task() -> None:
    service = a_service("web", replicas=2)
    service.updated_at.FromDatetime(NOW - timedelta(days=2))
    before = [
        task_of(service, "failed", error="exit 137", ago=86_400, desired="shutdown"),
        task_of(service, "running", ago=86_400),
    ]

    # As when the node of the other one is drained.
    assert judged(service, *before, task_of(service, "preparing", slot=2)) is None
    slow = task_of(service, "preparing", slot=2, ago=31)
    assert judged(service, *before, slow) == (WARNING, "web has 1 of 2 running", LATE)

    service.updated_at.FromDatetime(NOW - timedelta(seconds=1))
    assert judged(service, *before) is None


def test_a_paused_update_is_reported_with_its_failure() -> None:
    service = a_service("web")
    service.update_status.state = pb.UPDATE_STATE_PAUSED
    service.update_status.message = "update paused due to failure or early termination of task x"
    tasks = [task_of(service, "running"), task_of(service, "failed", error="exit 1", desired="shutdown")]

    assert judged(service, *tasks) == (
        WARNING,
        "The update of web is paused, 1 of 1 running",
        "Image: image:1\nupdate paused due to failure or early termination of task x\nexit 1",
    )


def test_a_missing_replica_that_holds_an_update_up_is_one_problem() -> None:
    service = a_service("etcd", replicas=2)
    service.budget_wait.reason, service.budget_wait.is_stalled = "etcd.2 keeps running", True
    tasks = [
        task_of(service, "failed", error="exit 1", desired="shutdown"),
        task_of(service, "running", slot=2),
    ]

    assert judged(service, *tasks) == (WARNING, "etcd has 1 of 2 running", "exit 1\netcd.2 keeps running.")


def test_failures_of_a_former_version_do_not_count_for_the_current_version() -> None:
    service = a_service("web")
    old = [
        task_of(service, "failed", error="exit 1", desired="shutdown", spec_version={"index": 7})
        for _ in range(5)
    ]
    new = [task_of(service, "failed", error="exit 1", desired="shutdown") for _ in range(3)]

    assert judged(service, task_of(service, "running"), *old) is None
    assert judged(service, task_of(service, "running"), *new) == (
        WARNING,
        "web keeps failing, 1 of 1 running",
        "exit 1",
    )


def test_the_problem_of_a_recovered_service_says_how_long_its_failures_still_count() -> None:
    service = a_service("web")
    failed = [task_of(service, "failed", error="exit 1", desired="shutdown", ago=60) for _ in range(3)]

    assert "counts for 5 minutes" in problem_of(service, *failed, task_of(service, "running")).advice


def test_an_outage_caused_by_a_drain_is_not_dated_from_an_earlier_resolved_failure() -> None:
    service = a_service("db")
    failed = task_of(service, "failed", error="exit 1", desired="shutdown", ago=280)
    drained = task_of(service, "shutdown", desired="shutdown", ago=41)
    drained.running_since.FromDatetime(NOW - timedelta(seconds=270))
    waiting = task_of(service, "pending", error="no suitable node", node="", ago=40)

    assert problem_of(service, failed, drained, waiting).since == NOW_SECONDS - 40


def test_tasks_that_ended_with_their_nodes_do_not_count_as_service_failures() -> None:
    service = a_service("web")
    lost = [
        task_of(service, "failed", error="power", desired="shutdown", status={"interrupted": True})
        for _ in range(3)
    ]

    assert judged(service, task_of(service, "running"), *lost) is None


def test_a_failed_job_is_a_problem_and_a_completed_job_is_not() -> None:
    job = a_job("backup")
    done = task_of(job, "complete", job_iteration={}, desired="complete")
    failed = task_of(job, "failed", job_iteration={}, error="exit 2", desired="shutdown")

    assert judged(job, done, failed) is None
    assert judged(job, failed) == (WARNING, "Job backup fails", "exit 2")


def test_a_global_job_counts_the_nodes_where_it_completed_or_failed() -> None:
    job = a_service("backup", mode=pb.ServiceMode(global_job=pb.GlobalJobMode()))
    job.job_status.job_iteration.SetInParent()
    tasks = [
        task_of(job, "complete", job_iteration={}, desired="complete", slot=0, node="one"),
        task_of(job, "complete", job_iteration={}, desired="complete", slot=0, node="two"),
        task_of(job, "failed", job_iteration={}, desired="shutdown", slot=0, node="three", error="exit 2"),
    ]

    health = health_of(service_row(job), group_slots(tasks), NOW_SECONDS)

    assert (health.completed, health.wanted) == (2, 3)
    assert judged(job, *tasks) == (WARNING, "Job backup fails", "exit 2")


def test_a_down_node_is_critical_and_a_briefly_unknown_one_is_no_problem() -> None:
    row = node_row(a_node("one"))

    assert node_problem({**row, "state": "ready"}, 0, NOW_SECONDS) is None
    assert node_problem({**row, "state": "unknown", "since": NOW_SECONDS - 5}, 0, NOW_SECONDS) is None
    down = node_problem({**row, "state": "down", "since": NOW_SECONDS - 5}, 3, NOW_SECONDS)
    assert down is not None and (down.severity, down.facts) == (CRITICAL, {"tasks": 3})


def standing_of(count, lost):
    managers = [{"id": str(number), "reachable": number >= lost} for number in range(count)]
    return {**NO_STANDING, "leader": "2", "managers": managers}


@pytest.mark.parametrize(("count", "lost"), [(3, 1), (4, 1), (5, 2)])
def test_lost_managers_that_leave_no_quorum_margin_are_one_problem_with_advice(count, lost):
    (found,) = manager_problems(standing_of(count, lost), {"0": "node1"})

    assert found.title == "The swarm cannot lose another manager"
    assert found.reason.startswith(f"{lost} of {count} managers") and "node1" in found.reason
    assert "node add" in found.advice and "node rm --uninstall" in found.advice


def test_a_lost_manager_that_leaves_a_quorum_margin_is_reported_once():
    (found,) = manager_problems(standing_of(5, 1), {})

    assert found.reason == "1 more can be lost before nothing can be changed."
    assert not list(manager_problems(standing_of(3, 0), {}))


def test_a_lost_majority_is_one_critical_problem_with_recovery_advice() -> None:
    standing = {**NO_STANDING, "warnings": ["2 of 3 managers are unreachable; bring one back"], "lost": 5}

    (found,) = manager_problems(standing, {})

    assert (found.severity, found.reason) == (CRITICAL, "2 of 3 managers are unreachable; bring one back")


def an_updated_service(state: pb.UpdateState.ValueType, *, ago: float = 120) -> pb.Service:
    service = a_service("db")
    service.previous_spec.CopyFrom(service.spec)
    service.spec.task_template.placement.constraints.append("node.labels.db==here")
    service.update_status.state = state
    service.update_status.started_at.FromDatetime(NOW - timedelta(seconds=ago + 10))
    service.update_status.completed_at.FromDatetime(NOW - timedelta(seconds=ago))
    return service


def offers_rollback(service: pb.Service, *tasks: pb.Task) -> bool:
    found = problem_of(service, *tasks)
    assert found is not None
    return bool(found.facts["undo"])


def an_unplaced_task(service):
    return task_of(service, "pending", error="no suitable node", node="")


@pytest.mark.parametrize("state", [pb.UPDATE_STATE_COMPLETED, pb.UPDATE_STATE_UPDATING])
def test_no_rollback_is_advised_for_a_service_whose_node_is_down(
    state: pb.UpdateState.ValueType,
) -> None:
    service = an_updated_service(state)
    tasks = [
        task_of(service, "running", desired="shutdown", ago=125, node_lost_at=NOW),
        an_unplaced_task(service),
    ]

    found = problem_of(service, *tasks)

    assert found is not None and not found.facts["undo"]


@pytest.mark.parametrize(
    ("state", "ago", "is_offered"),
    [
        (pb.UPDATE_STATE_PAUSED, 10**6, True),
        (pb.UPDATE_STATE_UPDATING, 1, True),
        (pb.UPDATE_STATE_COMPLETED, 120, True),
        (pb.UPDATE_STATE_COMPLETED, 10**6, False),
        (pb.UPDATE_STATE_ROLLBACK_PAUSED, 1, False),
        (pb.UPDATE_STATE_ROLLBACK_COMPLETED, 1, False),
    ],
)
def test_failing_tasks_are_blamed_on_a_recent_update_only(
    state: pb.UpdateState.ValueType, ago: float, is_offered: bool
) -> None:
    service = an_updated_service(state, ago=ago)
    failed = task_of(service, "failed", error="exit 1", desired="shutdown")

    assert offers_rollback(service, failed) == is_offered
    # Scaling, for example.
    service.previous_spec.task_template.CopyFrom(service.spec.task_template)
    assert not offers_rollback(service, failed)


def test_an_update_whose_tasks_never_found_a_node_is_blamed() -> None:
    service = an_updated_service(pb.UPDATE_STATE_COMPLETED)

    assert offers_rollback(service, an_unplaced_task(service))


def test_paused_schedules_are_a_problem() -> None:
    (found,) = manager_problems({**NO_STANDING, "leader": "1", "schedulesPaused": True}, {})

    assert found.title == "Schedules are paused" and "swarm resume" in found.reason


def a_node_with_gaps(name, *gaps):
    """Each gap is how many minutes ago it ended, and how many seconds it lasted."""
    node = a_node(name)
    for minutes_ago, seconds in gaps:
        gap = node.status.gaps.add(duration_ns=int(seconds * 1e9))
        gap.ended_at.FromDatetime(NOW - timedelta(minutes=minutes_ago))
    return node_row(node)


def test_three_heartbeat_gaps_in_an_hour_are_a_problem_that_advises_a_longer_period() -> None:
    nodes = [a_node_with_gaps("w1", (50, 3.4), (20, 6.2), (1, 4)), a_node_with_gaps("w2", (2, 9), (1, 9))]

    problem = gap_problem(nodes, NOW_SECONDS)

    assert problem.title == "Node w1 keeps falling silent"
    assert problem.reason == "w1 was silent 3 times in the last hour, for up to 6.2 s."
    assert '"swarmlet swarm update --dispatcher-heartbeat 4s"' in problem.advice


def test_old_heartbeat_gaps_and_long_outages_are_not_reported_as_heartbeat_gaps() -> None:
    assert gap_problem([a_node_with_gaps("w1", (61, 4), (20, 300), (2, 4), (1, 4))], NOW_SECONDS) is None


@pytest.mark.parametrize(("period_seconds", "advised"), [(1, ["14s"]), (10, ["14s"]), (14, []), (20, [])])
def test_heartbeat_gaps_within_the_heartbeat_period_are_not_a_problem(period_seconds, advised) -> None:
    node, cluster = a_node("w1"), pb.Cluster(id="cluster")
    cluster.spec.dispatcher.heartbeat_period_ns = period_seconds * 10**9
    for seconds in (21, 28, 25):
        node.status.gaps.add(duration_ns=seconds * 10**9).ended_at.FromDatetime(NOW)
    view_model = ViewModel({**NO_STANDING, "leader": node.id})
    view_model.apply(pb.WatchEvent(object=wrap(each)) for each in (cluster, node))

    view_model.changes(NOW_SECONDS)

    assert [each.advice.split('"')[1].split()[-1] for each in view_model.problems] == advised


def test_a_published_port_that_a_host_program_already_uses_is_a_problem() -> None:
    node = a_node("one")
    assert port_problem(node_row(node)) is None
    node.description.port_conflicts.append("published port 22/tcp is not served")

    problem = port_problem(node_row(node))

    assert problem is not None
    assert (problem.title, problem.reason) == (
        "A program on one has a published port",
        "published port 22/tcp is not served",
    )


def test_a_past_power_loss_is_not_given_as_the_reason_for_a_later_service_start():
    service = a_service("web")
    first = task_of(service, "failed", desired="shutdown", error="power loss", ago=90)
    first.status.interrupted = True
    drained = task_of(service, "shutdown", desired="shutdown", ago=60, running_since=NOW)

    assert judged(service, first, task_of(service, "starting"))[2] == "power loss"
    assert judged(service, first, drained, task_of(service, "starting")) is None


@pytest.mark.parametrize("state", [pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_COMPLETED])
@pytest.mark.parametrize(("error", "is_blamed"), [(LOST_MESSAGE, False), ("exit 1", True)])
def test_a_power_cut_is_not_blamed_on_the_last_update(state, error, is_blamed):
    service = a_paused_service()
    service.update_status.state = state
    service.update_status.completed_at.FromDatetime(NOW - timedelta(minutes=2))
    ended = task_of(service, "failed", error=error, desired="shutdown", ago=2)

    problem = problem_of(service, ended, task_of(service, "starting"))

    assert ("service rollback" in problem.advice) == problem.facts["undo"] == is_blamed


def a_paused_service():
    service = a_service("web")
    service.update_status.state = pb.UPDATE_STATE_PAUSED
    service.previous_spec.task_template.container_spec.image = "before"
    return service


@pytest.mark.parametrize("obstacle", ["", "refused", "removed secret"])
def test_a_rollback_is_advised_only_if_it_can_work(obstacle):
    service = a_paused_service()
    service.previous_spec.task_template.container_spec.secrets.add(secret_id="old")
    service.update_status.cannot_roll_back = obstacle == "refused"

    found = problem_of(service, pb.Secret(id="new" if obstacle == "removed secret" else "old"))

    assert ("service rollback" in found.advice) == found.facts["undo"] == (not obstacle)


@pytest.mark.parametrize("make", [a_service, a_paused_service, a_job])
@pytest.mark.parametrize(
    ("state", "error", "has_log"),
    [
        ("failed", "task: non-zero exit (1)", True),
        ("failed", "starting container failed: no such file", False),
        ("rejected", "No such image", False),
    ],
)
def test_logs_are_advised_only_if_a_container_has_started(make, state, error, has_log):
    service = make()

    found = problem_of(service, task_of(service, state, desired="shutdown", error=error))

    assert ("service logs" in found.advice) == has_log


@pytest.mark.parametrize(
    ("state", "seconds", "severity"),
    [("ready", 1, CRITICAL), ("running", 1, CRITICAL), ("running", 20, WARNING)],
)
def test_a_crash_loop_stays_critical_until_a_task_runs_longer_than_its_predecessor(state, seconds, severity):
    service = a_service("web")
    crashes = [
        task_of(service, "failed", error="exit 1", desired="shutdown", ago=ago) for ago in (50, 40, 30)
    ]
    for task in crashes:
        task.running_since.FromSeconds(task.status.timestamp.seconds - 3)

    assert problem_of(service, *crashes, task_of(service, state, ago=seconds)).severity == severity


@pytest.mark.parametrize(
    ("node", "titles"),
    [
        (a_node("one", id="one"), ["web does not run"]),
        (a_node("one", id="one", availability=pb.NODE_AVAILABILITY_DRAIN), []),
        (a_node("one", id="one", state=pb.NODE_STATE_DOWN), []),
        (a_node("two", id="two"), []),
    ],
    ids=["eligible", "drained", "down", "removed"],
)
@pytest.mark.parametrize("state", ["failed", "complete"])
def test_a_global_service_misses_a_task_that_is_not_restarted_on_an_eligible_node(state, node, titles):
    service = published(mode=pb.ServiceMode(**{"global": pb.GlobalMode()}))
    service.spec.task_template.restart_policy.condition = pb.RESTART_CONDITION_NONE

    found = shown(service, node, task_of(service, state, slot=0, desired="shutdown", ago=400)).problems

    assert [problem.title for problem in found if problem.kind == "service"] == titles


def published(**fields):
    service = a_service("web", **fields)
    service.spec.endpoint_spec.ports.add(published_port=8080, target_port=80)
    return service


def not_listening(service):
    task = task_of(service, "running", ago=400)
    task.status.observed_ports.SetInParent()
    return task


def test_a_missing_replica_warning_does_not_hide_that_the_published_port_is_closed():
    service = published(replicas=2)
    waiting = task_of(service, "pending", slot=2, node="", ago=400, error="no suitable node")

    severity, title, reason = judged(service, not_listening(service), waiting)

    assert (severity, title) == (CRITICAL, "web does not answer at port 80")
    assert reason.endswith("web has 1 of 2 running\nno suitable node")


def test_a_start_period_extends_the_time_to_listen():
    service = published(replicas=1)
    service.spec.task_template.container_spec.healthcheck.start_period_ns = 1800 * 10**9

    assert judged(service, not_listening(service)) is None
