"""Forwards a local port to an address that a host can reach, over the shared connection."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import tempfile
from typing import NoReturn

from swarmlet.cli.errors import CliError
from swarmlet.cli.remote import session
from swarmlet.cli.remote.ssh import FAILED, Destination


class Tunnel:
    """Each connection gets an `ssh -W`: a forwarding of the shared connection would outlive the command."""

    def __init__(self, destination: Destination, target: str, port: int) -> None:
        """Listens on loopback, at `port` if that is free. `target` is HOST:PORT. Raises CliError."""
        self._destination, self._target = destination, target
        with tempfile.TemporaryFile() as errors, open(os.devnull, "r+b") as nothing:  # noqa: PTH123
            pid = destination.spawn("-W", target, stdio=nothing.fileno(), errors=errors.fileno())
            if os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == FAILED:
                raise CliError(
                    f"cannot open a tunnel to {target} on {destination}: {session.text_of(errors)}\n"
                    "Its SSH server must allow that (AllowTcpForwarding)"
                )
        try:
            self._listener = socket.create_server(("127.0.0.1", port))
        except OSError:
            self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]

    def serve(self) -> NoReturn:
        """Until the user interrupts it. Raises CliError when the host cannot be reached."""
        sessions: list[int] = []
        try:
            while True:
                with self._listener.accept()[0] as connection:
                    sessions = [pid for pid in sessions if os.waitpid(pid, os.WNOHANG)[0] == 0]
                    session.share(self._destination)
                    sessions.append(self._destination.spawn("-W", self._target, stdio=connection.fileno()))
        finally:
            # Ctrl-C does not reach them, and an open page would keep its own.
            for pid in sessions:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
