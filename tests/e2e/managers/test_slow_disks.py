"""Real managers whose syncs take long keep their leader, elect another one, and accept writes."""

from __future__ import annotations

import os
import shutil
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from tests.e2e.labs import Commands, Daemons
from tests.network import faults
from tests.released import sources

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("strace"), reason="delaying syncs needs root and strace"
)

WITHOUT_ELECTION_TIMEOUT = "216062fb"
"""0.4, whose election timeout cannot be set."""


def form_swarm(daemons: Daemons, *init_flags: str, first_build: Path | None = None) -> list[Commands]:
    """Three managers, of which the first leads."""
    first = daemons.ready("manager1", build=first_build)
    others = [daemons.ready("manager2"), daemons.ready("manager3")]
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
def test_a_manager_of_release_0_4_takes_part_in_a_swarm_with_slow_disks(
    daemons: Daemons, tmp_path: Path
) -> None:
    sources.extract(WITHOUT_ELECTION_TIMEOUT, tmp_path / "old", "swarmlet")
    # The old one creates the swarm, because it cannot join one that has a higher feature level.
    _, second, third = form_swarm(daemons, first_build=tmp_path / "old")
    daemons.stop("manager1")
    second.swarmlet("--timeout", "60s", "swarm", "update", "--election-timeout", "1.5s")
    old = daemons.ready("manager1", build=tmp_path / "old")
    assert "Election Timeout" not in old.swarmlet("system", "info")
    (name,) = (row["Hostname"] for row in second.rows("node", "ls") if row["ManagerStatus"] == "Leader")
    leader, follower = {"manager2": (second, "manager3"), "manager3": (third, "manager2")}[name]

    with slow_syncs(daemons, 0.7):
        write(old, "three")
        # From here on, every majority needs the old one.
        daemons.kill(follower)
        write(leader, "two")
        write(old, "again")

    assert len(old.rows("config", "ls")) == 3
    daemons.kill("manager1")
    assert "refused a message" not in daemons.log("manager1")


def test_a_swarm_is_created_and_joined_on_slow_disks(daemons: Daemons) -> None:
    first, *others = (daemons.ready(name) for name in daemons.nodes)

    with slow_syncs(daemons, 0.3):
        first.swarmlet("swarm", "init")
        join = first.swarmlet("swarm", "join-token", "manager").split("swarmlet ")[1].split()
        for other in others:
            other.swarmlet(*join)

        first.until(lambda: first.swarmlet("node", "ls").count("Ready") == 3, "three managers")
