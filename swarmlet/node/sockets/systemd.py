"""systemd's protocols with the daemon: readiness, sd_notify(3), and passed sockets, sd_listen_fds(3)."""

import os
import socket
from itertools import zip_longest
from typing import NamedTuple

import structlog

READY = "READY=1"
STOPPING = "STOPPING=1"

_FIRST_PASSED = 3

log = structlog.get_logger(__name__)


class PassedSocket(NamedTuple):
    name: str
    socket: socket.socket


def take_sockets() -> list[PassedSocket]:
    """Returns the sockets passed by systemd. Tasks will inherit neither them nor the LISTEN_* variables."""
    pid, count, names = (os.environ.pop(f"LISTEN_{name}", "") for name in ("PID", "FDS", "FDNAMES"))
    if pid != str(os.getpid()) or not count.isdecimal():
        return []
    passed = []
    for number, name in zip_longest(range(int(count)), names.split(":")[: int(count)]):
        os.set_inheritable(_FIRST_PASSED + number, False)
        passed.append(PassedSocket(name or "", socket.socket(fileno=_FIRST_PASSED + number)))
    return passed


def take_address() -> str:
    """Pops NOTIFY_SOCKET from the environment, so that tasks cannot notify systemd as the daemon."""
    return os.environ.pop("NOTIFY_SOCKET", "")


def notify(address: str, state: str) -> None:
    """Sends a state to the service manager.

    Does nothing without an address: then no service manager waits for the daemon.
    """
    if not address:
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            # A name that begins with @ is in the abstract namespace.
            sender.connect("\0" + address[1:] if address.startswith("@") else address)
            sender.send(state.encode())
    except OSError as error:
        log.warning("cannot notify the service manager", state=state, error=str(error))
