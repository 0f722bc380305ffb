"""Real managers whose syncs take long keep their leader, elect another one, and accept writes."""

import os
import shutil
from contextlib import AbstractContextManager

import pytest

from tests.e2e.labs import Commands, Daemons
from tests.network import faults

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("strace"), reason="delaying syncs needs root and strace"
)


def form_swarm(daemons: Daemons, *init_flags: str) -> list[Commands]:
    """Three managers, of which the first leads."""
    first, *others = map(daemons.ready, daemons.nodes)
    first.swarmlet("swarm", "init", *init_flags)
    join = first.swarmlet("swarm", "join-token", "manager").split("swarmlet ")[1].split()
    for other in others:
        other.swarmlet(*join)
    first.until(lambda: first.swarmlet("node", "ls").count("Ready") == 3, "three managers")
    return [first, *others]


def slow_syncs(daemons: Daemons, seconds: float) -> AbstractContextManager[None]:
    return faults.slow_syncs([daemons.pid(name) for name in daemons.nodes], seconds)


def write(commands: Commands, name: str) -> None:
    commands.swarmlet("--timeout", "60s", "config", "create", name, "-", stdin="data")


def leader_id(commands: Commands) -> str:
    return commands.swarmlet("system", "info", "--format", "{{.Swarm.Leader}}")


@pytest.mark.parametrize("seconds", [0.7, pytest.param(2.0, marks=pytest.mark.slow)])
def test_slow_syncs_keep_the_leader_and_still_allow_a_failover(daemons: Daemons, seconds: float) -> None:
    first, second, third = form_swarm(daemons, "--election-timeout", "1.5s")
    leader = leader_id(first)
    assert "Election Timeout: 1.5s" in third.swarmlet("system", "info")

    with slow_syncs(daemons, seconds):
        for number, commands in enumerate((first, second, third)):
            write(commands, f"before-{number}")
        assert leader_id(second) == leader

        daemons.kill("manager1")
        write(second, "after")

        assert len(third.rows("config", "ls")) == 4
        third.until(lambda: "Down" in third.swarmlet("node", "ls"), "the killed node is down")
        assert third.swarmlet("node", "ls").count("Ready") == 2
    assert "the disk is slow" in daemons.log("manager1")


@pytest.mark.slow
def test_a_swarm_is_created_and_joined_on_slow_disks(daemons: Daemons) -> None:
    first, *others = (daemons.ready(name) for name in daemons.nodes)

    with slow_syncs(daemons, 0.3):
        first.swarmlet("swarm", "init")
        join = first.swarmlet("swarm", "join-token", "manager").split("swarmlet ")[1].split()
        for other in others:
            other.swarmlet(*join)

        first.until(lambda: first.swarmlet("node", "ls").count("Ready") == 3, "three managers")
