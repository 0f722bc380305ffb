"""A daemon that fails leaves its reason for commands to read."""

from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from swarmlet.api.errors import Unavailable
from swarmlet.node import daemon, lifecycle
from swarmlet.node.config import DaemonConfig
from swarmlet.node.state.directory import Membership, StateDir
from swarmlet.transport.local_socket import bind_private, failure_beside


def test_the_failure_reason_is_written_before_the_socket_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = DaemonConfig(state_dir=tmp_path / "state", socket=tmp_path / "socket")
    found = []

    async def start(_: daemon.Daemon) -> None:
        config.socket.touch()

    async def fail(*_: object) -> None:
        raise Unavailable("the disk is full")

    async def stop(_: daemon.Daemon) -> None:
        found.append(failure_beside(config.socket).read_text())
        config.socket.unlink()

    monkeypatch.setattr(daemon.Daemon, "start", start)
    monkeypatch.setattr(lifecycle.Node, "until", fail)
    monkeypatch.setattr(daemon.Daemon, "stop", stop)
    monkeypatch.setattr(daemon, "configure_logging", lambda *_: None)

    assert daemon.run(config) == 1

    assert found == ["the disk is full"]


@pytest.mark.integration
def test_a_command_never_reads_a_partly_written_failure_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = DaemonConfig(state_dir=tmp_path / "state", socket=tmp_path / "socket")
    reasons = iter(["the disk is full", "the disk is gone"])

    async def start(_: daemon.Daemon) -> None:
        raise Unavailable(next(reasons))

    monkeypatch.setattr(daemon.Daemon, "start", start)
    monkeypatch.setattr(daemon, "configure_logging", lambda *_: None)
    daemon.run(config)

    with failure_beside(config.socket).open() as being_read:
        daemon.run(config)

        assert being_read.read() == "the disk is full"
    assert failure_beside(config.socket).read_text() == "the disk is gone"


@pytest.mark.parametrize("is_listening", [False, True], ids=["killed", "running"])
def test_a_failed_start_is_noted_unless_another_daemon_answers_at_the_socket(
    tmp_path, monkeypatch, is_listening
):
    config = DaemonConfig(state_dir=tmp_path / "state", socket=tmp_path / "socket", runtime="process")
    with closing(StateDir(config.state_dir)) as state:
        state.save_membership(Membership("one", "swarm", "127.0.0.1:2377"))
    monkeypatch.setattr(lifecycle.Node, "_start_node", AsyncMock(side_effect=Unavailable("port taken")))
    monkeypatch.setattr(daemon, "configure_logging", lambda *_: None)

    with bind_private(config.socket) as other_daemon:
        if is_listening:
            other_daemon.listen()
        assert daemon.run(config) == 1

    assert failure_beside(config.socket).exists() is not is_listening
