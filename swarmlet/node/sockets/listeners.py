"""Gets the sockets of Docker's clients so that they outlive the daemon: from systemd, or from a
`sockets.holder`.

There are two: one for the host, and one for tasks that mount the engine's socket. The second lies in a
directory that only the daemon's user can enter, because it has the owner and mode of the engine's socket.
"""

import contextlib
import os
import socket
from collections.abc import Sequence
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition
from swarmlet.node.sockets import holder
from swarmlet.node.sockets.local import NOWHERE, docker_socket_of, open_socket, task_socket_beside
from swarmlet.node.sockets.systemd import PassedSocket
from swarmlet.transport.local_socket import RESTARTING_SUFFIX
from swarmlet.util.files import make_directory

DOCKER_NAME = "docker"
"""The FileDescriptorName= of a further socket for Docker's clients, at a path that no flag names."""


class Listeners:
    """The daemon's listening Unix sockets. Call `open`, and `close` at the end. Its calls block."""

    def __init__(
        self, path: Path, docker_socket: str, group: str, passed: Sequence[PassedSocket] = ()
    ) -> None:
        """Takes the values of --socket, --docker-socket and --group, and the sockets passed by systemd."""
        self._path = path
        self._docker_socket = docker_socket
        self._group = group
        self._holder_path = task_socket_beside(path).with_name("keeper")
        self._restarting = Path(f"{path}{RESTARTING_SUFFIX}")
        self._paths_to_remove: list[Path] = []
        self._holder: socket.socket | None = None
        # Copies, since servers close what they are given.
        self.unused = [
            entry.socket.dup()
            for entry in passed
            if entry.name != DOCKER_NAME or self._is_docker_socket_disabled
        ]
        """Passed by systemd for paths that the flags no longer name."""
        self.docker = [
            entry.socket.dup()
            for entry in passed
            if entry.name == DOCKER_NAME and not self._is_docker_socket_disabled
        ]
        self.local = _take(self.unused, path)
        """The daemon's own socket, if systemd has passed it."""
        self.warnings: list[str] = []

    def open(self, *, keep: bool) -> None:
        """Opens the sockets for Docker's clients.

        With `keep`, or where one ran before, a socket holder holds what systemd does not. Raises
        FailedPrecondition if the socket that --docker-socket names cannot be used.
        """
        if self._is_docker_socket_disabled:
            return
        try:
            _make_private(self._holder_path.parent)
        except OSError as error:
            self.warnings.append(f"tasks do not get the swarm's socket: {error}")
            self._open([docker_socket_of(self._path, self._docker_socket)], [])
            return
        paths = [docker_socket_of(self._path, self._docker_socket), task_socket_beside(self._path)]
        with holder.connect(self._holder_path) or contextlib.nullcontext() as earlier:
            inherited_sockets = holder.receive(earlier) if earlier else []
            keep = keep or bool(inherited_sockets)
            try:
                daemon_sockets = self._open(paths, inherited_sockets)
            finally:
                for listener in inherited_sockets:
                    listener.close()
            if daemon_sockets and keep:
                try:
                    holder.start_holder(self._holder_path, self._path, daemon_sockets)
                except OSError as error:
                    self.warnings.append(f"the sockets will not outlive the daemon: {error}")
                else:
                    self._paths_to_remove = []

    def attach(self) -> None:
        """Tells the socket holder, if any, that a daemon runs, until this process ends or calls `close`."""
        if self.docker and not self._paths_to_remove:
            self._holder = holder.connect(self._holder_path)
        self.announce_restart()

    def announce_restart(self) -> None:
        """Creates the marker file that makes commands wait for the daemon, if there is a socket holder."""
        if self._holder is not None:
            with contextlib.suppress(OSError):
                self._restarting.touch()

    def announce_ready(self) -> None:
        """Removes the marker file that makes commands wait for a restarting daemon."""
        self._restarting.unlink(missing_ok=True)

    def close(self) -> None:
        for opened in (*self.docker, *self.unused, self.local, self._holder):
            if opened is not None:
                opened.close()
        for path in self._paths_to_remove:
            path.unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            self._holder_path.parent.rmdir()

    @property
    def _is_docker_socket_disabled(self) -> bool:
        return self._docker_socket == NOWHERE

    def _open(self, paths: list[Path], inherited_sockets: list[socket.socket]) -> list[socket.socket]:
        """Opens the sockets, and returns those that are not systemd's.

        The first path is the host's socket.
        """
        public, daemon_sockets = paths[0], []
        for path in paths:
            try:
                listener = _take(self.unused, path)
                if listener is None:
                    listener = _take(inherited_sockets, path)
                    if listener is None or path == public:
                        listener = open_socket(
                            path, group=self._group, flag="--docker-socket", bound=listener
                        )
                    listener.listen(socket.SOMAXCONN)
                    daemon_sockets.append(listener)
                    self._paths_to_remove.append(path)
                self.docker.append(listener)
            except (FailedPrecondition, OSError) as error:
                if path == public and self._docker_socket:
                    raise
                self.warnings.append(f"Docker's clients are not served at {path}: {error}")
        return daemon_sockets


def refuse_waiting(passed: Sequence[PassedSocket], local: Path, reason: str) -> None:
    """Refuses the waiting clients of a daemon that has failed: systemd would let them wait for the next."""
    for entry in passed:
        if entry.socket.getsockname() != str(local):
            for _ in range(socket.SOMAXCONN):
                if not holder.refuse_client(entry.socket, f"the swarmlet daemon has failed: {reason}"):
                    break


def _make_private(directory: Path) -> None:
    """Creates the directory with mode 0700. Raises PermissionError for a symlink or another owner."""
    make_directory(directory)
    if directory.is_symlink() or directory.stat().st_uid != os.geteuid():
        raise PermissionError(f"{directory} is not a directory of this user")
    directory.chmod(0o700)


def _take(sockets: list[socket.socket], path: Path) -> socket.socket | None:
    """Removes the socket that is bound at `path` from the list, and returns it; None if there is none."""
    for listener in sockets:
        name = listener.getsockname()
        if isinstance(name, str) and os.path.realpath(name) == os.path.realpath(path):
            sockets.remove(listener)
            return listener
    return None
