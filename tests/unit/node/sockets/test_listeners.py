"""Sockets that outlive the daemon: those that systemd passes, and those of a socket holder."""

import errno
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmlet.node.sockets import holder
from swarmlet.node.sockets.listeners import Listeners
from swarmlet.transport.local_socket import bind_private

# As systemd does it: from descriptor 3 on, for this very process.
ACTIVATE = """
import os, sys
descriptors = [os.dup2(int(word), 100 + at) for at, word in enumerate(sys.argv[1].split())]
for at, descriptor in enumerate(descriptors):
    os.dup2(descriptor, 3 + at)
os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS=str(len(descriptors)))
os.execv(sys.executable, [sys.executable, "-m", "swarmlet", *sys.argv[2:]])
"""


@pytest.fixture
def place():
    """Socket holders end with their directory."""
    directory = Path(tempfile.mkdtemp(prefix="swl-", dir="/tmp"))
    yield directory
    shutil.rmtree(directory)


def ping(path):
    client = socket.socket(socket.AF_UNIX)
    client.settimeout(90)
    client.connect(str(path))
    client.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
    return client


def response(client):
    with client, client.makefile(errors="replace") as stream:
        return stream.read()


@pytest.mark.integration
def test_a_daemon_serves_systemds_sockets_and_reports_its_failure_on_them(place):
    local, docker = place / "a.sock", place / "a-docker.sock"
    with ExitStack() as stack:
        descriptors = []
        for path in (local, docker):
            listener = stack.enter_context(bind_private(path))
            listener.listen()
            descriptors.append(listener.fileno())
        command = [sys.executable, "-c", ACTIVATE, " ".join(map(str, descriptors)), "daemon"]
        command += ["--runtime=process", f"--socket={local}", f"--state-dir={place / 'state'}"]
        info = [sys.executable, "-m", "swarmlet", "--host", str(local), "info"]

        early = ping(docker)
        daemon = stack.enter_context(subprocess.Popen(command, pass_fds=descriptors))
        stack.callback(daemon.terminate)
        assert " 200 " in response(early)
        assert subprocess.run(info, capture_output=True, check=False).returncode == 0
        daemon.terminate()
        assert daemon.wait() == 0

        waiting = ping(docker)
        subprocess.run([*command, "--metrics-addr=127.0.0.1:x"], pass_fds=descriptors, check=False)
        assert "the swarmlet daemon has failed" in response(waiting)
        assert "It has failed" in subprocess.run(info, capture_output=True, text=True, check=False).stderr


def test_a_restarted_daemon_gets_the_same_socket_and_a_concurrent_daemon_gets_none(place):
    first, second, third = (Listeners(place / "a.sock", "", "") for _ in range(3))
    first.open(keep=True)
    first.attach()
    inode = (place / "a-docker.sock").stat().st_ino

    second.open(keep=True)
    second.close()
    first.close()
    third.open(keep=False)
    third.close()

    assert "another program answers" in second.warnings[0]
    assert third.warnings == []
    assert (place / "a-docker.sock").stat().st_ino == inode


def test_an_empty_directory_at_the_socket_path_is_replaced_by_the_socket(place):
    (place / "a-docker.sock").mkdir()
    listeners = Listeners(place / "a.sock", "", "")

    listeners.open(keep=False)

    assert (place / "a-docker.sock").is_socket()
    listeners.close()
    assert list(place.iterdir()) == []


def test_the_task_socket_is_never_created_at_a_symlinks_target(place):
    (place / "other").mkdir()
    (place / "a.d").symlink_to("other")
    listeners = Listeners(place / "a.sock", "", "")

    listeners.open(keep=True)
    listeners.close()

    assert "is not a directory of this user" in listeners.warnings[0]
    assert list((place / "other").iterdir()) == []


def test_without_a_daemon_a_socket_holder_refuses_clients_and_exits_once_unused(place, monkeypatch):
    monkeypatch.setattr(holder, "RESTARTING_TIMEOUT_SECONDS", 0.0)
    with bind_private(place / "keeper") as handover, bind_private(place / "api") as listener:
        handover.listen()
        listener.listen()
        running = threading.Thread(target=holder._SocketHolder(str(place / "a"), handover, [listener]).run)
        running.start()

        assert "daemon is not running" in response(ping(place / "api"))
        holder.connect(place / "keeper").close()
        running.join()

    assert list(place.iterdir()) == []


def test_the_mount_search_skips_processes_that_exit_during_the_search(place, monkeypatch):
    def ended(original):
        def call(path, *words, **options):
            if path.name == "mountinfo":
                raise ProcessLookupError(errno.ESRCH, "No such process")
            return original(path, *words, **options)

        return call

    with bind_private(place / "docker.sock") as listener:
        for name in ("stat", "open"):
            monkeypatch.setattr(Path, name, ended(getattr(Path, name)))

        assert not holder._is_mounted(listener)
