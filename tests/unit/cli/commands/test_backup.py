"""The settings of backups, through the command line and the real Control."""

import shlex

import pytest

from swarmlet.api import pb
from swarmlet.engineapi.preserve_fields import preserve_fields
from tests.builders import a_node, a_secret
from tests.unit.cli.commands.backup_settings import SECRET, URL

CREATE = "service create --detach --name db --mount source=data,target=/data"
DAILY = "--backup-cron '0 3 * * *'"
STACK = """
services:
  db:
    image: postgres
    volumes: ["data:/data"]
    x-swarmlet:
      backup:
        {cron: "0 3 * * *", timezone: Europe/Berlin, command: dump $$DB, restore_command: load, timeout: 1h}
volumes: {data: {}}
"""


@pytest.fixture
def objects():
    return a_secret("backups", SECRET.encode()), a_secret("other")


@pytest.fixture
def run(cluster):
    def run(line, *, fails=False, stdin=None):
        result = cluster.run(*shlex.split(line), input=stdin)
        assert bool(result.exit_code) == fails, result.output
        return result.output

    return run


@pytest.fixture
def repository(run):
    run(f"swarm update --backup-to {URL} --backup-secret backups")


def test_a_new_repository_is_checked_immediately(cluster, run, repository):
    run("swarm update --backup-keep daily=7,yearly=1")

    stored = cluster.view.cluster()
    keep = pb.BackupRetention(daily=7, yearly=1)
    assert stored.spec.backup == pb.BackupConfig(repository=URL, secret="backups", keep=keep)
    assert "(state) queued" in run("backup ls --format '{{.Name}} {{.State}}'")


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (f"--backup-to {URL}", "needs --backup-secret"),
        (f"--backup-to {URL} --backup-secret none", "secret none not found"),
        (f"--backup-to {URL} --backup-secret other", "secret other cannot be used for backups: line 1"),
        ("--backup-to /srv/backups --backup-secret backups", "invalid URL"),
        ("--backup-to s3:https://me:hidden@s3.test/bucket --backup-secret backups", "without a password"),
        ("--backup-to sftp:me@files.test:/backups --backup-secret backups", "no private key"),
        ("--backup-to ''", 'needs a URL, or "off"'),
        ("--backup-keep daily=7", "need a repository"),
        ("--backup-keep daily=0", "expected PERIOD=COUNT"),
        (f"--backup-to {URL} --backup-secret backups --backup-image 'A B'", "invalid image"),
    ],
)
def test_unusable_repository_is_refused(run, flags, error):
    output = run(f"swarm update {flags}", fails=True)

    assert error in output
    assert "hidden" not in output


def test_backups_need_a_repository(run):
    assert "--backup-to" in run(f"{CREATE} {DAILY} postgres", fails=True)
    assert "--backup-to" in run("stack deploy --dry-run -c - shop", stdin=STACK, fails=True)
    assert "--backup-to" in run("backup now", fails=True)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        (f"{CREATE} --backup-stop", "needs a schedule"),
        (f"{CREATE} --backup-cron daily", "invalid cron expression"),
        (f"{CREATE} {DAILY} --backup-timezone Mars", "invalid time zone"),
        (f"{CREATE} {DAILY} --backup-stop --backup-command dump", "cannot be combined with stop"),
        (f"{CREATE} {DAILY} --backup-restore-command load", "needs a command"),
        (f"{CREATE} {DAILY} --backup-timeout 1ms", "between a second and 7 days"),
        (f"{CREATE} {DAILY} --backup-stop --mode replicated-job", "a job has no lasting task"),
        (f"service create --detach {DAILY}", "no named local volume"),
        (f"{CREATE} {DAILY} --backup-database oracle", "must be one of postgres, mariadb, mysql"),
        (f"{CREATE} {DAILY} --backup-database mysql --backup-command dump", "has its own commands"),
        (f"service create --detach {DAILY} --backup-database mysql", "could be restored into"),
        (f"service create --detach {DAILY} --backup-command a --backup-restore-command b", "restored into"),
        (f"{CREATE} --secret backups", "must not reach workers"),
    ],
)
def test_service_with_an_impossible_backup_is_refused(run, repository, line, error):
    assert error in run(f"{line} postgres", fails=True)


def test_the_secret_and_repository_cannot_be_removed_while_backups_use_them(run, repository):
    run(f"{CREATE} {DAILY} postgres")

    assert "in use by the swarm's backups" in run("secret rm backups", fails=True)
    assert "cannot be used for backups" in run("secret update backups -", stdin="one", fails=True)
    assert "services still have backups (db)" in run("swarm update --backup-to off", fails=True)

    run("service update --detach --backup-cron off db")
    assert "has no backups" in run("backup now db", fails=True)
    run("swarm update --backup-to off")
    run("secret rm backups")


def test_a_stacks_backup_policy_is_shown_and_survives_an_update_by_dockers_client(cluster, run, repository):
    run("stack deploy --detach -c - shop", stdin=STACK)
    spec = cluster.service("shop_db").spec
    from_docker = pb.ServiceSpec(name=spec.name)

    preserve_fields(from_docker, spec, (1, 52))

    assert from_docker.backup == pb.BackupPolicy(
        cron="0 3 * * *",
        time_zone="Europe/Berlin",
        command="dump $DB",
        restore_command="load",
        timeout_ns=3600 * 10**9,
    )
    assert "0 3 * * * (Europe/Berlin)" in run("service inspect --pretty shop_db")
    run("stack deploy --detach -c - copy", stdin=run("stack config -c -", stdin=STACK))
    assert cluster.service("copy_db").spec.backup == spec.backup
    assert "Backup" in run("stack deploy --dry-run -c - shop", stdin=STACK.replace("0 3", "0 4"))


@pytest.mark.integration
def test_backups_are_queued_for_any_number_of_services(cluster, run, repository):
    for number in range(30):
        run(f"{CREATE.replace('db', f'db{number}')} {DAILY} postgres")

    run("backup now --detach")

    assert all(service.backup_status.HasField("queued_at") for service in cluster.view.services)


def test_the_database_option_replaces_custom_commands_and_is_restore_tested_on_request(
    cluster, run, repository
):
    run(f"{CREATE} {DAILY} --backup-command dump --backup-restore-command load postgres")

    run("service update --detach --backup-database postgres db")
    run("backup verify --detach")

    service = cluster.service("db")
    assert service.spec.backup == pb.BackupPolicy(cron="0 3 * * *", database="postgres")
    assert service.rehearsal_status.HasField("queued_at") and not service.backup_status.HasField("queued_at")
    assert "db postgres never" in run("backup ls --format '{{.Name}} {{.Method}} {{.LastRestored}}'")


@pytest.mark.parametrize("flags", ["", "--to 1"])
def test_a_rollback_keeps_the_present_backup_settings(run, cluster, repository, flags):
    run(f"{CREATE} postgres:16")
    run(f"service update --detach --image postgres:17 {DAILY} db")

    assert "db keeps its present backup settings" in run(f"service rollback --detach {flags} db")

    spec = cluster.service("db").spec
    assert (spec.task_template.container_spec.image, spec.backup.cron) == ("postgres:16", "0 3 * * *")


@pytest.mark.parametrize("command", ["backup ls", "backup now --detach"])
def test_data_without_a_backup_is_reported_until_it_is_backed_up_or_exempted(run, repository, command):
    run(f"{CREATE} --mount source=cache,target=/cache postgres")
    assert "no backup of the volumes cache, data of db" in run(command)

    run("service update --detach --label-add swarmlet.no-backup=/cache/ db")
    assert "no backup of the volume data of db" in run(command)

    run(f"{CREATE.replace('db', 'saver')},readonly {DAILY} busybox")
    assert "no backup" not in run(command)


def test_a_volume_that_is_newer_than_the_last_backup_is_not_shown_as_saved(run, cluster, repository):
    run(f"{CREATE} --mount source=uploads,target=/uploads {DAILY} web")

    def back_up(transaction):
        node = a_node("one")
        node.description.volumes.names.extend(["data", "uploads"])
        transaction.create(node)
        with transaction.edit(cluster.service("db")) as changed:
            changed.backup_status.last_success.GetCurrentTime()
            changed.backup_status.volumes.append("data")

    cluster.change(back_up)

    assert run("volume ls --format '{{.Name}} {{.Backup}}'").splitlines() == ["data ok", "uploads scheduled"]


@pytest.mark.parametrize("value", ['"correct horse"  # noted', "horse # noted", '"a" # "b"', " # none yet"])
def test_comment_after_a_credential_is_refused(run, repository, value):
    output = run("secret update backups -", stdin=SECRET.replace("one", value), fails=True)

    assert "line 1 has a comment" in output and "horse" not in output


@pytest.mark.parametrize("value", ["a#b", "'a # b'", """'"correct horse"  # noted'"""])
def test_a_hash_sign_may_be_part_of_a_password(run, repository, value):
    run("secret update backups -", stdin=SECRET.replace("one", value))


def test_a_host_path_without_a_backup_is_reported(run, repository):
    binds = ("/srv/blog,target=/data", "/srv/conf,target=/conf,readonly", "/var/log,target=/logs")
    mounts = " ".join(f"--mount type=bind,source={bind}" for bind in binds)
    run(f"service create --detach --name blog {mounts} mariadb")

    assert "no backup of the node's path /srv/blog of blog." in run("backup ls")
    assert "keep the data in a named volume" in run("backup now blog", fails=True)

    run(f"service update --detach {DAILY} --backup-command dump blog")
    assert "no backup" not in run("backup ls")


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("--into ''", "need a name"),
        ("--from ''", "need a name"),
        ("--into copy --from old", "only one of"),
        ("--file dump.sql --at 1h", "takes no backup"),
        ("--database postgres", "need --into or --file"),
        ("--file /nowhere/dump.sql", "cannot read /nowhere/dump.sql"),
    ],
)
def test_flags_of_a_restore_that_contradict_each_other_are_refused(run, flags, error):
    assert error in run(f"volume restore {flags} data", fails=True)


def test_restore_tests_of_a_backup_that_is_older_than_its_service_are_unknown(cluster, run, repository):
    def recall(transaction):
        with transaction.edit(cluster.service("db")) as service:
            service.backup_status.last_success.FromSeconds(service.created_at.seconds - 60)

    listing = "backup ls --format '{{.Name}} {{.LastRestored}}'"
    run(f"{CREATE} {DAILY} postgres")
    assert "db never" in run(listing)

    cluster.change(recall)

    assert "db unknown" in run(listing)
