"""Backups by the real restic, to Garage and to OpenSSH, on hosts with engines."""

import json
import secrets
import subprocess

import pytest

from swarmlet.lab.cluster import Lab
from tests.network import postgres, restic
from tests.network.backup_lab import WRITER, YEARLY, running_site

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("backups"), "--managers", "3", "--workers", "1") as site:
        yield site


@pytest.fixture
def site(shared_site):
    yield shared_site
    shared_site.lab.recover_nodes()
    if services := shared_site.lab.swarmlet("service", "ls", "-q").split():
        shared_site.lab.swarmlet("service", "rm", *services)
    shared_site.wait_until_idle()


def test_schedule_makes_backups_and_retention_removes_old_ones(site):
    site.serve("often", "--constraint", "node.role==worker")
    site.lab.swarmlet("service", "update", "--detach", "--backup-cron", "*/5 * * * * *", "often")

    def runs():
        return int(site.lab.swarmlet("service", "inspect", "--format", "{{.BackupStatus.Runs}}", "often"))

    site.lab.until(lambda: runs() >= 3, "three backups", timeout=240)
    site.lab.swarmlet("service", "update", "--detach", *YEARLY, "often")
    site.wait_until_idle()

    listed = site.lab.rows("backup", "ls", "often")
    assert [(row["Kind"], row["Volume"]) for row in listed] == [("volume", "often")] * 2
    assert "parent" in site.snapshots("often")[-1]
    assert "check of the backup repository: done" in site.lab.swarmlet("backup", "check")
    assert {row["State"] for row in site.lab.rows("backup", "ls")} == {"ok"}
    assert "swarmlet-backup" not in site.lab.swarmlet("node", "ps", "manager1", "worker1")


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("busybox head -c 3000000 /dev/urandom; echo no such table >&2; exit 3", "status 3: no such table"),
        ("(echo half; exit 1) | cat", "exited with status 1"),
        ("true", "printed nothing"),
        ("echo half; sleep 600", "did not finish within 10s"),
    ],
)
def test_a_failed_dump_is_not_stored_as_a_backup(site, command, error):
    site.serve(
        "broken", "--backup-command", command, "--backup-timeout", "10s" if "sleep" in command else "0s"
    )

    assert error in site.back_up("broken", fails=True)

    assert site.job("broken")["State"] == "failed"
    assert site.snapshots("broken") == []


def test_dump_of_postgres_has_every_row_that_was_acknowledged_before(site, tmp_path):
    image, programs = tmp_path / "postgres.tar", postgres.programs()
    postgres.write_image(image, clients=("pg_dumpall", "pg_dump"))
    hosted = Lab.load(site.lab.directory)
    hosted.load_image(image, "postgres-test:1")
    stack = f"""
services:
  db:
    image: postgres-test:1
    command: [/start]
    user: "70:70"
    ports: ["{postgres.PORT}:5432"]
    volumes: ["data:/data"]
    x-swarmlet:
      pin_volumes: true
      backup: {{cron: "0 0 1 1 *", command: "{programs}/pg_dumpall -h /data -U postgres"}}
volumes: {{data: {{}}}}
"""
    site.lab.swarmlet("stack", "deploy", "--resolve-image", "never", "-c", "-", "shop", stdin=stack)
    with postgres.Writer([hosted.layout.nodes[0].address]) as writer:
        site.lab.until(lambda: len(writer.acknowledged) > 5, "rows", timeout=180)
        acknowledged = set(writer.acknowledged)

        site.back_up("shop_db")

    assert set(map(str, acknowledged)) <= set(site.saved("/shop_db.dump").decode().splitlines())


def test_wrong_password_and_absent_repository_stop_no_service(site):
    site.serve("careful", "--backup-stop")
    site.wait_until_idle()
    (before,) = site.lab.tasks("careful")

    site.set_secret(site.garage.credentials.replace("RESTIC_PASSWORD=", "RESTIC_PASSWORD=x"))
    assert "RESTIC_PASSWORD in the secret backups is not the password" in site.back_up("careful", fails=True)
    site.set_secret(site.garage.credentials)
    site.garage.stop()
    try:
        assert "connection refused" in site.back_up("careful", fails=True)
    finally:
        site.garage.start()

    assert [task["ID"] for task in site.lab.tasks("careful")] == [before["ID"]]
    site.back_up("careful")
    assert site.job("careful")["State"] == "ok"


def test_service_starts_again_when_the_repository_is_full(site):
    site.serve("large", "--backup-stop", script=f"busybox head -c 9000000 /dev/urandom >/data/file; {WRITER}")
    site.wait_until_idle()
    site.garage.garage("bucket", "set-quotas", "--max-size", "4MB", "backups")
    try:
        assert "quota" in site.back_up("large", fails=True)
    finally:
        site.garage.garage("bucket", "set-quotas", "--max-size", "none", "backups")

    site.lab.until(lambda: site.lab.tasks("large"), "the service runs again")
    assert site.snapshots("large") == []
    site.back_up("large")


def test_large_dump_fails_at_once_when_the_repository_is_full(site):
    site.serve("huge", "--backup-command", "busybox head -c 400000000 /dev/urandom")
    site.wait_until_idle()
    site.garage.garage("bucket", "set-quotas", "--max-size", "5MB", "backups")
    try:
        assert "quota" in site.back_up("huge", fails=True)
    finally:
        site.garage.garage("bucket", "set-quotas", "--max-size", "none", "backups")


def test_vanishing_files_do_not_fail_a_backup_and_a_restore_test_leaves_nothing(site):
    churn = "n=$((n + 1)); mkdir $n; for part in $(busybox seq 40); do echo >$n/$part; done"
    site.serve("busy", script=f"cd /data; while :; do {churn}; busybox rm -rf $((n - 5)); done")

    for _ in range(4):
        site.back_up("busy")

    assert site.job("busy")["LastRestored"] == "never"
    assert "restore test of busy: done" in site.lab.swarmlet("backup", "verify", "busy", timeout=240)
    assert site.job("busy")["LastRestored"].endswith("ago")
    site.lab.until(lambda: "rehearsal" not in site.lab.swarmlet("volume", "ls"), "no scratch volume")
    assert "busy ok" in site.lab.swarmlet("volume", "ls", "--format", "{{.Name}} {{.Backup}}")


def test_configs_that_have_not_changed_are_stored_once(site):
    for number in range(20):
        site.lab.swarmlet("config", "create", f"part{number}", "-", stdin=secrets.token_urlsafe(700_000))

    def added_bytes():
        site.back_up()
        listed = json.loads(site.garage.restic("snapshots", "--no-lock", "--json", "--tag", "state"))
        return listed[-1]["summary"]["data_added"]

    try:
        first, second = added_bytes(), added_bytes()
    finally:
        site.lab.swarmlet("config", "rm", *(f"part{number}" for number in range(20)))

    assert first > 18_000_000 and second < first * 0.6


def test_lock_of_another_restic_delays_only_the_removal_of_old_backups(site):
    site.serve("locked")
    site.wait_until_idle()
    command = [restic.program("restic"), "--no-cache", "backup", "--stdin"]
    with subprocess.Popen(command, env=site.garage.environment, stdin=subprocess.PIPE) as other:
        try:
            site.lab.until(lambda: site.garage.restic("list", "--no-lock", "locks"), "a lock")
            output = site.back_up(fails=True)
        finally:
            other.terminate()

    assert "backup of locked: done" in output
    assert "removal of old backups failed: the repository" in output
    assert "is locked" in output
    site.back_up()


def test_backups_reach_an_sftp_server_whose_host_key_is_known(site, tmp_path):
    site.serve("uploads")
    with (
        restic.Sshd(tmp_path / "sshd", site.address) as sshd,
        restic.Sshd(tmp_path / "x", site.address) as other,
    ):
        site.lab.swarmlet("secret", "create", "sftp", "-", stdin=sshd.credentials.replace("\n", "\r\n"))
        site.lab.swarmlet("swarm", "update", "--backup-to", sshd.url, "--backup-secret", "sftp")
        try:
            site.back_up()
            assert [row["Volume"] for row in site.lab.rows("backup", "ls", "uploads")] == ["uploads"]
            site.lab.swarmlet("swarm", "update", "--backup-to", other.url)
            assert "Host key verification failed" in site.back_up("uploads", fails=True)
        finally:
            site.lab.swarmlet("swarm", "update", "--backup-to", site.garage.url, "--backup-secret", "backups")
            site.wait_until_idle()


def test_dumps_follow_their_volume_when_the_service_is_renamed(site):
    lab = site.lab

    def deploy(name, volume="renamed"):
        if former := lab.swarmlet("service", "ls", "-q").split():
            lab.swarmlet("service", "rm", *former)
        commands = ("--backup-command", f"echo rows of {name}", "--backup-restore-command", "cat >/data/rows")
        mount = ("--mount", f"type=volume,source={volume},target=/data")
        program = ("--stop-signal", "KILL", restic.IMAGE, "busybox", "httpd", "-f")
        lab.create(name, "--no-resolve-image", *YEARLY, *commands, *mount, *program)

    def restored(name):
        lab.swarmlet("volume", "restore", "renamed", timeout=300)
        return lab.swarmlet("service", "exec", name, "cat", "/data/rows").strip()

    deploy("first")
    site.back_up("first")
    deploy("second")
    lab.swarmlet("backup", "verify", "second", timeout=300)
    assert restored("second") == "rows of first"

    site.back_up("second")
    deploy("first")
    assert restored("first") == "rows of second"

    deploy("third", "unrelated")
    assert "has no backup" in lab.swarmlet("volume", "restore", "unrelated", fails=True)

    # The dumps of another volume do not displace those of the first.
    deploy("first", "unrelated")
    site.back_up("first")
    site.back_up("first")
    site.wait_until_idle()
    assert [row["Volume"] for row in lab.rows("backup", "ls", "first")] == ["renamed", *["unrelated"] * 2]
    assert len(site.snapshots("second")) == 1


# These come last: a restic that is killed leaves a lock, and old backups are then not removed.
def test_new_leader_starts_the_stopped_service_and_repeats_its_backup(site):
    script = f"[ -e /data/file ] || busybox truncate -s 3G /data/file; {WRITER}"
    site.serve("held", "--backup-stop", "--constraint", "node.role==worker", script=script)
    site.wait_until_idle()
    leader = site.lab.leader()
    site.back_up("--detach", "held")
    site.wait_for_restic("worker1")
    assert site.lab.tasks("held") == []
    assert "waits for its backup" in site.lab.swarmlet("service", "ps", "held")

    site.lab.lab("kill", leader)
    site.lab.use_live_manager()

    site.lab.until(lambda: site.job("held")["State"] == "ok", "the repeated backup", timeout=300)
    assert site.saved("/volumes/held/log").endswith(b"stopped\n")
    assert site.lab.until(lambda: site.lab.tasks("held"), "the service runs again")[0]["Node"] == "worker1"


def test_node_that_dies_during_a_dump_leaves_no_snapshot(site):
    hangs_once = "[ -e /data/second ] || { touch /data/second; busybox sync; sleep 600; }"
    command = f"busybox head -c 5000000 /dev/urandom; {hangs_once}"
    site.serve("lost", "--pin-volumes", "--constraint", "node.role==worker", "--backup-command", command)
    site.wait_until_idle()
    site.back_up("--detach", "lost")
    site.lab.until(
        lambda: "second" in site.lab.swarmlet("service", "exec", "lost", "ls", "/data"), "the dump"
    )

    site.lab.lab("kill", "worker1")

    site.lab.until(lambda: site.job("lost")["State"] == "failed", "the failure", timeout=120)
    assert "worker1" in site.job("lost")["Error"]
    assert site.snapshots("lost") == []
    site.lab.recover_nodes()
    site.lab.until(lambda: site.lab.tasks("lost"), "the service runs again", timeout=120)
    site.back_up("lost")
    assert len(site.saved("/lost.dump")) == 5_000_000
