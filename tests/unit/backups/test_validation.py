"""Settings with which backups could not be made or restored are refused, with the reason."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, SwarmletError
from swarmlet.backups.validation import (
    COMMAND_LENGTH_MAX,
    TIMEOUT_DAYS_MAX,
    URL_LENGTH_MAX,
    check_config,
    check_secret_change,
    check_service,
    validate_policy,
    validate_repository,
)
from tests.builders import a_secret, a_service, make_store
from tests.unit.control.backups import CREDENTIALS, NIGHTLY, REPOSITORY, a_swarm_with_backups
from tests.unit.control.volumes import a_database

SECOND_NS, TIMEOUT_NS_MAX = 10**9, TIMEOUT_DAYS_MAX * 24 * 3600 * 10**9
COMMENTED = CREDENTIALS + b"AWS_ACCESS_KEY_ID=id # of the bucket\n"


def with_policy(service, **policy):
    service.spec.backup.CopyFrom(pb.BackupPolicy(**{"cron": NIGHTLY, **policy}))
    return service


def a_reader_of(secret):
    service = a_service("web")
    service.spec.task_template.container_spec.secrets.add(secret_id=secret.id, secret_name=secret.spec.name)
    return service


@pytest.mark.parametrize(
    "policy",
    [
        {},
        {"stop": True, "timeout_ns": SECOND_NS},
        {"database": "postgres", "timeout_ns": TIMEOUT_NS_MAX},
        {"command": "x" * COMMAND_LENGTH_MAX, "restore_command": "load"},
    ],
)
def test_each_method_of_backup_is_accepted(policy):
    validate_policy(with_policy(a_database(), **policy).spec)


@pytest.mark.parametrize(
    ("policy", "reason"),
    [
        ({"cron": "", "stop": True}, "needs a schedule"),
        ({"cron": "at night"}, "at night"),
        ({"database": "oracle"}, "one of postgres"),
        ({"database": "postgres", "command": "dump"}, "has its own commands"),
        ({"database": "postgres", "restore_command": "load"}, "has its own commands"),
        ({"database": "postgres", "stop": True}, "has its own commands"),
        ({"command": "dump", "stop": True}, "needs a running task"),
        ({"restore_command": "load"}, "needs a command"),
        ({"command": "x" * (COMMAND_LENGTH_MAX + 1)}, "must be text"),
        ({"command": "dump", "restore_command": "a\0b"}, "must be text"),
        ({"timeout_ns": SECOND_NS - 1}, "between a second and"),
        ({"timeout_ns": TIMEOUT_NS_MAX + 1}, "between a second and"),
    ],
)
def test_a_policy_that_cannot_be_carried_out_is_refused(policy, reason):
    with pytest.raises(InvalidArgument, match=reason):
        validate_policy(with_policy(a_database(), **policy).spec)


def test_a_job_may_back_up_files_but_not_use_stop_or_a_command():
    job = a_database()
    job.spec.mode.global_job.SetInParent()

    validate_policy(with_policy(job).spec)
    for policy in ({"stop": True}, {"command": "dump"}):
        with pytest.raises(InvalidArgument, match="a job has no lasting task"):
            validate_policy(with_policy(job, **policy).spec)


def test_a_service_without_a_volume_needs_a_command():
    validate_policy(with_policy(a_service(), command="dump").spec)

    with pytest.raises(InvalidArgument, match="no named local volume"):
        validate_policy(with_policy(a_service()).spec)


@pytest.mark.parametrize(
    "url", [REPOSITORY, "s3:[2001:db8::1]:9000/b/path", "sftp:me@host:dir", "sftp://me@host:2222//srv"]
)
def test_repositories_on_s3_and_sftp_are_accepted(url):
    validate_repository(url, "--backup-to")


@pytest.mark.parametrize(
    "url",
    ["/srv/hidden", "s3:https://me:hidden@host/b", "s3:host/hidden\x7f", "s3:h/" + "b" * URL_LENGTH_MAX],
)
def test_an_invalid_repository_url_is_refused_without_quoting_it(url):
    with pytest.raises(InvalidArgument, match="invalid URL for --backup-to") as refusal:
        validate_repository(url, "--backup-to")

    assert "hidden" not in str(refusal.value)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"repository": ""}, "need a repository"),
        ({"repository": "/srv"}, "invalid URL"),
        ({"image": "Not An Image"}, "invalid image"),
        ({"secret": ""}, "needs --backup-secret"),
        ({"secret": "unknown"}, "secret unknown not found"),
        ({"secret": "commented"}, "has a comment"),
        ({"secret": "shared"}, "service web cannot share the secret shared"),
    ],
)
def test_unusable_swarm_backup_settings_are_refused(settings, reason):
    shared = a_secret("shared", CREDENTIALS)
    view = make_store(
        *a_swarm_with_backups(), a_secret("commented", COMMENTED), shared, a_reader_of(shared)
    ).view

    with pytest.raises(SwarmletError, match=reason):
        check_config(
            view,
            pb.ClusterSpec(
                backup=pb.BackupConfig(**{"repository": REPOSITORY, "secret": "backup", **settings})
            ),
        )


def test_an_existing_repository_password_that_looks_like_a_comment_is_still_accepted():
    view = make_store(*a_swarm_with_backups(COMMENTED)).view

    check_config(
        view,
        pb.ClusterSpec(
            backup=pb.BackupConfig(repository=REPOSITORY, secret="backup", image="restic/restic:0.19.0")
        ),
    )


def test_backups_can_be_turned_off_only_once_no_service_has_any():
    check_config(
        make_store(*a_swarm_with_backups(), a_database()).view, pb.ClusterSpec(backup=pb.BackupConfig())
    )

    with pytest.raises(FailedPrecondition, match=r"services still have backups \(db\)"):
        check_config(
            make_store(*a_swarm_with_backups(), with_policy(a_database())).view,
            pb.ClusterSpec(backup=pb.BackupConfig()),
        )


@pytest.mark.parametrize(("data", "reason"), [(None, "in use"), (b"", "has no line"), (COMMENTED, "comment")])
def test_the_backup_secret_cannot_be_removed_or_made_invalid(data, reason):
    view = make_store(*a_swarm_with_backups()).view
    check_secret_change(view, "other", data)
    check_secret_change(view, "backup", CREDENTIALS)

    with pytest.raises(InvalidArgument, match=reason):
        check_secret_change(view, "backup", data)


def test_a_service_needs_the_swarms_repository_and_does_not_get_its_secret():
    cluster, secret = a_swarm_with_backups()

    with pytest.raises(FailedPrecondition, match="has no repository"):
        check_service(make_store().view, with_policy(a_database()).spec)
    with pytest.raises(FailedPrecondition, match="cannot share the secret"):
        check_service(make_store(cluster, secret).view, a_reader_of(secret).spec)


def test_a_dump_that_cannot_be_loaded_is_refused_unless_the_service_already_has_the_setting():
    service = with_policy(a_service(), database="postgres")
    check_service(make_store(*a_swarm_with_backups(), service).view, service.spec)

    with pytest.raises(FailedPrecondition, match="no named local volume that its dump"):
        check_service(make_store(*a_swarm_with_backups()).view, service.spec)
