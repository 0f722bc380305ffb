"""Jobs on the command line: their flags, schedule and progress."""

from collections.abc import Sequence

import pytest

from swarmlet.api import pb
from swarmlet.convergence.results import NotConverged
from tests.builders import NOW
from tests.unit.cli.fakes import NODE_IDS, SERVICE_ID, FakeDaemon, lines, node, service, task
from tests.unit.cli.watched import Watched

AIM = pb.TASK_STATE_COMPLETE


def a_job(completions: int = 2, concurrent: int = 1, **schedule: str) -> pb.Service:
    job = service("job")
    job.spec.mode.replicated_job.total_completions = completions
    job.spec.mode.replicated_job.max_concurrent = concurrent
    if schedule:
        job.spec.mode.replicated_job.schedule.MergeFrom(pb.Schedule(**schedule))  # type: ignore[arg-type]
    else:
        job.job_status.last_execution.FromDatetime(NOW)
    job.job_status.job_iteration.index = 1
    return job


def a_task(slot: int, state: pb.TaskState.ValueType, run: int = 1, **fields: str) -> pb.Task:
    desired = pb.TASK_STATE_SHUTDOWN if state == pb.TASK_STATE_FAILED else AIM
    built = task(slot, state, desired=desired, identifier=f"t{slot}of{run}", **fields)  # type: ignore[arg-type]
    built.job_iteration.index = run
    return built


def mode_sent(daemon: FakeDaemon, *args: str) -> pb.ServiceMode:
    result = daemon.run("service", "create", "-d", *args, "image")
    assert result.exit_code == 0, result.output
    mode: pb.ServiceMode = daemon.asked(pb.CreateServiceRequest)[-1].spec.mode
    return mode


def mode_after(daemon: FakeDaemon, job: pb.Service, *args: str) -> pb.ServiceMode:
    daemon.services[SERVICE_ID] = job
    result = daemon.run("service", "update", "-d", *args, "job")
    assert result.exit_code == 0, result.output
    return daemon.services[SERVICE_ID].spec.mode


def test_replicas_sets_a_jobs_total_completions_and_concurrency(daemon: FakeDaemon) -> None:
    all_at_once = mode_sent(daemon, "--mode", "replicated-job", "--replicas", "5").replicated_job
    by_twos = mode_sent(
        daemon, "--mode", "replicated-job", "--replicas", "5", "--max-concurrent", "2"
    ).replicated_job

    assert (all_at_once.max_concurrent, all_at_once.total_completions) == (5, 5)
    assert (by_twos.max_concurrent, by_twos.total_completions) == (2, 5)


def test_a_schedule_can_be_set_changed_and_removed(daemon: FakeDaemon) -> None:
    given = mode_sent(daemon, "--mode", "global-job", "--cron", "0 3 * * *", "--cron-timezone", "Asia/Tokyo")
    assert given.global_job.schedule == pb.Schedule(cron="0 3 * * *", time_zone="Asia/Tokyo")

    rules = ("--cron-concurrency", "replace", "--cron-missed", "run", "--cron-timezone", "Asia/Tokyo")
    desired = pb.Schedule(
        cron="0 3 * * *",
        time_zone="Asia/Tokyo",
        concurrency=pb.SCHEDULE_CONCURRENCY_REPLACE,
        missed=pb.SCHEDULE_MISSED_RUN,
    )
    created = mode_sent(daemon, "--mode", "replicated-job", "--cron", "0 3 * * *", *rules)
    assert created.replicated_job.schedule == desired
    changed = mode_after(daemon, a_job(cron="0 3 * * *"), *rules)
    assert changed.replicated_job.schedule == desired
    assert not mode_after(daemon, a_job(cron="0 3 * * *"), "--cron", "").replicated_job.HasField("schedule")


@pytest.mark.parametrize(
    ("args", "text"),
    [
        (("--cron", "0 3 * * *"), "cron can only be used with replicated-job or global-job mode"),
        (
            ("--mode", "replicated-job", "--cron-missed", "run"),
            "cron-concurrency, cron-missed, cron-timeout and cron-timezone can only be used with cron: "
            "give the schedule with --cron",
        ),
        (("--max-concurrent", "2"), "max-concurrent can only be used with replicated-job mode"),
        (
            ("--mode", "global-job", "--replicas-max-per-node", "2"),
            "replicas-max-per-node can only be used with replicated or replicated-job mode",
        ),
    ],
)
def test_flags_of_other_modes_are_refused(daemon: FakeDaemon, args: Sequence[str], text: str) -> None:
    result = daemon.run("service", "create", *args, "image")

    assert (result.exit_code, result.stderr) == (1, f"{text}\n")


def test_rollback_flags_are_refused_for_a_job(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = a_job()

    result = daemon.run("service", "update", "--rollback-delay", "1s", "job")

    assert result.stderr == "update and rollback configuration is not supported for jobs\n"


def test_jobs_are_listed_with_their_completions(daemon: FakeDaemon) -> None:
    job = a_job(5, 2)
    job.service_status.MergeFrom(pb.ServiceStatus(running_tasks=1, desired_tasks=2, completed_tasks=3))
    daemon.services[SERVICE_ID] = job

    result = daemon.run("service", "ls", "--format", "{{.Mode}}: {{.Replicas}}")

    assert result.stdout == "replicated job: 1/2 (3/5 completed)\n"


def test_a_schedule_is_shown_in_human_readable_output(daemon: FakeDaemon) -> None:
    job = a_job(cron="0 3 * * *")
    job.job_status.next_run.FromDatetime(NOW)
    job.job_status.skipped = "yesterday: too busy"
    daemon.services[SERVICE_ID] = job

    shown = daemon.run("service", "inspect", "--pretty", "job").stdout

    assert (
        lines(
            "Service Mode:\tReplicated Job",
            " Completions:\t2",
            "Schedule:",
            " Cron:\t\t0 3 * * *",
            " Time zone:\tUTC",
            " Concurrency:\tforbid",
            " Missed runs:\tskip",
            " Next run:\t2026-01-02 03:04:05 UTC",
            " Left out:\tyesterday: too busy",
        )
        in shown
    )


def test_the_wait_for_a_job_ends_when_all_its_tasks_have_completed() -> None:
    watched = Watched()

    steps = [
        watched.see(a_job(), a_task(1, pb.TASK_STATE_COMPLETE, run=0)),
        watched.see(a_task(1, pb.TASK_STATE_RUNNING)),
        watched.see(a_task(1, pb.TASK_STATE_COMPLETE), a_task(2, pb.TASK_STATE_NEW)),
        watched.see(a_task(2, pb.TASK_STATE_COMPLETE)),
    ]

    assert steps == [False, False, False, True]
    assert watched.text == lines(
        "active tasks: 0 out of 1 tasks",
        "active tasks: 1 out of 1 tasks",
        "active tasks: 0 out of 0 tasks",
        "job complete",
    )


def test_a_job_wait_ignores_a_lost_task_whose_replacement_has_completed() -> None:
    watched = Watched()
    lost = a_task(1, pb.TASK_STATE_RUNNING)
    lost.id = "lost"
    lost.desired_state = pb.TASK_STATE_SHUTDOWN

    assert watched.see(a_job(1), lost, a_task(1, pb.TASK_STATE_COMPLETE))


def test_a_failed_job_is_reported_only_after_its_other_tasks_have_ended() -> None:
    watched = Watched()
    failed = a_task(1, pb.TASK_STATE_FAILED, err="task: non-zero exit (3)")
    failed.spec.restart_policy.condition = pb.RESTART_CONDITION_NONE
    watched.see(a_job(), failed, a_task(2, pb.TASK_STATE_RUNNING))
    assert not watched.see(after=3)

    with pytest.raises(NotConverged, match=r"failed and is not restarted: task: non-zero exit \(3\)"):
        watched.see(a_task(2, pb.TASK_STATE_COMPLETE), after=1)


def test_a_global_job_is_waited_for_on_every_node() -> None:
    watched = Watched(node(1, "one"))
    job = a_job()
    job.spec.mode.global_job.SetInParent()

    assert not watched.see(job)
    assert not watched.see(a_task(0, pb.TASK_STATE_RUNNING, node=NODE_IDS[0]))
    assert watched.see(a_task(0, pb.TASK_STATE_COMPLETE, node=NODE_IDS[0]))


def test_a_scheduled_job_is_not_waited_for() -> None:
    watched = Watched()
    job = a_job(cron="0 3 * * *")
    assert not watched.see(job)

    job.job_status.next_run.FromDatetime(NOW)

    assert watched.see(job)
    assert watched.text == "next run: 2026-01-02 03:04:05 UTC\n"


def test_a_job_that_lost_its_schedule_before_its_first_run_is_not_waited_for() -> None:
    job = a_job()
    job.job_status.ClearField("last_execution")

    assert Watched().see(job)
