"""Opens and closes the shared connection to a host, runs commands there, and explains ssh's errors."""

import os
import subprocess
import tempfile
from collections.abc import Sequence
from typing import IO, NamedTuple

from swarmlet.client.errors import CliError
from swarmlet.client.remote.ssh import FAILED, Destination

_LOG_BYTES_MAX = 1 << 16
_ADVICE = {
    "IDENTIFICATION HAS CHANGED": "If the host was installed anew, remove its old key as ssh says above",
    "Host key verification failed": 'Run "{ssh}" once at a terminal, and accept its key if it is right',
    "Permission denied (": 'Check that "{ssh}" lets you in; ssh-copy-id installs your key there',
}


class SshFailed(CliError):
    """The host was not reached, or the connection to it broke."""


class Completed(NamedTuple):
    status: int
    data: bytes
    """Its standard output."""
    errors: str

    @property
    def output(self) -> str:
        return _decode_output(self.data)


def parse(text: str) -> Destination:
    """Parses an ssh destination. Raises CliError."""
    try:
        return Destination(text)
    except ValueError as error:
        user, at, host_and_port = text.removeprefix("ssh://").rpartition("@")
        masked_text = f"{user.partition(':')[0]}:***{at}{host_and_port}" if ":" in user else text
        raise CliError(f'unable to parse host "{masked_text}": {error}') from None


def is_shared(destination: Destination) -> bool:
    """Whether a shared ssh connection to the host exists. Raises SshFailed."""
    try:
        return destination.is_shared()
    except OSError as error:
        raise SshFailed(str(error)) from None


class Login:
    """An ssh login that opens the shared connection. The only step at which ssh may prompt the user."""

    def __init__(self, destination: Destination, *, is_interactive: bool = True) -> None:
        """Starts ssh. Raises SshFailed."""
        self._destination = destination
        options = ["-oLogLevel=DEBUG1"]
        if "_SWARMLET_COMPLETE" in os.environ:
            options += ["-oBatchMode=yes", "-oConnectTimeout=2"]
        elif not is_interactive:
            options += ["-oBatchMode=yes"]
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 - `wait` closes it
        try:
            self._process = subprocess.Popen(
                destination.command(*options, run="true"),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=self._log,
                # Without a terminal, since BatchMode does not apply to a jump host.
                start_new_session=not is_interactive,
            )
        except OSError as error:
            self._log.close()
            raise _spawn_error(error) from None

    def is_authenticating(self) -> bool:
        """Whether the server has answered, and the login has not ended yet."""
        try:
            return b"Remote protocol version" in os.pread(self._log.fileno(), _LOG_BYTES_MAX, 0)
        except OSError, ValueError:
            return False

    def cancel(self) -> None:
        self._process.terminate()

    def wait(self) -> None:
        """Waits for the login to finish. Raises SshFailed."""
        with self._log:
            if not 0 <= self._process.wait() < FAILED:
                lines = [line for line in text_of(self._log).splitlines() if not line.startswith("debug1: ")]
                raise SshFailed(explain(self._destination, "\n".join(lines)))


def share(destination: Destination) -> None:
    """Opens the shared connection unless it is open. Raises SshFailed."""
    if not is_shared(destination):
        Login(destination).wait()


def needs_user(errors: str) -> bool:
    """Whether a non-interactive login failed because it needs a password or a host key's confirmation."""
    return "Permission denied" in errors or "Host key verification failed" in errors


def unshare(destination: Destination) -> None:
    """Stops sharing the ssh connection, so that the next session logs in and gets the user's current groups.

    Open sessions continue.
    """
    _run(destination.command("-O", "stop"), b"")


def run(destination: Destination, command: str, stdin: bytes = b"") -> Completed:
    """Runs a line in the host's shell. Raises SshFailed."""
    share(destination)
    done = _run(destination.command(run=command), stdin)
    if done.status == FAILED:
        raise SshFailed(f"the connection broke{': ' if done.errors else ''}{done.errors}")
    return done


def explain(destination: Destination, errors: str) -> str:
    """Returns ssh's own error text, followed by advice."""
    user = f"{destination.user}@" if destination.user else ""
    port = f"-p {destination.port} " if destination.port else ""
    hint = next((hint for words, hint in _ADVICE.items() if words in errors), "")
    lines = (errors or "the connection broke", hint.format(ssh=f"ssh {port}{user}{destination.host}"))
    return "\n".join(filter(None, lines))


def text_of(file: IO[bytes]) -> str:
    file.seek(0)
    return _decode_output(file.read())


def _decode_output(data: bytes) -> str:
    return data.decode(errors="replace").replace("\r\n", "\n").strip()


def _spawn_error(error: OSError) -> SshFailed:
    return SshFailed(f"cannot run ssh: {error.strerror}. Install OpenSSH's client")


def _run(words: Sequence[str], stdin: bytes) -> Completed:
    """Runs an ssh command line, and returns its exit status and output. Raises SshFailed."""
    # Not pipes: the process that holds the shared connection may keep them open.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        try:
            status = subprocess.run(words, input=stdin, stdout=output, stderr=errors, check=False).returncode
        except OSError as error:
            raise _spawn_error(error) from None
        output.seek(0)
        return Completed(FAILED if status < 0 else status, output.read(), text_of(errors))
