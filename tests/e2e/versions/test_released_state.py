"""What earlier releases stored opens, whole, with a real daemon of this version."""

import json
import re
import subprocess
from pathlib import Path
from urllib.parse import urljoin

import pytest
import requests

from swarmlet.api.features import FEATURE_LEVEL
from tests.released import DIRECTORY, RELEASES, sources
from tests.released.sources import LAST_RELEASE

FIRST_AND_LATEST = ("0461f2e", LAST_RELEASE)
THREE = DIRECTORY / "three-managers"

every_release = pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
two_releases_by_default = pytest.mark.parametrize(
    "release",
    [
        release if release.name in FIRST_AND_LATEST else pytest.param(release, marks=pytest.mark.slow)
        for release in RELEASES
    ],
    ids=lambda release: release.name,
)


@every_release
def test_the_state_directory_of_a_released_version_opens(daemons, release):
    unpack(release / "state.tar.gz", daemons)

    node = daemons.ready("manager1")

    assert_is_whole(node, release)


@two_releases_by_default
def test_locked_state_directory_opens_with_its_unlock_key(daemons, release):
    unpack(release / "state-locked.tar.gz", daemons)
    node = daemons.ready("manager1")
    assert "needs to be unlocked" in node.swarmlet("service", "ls", fails=True)

    node.swarmlet("swarm", "unlock", stdin=(release / "unlock-key").read_text())

    assert_is_whole(node, release)


@two_releases_by_default
def test_the_backup_of_a_released_version_is_restored(daemons, release):
    node = daemons.ready("manager1")

    node.swarmlet(
        "system", "restore", "--passphrase-file", str(release / "passphrase"), str(release / "swarm.backup")
    )

    assert_is_whole(node, release)


def test_the_backup_of_three_managers_is_restored_on_one(daemons):
    node = daemons.ready("manager1")

    node.swarmlet(
        "system", "restore", "--passphrase-file", str(THREE / "passphrase"), str(THREE / "swarm.backup")
    )

    assert_is_whole(node, THREE)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_directories_of_three_managers_open_after_the_later_releases(daemons, tmp_path, monkeypatch):
    # Python looks into the current folder first.
    monkeypatch.chdir(daemons.directory)
    flags = {}
    for name in daemons.nodes:
        unpack(THREE / f"{name}.tar.gz", daemons, name)
        address = json.loads((daemons.nodes[name].state_dir / "node.json").read_text())["advertise_addr"]
        flags[name] = ["--listen-addr", address, "--advertise-addr", address]
    assert daemons.start("manager1", flags=flags["manager1"]).wait(60) == 1
    for commit in sources.UPGRADE_PATH:
        sources.extract(commit, tmp_path / commit, "swarmlet")
        node, *_ = [daemons.ready(name, flags=flags[name], build=tmp_path / commit) for name in flags]
        version = node.swarmlet("system", "info", "--format", "{{.ServerVersion}}").strip()
        node.until(lambda n=node, v=version: n.swarmlet("node", "ls").count(v) == 3, "upgraded managers")
        daemons.lose_power()

    node, *_ = [daemons.ready(name, flags=flags[name]) for name in flags]

    assert_is_whole(node, THREE)


def unpack(archive: Path, daemons, name="manager1"):
    state = daemons.nodes[name].state_dir
    state.mkdir(mode=0o700, parents=True)
    command = ["tar", "--no-same-owner", "--strip-components=1", "-xzf", archive, "-C", state]
    subprocess.run(command, check=True)


def assert_is_whole(node, release):
    """All objects are as the release printed them, tasks run with their secret, and changes are accepted."""
    node.until(lambda: node.swarmlet("service", "ls"), "a leader")
    for kind in ("service", "secret", "config", "network"):
        for stored in json.loads((release / f"{kind}s.json").read_text()):
            (current,) = json.loads(node.swarmlet(kind, "inspect", stored.get("ID") or stored["Id"]))
            assert lost(stored, current) == []
    node.until(lambda: len(node.tasks("web")) == 3, "running tasks")

    def running_here():
        # The stored tasks count as running, since long ago, until their node has reported or is Down.
        rows = node.rows("service", "ps", "--no-trunc", "--filter", "node=self", "api")
        running = (row for row in rows if re.match("Running .*second", row["CurrentState"]))
        return [row["ID"] for row in running if row["DesiredState"] == "Running"]

    task, *_ = node.until(running_here, "a task on this node")
    assert node.swarmlet("service", "exec", task, "sh", "-c", 'cat "$SWARMLET_SECRETS_DIR/db-password"')
    node.swarmlet("service", "update", "--detach", "--label-add", "opened=yes", "web")
    node.until(lambda: f"Feature Level: {FEATURE_LEVEL}" in node.swarmlet("system", "info"), "the level")
    if (token := release / "dashboard-token").exists():
        link = node.swarmlet("dashboard").split()[0]
        login = requests.post(
            urljoin(link, "/api/login"),
            json={"secret": token.read_text().strip()},
            headers={"Origin": urljoin(link, "/").rstrip("/")},
            timeout=30,
        )
        assert login.status_code == 200, login.text


def lost(stored, current, path=""):
    """The paths of the stored values that are missing or different now; new keys do not count."""
    if isinstance(stored, dict) and isinstance(current, dict):
        # The statuses of scheduled jobs, followed images and backups follow the clock.
        keys = stored.keys() - {"Version", "UpdatedAt", "JobStatus", "FollowStatus", "BackupStatus"}
        if stored.get("UpdateStatus", {}).get("State") == "updating":
            # An update that was under way goes on.
            keys.remove("UpdateStatus")
        return [each for key in keys for each in lost(stored[key], current.get(key), f"{path}.{key}")]
    if isinstance(stored, list) and isinstance(current, list) and len(stored) == len(current):
        return [each for pair in zip(stored, current, strict=True) for each in lost(*pair, f"{path}[]")]
    return [] if stored == current else [f"{path}: {stored} is {current}"]
