"""Daemons that are stopped in order: for a restart, or because their host shuts down."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from swarmlet.lab.cluster import Lab
from swarmlet.node import stopping
from tests.e2e.labs import Commands, Daemons


def status_of(commands: Commands, name: str) -> str:
    return next(str(row["Status"]) for row in commands.rows("node", "ls") if row["Hostname"] == name)


def test_a_restart_moves_no_task_even_if_the_leader_changes_meanwhile(lab: Commands) -> None:
    lab.create("web", replicas=3)
    before = {task["ID"] for task in lab.tasks("web")}
    leader = lab.leader()

    asyncio.run(Lab.load(lab.directory).stop_daemon(leader))
    lab.use_live_manager()
    assert f"{leader} is restarting" in lab.swarmlet("node", "ls", errors=True)
    lab.lab("restart", lab.leader(), "--after", "4")
    lab.lab("start", leader)

    lab.recover_nodes()
    assert {task["ID"] for task in lab.tasks("web", running=False)} == before


@pytest.mark.slow
def test_a_daemon_that_does_not_come_back_is_down_after_its_grace_period(daemons: Daemons) -> None:
    manager = daemons.ready("manager1")
    manager.swarmlet("swarm", "init")
    token = manager.swarmlet("swarm", "join-token", "-q", "worker").strip()
    worker = daemons.ready("manager2", flags=["--restart-grace", "5s"])
    worker.swarmlet("swarm", "join", "--token", token, daemons.nodes["manager1"].cluster_address)
    manager.until(lambda: status_of(manager, "manager2") == "Ready", "a ready worker")

    assert daemons.stop("manager2") == 0

    manager.until(lambda: status_of(manager, "manager2") == "Down", "the worker down")
    assert "was stopped and has not come back" in manager.swarmlet("node", "ls", errors=True)
    daemons.kill("manager1")
    (line,) = [line for line in daemons.log("manager1").splitlines() if "node is down" in line]
    assert "manager2" in line


@pytest.mark.parametrize(
    ("state", "number", "is_shutdown"),
    [
        ("stopping", signal.SIGTERM, True),
        ("degraded", signal.SIGTERM, False),
        ("running", signal.SIGUSR1, True),
    ],
)
async def test_a_shutdown_is_distinguished_from_a_restart_by_systemd_or_the_signal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, state: str, number: signal.Signals, is_shutdown: bool
) -> None:
    (tmp_path / "systemctl").write_text(f'#!/bin/sh\n[ "$1" = is-system-running ] && echo {state}\nexit 1\n')
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(stopping, "_SYSTEMD_RUNS", tmp_path)
    signals = stopping.StopSignals()

    os.kill(os.getpid(), number)
    await signals.received.wait()

    assert await signals.is_shutdown() == is_shutdown
