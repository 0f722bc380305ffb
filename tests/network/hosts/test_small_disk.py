"""A host with a small disk lives through updates to new images. SWARMLET_TEST_UPDATES=50 is the long form."""

import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
from contextlib import suppress
from pathlib import Path
from urllib.parse import urljoin

import pytest
import requests

from swarmlet.lab.cluster import Lab
from tests import host_files
from tests.e2e.labs import running_lab
from tests.engine.engine import EngineMissing, root_file_system

UPDATES = int(os.environ.get("SWARMLET_TEST_UPDATES", "8"))
DISK_MIB, IMAGE_MIB = 96, 12
"""Room for six images, which is less than the task history holds on to."""
REPOSITORY = "127.0.0.1:5000/app"

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(400 + 30 * UPDATES)]


class Host:
    """worker1, with its engine on a small disk and a registry beside it."""

    def __init__(self, lab, directory):
        self.lab, self.directory = lab, directory
        self.hosts = Lab.load(lab.directory)
        self.data = self.run("docker info --format {{.DockerRootDir}}").strip()
        self.http = requests.Session()
        self.http.trust_env = False
        self.url = f"http://{self.hosts.layout.node('worker1').address}:5000/v2/"

    def run(self, script):
        command, environment = self.hosts.command_on("worker1", ["sh", "-ec", script])
        done = subprocess.run(
            command, env=os.environ | environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{script}: {done.stderr}"
        return done.stdout

    def restart_engine(self, meanwhile):
        pid = self.run("cat /run/docker.pid")
        self.run(f"kill {pid}; while [ -e /proc/{pid} ]; do sleep 0.1; done; {meanwhile}; kill -HUP 1")
        self.lab.until(lambda: self.run("docker ps || true"), "the engine", timeout=90)

    def start_registry(self):
        storage = {"filesystem": {"rootdirectory": str(self.directory / "registry")}}
        config = self.directory / "registry.yml"
        config.write_text(json.dumps({"version": 0.1, "storage": storage, "http": {"addr": ":5000"}}))
        registry = host_files.program("docker-registry")
        self.registry_pid = self.run(f"{registry} serve {config} >/dev/null 2>&1 & echo $!")

        def responses():
            with suppress(requests.ConnectionError):
                return self.http.get(self.url).ok

        self.lab.until(responses, "the registry")

    def push(self, number):
        """A new image. Every other one is named with its digest, as the command line does that."""
        own = io.BytesIO()
        with tarfile.open(fileobj=own, mode="w") as tar:
            entry = tarfile.TarInfo("payload")
            entry.size = IMAGE_MIB << 20
            tar.addfile(entry, io.BytesIO(bytes([number % 255 + 1]) * entry.size))
        kind = "application/vnd.oci.image"
        layers = [self._blob(data, f"{kind}.layer.v1.tar") for data in (root_file_system(), own.getvalue())]
        config = {
            "os": "linux",
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]},
            "config": {"Labels": {"number": str(number)}},
        }
        manifest = {
            "schemaVersion": 2,
            "config": self._blob(json.dumps(config).encode(), f"{kind}.config.v1+json"),
            "layers": layers,
        }
        headers = {"Content-Type": f"{kind}.manifest.v1+json"}
        response = self.http.put(f"{self.url}app/manifests/{number}", json=manifest, headers=headers)
        response.raise_for_status()
        digest = "" if number % 2 else "@" + response.headers["Docker-Content-Digest"]
        return f"{REPOSITORY}:{number}{digest}"

    def _blob(self, data, kind):
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        upload = urljoin(self.url, self.http.post(f"{self.url}app/blobs/uploads/").headers["Location"])
        self.http.put(upload, params={"digest": digest}, data=data).raise_for_status()
        return {"mediaType": kind, "size": len(data), "digest": digest}

    def images(self):
        script = "docker images -q | xargs docker inspect --format {{.Config.Labels.number}} || true"
        return {int(number) for number in self.run(script).split()}

    def of_task(self, template):
        return self.run(f"docker inspect --format '{template}' $(docker ps -q --filter name=app.1)").strip()

    def used_percent(self):
        free, size = map(int, self.run(f"stat -f -c '%a %b' {self.data}").split())
        return 100 * (1 - free / size)

    def fill(self, percent):
        free, size, block = map(int, self.run(f"stat -f -c '%a %b %S' {self.data}").split())
        missing = int(free - size * (1 - percent / 100)) * block
        self.run(f"head -c {max(0, missing)} /dev/zero >>{self.data}/ballast; sync {self.data}/ballast")


@pytest.fixture
def host(tmp_path):
    if not (
        shutil.which("docker-registry") and shutil.which("mkfs.ext4") and Path("/dev/loop-control").exists()
    ):
        pytest.skip("needs docker-registry, mkfs.ext4 and loop devices")
    try:
        root_file_system()
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--hosts", "--managers", "1", "--workers", "1", runtime="docker") as lab:
        host, disk = Host(lab, tmp_path), tmp_path / "disk"
        # The sizes are for the classic store. containerd keeps each image twice, and in another directory.
        host_files.configure_engine(host.hosts, "worker1", {"features": {"containerd-snapshotter": False}})
        lab.lab("kill", "worker1")
        lab.recover_nodes()
        make = f"truncate -s {DISK_MIB}M {disk}; mkfs.ext4 -q -m 0 -b 4096 -N 4096 -O ^has_journal {disk}"
        subprocess.run(["sh", "-ec", make], check=True)
        # In the host's own mount namespace, so that it ends with the host.
        host.restart_engine(f"mount -o loop {disk} {host.data}")
        host.start_registry()
        yield host
        host.http.close()
    shutil.rmtree(tmp_path)


def test_a_small_disk_does_not_fill_during_updates_and_a_rollback_needs_no_registry(host):
    lab = host.lab

    def update(*words):
        lab.swarmlet("service", "update", "--no-resolve-image", *words, "app", timeout=120)

    def disk():
        return json.loads(lab.swarmlet("node", "inspect", "worker1"))[0]["Description"]["Disk"]

    # A user's own pull, which is the least recently used image from now on.
    host.run(f"docker pull {host.push(1001)}")
    first = host.push(0)
    lab.create(
        "app",
        "--constraint",
        "node.hostname==worker1",
        "--stop-signal",
        "KILL",
        first,
        "busybox",
        "sleep",
        "9999",
    )
    assert json.loads(host.of_task("{{json .HostConfig.LogConfig.Config}}")) == {
        "max-size": "10m",
        "max-file": "3",
    }
    for number in range(1, UPDATES + 1):
        if number == UPDATES:
            # A release that fails before it replaces anything is not what a rollback needs.
            broken = ("--image", host.push(2000), "--args", "false", "--update-order", "start-first")
            flags = ("--no-resolve-image", "--update-failure-action", "rollback", "--update-monitor", "5s")
            lab.swarmlet("service", "update", *flags, *broken, "app", fails=True, timeout=120)
        update("--image", host.push(number))
        assert host.of_task("{{.Config.Labels.number}}") == str(number)
        errors = [task for task in lab.tasks("app", running=False) if task["Error"]]
        assert not [task for task in errors if ":2000" not in task["Image"]]
    lab.until(lambda: host.used_percent() <= 85, "room on the disk")
    kept = host.images() - {1001}
    assert kept - {2000} == set(range(min(kept), UPDATES + 1))
    assert 0 < min(kept) < UPDATES - 1

    # Turned off, the disk fills up, and all are told.
    host.run(f"kill {host.registry_pid}")
    lab.swarmlet("swarm", "update", "--image-cleanup", "off")
    host.fill(96)
    lab.until(lambda: disk().get("NearlyFull"), "a nearly full disk")
    assert host.images() == kept | {1001}
    assert "nearly full" in lab.swarmlet("node", "inspect", "--pretty", "worker1")
    assert {row["DiskUsed"] for row in lab.rows("system", "df") if row["Node"] == "worker1"} == {"96%"}

    # A new daemon without a manager knows the settings, what it has pulled, and what a rollback needs.
    lab.swarmlet(
        "swarm", "update", "--image-cleanup", "on", "--image-cleanup-high", "98", "--image-cleanup-low", "1"
    )
    records = host.hosts.layout.node("worker1").state_dir / "worker" / "images.json"
    lab.until(lambda: "98" in json.dumps(json.loads(records.read_text())["settings"]), "saved settings")
    lab.lab("pause", "manager1")
    lab.kill_daemon("worker1")
    host.fill(99)
    host.run("kill -HUP 1")
    lab.until(lambda: host.images() == {1001, UPDATES - 1, UPDATES}, "only the needed images", timeout=90)
    lab.lab("resume", "manager1")

    # An engine with a limit of its own keeps it.
    host_files.configure_engine(host.hosts, "worker1", {"log-opts": {"max-size": "77m"}})
    host.restart_engine("true")
    lab.recover_nodes()
    lab.swarmlet("service", "rollback", "app", timeout=120)
    assert host.of_task("{{.Config.Labels.number}}") == str(UPDATES - 1)
    assert json.loads(host.of_task("{{json .HostConfig.LogConfig.Config}}")) == {"max-size": "77m"}
