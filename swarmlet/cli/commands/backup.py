"""`swarmlet backup`: the backups of services and of the swarm's state; their flags of `swarm update`."""

import time
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

import click

from swarmlet.cli.commands.volume.restore import at_flag, origin_flag
from swarmlet.cli.commands.volume.transfer import replica_flag, write_export
from swarmlet.cli.framework.command import BoolFlag, Flag, Group
from swarmlet.cli.framework.flags import format_flag
from swarmlet.cli.output.formatting import write_rows
from swarmlet.client.errors import CliError, NotFound
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import set_given, warn
from swarmlet.util.quantities import format_size
lazy from swarmlet.api import pb
lazy from swarmlet.api.wire import SCHEDULES_PAUSED
lazy from swarmlet.backups.databases.default_method import backup_policy
lazy from swarmlet.backups.jobs import (
    CLUSTER_JOBS,
    BackupJob,
    backup_jobs,
    cluster_job,
    job_with_key,
    service_id_of,
)
lazy from swarmlet.cli.output.pretty import ago
lazy from swarmlet.client.client import Client
lazy from swarmlet.rules.data.backup_coverage import (
    added_volumes,
    unread_warnings,
    unsaved_path_warnings,
    unsaved_volumes,
    unsaved_warnings,
)

POLL_SECONDS = 0.2
KEEP_MAX = 100_000
_PERIODS = ("last", "hourly", "daily", "weekly", "monthly", "yearly")
_JOB_HEADERS = {
    "Name": "NAME",
    "Method": "METHOD",
    "Schedule": "SCHEDULE",
    "LastSuccess": "LAST SUCCESS",
    "LastRestored": "LAST RESTORED",
    "Size": "SIZE",
    "State": "STATE",
    "Error": "ERROR",
}
_SNAPSHOT_HEADERS = {
    "ID": "ID",
    "Time": "TIME",
    "Service": "SERVICE",
    "Kind": "KIND",
    "Volume": "VOLUME",
    "Size": "SIZE",
}


@click.group("backup", cls=Group)
def backup() -> None:
    """Manage the backups of services and of the swarm's state

    "swarm update --backup-to" sets the repository, and "service update --backup-cron" a service's schedule.
    """


@backup.command("ls", usage="[OPTIONS] [SERVICE|VOLUME]")
@format_flag
@BoolFlag.option("--snapshots", help="List all snapshots in the repository")
@click.pass_obj
def ls(options: GlobalOptions, args: tuple[str, ...], template: str | None, snapshots: bool) -> None:
    """List backups and their state, or the snapshots of a service or volume"""
    client = options.connect()
    if args or snapshots:
        request = pb.ListSnapshotsRequest(service="".join(args))
        responses = client.stream(client.control.ListSnapshots, lambda: request)
        rows = [_snapshot_row(snapshot) for response in responses for snapshot in response.snapshots]
        write_rows(rows, _SNAPSHOT_HEADERS, template=template)
        return
    cluster = client.get(pb.Cluster)
    services = {
        service.id: service
        for service in sorted(client.find(pb.Service), key=lambda service: service.spec.name)
    }
    jobs = list(backup_jobs(cluster, services.values()))
    write_rows([_job_row(job, services.get(job.key)) for job in jobs], _JOB_HEADERS, template=template)
    if not cluster.spec.backup.repository:
        warn(['the swarm has no backups: see "swarmlet swarm update --backup-to"'], "Warning: ")
    elif cluster.HasField("recovery"):
        warn([SCHEDULES_PAUSED], "Warning: ")
    for job in jobs:
        _warn_of_unread(job)
    _warn_of_unsaved(client)


@backup.command("now", usage="[OPTIONS] [SERVICE...]")
@BoolFlag.option("-d", "--detach", help="Exit at once instead of waiting for the result")
@click.pass_obj
def now(options: GlobalOptions, args: tuple[str, ...], detach: bool) -> None:
    """Back up services now; without names all of them, and the swarm's state

    Fails if a backup fails. Ctrl-C ends the waiting, not the backups.
    """
    client = options.connect()
    _run(client, pb.StartBackupRequest(services=args), detach=detach)
    if not args:
        _warn_of_unsaved(client)


@backup.command("verify", usage="[OPTIONS] [SERVICE...]")
@BoolFlag.option("-d", "--detach", help="Exit at once instead of waiting for the result")
@click.pass_obj
def verify(options: GlobalOptions, args: tuple[str, ...], detach: bool) -> None:
    """Run a restore test of the named services, or of all that have backups

    Restores the newest backup into a scratch volume, and removes that again. The service is not touched.
    """
    _run(options.connect(), pb.StartBackupRequest(services=args, verify=True), detach=detach)


@backup.command("export", usage="[OPTIONS] SERVICE|VOLUME [PATH]")
@at_flag
@origin_flag
@click.option("-o", "--output", metavar="file", default="-", help="Write to a file, instead of STDOUT")
@replica_flag
@click.pass_obj
def export(options: GlobalOptions, /, args: tuple[str, ...], output: str, **flags: Any) -> None:
    """Get a dump, or a volume's files as a tar archive, out of the repository

    PATH is one file or folder, from the top of the volume. Do not pipe a dump into a server that is in use:
    it can drop and replace the databases that it names. "volume restore --into" loads it beside them.
    """
    name, path = (*args, "")[:2]
    request = pb.ExportDumpRequest(
        service=name, path=path, at=flags["at"], origin=flags["origin"], replica=flags["replica"]
    )
    write_export(options, "ExportDump", request, output)


@backup.command("check")
@BoolFlag.option("-d", "--detach", help="Exit at once instead of waiting for the result")
@click.pass_obj
def check(options: GlobalOptions, detach: bool) -> None:
    """Check the repository's structure, and a random 5 % of its data"""
    _run(options.connect(), pb.StartBackupRequest(check=True), detach=detach)


def _run(client: Client, request: pb.StartBackupRequest, *, detach: bool) -> None:
    """Queues the backup jobs and, unless `detach`, reports each as it ends. Raises CliError if one fails."""
    client.accepts_managers = True
    pending = dict(client.write(client.control.StartBackup, request).runs)
    errors = []
    while pending and not detach:
        time.sleep(POLL_SECONDS)
        for key, job in _jobs(client, pending).items():
            status = job.status
            if status.runs < pending[key] and (status.HasField("queued_at") or status.HasField("started_at")):
                continue
            del pending[key]
            if status.error or not status.runs:
                errors.append(f"{job.title} failed: {status.error or 'it was turned off meanwhile'}")
            else:
                size = format_size(status.size_bytes) if status.size_bytes else ""
                details = ", ".join(filter(None, (size, status.summary)))
                click.echo(f"{job.title}: done ({details})" if details else f"{job.title}: done")
                _warn_of_unread(job)
    if errors:
        raise CliError("\n".join(errors))


def _warn_of_unread(job: BackupJob) -> None:
    """Prints a warning if the job's last dump has left out the data of other replicas."""
    warn(unread_warnings(job.service, job.status), "Warning: ")


def _warn_of_unsaved(client: Client) -> None:
    """Prints a warning for the volumes and host paths that no backup covers."""
    services = client.find(pb.Service)
    unsaved = unsaved_volumes(services, client.find(pb.Volume), client.find(pb.Node))
    warn([*unsaved_warnings(unsaved), *unsaved_path_warnings(services)], "Warning: ")


def _jobs(client: Client, keys: Mapping[str, int]) -> dict[str, BackupJob]:
    """The jobs with these keys, in the order in which they run."""
    jobs = {
        key: job_with_key(_service_or_empty(client, service_id_of(key)), key)
        for key in keys
        if key not in CLUSTER_JOBS
    }
    if cluster_keys := [key for key in CLUSTER_JOBS if key in keys]:
        cluster = client.get(pb.Cluster)
        jobs.update((key, cluster_job(cluster, key)) for key in cluster_keys)
    return jobs


def _service_or_empty(client: Client, service_id: str) -> pb.Service:
    """Returns the service or, if it was removed, one without backups that is named by its id."""
    try:
        return client.get(pb.Service, service_id)
    except NotFound:
        return pb.Service(id=service_id, spec=pb.ServiceSpec(name=service_id))


def _job_row(job: BackupJob, service: pb.Service | None) -> dict[str, str]:
    status, at = job.status, datetime.now(UTC)
    method, restored, state, error = "", "", job.state(at), status.error
    if service is not None:
        policy, rehearsal = backup_policy(service.spec), service.rehearsal_status
        method = policy.database or ("command" if policy.command else "stop" if policy.stop else "live")
        restored = ago(rehearsal.last_success, at) if rehearsal.HasField("last_success") else "never"
        if restored == "never" and 0 < status.last_success.seconds < service.created_at.seconds:
            # The backup is an earlier service's, as after `compose down`. Its restore tests went with it.
            restored = "unknown"
        if rehearsal.error and not error:
            error = f"restore test: {rehearsal.error}"
            state = "rehearsal failed" if state == "ok" and not rehearsal.is_skipped else state
        if state == "ok" and (added := added_volumes(service)):
            state, error = "scheduled", f"no backup yet of {', '.join(added)}"
    return {
        "Name": job.service or f"({job.key})",
        "Method": method,
        "Schedule": f"{job.schedule.cron} {job.schedule.time_zone}".strip(),
        "LastSuccess": ago(status.last_success, at) if status.HasField("last_success") else "never",
        "LastRestored": restored,
        "Size": format_size(status.size_bytes) if status.size_bytes else "",
        "State": state,
        "Error": " ".join(error.split()),
    }


def _snapshot_row(snapshot: pb.BackupSnapshot) -> dict[str, str]:
    node = snapshot.node or snapshot.dumped_on
    notes = [f"replica {snapshot.replica}"] * (snapshot.replica > 1) + [node] * bool(node)
    return {
        "ID": snapshot.id[:8],
        "Time": f"{snapshot.time.ToDatetime():%Y-%m-%dT%H:%M:%SZ}",
        "Service": snapshot.service,
        "Kind": snapshot.kind,
        "Volume": snapshot.volume + (f" ({', '.join(notes)})" if notes else ""),
        "Size": format_size(snapshot.size_bytes),
    }


def _parse_keep(text: str) -> dict[str, int]:
    """Parses a retention such as "last=3,daily=7" into counts by period. Raises ValueError."""
    counts = {}
    for entry in filter(None, text.split(",")):
        period, _, count = entry.strip().partition("=")
        if (
            period not in _PERIODS
            or not count.isdecimal()
            or len(count) > 9
            or not 0 < int(count) <= KEEP_MAX
        ):
            raise ValueError(f"expected PERIOD=COUNT, with one of {', '.join(_PERIODS)} and 1 to {KEEP_MAX}")
        counts[period] = int(count)
    return counts


def backup_flags(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the --backup-* flags of `swarm update` to a command."""
    for flag in (
        click.option(
            "--backup-to", metavar="url", help='restic repository for backups (s3:, sftp:), or "off"'
        ),
        click.option("--backup-secret", help="Secret with the passwords and credentials of --backup-to"),
        click.option(
            "--backup-keep",
            type=Flag("retention", _parse_keep),
            help="Snapshots to keep of each backup (default last=3,daily=7,weekly=4,monthly=6)",
        ),
        click.option("--backup-image", help='Image of restic 0.18 or newer ("": the default)'),
    ):
        command = flag(command)
    return command


def set_backup_config(spec: pb.ClusterSpec, flags: Mapping[str, Any]) -> None:
    """Applies the --backup-* flags to the spec. Raises CliError."""
    if flags["backup_to"] == "":
        # Most likely a variable that is not set.
        raise CliError('--backup-to needs a URL, or "off"')
    if flags["backup_to"] == "off":
        spec.ClearField("backup")
    else:
        set_given(spec.backup, flags, {"backup_to": "repository"})
    set_given(spec.backup, flags, {"backup_secret": "secret", "backup_image": "image"})
    if flags["backup_keep"] is not None:
        spec.backup.keep.CopyFrom(pb.BackupRetention(**flags["backup_keep"]))
