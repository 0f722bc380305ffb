"""`swarmlet system dial-stdio`: connects standard input and output to this host's daemon.

It imports nothing of Swarmlet and nothing slow: it starts for every command.
"""

import os
import sys
import time
from _socket import AF_UNIX, socket
from _thread import start_new_thread

GREETING = b"\0swarmlet\n"
"""Written once the daemon is reached. What comes before is from the login shell's own files."""
NOT_RUNNING, DENIED, RESTARTING = 3, 4, 5
"""Exit statuses."""
SERVICE_SOCKET = "/run/swarmlet/swarmlet.sock"

_RESTARTING_TIMEOUT_SECONDS = 30
_READ_BYTES = 1 << 18


def relay(path: str = "") -> int:
    """Relays stdin and stdout to the daemon's socket.

    Returns the exit status when the daemon closes the connection; ends the process when the input ends.
    """
    path = path or _default_socket()
    daemon = socket(AF_UNIX)
    try:
        daemon.connect(path)
    except PermissionError:
        return _fail(DENIED, f"permission denied at {path}: log in as root, or join the group swarmlet there")
    except OSError:
        return _not_running(path)
    # systemd listens in the place of a daemon that has failed.
    if os.access(f"{path}.failure", os.F_OK):
        return _not_running(path)
    start_new_thread(_forward_stdin, (daemon,))
    try:
        data = GREETING
        while data:
            data = data[os.write(1, data) :] or daemon.recv(_READ_BYTES)
    except OSError:
        return 1
    return 0


def _forward_stdin(daemon: socket) -> None:
    while data := os.read(0, _READ_BYTES):
        try:
            daemon.sendall(data)
        except OSError:
            # Its last response may still be on the way.
            return
    # The client is gone, or has cancelled its call.
    os._exit(0)


def _default_socket() -> str:
    """Returns the socket that SWARMLET_HOST names, else the service's, else that of a daemon without root."""
    named = os.environ.get("SWARMLET_HOST", "")
    if named and not named.startswith("ssh:"):
        return named.removeprefix("unix://").removeprefix("unix:")
    home = os.environ.get("HOME", "")
    user_directories = (os.environ.get("XDG_RUNTIME_DIR"), f"{home}/.local/state/swarmlet")
    paths = (SERVICE_SOCKET, *(f"{directory}/swarmlet.sock" for directory in user_directories if directory))
    return next((path for path in paths if os.access(path, os.F_OK)), SERVICE_SOCKET)


def _not_running(path: str) -> int:
    """Prints why the daemon at the socket is unreachable, and returns the matching exit status."""
    try:
        if os.access(f"{path}.failure", os.R_OK):
            with open(f"{path}.failure", errors="replace") as note:  # noqa: PTH123
                return _fail(NOT_RUNNING, f"the daemon has failed: {note.read()}")
        if time.time() - os.stat(f"{path}.restarting").st_mtime < _RESTARTING_TIMEOUT_SECONDS:  # noqa: PTH116
            return _fail(RESTARTING, "the daemon is restarting")
    except OSError:
        pass
    return _fail(NOT_RUNNING, f"nothing answers at {path}. Is the swarmlet daemon running?")


def _fail(status: int, reason: str) -> int:
    print(reason, file=sys.stderr, flush=True)
    return status
