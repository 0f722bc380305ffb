"""The daemon's sockets for local clients: for its own user, and the members of one group."""

import contextlib
import grp
import os
import socket
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition
from swarmlet.transport.local_socket import TASK_SOCKET_NAME, bind_private
from swarmlet.util.files import make_directory

NOWHERE = "none"
"""Used instead of a path: no socket for Docker's clients."""


def open_socket(path: Path, *, group: str, flag: str, bound: socket.socket | None = None) -> socket.socket:
    """A socket bound at `path`, replacing a stale one; errors name `flag`, which chooses another path.

    One that is `bound` there already only gets its group. Raises FailedPrecondition when it cannot be
    bound, or another program answers there.
    """
    owners = _group_id(group) if group else None
    try:
        if bound is None:
            make_directory(path.parent)
            _remove_stale_socket(path, flag)
            bound = bind_private(path)
        if owners is not None:
            os.chown(path, -1, owners)
        path.chmod(0o600 if owners is None else 0o660)
    except OSError as error:
        raise FailedPrecondition(f"cannot listen on {path}: {error.strerror or error}") from error
    return bound


def docker_socket_of(path: Path, docker_socket: str) -> Path:
    """Where a daemon with these values of --socket and --docker-socket serves Docker's clients."""
    return Path(docker_socket).absolute() if docker_socket else docker_socket_beside(path)


def task_socket_beside(path: Path) -> Path:
    """Where a daemon with this socket serves the tasks that mount the engine's."""
    return path.with_suffix(".d") / TASK_SOCKET_NAME


def docker_socket_beside(path: Path) -> Path:
    """The default path of the socket for Docker's clients, for a daemon with this socket.

    It is called `docker.sock` only in a directory of Swarmlet's own: elsewhere that is an engine's
    name.
    """
    return path.with_name("docker.sock" if path.parent.name == "swarmlet" else f"{path.stem}-docker.sock")


def is_listening(path: Path) -> bool:
    """Whether a program listens at the socket, even if it accepts no connection at present."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except OSError as error:
            return isinstance(error, BlockingIOError)
    return True


def _remove_stale_socket(path: Path, flag: str) -> None:
    """Removes a stale socket. Raises FailedPrecondition if a program answers there, or for other files."""
    # An engine makes an empty directory where a container wants to mount what is not there.
    with contextlib.suppress(OSError):
        path.rmdir()
    with socket.socket(socket.AF_UNIX) as probe:
        # A program that accepts nothing would keep the probe waiting.
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except FileNotFoundError:
            return
        except ConnectionRefusedError:
            # Connections to files and directories are refused too.
            if path.exists() and not path.is_socket():
                raise FailedPrecondition(f"{path} is not a socket; choose another path with {flag}") from None
            path.unlink(missing_ok=True)
            return
        except OSError as error:
            raise FailedPrecondition(f"cannot use the socket {path}: {error.strerror or error}") from error
    who = "another swarmlet daemon" if flag == "--socket" else "another program"
    raise FailedPrecondition(f"{who} answers at {path}; choose another with {flag}")


def _group_id(name: str) -> int:
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        raise FailedPrecondition(
            f"there is no group {name}: create it, or choose another with --group"
        ) from None
