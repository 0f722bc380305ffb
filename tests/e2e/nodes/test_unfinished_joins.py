"""Interrupted and failed joins of real daemons leave no node entry that blocks later commands."""

import asyncio
import signal
import socket
import subprocess
import sys

import pytest

from swarmlet.lab import layout
from swarmlet.transport import bootstrap
from tests.e2e.labs import SLEEPER
from tests.e2e.task_processes import sleepers


@pytest.fixture
def leader(daemons):
    first = daemons.ready("manager1")
    first.swarmlet("swarm", "init")
    return first


def token_of(leader, role):
    return leader.swarmlet("swarm", "join-token", "-q", role).strip()


def nodes(leader):
    return leader.swarmlet("node", "ls", "--format", "{{.Hostname}} {{.Status}}").splitlines()


def check_nothing_is_in_the_way(leader):
    leader.until(lambda: "manager2 Ready" in nodes(leader), "the new node")
    assert nodes(leader) == ["manager1 Ready", "manager2 Ready"]
    leader.swarmlet("node", "update", "--label-add", "disk=ssd", "manager2")
    leader.swarmlet("node", "demote", "manager2")
    leader.swarmlet("swarm", "ca", "--rotate", "--quiet")


@pytest.mark.parametrize("role", ["manager", "worker"])
def test_the_next_join_replaces_the_entry_of_a_daemon_that_died_with_its_certificate(daemons, leader, role):
    address, own = (daemons.nodes[name].cluster_address for name in ("manager1", "manager2"))
    asyncio.run(bootstrap.join(address, token_of(leader, role), hostname="manager2", advertise_address=own))
    assert "manager2 Unknown" in nodes(leader)

    words = ("swarm", "join", "--token", token_of(leader, "manager"), address)
    said = daemons.ready("manager2").swarmlet(*words, errors=True)

    assert "already lists" not in said
    check_nothing_is_in_the_way(leader)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_join_removes_its_node_entry(daemons, leader, number):
    log = daemons.start("manager2").stderr
    assert any("daemon ready" in line for line in log)
    host, address = daemons.nodes["manager2"].host, daemons.nodes["manager1"].cluster_address
    join = [sys.executable, "-m", "swarmlet", "-H", host, "swarm", "join", address]
    join += ["--token", token_of(leader, "manager")]

    with subprocess.Popen(join) as command:
        # The daemon has its certificate now, and has yet to import a manager's code.
        assert any("runtime chosen" in line for line in log)
        command.send_signal(number)

    leader.until(lambda: nodes(leader) == ["manager1 Ready"], "no entry of the joiner")
    subprocess.run(join, check=True)
    check_nothing_is_in_the_way(leader)


@pytest.mark.slow
def test_a_failed_join_of_an_unreachable_manager_removes_its_node_and_tasks(daemons, leader):
    leader.swarmlet("service", "create", "-d", "--mode", "global", "--no-resolve-image", *SLEEPER)
    joiner = daemons.ready("manager2")
    join = (
        "swarm",
        "join",
        "--token",
        token_of(leader, "manager"),
        daemons.nodes["manager1"].cluster_address,
    )
    nowhere = f"{daemons.nodes['manager2'].address}:9"

    assert "cannot reach the new manager" in joiner.swarmlet(*join, "--advertise-addr", nowhere, fails=True)

    leader.until(lambda: nodes(leader) == ["manager1 Ready"], "no entry of the joiner")
    assert len(sleepers(daemons)) == 1
    joiner.swarmlet(*join)
    check_nothing_is_in_the_way(leader)


def test_a_join_that_fails_on_a_port_in_use_removes_its_node_entry(daemons, leader):
    joiner = daemons.ready("manager2")
    address = daemons.nodes["manager1"].cluster_address
    join = ("swarm", "join", "--token", token_of(leader, "manager"), address)

    with socket.create_server((daemons.nodes["manager2"].address, layout.CLUSTER_PORT)):
        assert "cannot listen on" in joiner.swarmlet(*join, fails=True)

    leader.until(lambda: nodes(leader) == ["manager1 Ready"], "no entry of the joiner")
    joiner.swarmlet(*join)
