"""When scheduled jobs run. The harness's clock starts at 03:04:05."""

from datetime import UTC, datetime, timedelta

import pytest

from swarmlet.api import jobs, pb
from swarmlet.api.taskstate import has_completed
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.cron import plan_schedule
from swarmlet.manager.reconcile import ReconcilePlan
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from tests.builders import GIB, NOW, a_global_job, a_job, a_node
from tests.unit.manager.harness import Cluster

DONE = pb.TaskSpec(container_spec=pb.ContainerSpec(image="done"))
EVERY_FIVE = pb.Schedule(cron="*/5 * * * *")


def every_five(**fields: int) -> pb.Schedule:
    return pb.Schedule(cron="*/5 * * * *", **fields)  # type: ignore[arg-type]


def runs(cluster: Cluster) -> list[str]:
    """When the first task of each run was made."""
    first = {t.job_iteration.index: t.created_at.ToDatetime() for t in reversed(cluster.tasks("job"))}
    return [f"{at:%H:%M}" for _, at in sorted(first.items())]


def next_run(cluster: Cluster) -> str:
    return f"{cluster.service('job').job_status.next_run.ToDatetime():%H:%M:%S}"


def update(cluster: Cluster, image: str, cpus: int = 0) -> None:
    """As control does it: without another run."""

    def change(tx: Transaction) -> None:
        job = pb.Service()
        job.CopyFrom(cluster.service("job"))
        job.spec.task_template.container_spec.image = image
        job.spec.task_template.resources.reservations.nano_cpus = cpus * 10**9
        job.spec_version.index += 1
        tx.update(job)

    cluster.commit(change)


def leave_without_leader(cluster: Cluster, until: datetime) -> None:
    cluster.now = until
    cluster.change_leader()


def test_a_scheduled_job_runs_only_at_its_scheduled_times() -> None:
    with Cluster(a_node(), a_job(schedule=EVERY_FIVE, task_template=DONE)) as cluster:
        cluster.run(54)
        assert cluster.tasks("job") == []
        assert next_run(cluster) == "03:05:00"

        cluster.run(60 * 11)

        assert runs(cluster) == ["03:05", "03:10", "03:15"]
        assert all(has_completed(t) for t in cluster.tasks("job"))


def test_a_global_job_may_have_a_schedule() -> None:
    job = a_global_job(task_template=DONE)
    job.spec.mode.global_job.schedule.CopyFrom(EVERY_FIVE)
    job.job_status.ClearField("last_execution")
    with Cluster(a_node("a"), a_node("b"), job) as cluster:
        cluster.run(60 * 7)

        assert len(cluster.tasks("job")) == 4


def test_a_lost_node_does_not_keep_a_global_job_from_its_next_run_on_the_others() -> None:
    nodes = [a_node("a"), a_node("b")]
    job = a_global_job()
    job.spec.mode.global_job.schedule.CopyFrom(EVERY_FIVE)
    job.job_status.ClearField("last_execution")
    with Cluster(*nodes, job) as cluster:
        cluster.run(60)
        cluster.unreachable.add(nodes[1].id)
        cluster.set_node(nodes[1], state=pb.NODE_STATE_DOWN)
        (task,) = [t for t in cluster.running("job") if t.node_id == nodes[0].id]
        cluster.report(task, pb.TASK_STATE_COMPLETE)

        cluster.run(60 * 5)

        assert runs(cluster) == ["03:05", "03:10"]


def test_a_node_without_room_does_not_keep_a_global_job_from_its_next_run_on_the_others() -> None:
    job = a_global_job(task_template=DONE)
    job.spec.task_template.resources.reservations.memory_bytes = 2 * GIB
    job.spec.mode.global_job.schedule.CopyFrom(EVERY_FIVE)
    job.job_status.ClearField("last_execution")
    with Cluster(a_node("small", memory=GIB), a_node("other"), job) as cluster:
        cluster.run(60 * 7)

        assert sum(map(has_completed, cluster.tasks("job"))) == 2


def test_leader_changes_neither_repeat_nor_skip_a_scheduled_run() -> None:
    with Cluster(a_node(), a_job(schedule=EVERY_FIVE, task_template=DONE)) as cluster:
        for _ in range(90):
            cluster.run(10.01)
            cluster.change_leader()

        assert runs(cluster) == ["03:05", "03:10", "03:15"]


def test_a_run_is_skipped_while_the_previous_run_continues() -> None:
    with Cluster(a_node(), a_job(schedule=EVERY_FIVE)) as cluster:
        cluster.run(60 * 12)
        assert runs(cluster) == ["03:05"]
        skipped = cluster.service("job").job_status.skipped
        assert skipped == "2026-01-02 03:15:00 UTC: the previous run had not ended"

        cluster.report(cluster.running("job")[0], pb.TASK_STATE_COMPLETE)
        cluster.run(60 * 5)

        assert runs(cluster) == ["03:05", "03:20"]


def failing(image: str, **policy: int) -> pb.TaskSpec:
    return pb.TaskSpec(container_spec={"image": image}, restart_policy=policy)


@pytest.mark.parametrize("image", ["short", "missing"])
@pytest.mark.parametrize("concurrency", pb.ScheduleConcurrency.values())
def test_a_run_that_waits_for_its_retry_yields_to_the_next(image: str, concurrency: int) -> None:
    job = a_job(schedule=every_five(concurrency=concurrency), task_template=failing(image))
    with Cluster(a_node(), job) as cluster:
        cluster.run(60 * 12)

        status = cluster.service("job").job_status
        assert (jobs.runs_of(status), status.skipped) == ([3], "")
        assert len(cluster.wanted("job")) == 1


def test_a_run_does_not_yield_while_one_of_its_tasks_runs() -> None:
    job = a_job("job", 2, schedule=EVERY_FIVE, task_template=failing("ok", delay_ns=3600 * 10**9))
    with Cluster(a_node(), job) as cluster:
        cluster.run(60)
        cluster.report(cluster.running("job")[0], pb.TASK_STATE_FAILED)

        cluster.run(60 * 5)

        assert runs(cluster) == ["03:05"]


@pytest.mark.parametrize(
    ("policy", "attempts"),
    [({}, 10), ({"delay_ns": 59 * 10**9}, 60), ({"max_delay_ns": 80 * 10**9}, 48)],
    ids=["default", "own delay", "own maximum"],
)
def test_retries_back_off_unless_the_user_has_set_a_delay(policy: dict[str, int], attempts: int) -> None:
    job = a_job(schedule=pb.Schedule(cron="5 3 * * *"), task_template=failing("short", **policy))
    with Cluster(a_node(), job) as cluster:
        cluster.run(3600)

        assert cluster.wanted("job")[0].sequence - 1 == pytest.approx(attempts, abs=1)


def test_a_nightly_job_that_always_fails_runs_at_most_40_times_a_day() -> None:
    with Cluster(
        a_node(), a_job(schedule=pb.Schedule(cron="5 3 * * *"), task_template=failing("short"))
    ) as cluster:
        cluster.run(24 * 3600)
        assert 24 < cluster.wanted("job")[0].sequence <= 40

        cluster.run(18 * 3600)

        assert cluster.tasks("job")[0].sequence == 1
        assert jobs.runs_of(cluster.service("job").job_status) == [2]


def test_an_update_keeps_running_tasks_and_retries_failed_ones_with_the_new_spec() -> None:
    with Cluster(a_node(), a_job("job", 2, schedule=EVERY_FIVE)) as cluster:
        cluster.run(60)
        first, second = cluster.running("job")
        cluster.report(second, pb.TASK_STATE_FAILED)
        cluster.run(1)

        update(cluster, "done")
        cluster.run(60)

        assert [t.id for t in cluster.running("job")] == [first.id]
        done = [t for t in cluster.tasks("job") if has_completed(t)]
        assert [(t.slot, t.spec.container_spec.image) for t in done] == [(2, "done")]


def test_an_update_fixes_a_run_that_cannot_be_placed() -> None:
    too_much = pb.TaskSpec()
    too_much.resources.reservations.nano_cpus = 100 * 10**9
    with Cluster(a_node(), a_job(schedule=EVERY_FIVE, task_template=too_much)) as cluster:
        cluster.run(60)
        assert cluster.running("job") == []

        update(cluster, "done", cpus=1)
        cluster.run(60)

        assert [t.job_iteration.index for t in cluster.tasks("job") if has_completed(t)] == [1]


def test_concurrency_replace_stops_the_previous_run() -> None:
    schedule = every_five(concurrency=pb.SCHEDULE_CONCURRENCY_REPLACE)
    with Cluster(a_node(), a_job(schedule=schedule)) as cluster:
        cluster.run(60 * 12)

        assert runs(cluster) == ["03:05", "03:10", "03:15"]
        assert [t.job_iteration.index for t in cluster.running("job")] == [3]


def test_concurrency_allow_lets_runs_overlap_in_separate_slots() -> None:
    schedule = every_five(concurrency=pb.SCHEDULE_CONCURRENCY_ALLOW)
    with Cluster(a_node(), a_job("job", 2, schedule=schedule)) as cluster:
        cluster.run(60 * 12)
        assert [(t.slot, t.job_iteration.index) for t in cluster.running("job")] == [
            (1, 1),
            (2, 1),
            (3, 2),
            (4, 2),
            (5, 3),
            (6, 3),
        ]

        for task in cluster.running("job")[:2]:
            cluster.report(task, pb.TASK_STATE_COMPLETE)
        cluster.run(60 * 5)

        assert list(cluster.service("job").job_status.earlier_iterations) == [2, 3]
        assert [t.slot for t in cluster.running("job") if t.job_iteration.index == 4] == [1, 2]


@pytest.mark.parametrize(
    ("missed", "expected"),
    [(pb.SCHEDULE_MISSED_SKIP, ["03:40"]), (pb.SCHEDULE_MISSED_RUN, ["03:37", "03:40"])],
)
def test_the_missed_policy_decides_about_runs_that_were_due_without_a_leader(
    missed: pb.ScheduleMissed.ValueType, expected: list[str]
) -> None:
    with Cluster(a_node(), a_job(schedule=every_five(missed=missed), task_template=DONE)) as cluster:
        cluster.run(10)

        leave_without_leader(cluster, NOW.replace(minute=37))
        cluster.run(60 * 4)

        assert runs(cluster) == expected
        skipped = cluster.service("job").job_status.skipped
        assert ("no manager led" in skipped) == (missed == pb.SCHEDULE_MISSED_SKIP)


def test_a_slightly_late_run_does_not_count_as_missed() -> None:
    with Cluster(a_node(), a_job(schedule=EVERY_FIVE, task_template=DONE)) as cluster:
        cluster.run(10)

        leave_without_leader(cluster, NOW.replace(minute=35, second=20))
        cluster.run(10)

        assert runs(cluster) == ["03:35"]


def test_a_clock_that_was_ahead_does_not_postpone_runs() -> None:
    with Cluster(a_node(), a_job(schedule=EVERY_FIVE, task_template=DONE)) as cluster:
        cluster.set_clock(NOW + timedelta(hours=10))
        cluster.run(10)
        assert next_run(cluster) == "13:05:00"

        cluster.set_clock(NOW)
        cluster.change_leader()
        cluster.run(60 * 7)

        assert runs(cluster)[-1] == "03:10"


def test_a_schedule_is_evaluated_in_its_time_zone() -> None:
    schedule = pb.Schedule(cron="30 4 * * *", time_zone="Europe/Berlin")
    with Cluster(a_node(), a_job(schedule=schedule, task_template=DONE)) as cluster:
        cluster.run(1)

        assert next_run(cluster) == "03:30:00"


def test_a_run_is_not_repeated_when_daylight_saving_time_repeats_an_hour() -> None:
    schedule = pb.Schedule(cron="30 2 * * *", time_zone="Europe/Berlin")
    with Cluster(a_node(), a_job(schedule=schedule)) as cluster:
        cluster.set_clock(datetime(2026, 10, 25, 0, 29, tzinfo=UTC))
        cluster.change_leader()
        cluster.run(60 * 35)
        assert runs(cluster) == ["00:30"]

        # It is five past two for the second time.
        cluster.report(cluster.running("job")[0], pb.TASK_STATE_COMPLETE)
        cluster.run(60)

        assert runs(cluster) == ["00:30"]
        assert next_run(cluster) == "01:30:00"


def pause(tx: Transaction) -> None:
    with tx.edit(tx.view.cluster()) as changed:
        changed.recovery.SetInParent()


def test_a_restored_swarm_does_not_repeat_a_global_run_on_new_nodes() -> None:
    job = a_global_job(task_template=DONE)
    job.spec.mode.global_job.schedule.CopyFrom(EVERY_FIVE)
    job.job_status.ClearField("last_execution")
    with Cluster(a_node("a"), job) as cluster:
        cluster.run(60)
        cluster.commit(pause)
        cluster.change_leader()
        cluster.run(1)

        cluster.add(a_node("b"))
        cluster.run(60)

        assert len(cluster.tasks("job")) == 1


def test_a_restored_swarm_skips_its_runs_until_it_is_resumed() -> None:
    with Cluster(a_node(), a_job(schedule=EVERY_FIVE, task_template=DONE)) as cluster:
        cluster.commit(pause)
        cluster.run(60 * 7)
        assert cluster.service("job").job_status.skipped.endswith("03:10:00 UTC: schedules are paused")

        def resume(tx: Transaction) -> None:
            with tx.edit(tx.view.cluster()) as changed:
                changed.ClearField("recovery")

        cluster.commit(resume)
        cluster.run(60 * 5)

        assert runs(cluster) == ["03:15"]


def at(time):
    return datetime.fromisoformat(f"2026-01-02 {time}Z")


def planned(now, due, schedule=EVERY_FIVE, *, is_running=False, earlier=0, meanwhile=None):
    """Plans a job whose newest run is number 200. Returns its status if that changes, and the next look."""
    job = a_job(schedule=schedule, id="job")
    job.job_status.job_iteration.index = 200
    job.job_status.last_execution.FromDatetime(at("02:00"))
    job.job_status.earlier_iterations.extend(range(earlier))
    if due:
        job.job_status.next_run.FromDatetime(at(due))
    view, plan = Tables(), ReconcilePlan()
    view.services.put(job)
    active = {*range(earlier), 200} if is_running else set()
    plan_schedule(PlanContext(view, job, at(now)), schedule, active, plan)
    if meanwhile is not None:
        view.services.put(meanwhile)
    tx = Transaction(view, str)
    for edit in plan.edits:
        edit(tx)
    return tx.get(pb.Service, "job").job_status if tx.changes else None, plan.requeue


@pytest.mark.parametrize(("now", "due"), [("03:04:59.999", "03:05"), ("03:04", "03:10"), ("03:04", "03:05")])
def test_the_stored_time_of_the_next_run_is_kept_despite_a_minute_of_clock_skew(now, due):
    assert planned(now, due) == (None, at(due))


@pytest.mark.parametrize(("now", "due"), [("03:04:59", ""), ("03:03:59", "03:10")])
def test_a_missing_or_too_distant_next_run_time_is_reset_without_starting_a_run(now, due):
    status, _ = planned(now, due)

    assert (status.next_run.ToDatetime(UTC), status.job_iteration.index) == (at("03:05"), 200)


@pytest.mark.parametrize(
    ("now", "run", "skipped"),
    [
        ("03:05", 201, ""),
        ("03:05:59.999", 201, ""),
        ("03:06:00.001", 200, "2026-01-02 03:05:00 UTC: no manager led at that time"),
    ],
)
def test_a_run_starts_up_to_a_minute_late_and_is_skipped_after_that(now, run, skipped):
    status, _ = planned(now, "03:05")

    assert (status.job_iteration.index, status.skipped) == (run, skipped)
    assert status.next_run.ToDatetime(UTC) == at("03:10")


@pytest.mark.parametrize(
    ("concurrency", "is_running", "earlier", "earlier_after", "reason"),
    [
        (pb.SCHEDULE_CONCURRENCY_FORBID, True, 0, 0, "the previous run had not ended"),
        (pb.SCHEDULE_CONCURRENCY_REPLACE, True, 1, 0, ""),
        (pb.SCHEDULE_CONCURRENCY_ALLOW, False, 0, 0, ""),
        (pb.SCHEDULE_CONCURRENCY_ALLOW, False, 99, 0, ""),
        (pb.SCHEDULE_CONCURRENCY_ALLOW, True, 98, 99, ""),
        (pb.SCHEDULE_CONCURRENCY_ALLOW, True, 99, 99, "100 earlier runs had not ended"),
        (pb.SCHEDULE_CONCURRENCY_ALLOW, True, 100, 100, "100 earlier runs had not ended"),
    ],
)
def test_up_to_a_hundred_runs_overlap_if_concurrency_is_allowed(
    concurrency, is_running, earlier, earlier_after, reason
):
    schedule = every_five(concurrency=concurrency)

    status, _ = planned("03:05", "03:05", schedule, is_running=is_running, earlier=earlier)

    assert status.skipped.partition("UTC: ")[2] == reason
    assert status.job_iteration.index == (200 if reason else 201)
    assert len(status.earlier_iterations) == earlier_after


@pytest.mark.parametrize("due", ["", "03:05"])
def test_a_job_that_has_changed_since_the_plan_is_not_written(due):
    assert planned("03:05", due, meanwhile=a_job(id="job")) == (None, None)


@pytest.mark.parametrize(("cron", "second"), [("30 2 * * *", 0), ("0 30 2 * * *", 0), ("15 30 2 * * *", 15)])
def test_a_fixed_time_is_due_once_on_both_daylight_saving_transition_days(cron: str, second: int) -> None:
    schedule = pb.Schedule(cron=cron, time_zone="Europe/Berlin")

    spring = jobs.next_run(schedule, datetime(2027, 3, 28, tzinfo=UTC))
    autumn = jobs.next_run(schedule, datetime(2027, 10, 31, tzinfo=UTC))

    assert spring == datetime(2027, 3, 28, 1, 0, tzinfo=UTC)
    assert autumn == datetime(2027, 10, 31, 0, 30, second, tzinfo=UTC)
    for minutes in (0, 45):
        assert jobs.next_run(schedule, autumn + timedelta(minutes=minutes)).day == 1


@pytest.mark.parametrize(
    ("cron", "back", "due"),
    [
        ("5 3 * * *", timedelta(hours=9), timedelta(days=1)),
        ("5 2,3 * * *", timedelta(hours=2), timedelta(hours=23)),
        ("5 * * * *", timedelta(minutes=10), timedelta(hours=1)),
        ("*/5 * * * *", timedelta(minutes=58), timedelta(minutes=-55)),
        ("5 3 * * *", timedelta(days=30, hours=1), timedelta(days=-30)),
    ],
)
def test_setting_the_clock_back_repeats_no_run_and_pauses_no_job(
    cron: str, back: timedelta, due: timedelta
) -> None:
    ran = NOW.replace(minute=5, second=0)
    with Cluster(a_node(), a_job(schedule=pb.Schedule(cron=cron), task_template=DONE)) as cluster:
        cluster.run(60)

        leave_without_leader(cluster, ran - back)
        cluster.run(1)

        assert cluster.service("job").job_status.next_run.ToDatetime(UTC) == ran + due
