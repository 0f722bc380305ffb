"""The playbook site.yml on bare hosts: the first run, and a repeated one."""

import functools
import re
import socket
from contextlib import suppress
from pathlib import Path

import pytest

from tests.deploy.playbook_swarm import AnsibleSwarm, bare_site, changes, why_not
from tests.deploy.wheels import copy_downloads

HERE = Path(__file__).parent
FIREWALLS = {
    "node1": "ufw allow 22/tcp && ufw allow 9323/tcp && ufw --force enable",
    # It lets SSH in by itself.
    "node2": "systemctl unmask firewalld && systemctl start dbus firewalld && "
    "firewall-cmd --add-port=9323/tcp && firewall-cmd --runtime-to-permanent",
}
CONNECT_TIMEOUT_SECONDS = 1.0
OLD_GLIBC = b'#!/bin/sh\n[ "$1" = LONG_BIT ] && echo 64 || echo glibc 2.27\n'


def is_open_to_strangers(site: AnsibleSwarm, name: str) -> bool:
    """Whether this machine, which is no node, reaches what nodes have for each other."""
    with (
        suppress(OSError),
        socket.create_connection((site.machines.address(name), 2377), CONNECT_TIMEOUT_SECONDS),
    ):
        return True
    return False


def connections(site: AnsibleSwarm, name: str) -> float:
    """How many the node has counted to the published port."""
    counter = 'swarmlet_published_port_connections_total{port="8080/tcp",service="web"} '
    return float(site.read(name, "9323/metrics").partition(counter)[2].partition("\n")[0])


@pytest.mark.root
@pytest.mark.timeout(900)
@pytest.mark.deploy
def test_bare_hosts_become_a_swarm_and_a_second_run_changes_nothing() -> None:
    if reason := why_not("ufw", "firewall-cmd"):
        pytest.skip(reason)
    with bare_site(["node1"], ["node2"]) as site:
        for name in site.names:
            site.machines.run(name, "sh", "-c", FIREWALLS[name])
        output = site.play("site")
        nodes = site.nodes("node1")
        exposed = [name for name in site.names if is_open_to_strangers(site, name)]
        site.serve(replicas=2)
        before = connections(site, "node1")
        served = [site.read(name, "8080/passwd") for name in site.names]
        after_reading = connections(site, "node1")
        # What was open between the nodes for something else still is.
        last = site.machines.address(site.names[-1])
        asking = f"import socket; socket.create_connection(({last!r}, 9323), 5)"
        site.machines.run("node1", "python3", "-c", asking)
        again = site.play("site")
        after = site.nodes("node1")

    assert nodes == after == {"node1 Ready Active manager", "node2 Ready Active worker"}
    assert exposed == []
    assert "SWMTKN" not in output
    assert all(served)
    assert after_reading == before + 1
    assert changes(again) == dict.fromkeys(site.names, 0)


@pytest.mark.deploy
@pytest.mark.root
@pytest.mark.timeout(600)
def test_an_engine_is_installed_only_on_a_host_without_one_and_no_package_is_removed() -> None:
    with bare_site(["node1"]) as site:
        run = functools.partial(site.machines.run, "node1")
        offer = functools.partial(run, "sh", "-s", "lab-engine", stdin=(HERE / "offer.sh").read_bytes())
        play = functools.partial(site.play, str(HERE / "engine"), "--extra-vars", "docker_package=lab-engine")

        offer("docker.io")
        play()
        assert "lab-engine" not in run("dpkg-query", "--show")

        run("mv", "/usr/sbin/dockerd", "/root")
        with pytest.raises(AssertionError, match="remove is disabled"):
            play()
        assert run("dpkg-query", "--show", "--showformat=${Status}", "docker.io") == "install ok installed"

        # Without lists of packages, which a dry run needs too.
        for options in (["--check"], []):
            offer()
            play(*options)
        assert run("dpkg-query", "--show", "lab-engine").split() == ["lab-engine", "1"]


@pytest.mark.deploy
@pytest.mark.root
@pytest.mark.timeout(600)
def test_no_host_changes_if_one_is_unsupported_or_a_download_has_changed(tmp_path, monkeypatch) -> None:
    copy_downloads(tmp_path / "downloads")
    monkeypatch.setenv("SWARMLET_DOWNLOADS", str(tmp_path / "downloads"))
    with bare_site(["node1"], ["node2"]) as site:
        before = [site.traces(name) for name in site.names]

        site.machines.run("node2", "install", "/dev/stdin", "/usr/local/bin/getconf", stdin=OLD_GLIBC)
        unsupported = site.play("site", status=2)
        site.machines.run("node2", "rm", "/usr/local/bin/getconf")
        download = next(tmp_path.glob("downloads/*/*.whl"))
        download.write_bytes(download.read_bytes() + b"\0")
        changed = site.play("site", status=2)

        assert [site.traces(name) for name in site.names] == before

    assert "cannot run on node2: it has glibc 2.27" in " ".join(unsupported.split())
    assert f"{download.name} is not the file that Swarmlet was tested with" in " ".join(changed.split())
    assert changes(unsupported) == changes(changed) == dict.fromkeys(site.names, 0)
    (bundles,) = set(re.findall(r"/[\w/.-]*/swarmlet-bundles\.\w+", changed))
    assert not Path(bundles).exists()
