"""The DNS fallback: a small process that serves the containers' queries once the daemon has ended or hangs.

Traffic between containers is the kernel's and needs no daemon, but DNS does. The DNS fallback reads what
the daemon has saved: which containers are on which network, and the endpoint table. The next daemon
starts a DNS fallback of its own, redirects DNS to itself again, and then tells this one to exit. So does a
daemon that was only frozen.
"""

import os
import select
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

# `main` imports all else only once this DNS fallback is needed: most never are. By then a later version may
# be installed, so those names have to stay.

TAKE_OVER_TIMEOUT_SECONDS = 10.0
HEARTBEAT_SECONDS = 0.5
MISSED_HEARTBEATS = 3
"""So that names resolve again before a resolver's second attempt, which comes after 2.5 to 5 s."""

_STDIN, _READ_BYTES = 0, 1 << 16
_PID_FILE = "deputy"
"""Holds the PID of the active DNS fallback. One that finds another PID there, or no file, exits."""


class DnsFallback:
    """The daemon's handle on its DNS fallback process."""

    def __init__(self, attachments: Path, endpoints: Path) -> None:
        """Takes the paths of the files that `network.attachments` and `agent.task_store` write."""
        self._files = [str(attachments), str(endpoints)]
        self._log = attachments.with_name("deputy.log")
        self._pid_file = attachments.with_name(_PID_FILE)
        self._process: subprocess.Popen[bytes] | None = None

    def keep(self) -> None:
        """Starts the DNS fallback process unless it is running. It stands by until this process ends."""
        if self._process is None or self._process.poll() is not None:
            # Not the daemon's standard error: whoever reads that would wait for the DNS fallback's end too.
            with self._log.open("wb") as log:
                self._process = subprocess.Popen(
                    [sys.executable, "-P", "-m", __name__, *self._files],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    start_new_session=True,
                )
            assert self._process.stdin is not None
            os.set_blocking(self._process.stdin.fileno(), False)

    def heartbeat(self) -> bool:
        """Tells the DNS fallback that the daemon runs. Never blocks.

        Returns True, once, if the DNS fallback has taken over meanwhile, or has ended.
        """
        process = self._process
        if process is None or process.stdin is None or process.stdout is None or process.stdout.closed:
            return False
        with suppress(OSError):
            os.write(process.stdin.fileno(), b".")
        if not _is_readable(process.stdout.fileno(), 0):
            return False
        process.stdout.close()
        return True

    def stop_predecessor(self) -> None:
        """Stops the DNS fallback of an earlier daemon. Call it once DNS is redirected to this daemon."""
        self._pid_file.unlink(missing_ok=True)

    def take_over(self) -> None:
        """Hands DNS to the DNS fallback, as happens when this process ends.

        Waits until it answers, but no longer than TAKE_OVER_TIMEOUT_SECONDS. Raises OSError when no DNS
        fallback is running and none can be started.
        """
        self.keep()
        process, self._process = self._process, None
        if process is not None and process.stdin is not None and process.stdout is not None:
            process.stdin.close()
            # The DNS fallback writes nothing to its standard output, and closes it once it answers.
            if not process.stdout.closed:
                _is_readable(process.stdout.fileno(), TAKE_OVER_TIMEOUT_SECONDS)
            process.stdout.close()
            # It is meant to outlive us.
            process.returncode = 0


def main() -> None:
    """Waits until the daemon ends or hangs, then serves the containers' DNS until a daemon takes over."""
    attachments, endpoints = map(Path, sys.argv[1:])
    pid_file = attachments.with_name(_PID_FILE)
    pid_line = f"{os.getpid()}\n"
    _wait_for_silence()

    import asyncio

    from swarmlet.agent.task_store import BOOT_ID, TableFile
    from swarmlet.network.dns_fallback import stand_in
    from swarmlet.node.logs import configure_logging

    configure_logging("info", "text")

    def is_relieved() -> bool:
        try:
            # On a full disk the file stays empty.
            return pid_file.read_text() not in (pid_line, "")
        except OSError:
            # A daemon has taken over, or the node has left the swarm.
            return True

    def announce_ready() -> None:
        with suppress(OSError):
            pid_file.write_text(pid_line)
        os.dup2(os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC), sys.stdout.fileno())

    table = TableFile(endpoints, BOOT_ID.read_text().strip()).load()
    if _is_readable(_STDIN, 0) and os.read(_STDIN, _READ_BYTES):
        # The daemon was only slow. Begin anew, without the memory of all these imports.
        os.execv(sys.executable, sys.orig_argv)
    if table is not None:
        asyncio.run(stand_in(attachments, table, answers=announce_ready, is_relieved=is_relieved))


def _wait_for_silence() -> None:
    """Blocks until the daemon ends or misses its heartbeats. A pause of the whole host is only one miss."""
    _is_readable(_STDIN, None)
    while os.read(_STDIN, _READ_BYTES):
        if not any(_is_readable(_STDIN, HEARTBEAT_SECONDS) for _ in range(MISSED_HEARTBEATS)):
            return


def _is_readable(descriptor: int, seconds: float | None) -> bool:
    """Waits up to `seconds` for data or the end of the pipe, and returns whether either came."""
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(None if seconds is None else seconds * 1000))


if __name__ == "__main__":
    main()
