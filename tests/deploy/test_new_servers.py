"""`swarm init` and `node add` on servers as providers hand them over: unsuitable ones, and busy ones.

The servers have another Debian and Python than the laptop, and no engine. The tests run in order.
"""

import subprocess
import sys

import pytest

from swarmlet.install import wheels
from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.documentation import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(1800)]

NODES = ("node1", "node2", "node3")
STATE = "dpkg-query -W | sha256sum; ls /opt /etc/systemd/system"
LOCK = "import fcntl, signal, sys; fcntl.lockf(file := open(sys.argv[1], 'w'), fcntl.LOCK_EX); signal.pause()"
UBUNTU_22_04 = """
    printf 'ID=ubuntu\\nVERSION_ID="22.04"\\nPRETTY_NAME="Ubuntu 22.04.5 LTS"\\n' >/etc/os-release
    mkdir -p /usr/local/bin; cd /usr/local/bin
    printf '#!/bin/sh\\nexit 1\\n' | tee python3 >python3.13; chmod +x python3 python3.13
"""
SNAP = "mkdir -p /snap/bin; ln -s /bin/true /snap/bin/docker"


@pytest.fixture(scope="module")
def client():
    if reason := why_not("ssh", "debootstrap"):
        pytest.skip(reason)
    disk = subprocess.check_output([ROOT / "tools/debian_root.sh", "trixie-server"], text=True).strip()
    with machines_in_memory(disk) as machines, client_of(machines) as client:
        client.boot(*NODES)
        yield client


def host(client, name):
    return f"root@{client.machines.address(name)}"


def hold(client, unit, path):
    client.machines.run("node1", "systemd-run", f"--unit={unit}", "python3", "-c", LOCK, path)
    until(lambda: path in client.sh("node1", "lslocks -u -o PATH"), f"{path} is locked")


def install_other_version(client):
    """Gives the laptop a dependency in a version that was not tested."""
    site = next(client.program.parents[1].glob("lib/*/site-packages"))
    pip = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", f"--target={site}", "idna==3.10"]
    subprocess.run(pip, check=True)


def versions_on(client, name):
    lines = client.sh(name, "/opt/swarmlet/current/bin/pip freeze --exclude swarmlet").lower().splitlines()
    return dict(line.replace("_", "-").split("==") for line in lines)


def test_installation_waits_for_the_dpkg_and_apt_list_locks(client):
    install_other_version(client)
    # The lists are needed once the package is not in the cache, and a source on the disk provides it.
    client.sh(
        "node1",
        """mkdir /srv/debs; cd /srv/debs; mv /var/cache/apt/archives/*.deb .
        for each in *.deb; do
            name=$(echo $each | tr -d %); [ $name = $each ] || mv $each $name
            dpkg-deb -f $name; echo "Filename: ./$name"; echo "Size: $(stat -c %s $name)"
            echo "SHA256: $(sha256sum <$name | cut -d ' ' -f 1)"; echo
        done >Packages
        rm -rf /var/lib/apt/lists/* /etc/apt/sources.list.d/*
        echo 'deb [trusted=yes] file:/srv/debs ./' >/etc/apt/sources.list""",
    )
    hold(client, "lists", "/var/lib/apt/lists/lock")
    init = f"swarm init {SHARED_KERNEL} --dispatcher-heartbeat 10s {host(client, 'node1')}"

    with client.start(init) as interrupted:
        waiting = next(line for line in interrupted.stdout if "waiting" in line)
        interrupted.terminate()
    assert "/var/lib/apt/lists/lock. It is held by process" in waiting
    hold(client, "dpkg", "/var/lib/dpkg/lock-frontend")

    with client.start(init) as command:
        assert "/var/lib/dpkg/lock-frontend" in next(line for line in command.stdout if "waiting" in line)
        client.sh("node1", "systemctl stop dpkg lists")
        output = command.stdout.read()

    assert command.returncode == 0 and "Swarm initialized" in output, output


def test_a_host_gets_the_tested_package_versions_regardless_of_the_laptops(client):
    python, machine = client.sh("node1", "python3 -V; uname -m").split()[1:]

    assert versions_on(client, "node1") == wheels.tested_versions(python, machine)


def test_no_host_is_changed_if_one_has_an_old_python_or_docker_from_snap(client):
    client.boot("node4")
    client.sh("node3", UBUNTU_22_04)
    client.sh("node4", SNAP)
    others = ("node2", "node3", "node4")
    before = [client.sh(name, STATE) for name in others]

    refusal = client.swarmlet(f"node add {' '.join(host(client, name) for name in others)}", 1)

    assert "the Python of Ubuntu 22.04.5 LTS is older than 3.11" in refusal and "python3.12-venv" in refusal
    assert "snap remove docker" in refusal and host(client, "node2") not in refusal
    assert "older than 3.11" in client.swarmlet(f"swarm init --context new {host(client, 'node3')}", 1)
    assert [client.sh(name, STATE) for name in others] == before


def test_without_a_package_index_a_host_gets_the_laptops_versions_and_a_warning(client):
    wheelhouse = client.directory / "wheelhouse"
    wheelhouse.mkdir()
    tags = client.sh(
        "node1", "/opt/swarmlet/current/bin/pip debug -v 2>&1 | sed -n '/^Compatible tags/,$s/^  //p'"
    )
    # Only what the laptop cannot copy because it is compiled for another Python.
    for name, content in wheels.collect(wheels.installed_versions(), tags.split()):
        if "none-any" not in name:
            (wheelhouse / name).write_bytes(content)
    client.environment.update(PIP_NO_INDEX="1", PIP_FIND_LINKS=str(wheelhouse))

    output = client.swarmlet(f"node add {SHARED_KERNEL} {host(client, 'node2')}")

    assert "WARNING: the tested versions" in output and "idna 3.10" in output
    assert versions_on(client, "node2")["idna"] == "3.10"
