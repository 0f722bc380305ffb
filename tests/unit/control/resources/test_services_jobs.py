"""Jobs in the control API: their defaults, their validation, and when a run starts."""

from datetime import UTC

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from tests.builders import NOW, a_job, a_task
from tests.unit.control.fakes import ControlFixture, a_spec, created, make_fixture, updated, with_image

NIGHTLY = pb.Schedule(cron="0 3 * * *")


def a_job_spec(**fields: object) -> pb.ServiceSpec:
    spec = a_spec("job")
    spec.mode.replicated_job.MergeFrom(pb.ReplicatedJobMode(**fields))  # type: ignore[arg-type]
    spec.mode.replicated_job.SetInParent()
    return spec


def iteration(job: pb.Service) -> int:
    return job.job_status.job_iteration.index


async def refusal(spec: pb.ServiceSpec) -> str:
    with pytest.raises(InvalidArgument) as caught:
        await created(make_fixture(), spec)
    return caught.value.message


async def test_a_job_defaults_to_one_task_and_one_completion() -> None:
    job = (await created(make_fixture(), a_job_spec())).spec.mode.replicated_job
    three = (await created(make_fixture(), a_job_spec(max_concurrent=3))).spec.mode.replicated_job

    assert (job.max_concurrent, job.total_completions) == (1, 1)
    assert (three.max_concurrent, three.total_completions) == (3, 3)


async def test_a_job_runs_when_it_is_created_and_again_after_every_change() -> None:
    fixture = make_fixture()
    job = await created(fixture, a_job_spec())
    assert job.job_status.last_execution.ToDatetime(tzinfo=UTC) == NOW
    assert iteration(job) == 0

    same = await updated(fixture, job, job.spec)
    changed = await updated(fixture, same, with_image(same, "image:2"))
    back = await updated(fixture, changed, changed.spec, rollback="previous")

    assert [iteration(j) for j in (same, changed, back)] == [0, 1, 2]
    assert back.spec == job.spec
    assert not back.HasField("update_status")


async def test_a_scheduled_job_waits_for_its_time_unless_forced() -> None:
    fixture = make_fixture()
    job = await created(fixture, a_job_spec(schedule=NIGHTLY))
    assert not job.job_status.HasField("last_execution")

    changed = await updated(fixture, job, with_image(job, "image:2"))
    assert iteration(changed) == 0
    forced = pb.ServiceSpec()
    forced.CopyFrom(changed.spec)
    forced.task_template.force_update += 1
    run = await updated(fixture, changed, forced)
    assert iteration(run) == 1
    assert run.job_status.last_execution.ToDatetime(tzinfo=UTC) == NOW

    without = pb.ServiceSpec()
    without.CopyFrom(forced)
    without.mode.replicated_job.ClearField("schedule")
    assert iteration(await updated(fixture, run, without)) == 1


async def test_a_rollback_to_a_forced_spec_does_not_run_a_scheduled_job() -> None:
    fixture = make_fixture()
    job = await created(fixture, a_job_spec(schedule=NIGHTLY))
    forced = with_image(job, "image:2")
    forced.task_template.force_update += 1
    job = await updated(fixture, job, forced)
    job = await updated(fixture, job, a_job_spec(schedule=NIGHTLY))

    back = await updated(fixture, job, job.spec, rollback="previous")

    assert (back.spec.task_template.container_spec.image, iteration(back)) == ("image:2", 1)


async def test_a_changed_schedule_clears_the_time_of_the_next_run() -> None:
    job = a_job(schedule=NIGHTLY)
    job.job_status.next_run.FromDatetime(NOW)
    fixture = make_fixture(job)
    stored = fixture.store.view.services.get(job.id)
    assert stored is not None

    kept = await updated(fixture, stored, with_image(stored, "image:2"))
    hourly = pb.ServiceSpec()
    hourly.CopyFrom(kept.spec)
    hourly.mode.replicated_job.schedule.cron = "0 * * * *"
    changed = await updated(fixture, kept, hourly)

    assert kept.job_status.HasField("next_run")
    assert not changed.job_status.HasField("next_run")


async def test_a_job_may_not_have_an_update_config() -> None:
    spec = a_job_spec()
    spec.update_config.parallelism = 1

    assert await refusal(spec) == "Jobs may not have an update config"


async def test_a_service_cannot_be_changed_into_a_job() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec("job"))

    with pytest.raises(FailedPrecondition, match=r"^service mode change is not allowed$"):
        await updated(fixture, web, a_job_spec())


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"max_concurrent": 2**63}, "Maximum concurrent jobs must not be negative"),
        ({"total_completions": 2**63}, "Total completed jobs must not be negative"),
        ({"total_completions": 100_001}, "Total completed jobs must be at most 100000"),
        (
            {"schedule": pb.Schedule(cron="hourly")},
            "invalid cron expression 'hourly': Wrong number of fields",
        ),
        ({"schedule": pb.Schedule(cron="61 * * * *")}, "invalid cron expression '61 * * * *': Bad minute"),
        (
            {"schedule": pb.Schedule(cron="0 0 31 2 *")},
            "invalid cron expression '0 0 31 2 *': Bad day-of-month",
        ),
        (
            {"schedule": pb.Schedule(cron="0 0 * * *", time_zone="Mars/Base")},
            "invalid time zone 'Mars/Base': Must be a name like Europe/Berlin",
        ),
    ],
)
async def test_invalid_job_counts_and_schedules_are_refused(fields: dict[str, object], text: str) -> None:
    assert await refusal(a_job_spec(**fields)) == text


async def test_a_global_job_cannot_allow_concurrent_runs() -> None:
    spec = a_spec("job")
    spec.mode.global_job.schedule.cron = "0 3 * * *"
    spec.mode.global_job.schedule.concurrency = pb.SCHEDULE_CONCURRENCY_ALLOW

    assert "must be forbid or replace" in await refusal(spec)


async def status_of(fixture: ControlFixture) -> tuple[int, int, int]:
    (job,) = (await fixture.control.list_services(pb.ListServicesRequest(status=True))).services
    status = job.service_status
    return status.running_tasks, status.desired_tasks, status.completed_tasks


async def test_a_jobs_status_counts_the_tasks_of_its_newest_run() -> None:
    job = a_job("job", 5, concurrent=2)
    job.job_status.job_iteration.index = 2
    before, now = pb.Version(index=1), pb.Version(index=2)
    aim = pb.TASK_STATE_COMPLETE
    fixture = make_fixture(
        job,
        a_task(job, 1, pb.TASK_STATE_COMPLETE, aim, job_iteration=before),
        a_task(job, 1, pb.TASK_STATE_COMPLETE, aim, job_iteration=now),
        # A node that was lost had done it too.
        a_task(job, 1, pb.TASK_STATE_COMPLETE, pb.TASK_STATE_SHUTDOWN, job_iteration=now),
        a_task(job, 2, pb.TASK_STATE_RUNNING, aim, job_iteration=now),
    )

    assert await status_of(fixture) == (1, 2, 1)


@pytest.mark.parametrize("schedule", [None, NIGHTLY])
async def test_a_new_job_has_an_explicit_iteration_of_zero(
    schedule: pb.Schedule | None,
) -> None:
    job = await created(make_fixture(), a_job_spec(schedule=schedule))

    assert job.job_status.HasField("job_iteration") and iteration(job) == 0
