"""A lab of hosts that makes backups with the real restic, to Garage."""

import json
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from swarmlet.lab.cluster import Lab
from tests.e2e.labs import Commands, running_lab
from tests.engine.engine import EngineMissing
from tests.network import restic

YEARLY = ("--backup-cron", "0 0 1 1 *")
WRITER = 'echo started >>/data/log; trap "echo stopped >>/data/log; exit" TERM; while sleep 0.1; do :; done'


@dataclass
class BackupLab:
    """Hosts with engines, whose swarm has a repository for backups."""

    lab: Commands
    garage: restic.Garage
    address: str

    def serve(self, name, *flags, script=WRITER):
        volume = ("--mount", f"source={name},target=/data")
        self.lab.create(name, *volume, *YEARLY, *flags, restic.IMAGE, "sh", "-c", script)

    def back_up(self, *words, fails=False):
        return self.lab.swarmlet("backup", "now", *words, fails=fails, timeout=300)

    def restore(self, *words, fails=False):
        return self.lab.swarmlet("volume", "restore", *words, errors=True, fails=fails, timeout=300)

    def start_restore(self, *words):
        """Starts `volume restore`, and returns its process once it has begun to restore."""
        command = [sys.executable, "-m", "swarmlet", "-H", self.lab.host, "volume", "restore", *words]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        assert "Restoring" in process.stdout.readline()
        return process

    def leftovers(self):
        """The claims and volumes that restores have left behind."""
        names = self.lab.swarmlet("volume", "ls", "--format", "{{if .Claim}}{{.Name}}{{end}}").split()
        for node in self.lab.status():
            names += self.lab.shell(node, "docker volume ls -q").split()
        return [name for name in names if "swarmlet-restore" in name]

    def job(self, name):
        return next(row for row in self.lab.rows("backup", "ls") if row["Name"] == name)

    def wait_until_idle(self):
        def is_idle():
            return not {row["State"] for row in self.lab.rows("backup", "ls")} & {"running", "queued"}

        self.lab.until(is_idle, "no backup job", timeout=240)

    def snapshots(self, service):
        return json.loads(
            self.garage.restic("snapshots", "--no-lock", "--json", "--tag", f"service={service}")
        )

    def saved(self, path):
        return self.garage.restic("dump", "--no-lock", "--path", path.removesuffix("/log"), "latest", path)

    def set_secret(self, text):
        self.lab.swarmlet("secret", "update", "backups", "-", stdin=text)

    def wait_for_restic(self, node):
        def runs():
            listed = self.lab.lab(
                "exec", node, "--", "docker", "ps", "--no-trunc", "--format", "{{.Command}}"
            )
            return " backup " in listed

        self.lab.until(runs, "restic runs", timeout=120)


@contextmanager
def running_site(directory, *nodes):
    try:
        restic.program("garage")
        restic.write_image(directory / "restic.tar")
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--hosts", *nodes, runtime="docker") as lab:
        hosted = Lab.load(lab.directory)
        hosted.load_image(directory / "restic.tar", restic.IMAGE)
        address = restic.gateway(hosted)
        with restic.Garage(directory / "garage", address) as garage:
            lab.swarmlet("secret", "create", "backups", "-", stdin=garage.credentials)
            flags = ("--backup-to", garage.url, "--backup-secret", "backups", "--backup-image", restic.IMAGE)
            lab.swarmlet("swarm", "update", *flags, "--backup-keep", "last=2")
            yield BackupLab(lab, garage, address)
