"""Jobs: services whose tasks run to completion, optionally on a cron schedule.

A run is what Docker calls a job iteration. Control begins one for a user, the
orchestrator one whose time has come; both by `begin_run`.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument

CRON_LENGTH_MAX = 256
_SKIPPED_SEPARATOR = " UTC: "


def job_of(mode: pb.ServiceMode) -> pb.ReplicatedJobMode | pb.GlobalJobMode:
    """Returns the job settings of a service's mode; empty if the service is no job."""
    return mode.global_job if mode.WhichOneof("mode") == "global_job" else mode.replicated_job


def schedule_of(mode: pb.ServiceMode) -> pb.Schedule | None:
    """Returns a job's schedule; None for a job without one, and for other services."""
    job = job_of(mode)
    return job.schedule if job.HasField("schedule") else None


def is_empty_job(job: pb.ReplicatedJobMode) -> bool:
    """Whether the job has neither completions nor concurrency, which `--replicas 0` sets together.

    Scaling such a job has to set both too, or it would never run.
    """
    return not job.total_completions and not job.max_concurrent


def validate_schedule(schedule: pb.Schedule) -> None:
    """Raises InvalidArgument for an invalid schedule, or one that never comes due."""
    # Workers import this module too, and never read a schedule.
    from cronsim import CronSim, CronSimError

    if len(schedule.cron) > CRON_LENGTH_MAX:
        raise InvalidArgument(f"invalid cron expression: Must be {CRON_LENGTH_MAX} characters or fewer")
    if schedule.timeout_ns < 0:
        raise InvalidArgument("cron-timeout cannot be negative")
    try:
        zone = _zone(schedule)
    except KeyError, ValueError, OSError:
        raise InvalidArgument(
            f"invalid time zone {schedule.time_zone!r}: Must be a name like Europe/Berlin"
        ) from None
    try:
        next(CronSim(schedule.cron, datetime(2000, 1, 1, tzinfo=zone)))
    except CronSimError as error:
        reason = str(error)
    except StopIteration:
        reason = "No such day"
    else:
        return
    raise InvalidArgument(f"invalid cron expression {schedule.cron!r}: {reason}")


def next_run(schedule: pb.Schedule, after: datetime) -> datetime:
    """Returns when a valid schedule first comes due after `after`."""
    from cronsim import CronSim

    zone = _zone(schedule)
    local = after.astimezone(zone)
    times: Iterator[datetime]
    if has_fixed_times(schedule):
        # CronSim has this rule too, but not for six fields.
        times = (_first_shown(time, zone) for time in CronSim(schedule.cron, local.replace(tzinfo=None)))
    else:
        times = CronSim(schedule.cron, local)
    # In the hour that a clock set back repeats, CronSim first names a time in the hour before.
    return next(at for at in (time.astimezone(UTC) for time in times) if at > after)


def has_fixed_times(schedule: pb.Schedule) -> bool:
    """Whether a valid schedule names its minutes and hours. Debian's cron runs each such time once a day."""
    return not any(field.startswith("*") for field in schedule.cron.split()[-5:-3])


def _first_shown(time: datetime, zone: ZoneInfo) -> datetime:
    """Returns when the zone's clocks first show a time, or when they skip it for daylight saving."""
    while True:
        at = time.replace(tzinfo=zone, fold=0)
        if at.astimezone(UTC).astimezone(zone).replace(tzinfo=None) == time:
            return at
        time = time.replace(second=0) + timedelta(minutes=1)


def _zone(schedule: pb.Schedule) -> ZoneInfo:
    return ZoneInfo(schedule.time_zone or "UTC")


def begin_run(status: pb.JobStatus, now: datetime, *, beside: bool = False) -> None:
    """Starts the job's next iteration, which replaces the earlier ones or runs `beside` them."""
    if not beside:
        del status.earlier_iterations[:]
    elif status.HasField("last_execution") and not is_run_finished(status):
        status.earlier_iterations.append(status.job_iteration.index)
    status.job_iteration.index += 1
    status.last_execution.FromDatetime(now)


def note_skipped(status: pb.JobStatus, due: datetime, reason: str) -> None:
    """Records that the run which was due at that time is left out."""
    status.skipped = f"{due:%Y-%m-%d %H:%M:%S}{_SKIPPED_SEPARATOR}{reason}"


def skipped_at(status: pb.JobStatus) -> datetime | None:
    """Returns when the newest run that was left out was due."""
    try:
        return datetime.fromisoformat(status.skipped.partition(_SKIPPED_SEPARATOR)[0]).replace(tzinfo=UTC)
    except ValueError:
        return None


def is_run_finished(status: pb.JobStatus) -> bool:
    """Whether the job's newest run was a scheduled one, and has ended."""
    return status.HasField("finished_iteration") and status.finished_iteration == status.job_iteration.index


def runs_of(status: pb.JobStatus) -> list[int]:
    """Returns the job's current iterations, running or completed; the newest is last."""
    newest = [status.job_iteration.index] if status.HasField("last_execution") else []
    return [*status.earlier_iterations, *newest]
