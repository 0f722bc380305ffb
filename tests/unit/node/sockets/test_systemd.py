"""The daemon's notifications to systemd through `NOTIFY_SOCKET`."""

import os
import socket
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from swarmlet.node.sockets.systemd import READY, STOPPING, notify, take_address


@pytest.mark.parametrize("name", ["{directory}/notify", "@swarmlet-test-{pid}"])
def test_notifications_reach_the_notify_socket(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = name.format(directory=tmp_path, pid=os.getpid())
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind(address.replace("@", "\0"))
        monkeypatch.setenv("NOTIFY_SOCKET", address)

        taken = take_address()
        notify(taken, READY)
        notify(taken, STOPPING)

        assert [receiver.recv(99), receiver.recv(99)] == [b"READY=1", b"STOPPING=1"]


def test_notify_socket_is_removed_from_the_environment_that_tasks_inherit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", "/run/systemd/notify")

    take_address()

    assert "NOTIFY_SOCKET" not in os.environ


def test_a_missing_notify_socket_only_logs_a_warning(tmp_path: Path) -> None:
    with capture_logs() as logs:
        notify(str(tmp_path / "gone"), READY)

    assert [entry["log_level"] for entry in logs] == ["warning"]
