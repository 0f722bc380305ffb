"""Hosts of the lab and machines of tests/deploy leave this machine alone.

If a guard fails, these tests write only into their own directories.
"""

import asyncio
import itertools
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.lab import cluster, hostinit, hosts, layout, processes
from tests.deploy import machines as deploy

GREETS = """
import socket
with socket.create_server(("", 22)) as server:
    print("up", flush=True)
    while True:
        server.accept()[0].sendall(b"SSH-2.0-stranger")
"""


@pytest.fixture
def machines(monkeypatch, tmp_path):
    """Their boot stops before the change of root, and yet something greets at their port 22."""
    (tmp_path / "greets.py").write_text(GREETS)
    (tmp_path / "stuck.sh").write_text(f"exec {sys.executable} -IS {tmp_path}/greets.py")
    monkeypatch.setattr(deploy, "_SCRIPT", tmp_path / "stuck.sh")
    with deploy.machines_in_memory() as made:
        made.boot_seconds_max = 0.2
        yield made


@contextmanager
def host_in(directory):
    switch = hosts.start_switch(os.environ, log=directory / "log")
    try:
        host = hosts.Host("node1", "10.0.0.1", directory / "node1", "unused")
        host.directory.mkdir()
        process = hosts.boot(host, switch, os.environ, log=directory / "log", engine=False)
        first = hosts.first_process(process.pid)
        try:
            while subprocess.run(hosts.inside(first, host.directory, ["true"]), check=False).returncode:
                assert process.poll() is None, (directory / "log").read_text()
            yield first
        finally:
            hosts.power_off(frozenset({first}))
    finally:
        os.kill(switch, 9)
        processes.reap()


@pytest.mark.root
def test_a_command_is_refused_on_a_machine_that_has_not_booted(machines, tmp_path):
    machines._start("node1")

    with pytest.raises(AssertionError, match="has not booted"):
        machines.run("node1", "touch", str(tmp_path / "touched"))

    assert not (tmp_path / "touched").exists()


@pytest.mark.root
def test_an_ssh_greeting_alone_does_not_count_as_booted(machines):
    with pytest.raises(AssertionError, match="node1 does not boot"):
        machines.boot("node1")


@pytest.mark.root
def test_two_machines_with_one_address_are_refused(machines):
    with pytest.raises(ValueError, match="spare2 and node2"):
        machines.boot("node2", "spare2")
    assert not machines._running

    machines._start("node1")
    for name in ("spare1", "node1"):
        with pytest.raises(ValueError, match=f"{name} and node1"):
            machines.boot(name)


@pytest.mark.root
def test_two_groups_of_machines_have_different_networks(machines, tmp_path):
    with deploy.machines_in_memory() as others:
        assert others.address("node1") != machines.address("node1")

    with pytest.raises(FailedPrecondition, match="already has a route"):
        hosts.start_switch({}, log=tmp_path / "log", machine_link=machines._link, network=machines._network)


@pytest.mark.root
@pytest.mark.integration
async def test_two_labs_that_start_at_once_get_different_networks(monkeypatch, tmp_path_factory):
    def first_choice(directory):
        return layout.network_of_hosts(layout.plan(directory, **options))

    def start_under_the_lock(*arguments, **keywords):
        other_process = subprocess.run(["flock", "--nonblock", "/sys/class/net", "true"], check=False)
        assert other_process.returncode == 1
        return start_switch(*arguments, **keywords)

    start_switch = hosts.start_switch
    monkeypatch.setattr(hosts, "start_switch", start_under_the_lock)
    options = {"managers": 1, "workers": 0, "runtime": "docker", "hosts": True}
    directories = (tmp_path_factory.getbasetemp() / f"l{number}" for number in itertools.count())
    first = next(directories)
    second = next(each for each in directories if first_choice(each) == first_choice(first))
    both_planned = asyncio.Barrier(2)
    monkeypatch.setattr(cluster.backends, "runtime_of_hosts", lambda runtime, _root: runtime)
    monkeypatch.setattr(cluster.Lab, "form_swarm", lambda _lab: both_planned.wait())
    try:
        async with asyncio.TaskGroup() as group:
            starts = [group.create_task(cluster.up(each, **options)) for each in (first, second)]
    finally:
        for directory in filter(cluster.traces, (first, second)):
            cluster.down(directory)

    assert len({layout.network_of_hosts(start.result().layout) for start in starts}) == 2


@pytest.mark.root
def test_a_local_process_is_not_mistaken_for_a_lab_host(tmp_path):
    command = hosts.inside(os.getpid(), tmp_path, ["touch", str(tmp_path / "touched")])

    assert subprocess.run(command, check=False).returncode != 0
    assert not (tmp_path / "touched").exists()
    with pytest.raises(FailedPrecondition, match="this machine's network"):
        hosts.set_port(os.getpid(), "swl-none", "down")


@pytest.mark.root
def test_a_host_cannot_write_system_paths_or_be_entered_as_another_node(tmp_path):
    writable = 'for each; do [ ! -w "$each" ] || echo "$each"; done'
    paths = ["/etc", "/etc/resolv.conf", "/usr/bin", "/var/lib", "/etc/docker", str(tmp_path)]

    with host_in(tmp_path) as first:
        probe = hosts.inside(first, tmp_path / "node1", ["sh", "-c", writable, "sh", *paths])
        assert subprocess.check_output(probe, text=True).split() == paths[-2:]
        assert subprocess.run(hosts.inside(first, tmp_path / "node2", ["true"]), check=False).returncode != 0
    assert not Path(hostinit.BOOTED_FILE).exists()


def test_a_lab_with_two_nodes_at_one_address_is_refused(tmp_path):
    nodes = [layout.NodeLayout(name, "worker", "127.1.1.1", tmp_path / name) for name in ("a", "b")]
    layout.Layout(tmp_path, "process", nodes).save()

    with pytest.raises(FailedPrecondition, match="one address"):
        layout.load(tmp_path)


@pytest.mark.root
def test_a_host_has_its_own_directory_for_dockers_overlay_networks(tmp_path):
    with host_in(tmp_path) as first:
        script = "test -w /var/lib/docker && stat -c %d /var/lib/docker"
        device = subprocess.check_output(hosts.inside(first, tmp_path / "node1", ["sh", "-c", script]))

    assert int(device) != Path("/var/lib/docker").stat().st_dev
