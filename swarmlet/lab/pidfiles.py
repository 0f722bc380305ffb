"""Starts and finds the processes of a lab of virtual machines, by pid files. Blocking.

A Mac does not reliably show other processes' environments, so their markers cannot serve there. Each process
has its pid file as its standard input, with a lock on it. The kernel releases that lock when the process
ends, so a file that a crash or a reboot has left never names another process.

A process is named by a path in the lab's directory, which is also its marker. A lab that version 0.6 has made
has no directory for pid files, and only these markers.
"""

import fcntl
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from swarmlet.lab import layout as layouts
from swarmlet.lab import processes

# By the process itself, so that it is known even if its parent is killed right after the fork.
_WRITE_PID = ("/bin/sh", "-c", 'echo $$ >&0 && exec "$@"', "sh")
_POLL_SECONDS = 0.001


def directory(lab: Path) -> Path:
    """Returns the directory of the lab's pid files."""
    return lab / layouts.VMS / "pids"


def spawn(
    lab: Path, name: Path, command: Sequence[str], *, log: Path, cwd: Path = Path("/")
) -> subprocess.Popen[bytes]:
    """Starts a daemon under a name that no running process has."""
    environment = layouts.marked_environment(lab, name)
    if not directory(lab).is_dir():
        return processes.spawn(command, log=log, environment=environment, group=None, cwd=cwd)
    _pid_file(lab, name).unlink(missing_ok=True)
    with _pid_file(lab, name).open("w+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return processes.spawn(
            [*_WRITE_PID, *command], log=log, environment=environment, group=None, cwd=cwd, stdin=file
        )


def find(lab: Path, name: Path) -> frozenset[int]:
    """The pid of the process with this name, if it runs."""
    if not directory(lab).is_dir():
        return processes.marked(layouts.node_marker(name))
    return _holder(_pid_file(lab, name))


def find_all(lab: Path) -> frozenset[int]:
    """The pids of all processes of a lab of any kind."""
    holder_pids = frozenset(pid for path in directory(lab).glob("*.pid") for pid in _holder(path))
    if processes.HAS_PROC or not directory(lab).is_dir():
        return holder_pids | processes.marked(layouts.lab_marker(lab))
    return holder_pids


def _pid_file(lab: Path, name: Path) -> Path:
    return directory(lab) / f"{'-'.join(name.relative_to(lab).parts)}.pid"


def _holder(path: Path) -> frozenset[int]:
    """Returns the pid in the file if its process still holds the lock; otherwise an empty set."""
    while True:
        try:
            with path.open("rb") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                    return frozenset()
                except BlockingIOError:
                    if pid := file.read():
                        return frozenset({int(pid)})
        except FileNotFoundError:
            return frozenset()
        # The process is just starting.
        time.sleep(_POLL_SECONDS)
