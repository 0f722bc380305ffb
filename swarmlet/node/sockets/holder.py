"""A small process that holds the daemon's sockets while no daemon runs, where systemd does not.

A container that has mounted a socket keeps that very file, so a socket that is bound anew never reaches
it. The socket holder passes the sockets to the next daemon, which starts a socket holder of its own, upon
which this one exits. Clients that connect in between wait. Standard library alone, because every such host
runs one.

Daemons of later releases talk to this socket holder: it sends one message with the descriptors, and takes the
end of that connection as the end of the daemon.
"""

import contextlib
import json
import os
import select
import socket
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from swarmlet.transport.local_socket import RESTARTING_SUFFIX, RESTARTING_TIMEOUT_SECONDS, bind_private

_SOCKETS_MAX = 16
_RESPONSE_TIMEOUT_SECONDS = 10.0
_REQUEST_TIMEOUT_SECONDS = 1.0
_CHECK_SECONDS = 1.0
_NO_DAEMON = "the swarmlet daemon is not running"


def start_holder(path: Path, local: Path, listeners: Sequence[socket.socket]) -> None:
    """Starts a process that holds `listeners`, and that daemons reach at `path`.

    `local` is the path of the daemon's own socket. Raises OSError.
    """
    import subprocess

    path.unlink(missing_ok=True)
    with bind_private(path) as handover:
        handover.listen()
        descriptors = [bound.fileno() for bound in (handover, *listeners)]
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, str(local), *map(str, descriptors)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=descriptors,
            cwd="/",
            start_new_session=True,
        )
    # It is meant to outlive us.
    process.returncode = 0


def connect(path: Path) -> socket.socket | None:
    """Connects to the socket holder; None if there is none. The open connection shows that a daemon runs."""
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(_RESPONSE_TIMEOUT_SECONDS)
    try:
        connection.connect(str(path))
    except OSError:
        connection.close()
        return None
    return connection


def receive(connection: socket.socket) -> list[socket.socket]:
    """Receives the listening sockets from the socket holder; none if another daemon has them."""
    try:
        _, descriptors, _, _ = socket.recv_fds(connection, 1, _SOCKETS_MAX)
    except OSError:
        return []
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    return [socket.socket(fileno=descriptor) for descriptor in descriptors]


def refuse_client(listener: socket.socket, reason: str) -> bool:
    """Answers one waiting client with an error of Docker's API; False if none waits. Blocking."""
    listener.setblocking(False)
    try:
        client, _ = listener.accept()
    except OSError:
        return False
    body = json.dumps({"message": reason})
    head = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close"
    with client, contextlib.suppress(OSError):
        client.settimeout(_REQUEST_TIMEOUT_SECONDS)
        # Read first: a client that cannot send its request does not look at the response.
        request = client.recv(1 << 16)
        sent = "" if request.startswith(b"HEAD ") else body
        client.sendall(f"HTTP/1.1 503 Service Unavailable\r\n{head}\r\n\r\n{sent}".encode())
    return True


class _SocketHolder:
    def __init__(self, local: str, handover: socket.socket, listeners: list[socket.socket]) -> None:
        self._restarting = Path(local + RESTARTING_SUFFIX)
        self._handover = handover
        self._listeners = listeners
        self._has_seen_daemon = False
        self._inodes = {bound: _inode(bound) for bound in (handover, *listeners)}

    def run(self) -> None:
        """Passes the sockets to one daemon after another, until this holder is replaced or not needed."""
        while daemon := self._await_daemon():
            self._has_seen_daemon = True
            with daemon:
                self._serve(daemon)
            if self._is_in_place(self._handover):
                with contextlib.suppress(OSError):
                    self._restarting.touch()

    def _await_daemon(self) -> socket.socket | None:
        """Waits for a daemon's connection; None if this socket holder was replaced or is not needed."""
        deadline = time.monotonic() + RESTARTING_TIMEOUT_SECONDS
        while self._is_in_place(self._handover) and any(map(self._is_in_place, self._listeners)):
            is_overdue = time.monotonic() > deadline
            # At boot, the engine may still start containers that mount a socket.
            if is_overdue and self._has_seen_daemon and not any(map(_is_mounted, self._listeners)):
                self._remove_files()
                break
            watched = [self._handover, *(self._listeners if is_overdue else ())]
            readable, _, _ = select.select(watched, [], [], _CHECK_SECONDS)
            if self._handover in readable:
                return self._handover.accept()[0]
            for listener in readable:
                refuse_client(listener, _NO_DAEMON)
        return None

    def _serve(self, daemon: socket.socket) -> None:
        """Passes the sockets on, and returns when that daemon has ended."""
        with contextlib.suppress(OSError):
            in_place = filter(self._is_in_place, self._listeners)
            socket.send_fds(daemon, [b"1"], [listener.fileno() for listener in in_place])
            while daemon not in select.select([daemon, self._handover], [], [])[0]:
                # A second daemon gets nothing.
                self._handover.accept()[0].close()

    def _is_in_place(self, held_socket: socket.socket) -> bool:
        """Whether the socket's file has been neither removed nor replaced."""
        return _inode(held_socket) == self._inodes[held_socket] != 0

    def _remove_files(self) -> None:
        for held_socket in filter(self._is_in_place, self._inodes):
            Path(held_socket.getsockname()).unlink()
        self._restarting.unlink(missing_ok=True)


def _inode(bound: socket.socket) -> int:
    """Returns the inode of the file that is at the socket's path now; 0 if there is none."""
    try:
        return Path(bound.getsockname()).stat().st_ino
    except OSError:
        return 0


def _is_mounted(listener: socket.socket) -> bool:
    """Whether any process has a mount of a file with the socket's name and file system."""
    path = Path(listener.getsockname())
    try:
        number = path.stat().st_dev
    except OSError:
        return False
    device, name = f"{os.major(number)}:{os.minor(number)}", f"/{path.name}"
    # The pattern ends at the directory: inside it, `glob` raises when the process ends meanwhile.
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            rows = map(str.split, (process / "mountinfo").read_text(errors="replace").splitlines())
            if any(row[2] == device and row[3].endswith(name) for row in rows):
                return True
    return False


def main() -> None:
    """Runs a socket holder for the file descriptors on the command line."""
    handover, *listeners = (socket.socket(fileno=int(word)) for word in sys.argv[2:])
    _SocketHolder(sys.argv[1], handover, listeners).run()


if __name__ == "__main__":
    main()
