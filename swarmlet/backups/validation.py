"""Checks the settings of backups: the swarm's repository with its secret, and a service's policy."""

import re
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.api.jobs import validate_schedule
from swarmlet.api.modes import is_job
from swarmlet.backups.databases.databases import DATABASES, dump_command
from swarmlet.backups.jobs import schedule_of
from swarmlet.backups.restic.credentials import check_no_comments
from swarmlet.backups.state import credentials_of, queue_run, repository_of
from swarmlet.registry.reference import is_image_reference
from swarmlet.rules.data.backup_coverage import lacks_restore_volume, saves_nothing
from swarmlet.store.tables import Tables

URL_LENGTH_MAX = 1_024
COMMAND_LENGTH_MAX = 16_384
TIMEOUT_DAYS_MAX = 7
_NAMES_MAX = 5
_HOST = r"(?:\w[\w.-]*|\[[0-9a-fA-F:.]+\])"
_USER = r"(?:\w[\w.-]*@)?"
_REPOSITORY = re.compile(
    rf"s3:(?:https?://)?{_HOST}(?::\d+)?/[^/\s]\S*|sftp:{_USER}{_HOST}:\S+|sftp://{_USER}{_HOST}(?::\d+)?/\S+"
)


def check_config(view: Tables, spec: pb.ClusterSpec) -> None:
    """Validates a change of the swarm's backup settings.

    Raises InvalidArgument or FailedPrecondition. Errors never quote the URL.
    """
    config, before = spec.backup, (view.cluster() or pb.Cluster()).spec.backup
    if config == before:
        return
    if not config.repository:
        if config.ByteSize():
            raise InvalidArgument("the settings of backups need a repository: add --backup-to URL")
        if names := sorted(service.spec.name for service in view.services if service.spec.HasField("backup")):
            raise FailedPrecondition(
                f"services still have backups ({', '.join(names[:_NAMES_MAX])}): "
                'first end them with "swarmlet service update --backup-cron off SERVICE"'
            )
        return
    validate_repository(config.repository, "--backup-to")
    if config.image and not is_image_reference(config.image):
        raise InvalidArgument(f"invalid image {config.image!r} for --backup-image")
    if not config.secret:
        raise InvalidArgument("--backup-to needs --backup-secret, the secret with the passwords")
    credentials_of(view, config)
    if (config.secret, config.repository) != (before.secret, before.repository):
        check_no_comments(config.secret, (view.secrets.by_name(config.secret) or pb.Secret()).spec.data)
    for version in view.secrets.find("name", config.secret):
        for user in view.services.find("secret", version.id):
            raise _shared_secret_error(config.secret, user.spec.name)


def try_new_config(
    view: Tables, _request: pb.UpdateClusterRequest, changed: pb.Cluster, now: datetime
) -> None:
    """Queues a backup of the swarm's state if the settings change, which shows at once whether they work."""
    if changed.spec.backup != (view.cluster() or pb.Cluster()).spec.backup:
        queue_run(changed.backups.state, now)


def validate_repository(url: str, flag: str) -> None:
    """Raises InvalidArgument for a URL that names no supported repository. The error never quotes it."""
    if len(url) > URL_LENGTH_MAX or not url.isprintable() or not _REPOSITORY.fullmatch(url):
        raise InvalidArgument(
            f"invalid URL for {flag}: expected s3:https://HOST/BUCKET[/PATH], sftp:USER@HOST:PATH or "
            "sftp://USER@HOST:PORT//PATH, without a password"
        )


def check_secret_change(view: Tables, name: str, data: bytes | None) -> None:
    """Raises InvalidArgument if the secret's new data, or its removal (None), would break backups."""
    config = (view.cluster() or pb.Cluster()).spec.backup
    if name != config.secret:
        return
    if data is None:
        raise InvalidArgument(f"secret '{name}' is in use by the swarm's backups (--backup-secret)")
    credentials_of(view, config, data)
    check_no_comments(name, data)


def check_service(view: Tables, spec: pb.ServiceSpec) -> None:
    """Raises FailedPrecondition if the swarm could not make new backups, or would newly expose its secret."""
    before = (view.services.by_name(spec.name) or pb.Service()).spec
    if spec.HasField("backup") and not before.HasField("backup"):
        repository_of(view)
    if lacks_restore_volume(spec) and not lacks_restore_volume(before):
        raise FailedPrecondition(
            f"service {spec.name} has no named local volume that its dump could be restored into: keep its "
            'data in one. Or give it only a backup command, and get the dumps with "swarmlet backup export"'
        )
    name = (view.cluster() or pb.Cluster()).spec.backup.secret
    if name and _has_secret(spec, name) and not _has_secret(before, name):
        raise _shared_secret_error(name, spec.name)


def validate_policy(spec: pb.ServiceSpec) -> None:
    """Raises InvalidArgument for invalid backup settings of a service."""
    if not spec.HasField("backup"):
        return
    policy = spec.backup
    if not policy.cron:
        raise InvalidArgument("a backup needs a schedule: add --backup-cron, or cron in a Compose file")
    validate_schedule(schedule_of(policy))
    if reason := _refusal(spec, policy):
        raise InvalidArgument(f"invalid backup: {reason}")


def _refusal(spec: pb.ServiceSpec, policy: pb.BackupPolicy) -> str:
    """Returns why the backup policy is invalid; empty if it is valid."""
    if policy.database and policy.database not in DATABASES:
        return f"the database must be one of {', '.join(DATABASES)}"
    if policy.database and (policy.command or policy.restore_command or policy.stop):
        return "a database has its own commands, so it cannot be combined with others, or with stop"
    if policy.command and policy.stop:
        return "a command needs a running task, so it cannot be combined with stop"
    if policy.restore_command and not policy.command:
        return "a restore command needs a command, whose output it reads"
    if any(len(c) > COMMAND_LENGTH_MAX or "\0" in c for c in (policy.command, policy.restore_command)):
        return f"a command must be text of at most {COMMAND_LENGTH_MAX} characters"
    if policy.timeout_ns and not 10**9 <= policy.timeout_ns <= TIMEOUT_DAYS_MAX * 86_400 * 10**9:
        return f"the timeout must be between a second and {TIMEOUT_DAYS_MAX} days"
    if is_job(spec.mode) and (dump_command(policy) or policy.stop):
        return "a job has no lasting task to stop, or to run a command in"
    if saves_nothing(spec):
        return "the service has no named local volume, and no command whose output could be saved"
    return ""


def _has_secret(spec: pb.ServiceSpec, name: str) -> bool:
    return any(secret.secret_name == name for secret in spec.task_template.container_spec.secrets)


def _shared_secret_error(secret: str, service: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"service {service} cannot share the secret {secret} with the swarm's backups: "
        "it has the passphrase of the swarm's state, which must not reach workers"
    )
