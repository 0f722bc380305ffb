"""One attempt to reach a host's daemon: logs in, starts the relay, and asks the daemon about itself.

Attempts for several hosts can run at the same time. They send nothing but that one request.
"""

import contextlib
import os
import re
import signal
import socket
import tempfile
import threading
import time

from swarmlet.api.v1 import control_pb2
from swarmlet.client.errors import CliError
from swarmlet.client.remote import relay, session
from swarmlet.client.remote.ssh import FAILED, Destination
from swarmlet.transport.ttrpc.blocking import CallFailed, Connection

INFO = "/swarmlet.v1.LocalSwarm/Info"
INFO_TIMEOUT_SECONDS = 5.0

_GREETING_TIMEOUT_SECONDS = 30.0
_NO_SUCH_PROGRAM = 127
_NO_INTERPRETER = re.compile("bad interpreter|required file not found")
"""What shells say of a script whose Python is gone."""


class DialFailed(CliError):
    def __init__(self, reason: str, status: int = FAILED) -> None:
        super().__init__(reason)
        self.status = status


class Attempt:
    """A connection attempt to one host. `connect` blocks; the other methods are for another thread."""

    def __init__(self, host: Destination, *, is_interactive: bool) -> None:
        self.host = host
        self.is_interactive = is_interactive
        self._login: session.Login | None = None
        self._stream: socket.socket | None = None
        self._is_cancelled = False

    @property
    def is_authenticating(self) -> bool:
        """Whether the host has answered, and ssh may now be waiting for the user."""
        return self._login is not None and self._login.is_authenticating()

    def cancel(self) -> None:
        """Ends the session. A non-interactive login continues, so that later commands can share it."""
        self._is_cancelled = True
        if self._login is not None and self.is_interactive:
            self._login.cancel()
        if self._stream is not None:
            with contextlib.suppress(OSError):
                self._stream.shutdown(socket.SHUT_RDWR)

    def connect(self) -> Connection:
        """Connects to the host's daemon through ssh. Raises DialFailed."""
        was_shared = session.is_shared(self.host)
        try:
            return self._start_relay()
        except DialFailed as failure:
            # The shared connection may be from before the host's last boot, or from before the user
            # joined the group: a session has the groups of its login.
            if self._is_cancelled or not was_shared or failure.status not in (relay.DENIED, FAILED):
                raise
            if failure.status == relay.DENIED:
                session.unshare(self.host)
        return self._start_relay()

    def _start_relay(self) -> Connection:
        """Logs in if needed, runs the relay on the host, and waits for its greeting. Raises DialFailed."""
        host = self.host
        with tempfile.TemporaryFile() as errors:
            try:
                if not session.is_shared(host):
                    self._login = session.Login(host, is_interactive=self.is_interactive)
                    self._login.wait()
                if self._is_cancelled:
                    raise DialFailed("cancelled")
                opened, pid = host.open(host.dial_command, errors.fileno())
            except (session.SshFailed, OSError) as error:
                raise DialFailed(str(error)) from None
            stream = self._stream = socket.socket(fileno=opened.detach())
            try:
                if _await_greeting(stream):
                    threading.Thread(target=os.waitpid, args=(pid, 0), daemon=True).start()
                    return Connection(stream)
            except TimeoutError:
                os.kill(pid, signal.SIGKILL)
                errors.write(f"no answer within {_GREETING_TIMEOUT_SECONDS:.0f} s".encode())
            if self._is_cancelled:
                os.kill(pid, signal.SIGKILL)
            stream.close()
            status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            reason = session.explain(host, session.text_of(errors))
        if "No module named 'swarmlet'" in reason or _NO_INTERPRETER.search(reason):
            reason += f'\nIf its Python has changed, run "swarmlet node upgrade {host.url}"'
        elif status == _NO_SUCH_PROGRAM:
            reason += f'\nInstall Swarmlet there: "swarmlet swarm init {host}" or "swarmlet node add {host}"'
        raise DialFailed(reason, FAILED if status < 0 else status)


def info_of(connection: Connection) -> control_pb2.SwarmInfoResponse:
    """Asks the daemon about itself. Closes the connection and raises DialFailed if it does not answer."""
    try:
        return control_pb2.SwarmInfoResponse.FromString(connection.call(INFO, b"", INFO_TIMEOUT_SECONDS))
    except CallFailed as error:
        connection.close()
        raise DialFailed(f"the daemon does not answer: {error.details()}") from None


def _await_greeting(stream: socket.socket) -> bool:
    """Waits for the relay's greeting. Returns False if the session ends first. Raises TimeoutError."""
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
