"""The image of packaging/Dockerfile, built and run as its comment says, on a machine's engine."""

import functools
import platform
import subprocess
import sys

import pytest

from swarmlet import __version__
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.released.sources import ROOT

pytestmark = [pytest.mark.deploy, pytest.mark.root, pytest.mark.timeout(900)]

BASE = "lab.invalid/debian:13"
UNUSED = ("usr/bin/python3*", "usr/lib/python3*", "usr/*bin/docker*", "usr/bin/containerd*", "usr/share/doc")
"""What the root file system has, and a slim image lacks."""


def test_the_image_runs_a_manager_of_this_release(tmp_path) -> None:
    if reason := why_not("sshd", "dockerd", "debootstrap"):
        pytest.skip(reason)
    root = subprocess.check_output([ROOT / "tools/debian_root.sh", "trixie"], text=True).strip()
    base = subprocess.check_output(["tar", "-cC", root, *(f"--exclude=./{path}" for path in UNUSED), "."])
    bundle = ["system", "bundle", "--arch", platform.machine(), tmp_path / "bundle"]
    subprocess.run([sys.executable, "-m", "swarmlet", *bundle], check=True)
    with machines_in_memory() as machines:
        machines.boot("node1")
        docker = functools.partial(machines.run, "node1", "docker")
        machines.run("node1", "systemctl", "start", "docker")
        docker("import", "-", BASE, stdin=base)
        for path in (tmp_path / "bundle", ROOT / "packaging/Dockerfile"):
            machines.copy(path, "node1", "/srv")

        docker("build", f"--build-arg=BASE={BASE}", "--file=/srv/Dockerfile", "--tag=swarmlet", "/srv/bundle")
        docker("run", "--detach", "--name=swarmlet", "--network=host", "--pull=never", "swarmlet")
        health = ("inspect", "--type=container", "--format={{.State.Health.Status}}", "swarmlet")
        until(lambda: docker(*health).strip() == "healthy", "the container is healthy", timeout=120)
        swarmlet = functools.partial(docker, "exec", "swarmlet", "swarmlet")
        swarmlet("swarm", "init", "--availability=drain", f"--advertise-addr={machines.address('node1')}")

        listing = ("node", "ls", "--format", "{{.ManagerStatus}} {{.SwarmletVersion}}")
        until(lambda: swarmlet(*listing).split() == ["Leader", __version__], "it leads")
