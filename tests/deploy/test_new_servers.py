"""`swarm init` and `node add` on servers as providers hand them over: unsuitable ones, and busy ones.

The servers have another Debian than the laptop, and no engine. The tests run in order.
"""

import subprocess

import pytest

from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.deploy.wheels import copy_downloads
from tests.documentation import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(1800)]

NODES = ("node1", "node2", "node3")
STATE = "dpkg-query -W | sha256sum; ls /opt /etc/systemd/system"
LOCK = "import fcntl, signal, sys; fcntl.lockf(file := open(sys.argv[1], 'w'), fcntl.LOCK_EX); signal.pause()"
OLD_GLIBC = "printf '#!/bin/sh\\necho glibc 2.26\\n' >/usr/local/bin/getconf; chmod +x /usr/local/bin/getconf"
ARM_32 = """
    printf '#!/bin/sh\\n[ $1 = -m ] && echo armv7l || /bin/uname $1\\n' >/usr/local/bin/uname
    chmod +x /usr/local/bin/uname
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


def test_installation_waits_for_the_dpkg_and_apt_list_locks(client):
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


def test_no_host_is_changed_if_one_has_an_old_glibc_32_bits_or_docker_from_snap(client):
    client.boot("node4", "node5")
    client.sh("node3", OLD_GLIBC)
    client.sh("node4", SNAP)
    client.sh("node5", ARM_32)
    others = ("node2", "node3", "node4", "node5")
    before = [client.sh(name, STATE) for name in others]

    refusal = client.swarmlet(f"node add {' '.join(host(client, name) for name in others)}", 1)

    assert "it has glibc 2.26, and Swarmlet needs 2.28" in refusal and "its processor is armv7l" in refusal
    assert "snap remove docker" in refusal and host(client, "node2") not in refusal
    assert "glibc 2.26" in client.swarmlet(f"swarm init --context new {host(client, 'node3')}", 1)
    assert [client.sh(name, STATE) for name in others] == before


def test_a_changed_byte_in_a_download_is_refused_before_the_host_is_changed(client):
    folder = client.directory / "downloads"
    copy_downloads(folder)
    client.environment["SWARMLET_DOWNLOADS"] = str(folder)
    (wheel,) = folder.glob("*/cryptography-*")
    wheel.write_bytes(wheel.read_bytes()[:-1] + b"!")
    before = client.sh("node2", STATE)

    refusal = client.swarmlet(f"node add {SHARED_KERNEL} {host(client, 'node2')}", 1)

    assert f"{wheel.name} is not the file that Swarmlet was tested with" in refusal
    assert client.sh("node2", STATE) == before
