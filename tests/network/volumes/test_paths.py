"""Projects keep the data in paths of their nodes, and under new names, on three hosts with engines."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.lab import cluster
from swarmlet.lab.cluster import Lab
from tests import debians, host_files
from tests.clusters.temporary_lab import fresh_lab
from tests.e2e.labs import Commands, running_lab
from tests.engine.engine import EngineMissing
from tests.network import postgres
from tests.released import sources
from tests.unit.compose.up.temporary_projects import write

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

WITHOUT_PATHS = "216062fb"
NODES = ("manager1", "worker1", "worker2")
HOSTS = ("--hosts", "--managers", "1", "--workers", "2")
# This folder is each host's own, even where they share the machine's disk, and outlives a loss of power.
PATH = "/etc/docker/plugins/db"
SFTP_SERVER = Path("/usr/lib/openssh/sftp-server")
DATABASE = f"""
services:
  db:
    image: postgres-test:1
    command: [/start]
    user: "70:70"
    stop_signal: SIGINT
    ports: ["{postgres.PORT}:5432"]
    volumes: ["{PATH}:/data"]
    deploy: {{update_config: {{monitor: 1s}}}}
"""
NOTES = """
services:
  app:
    image: postgres-test:1
    command: [sleep, "1000000"]
    stop_grace_period: 1s
    volumes: ["{source}:/notes"]
    deploy: {{update_config: {{monitor: 1s}}}}
"""


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    file = tmp_path_factory.mktemp("postgres") / "image.tar"
    try:
        debians.root()
        postgres.write_image(file)
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    return file


@pytest.fixture
async def old_lab(image, tmp_path, monkeypatch):
    """Its daemons run the code in the folder `old`."""
    old, today = tmp_path / "old", cluster.program
    sources.extract(WITHOUT_PATHS, old, "swarmlet")
    monkeypatch.setattr(cluster, "program", lambda root=None: ["env", f"PYTHONPATH={old}", *today(root)])
    async with fresh_lab(managers=1, workers=2, runtime="docker", hosts=True) as lab:
        await asyncio.to_thread(lab.load_image, image, "postgres-test:1")
        yield Commands(lab.layout.directory, host=lab.layout.nodes[0].host)


@pytest.fixture(scope="module")
def lab(image):
    with running_lab(*HOSTS, runtime="docker") as lab:
        Lab.load(lab.directory).load_image(image, "postgres-test:1")
        lab.swarmlet("node", "update", "--availability", "pause", "manager1")
        yield lab


def up(lab, folder, *, fails=False):
    words = ("compose", "--project-directory", str(folder), "up", "--pull", "never")
    return lab.swarmlet(*words, errors=True, fails=fails, timeout=240)


def node_of(lab, service):
    (task,) = lab.tasks(service)
    return task["Node"]


def prepare_paths(lab):
    for node in NODES:
        lab.lab("exec", node, "--", "install", "-d", "-o", "70", "-g", "70", PATH)


def assert_waits_for_its_killed_host(lab, home):
    addresses = [node.address for node in Lab.load(lab.directory).layout.nodes if node.name == "manager1"]
    assert lab.swarmlet("volume", "ls", "--format", "{{.Name}} {{.Node}} {{.Claim}}").splitlines() == [
        f"{PATH} {home} pinned"
    ]
    with postgres.Writer(addresses) as writer:
        lab.until(lambda: len(writer.acknowledged) > 10, "the first rows", timeout=180)
        lab.lab("kill", home)
        waiting = f"waits for {home}, which has its path {PATH}"
        lab.until(
            lambda: waiting in lab.swarmlet("service", "ps", "--no-trunc", "shop_db"), waiting, timeout=90
        )
        before = len(writer.acknowledged)

        lab.lab("start", home)
        lab.until(lambda: len(writer.acknowledged) > before + 2, "new rows", timeout=180)
        acknowledged = set(writer.acknowledged)
        stored = lab.until(lambda: writer.query("select n from rows"), "the rows")

    assert acknowledged - set(map(int, stored.split())) == set()
    assert node_of(lab, "shop_db") == home
    assert [node for node in NODES if lab.lab("exec", node, "--", "ls", PATH).strip()] == [home]


def test_a_project_deployed_by_release_0_4_is_pinned_to_the_node_where_it_runs(old_lab, tmp_path):
    lab, folder = old_lab, tmp_path / "shop"
    write(folder, {"compose.yaml": DATABASE})
    prepare_paths(lab)
    old_client = partial(sources.run_client, tmp_path / "old", lab.host)
    old_client("node", "update", "--availability", "pause", "manager1")
    said = old_client("compose", "--project-directory", str(folder), "up", "--pull", "never")
    assert "A task on another node does not see its data" in said
    (task,) = lab.tasks("shop_db")

    for node in NODES:
        sources.restart_daemon(lab, node, None)
    lab.until(lambda: f"Feature Level: {FEATURE_LEVEL}" in lab.swarmlet("system", "info"), "the level")
    up(lab, folder)

    assert [each["ID"] for each in lab.tasks("shop_db")] == [task["ID"]]
    assert_waits_for_its_killed_host(lab, task["Node"])


def test_postgres_on_a_path_waits_for_its_killed_host(lab, tmp_path):
    write(tmp_path / "shop", {"compose.yaml": DATABASE})
    prepare_paths(lab)

    assert "Pinned, unless it is on a shared file system" in up(lab, tmp_path / "shop")

    assert_waits_for_its_killed_host(lab, node_of(lab, "shop_db"))
    lab.swarmlet("stack", "rm", "shop")


def test_data_folders_and_projects_can_be_renamed_by_following_the_error_advice(lab, tmp_path):
    def follow(said):
        commands = re.findall(r'"(swarmlet [^"]+)"', said.partition("To start empty")[0])
        assert commands
        program = f"{sys.executable} -m swarmlet -H {lab.host} "
        for command in commands:
            subprocess.run(
                ["bash", "-o", "pipefail", "-c", command.replace("swarmlet ", program)], check=True
            )

    def inside(service, script):
        return lab.swarmlet("service", "exec", service, "sh", "-c", script).split()

    folder = tmp_path / "notes"
    write(folder, {"compose.yaml": NOTES.format(source="./site"), "site/theme": "one\n"})
    up(lab, folder)
    inside("notes_app", "echo 1 >>/notes/rows")
    lab.until(lambda: "pinned" in lab.swarmlet("volume", "ls", "-f", "name=notes_dir"), "the claim")

    (folder / "site").rename(folder / "www")
    write(folder, {"compose.yaml": NOTES.format(source="./www")})
    # A volume that only has the new name is not taken for the data.
    lab.lab("exec", node_of(lab, "notes_app"), "--", "docker", "volume", "create", "notes_dir-www")
    lab.until(lambda: "notes_dir-www" in lab.swarmlet("volume", "ls", "-q"), "the empty volume")
    follow(up(lab, folder, fails=True))
    up(lab, folder)
    assert inside("notes_app", "echo 2 >>/notes/rows; cat /notes/rows") == ["1", "2"]

    lab.swarmlet("compose", "--project-directory", str(folder), "down")
    folder = folder.rename(tmp_path / "diary")
    write(folder, {"www/theme": "two\n"})
    follow(up(lab, folder, fails=True))
    up(lab, folder)
    assert inside("diary_app", "cat /notes/rows /notes/theme") == ["1", "2", "two"]
    lab.swarmlet("stack", "rm", "diary")


def test_a_service_on_a_shared_file_system_fails_over(lab, tmp_path):
    if not (shutil.which("sshfs") and SFTP_SERVER.exists() and os.access("/dev/fuse", os.W_OK)):
        pytest.skip("needs sshfs, an SFTP server and FUSE")
    export, share, ssh = tmp_path / "export", tmp_path / "share", tmp_path / "ssh"
    export.mkdir()
    share.mkdir()
    # In place of a connection, each host starts the file server itself.
    ssh.write_text(f"#!/bin/sh\nexec {host_files.program(str(SFTP_SERVER))}\n")
    ssh.chmod(0o755)
    sshfs = host_files.program("sshfs")
    for node in NODES:
        mount = f"{sshfs} -o ssh_command={ssh} server:{export} {share} </dev/null >/dev/null 2>&1"
        lab.lab("exec", node, "--", "sh", "-c", mount)
    write(tmp_path / "files", {"compose.yaml": NOTES.format(source=share / "notes")})
    up(lab, tmp_path / "files")
    home = node_of(lab, "files_app")
    lab.swarmlet("service", "exec", "files_app", "sh", "-c", "echo 1 >/notes/rows")
    lab.until(lambda: str(share) not in lab.swarmlet("volume", "ls", "-q"), "the node's report", timeout=90)

    lab.lab("kill", home)

    lab.until(lambda: {t["Node"] for t in lab.tasks("files_app")} - {home}, "the next task", timeout=180)
    assert lab.swarmlet("service", "exec", "files_app", "cat", "/notes/rows") == "1\n"
