"""Forwards a local port to a manager's dashboard, and to another manager's when that one is lost.

The port stays the same, so an open page reconnects by itself, and logs in with its handoff token.
"""

import contextlib
import os
import signal
import socket
import tempfile
import threading
import time
from collections.abc import Callable
from typing import NoReturn
from urllib.parse import urlsplit

from swarmlet.api.v1.control_pb2 import OpenDashboardRequest, OpenDashboardResponse
from swarmlet.client.errors import CliError
from swarmlet.client.remote import session
from swarmlet.client.remote.dial import DialFailed, info_of
from swarmlet.client.remote.managers import Managers
from swarmlet.client.remote.ssh import FAILED, Destination
from swarmlet.transport.ttrpc.blocking import CallFailed, Connection

_OPEN_TIMEOUT_SECONDS = 30.0
_PROBE_SECONDS = 1.0
_BACKOFF_SECONDS_MAX = 10.0


class Tunnel:
    """A local port that leads to a manager's dashboard.

    Each connection gets an `ssh -W`: a forwarding of the shared connection would outlive the command.
    """

    def __init__(self, managers: Managers, request: OpenDashboardRequest) -> None:
        """Listens on loopback, at the dashboard's own port if that is free. Raises CliError or CallFailed."""
        self._managers, self._request = managers, request
        self._sessions: list[int] = []
        self._lock = threading.Lock()
        self._connection, self.response = self._open()
        self._target: tuple[Destination, str] | None = (managers.current, urlsplit(self.response.url).netloc)
        try:
            self._listener = socket.create_server(("127.0.0.1", urlsplit(self.response.url).port or 0))
        except OSError:
            self._listener = socket.create_server(("127.0.0.1", 0))

    @property
    def link(self) -> str:
        """Returns the newest dashboard login link that leads through the tunnel."""
        port = self._listener.getsockname()[1]
        return urlsplit(self.response.url)._replace(netloc=f"127.0.0.1:{port}").geturl()

    def serve(self, say: Callable[[str], None]) -> NoReturn:
        """Forwards connections until the user interrupts it."""
        threading.Thread(target=self._forward_connections, daemon=True).start()
        try:
            while True:
                with contextlib.suppress(DialFailed):
                    # A demoted manager still responds, but has nothing to show.
                    was_manager = info_of(self._connection).control_available
                    while info_of(self._connection).control_available or not was_manager:
                        time.sleep(_PROBE_SECONDS)
                    self._connection.close()
                say(f"The connection to {self._managers.current} was lost. Reconnecting ...")
                self._redirect(None)
                self._reopen(say)
                self._redirect((self._managers.current, urlsplit(self.response.url).netloc))
                say(f"The tunnel now leads to {self._managers.current}. If you are logged out: {self.link}")
        finally:
            # Ctrl-C does not reach the sessions, and an open page would keep its own.
            self._redirect(None)

    def _open(self) -> tuple[Connection, OpenDashboardResponse]:
        """Asks a manager to serve its dashboard, which a restarted one does only on request."""
        connection = self._managers.dial()
        try:
            request = self._request.SerializeToString()
            payload = connection.call("/swarmlet.v1.LocalSwarm/OpenDashboard", request, _OPEN_TIMEOUT_SECONDS)
            response = OpenDashboardResponse.FromString(payload)
            _check_forwarding(self._managers.current, urlsplit(response.url).netloc)
        except BaseException:
            connection.close()
            raise
        return connection, response

    def _reopen(self, say: Callable[[str], None]) -> None:
        """Reconnects to a manager's dashboard, with backoff, until it succeeds. Reports each new error."""
        backoff_seconds, last_reason = _PROBE_SECONDS, ""
        while True:
            try:
                self._connection, self.response = self._open()
                return
            except (CliError, CallFailed) as error:
                reason = error.details() if isinstance(error, CallFailed) else str(error)
            if reason != last_reason:
                say(last_reason := reason)
            time.sleep(backoff_seconds)
            backoff_seconds = min(backoff_seconds * 1.5, _BACKOFF_SECONDS_MAX)

    def _redirect(self, target: tuple[Destination, str] | None) -> None:
        """Ends the open connections. New ones go to `target`; without one they are closed at once."""
        with self._lock:
            self._target = target
            for pid in self._sessions:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
            self._sessions.clear()

    def _forward_connections(self) -> None:
        while True:
            with contextlib.suppress(OSError), self._listener.accept()[0] as connection, self._lock:
                self._sessions = [pid for pid in self._sessions if os.waitpid(pid, os.WNOHANG)[0] == 0]
                if self._target is not None:
                    host, address = self._target
                    self._sessions.append(host.spawn("-W", address, stdio=connection.fileno()))


def _check_forwarding(host: Destination, address: str) -> None:
    """Raises CliError unless the host forwards connections to HOST:PORT."""
    with tempfile.TemporaryFile() as errors, open(os.devnull, "r+b") as nothing:  # noqa: PTH123
        pid = host.spawn("-W", address, stdio=nothing.fileno(), errors=errors.fileno())
        if os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == FAILED:
            raise CliError(
                f"cannot open a tunnel to {address} on {host}: {session.text_of(errors)}\n"
                "Its SSH server must allow that (AllowTcpForwarding)"
            )
