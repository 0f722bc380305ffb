"""Connections to a daemon through ssh: to one host, or to the first of several that can serve."""

from __future__ import annotations

import base64
import contextlib
import os
import signal
import socket
import tempfile
import threading
import time
from pathlib import Path

from swarmlet.api.v1 import control_pb2
from swarmlet.cli.errors import CannotConnect, CliError
from swarmlet.cli.remote import relay, session
from swarmlet.cli.remote.ssh import FAILED, Destination
from swarmlet.transport.ttrpc.blocking import CallFailed, Connection, StatusCode

_GREETING_TIMEOUT_SECONDS = 30.0
_INFO_TIMEOUT_SECONDS = 5.0
_RESTART_PAUSE_SECONDS = 0.5
_NO_SUCH_PROGRAM = 127


class _DialFailed(CliError):
    def __init__(self, reason: str, status: int = FAILED) -> None:
        super().__init__(reason)
        self.status = status


class Managers:
    """What `client.Address` is for a local socket."""

    def __init__(self, urls: str) -> None:
        """`urls` are separated by commas. Raises CliError."""
        self._hosts = [session.parse(url) for url in urls.split(",")]
        self.current = self._hosts[0]
        """The host of the last connection."""
        self._failures: dict[Destination, _DialFailed] = {}
        self._error: CliError | None = None
        self._first: Connection | None = None
        self._without_relay: set[Destination] = set()
        self._sessions: list[int] = []
        self._lock = threading.Lock()

    def await_restart(self, timeout_seconds: float) -> None:
        """Makes the first connection, and waits for a daemon that restarts. Raises CannotConnect."""
        deadline = time.monotonic() + timeout_seconds
        while self._first is None:
            try:
                self._first = self._choose()
            except CannotConnect:
                is_restarting = any(each.status == relay.RESTARTING for each in self._failures.values())
                if not is_restarting or time.monotonic() > deadline:
                    raise
                time.sleep(_RESTART_PAUSE_SECONDS)

    def dial(self) -> Connection:
        """Raises CallFailed, so that the call is repeated."""
        with self._lock:
            first, self._first, self._error = self._first, None, None
            if first is not None and first.is_open():
                return first
            self._reap()
            try:
                return self._choose()
            except CliError as error:
                self._error = error
                raise CallFailed(StatusCode.UNAVAILABLE, str(error)) from None

    def check(self) -> None:
        """Raises CliError if the last attempt to connect has failed."""
        if self._error is not None:
            raise self._error

    def failure(self) -> tuple[str, float]:
        """The relay reports a failed daemon when it connects."""
        return "", 0.0

    def _choose(self) -> Connection:
        """A manager that has a leader; failing that, any manager, or any daemon."""
        hosts = sorted(self._hosts, key=lambda host: (host in self._failures, not session.is_shared(host)))
        found: list[tuple[int, Destination, Connection]] = []
        for host in hosts:
            if found and host in self._failures and self._failures[host].status == FAILED:
                # Asking it again would take the whole timeout for connecting.
                continue
            try:
                connection = self._connect(host)
                rank = _rank(connection) if len(hosts) > 1 else 0
            except _DialFailed as failure:
                self._failures[host] = failure
                continue
            self._failures.pop(host, None)
            found.append((rank, host, connection))
            if rank == 0:
                break
        if not found:
            text = "Cannot connect to the swarmlet daemon at {}: {}"
            raise CannotConnect("\n".join(text.format(host.url, self._failures[host]) for host in hosts))
        (_, self.current, chosen), *others = sorted(found, key=lambda each: each[0])
        for _, _, connection in others:
            connection.close()
        return chosen

    def _connect(self, host: Destination) -> Connection:
        """Raises _DialFailed."""
        was_shared = session.is_shared(host)
        try:
            return self._start_relay(host)
        except _DialFailed as failure:
            if "unknown command" in str(failure) and host not in self._without_relay:
                self._without_relay.add(host)
                return self._connect(host)
            # The shared connection may be from before the host's last boot, or from before the user
            # joined the group: a session has the groups of its login.
            is_alone = len(self._hosts) == 1
            if not was_shared or failure.status not in (relay.DENIED, *([FAILED] if is_alone else [])):
                raise
            if failure.status == relay.DENIED:
                session.unshare(host)
        return self._start_relay(host)

    def _start_relay(self, host: Destination) -> Connection:
        command = _sent_relay(host) if host in self._without_relay else host.dial_command
        with tempfile.TemporaryFile() as errors:
            try:
                session.share(host)
                opened, pid = host.open(command, errors.fileno())
            except (session.SshFailed, OSError) as error:
                raise _DialFailed(str(error)) from None
            stream = socket.socket(fileno=opened.detach())
            try:
                if _is_greeted(stream):
                    self._sessions.append(pid)
                    return Connection(stream)
            except TimeoutError:
                os.kill(pid, signal.SIGKILL)
                errors.write(f"no answer within {_GREETING_TIMEOUT_SECONDS:.0f} s".encode())
            stream.close()
            status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            reason = session.explain(host, session.text_of(errors))
        if status == _NO_SUCH_PROGRAM:
            reason += f'\nInstall Swarmlet there: "swarmlet swarm init {host}" or "swarmlet node add {host}"'
        raise _DialFailed(reason, FAILED if status < 0 else status)

    def _reap(self) -> None:
        self._sessions = [pid for pid in self._sessions if os.waitpid(pid, os.WNOHANG)[0] == 0]


def _is_greeted(stream: socket.socket) -> bool:
    """False if the session ends first. Raises TimeoutError."""
    deadline = time.monotonic() + _GREETING_TIMEOUT_SECONDS
    stream.settimeout(_GREETING_TIMEOUT_SECONDS)
    received = b""
    with contextlib.suppress(ConnectionError):
        while data := stream.recv(4096):
            received = received[-len(relay.GREETING) :] + data
            if received.endswith(relay.GREETING):
                return True
            if time.monotonic() > deadline:
                raise TimeoutError
    return False


def _rank(connection: Connection) -> int:
    """0 for a manager with a leader, 1 for one without, 2 for other daemons. Raises _DialFailed."""
    try:
        response = connection.call("/swarmlet.v1.LocalSwarm/Info", b"", _INFO_TIMEOUT_SECONDS)
    except CallFailed as error:
        connection.close()
        raise _DialFailed(f"the daemon does not answer: {error.details()}") from None
    info = control_pb2.SwarmInfoResponse.FromString(response)
    return (not info.control_available) + (not info.leader_id)


def _sent_relay(host: Destination) -> str:
    """For hosts whose version has no `system dial-stdio`. Encoded, so that every shell passes it on whole."""
    source = base64.b64encode(Path(relay.__file__).read_bytes()).decode()
    return f"python3 -I -c 'import base64; exec(base64.b64decode(\"{source}\"))' {host.socket}"
