"""Finds and ends the processes of a node, by the marker in their environment.

A node's daemon and all its tasks inherit the marker, also tasks that outlived their
daemon. A task that has cleared its environment is still found by the control group of
its node, if there is one. Everything is read from /proc. A Mac can only have a lab of
virtual machines, which has `pidfiles`; there, psutil finds the processes without one.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO

import psutil

from swarmlet.api.errors import FailedPrecondition
from swarmlet.runtime import procfs

KILL_TIMEOUT_SECONDS = 10.0
_GROUP_TIMEOUT_SECONDS = 5.0
_POLL_SECONDS = 0.02
_LOADING_SECONDS = 0.001
_ENVIRONMENT_END = 48
"""The index of env_end in /proc/PID/stat, counted from the state. It is 0 until the program is loaded."""

_LOG_LINES = 12
_CONTROL_SEQUENCE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|[\x00-\x08\x0b-\x1f\x7f-\x9f]")
HAS_PROC = sys.platform == "linux"

_children: dict[int, subprocess.Popen[bytes]] = {}
"""Daemons that this process started: they must be waited for, or stay zombies until it ends."""


def marked(marker: bytes) -> frozenset[int]:
    """Pids of the live processes whose environment has exactly the variable `marker` (NAME=value)."""
    return frozenset(pid for pid, words in each_with("environ") if marker in words) - {os.getpid()}


def values_of(variable: str, marker: bytes) -> frozenset[str]:
    """The values of `variable` in the environments of the live processes with the `marker`."""
    start = f"{variable}=".encode()
    environments = [words for _, words in each_with("environ") if marker in words]
    return frozenset(
        os.fsdecode(word.removeprefix(start))
        for words in environments
        for word in words
        if word.startswith(start)
    )


def each_with(file: str) -> Iterator[tuple[int, list[bytes]]]:
    """Yields each live process's pid and the entries of its /proc `file`: "cmdline" or "environ"."""
    return _each_in_proc(file) if HAS_PROC else _each_by_psutil(file)


def _each_by_psutil(file: str) -> Iterator[tuple[int, list[bytes]]]:
    """Yields each process's pid with its arguments or environment, on systems without /proc."""
    for process in psutil.process_iter():
        # Ended meanwhile, or another user's. On a Mac, psutil raises SystemError for one that is just ending.
        with contextlib.suppress(psutil.Error, OSError, SystemError):
            words = process.cmdline() if file == "cmdline" else map("=".join, process.environ().items())
            yield process.pid, [os.fsencode(word) for word in words]


def _each_in_proc(file: str) -> Iterator[tuple[int, list[bytes]]]:
    """Yields each process's pid with the NUL-separated entries of /proc/PID/`file`."""
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with contextlib.suppress(OSError):  # ended meanwhile, or another user's
                yield int(entry.name), _read_proc_file(entry, file).split(b"\0")


def _read_proc_file(process: Path, file: str) -> bytes:
    """Reads a file of a process in /proc; waits while the kernel is loading its program."""
    text = (process / file).read_bytes()
    # Threads of the kernel and zombies have no program.
    while not text and (process / "exe").exists():
        is_loaded = (process / "stat").read_bytes().rpartition(b")")[2].split()[_ENVIRONMENT_END] != b"0"
        text = (process / file).read_bytes()
        if is_loaded:
            break
        time.sleep(_LOADING_SECONDS)
    return text


def members(group: Path) -> frozenset[int]:
    """Pids of the live processes in a control group; empty when there is none."""
    try:
        pids = (group / "cgroup.procs").read_text().split()
    except OSError:
        return frozenset()
    return frozenset(pid for pid in map(int, pids) if state(pid) not in ("", "Z"))


def groups(prefix: str) -> list[Path]:
    """Control groups whose name begins with `prefix`, in all hierarchies."""
    return _matching_groups(f"{prefix}*")


def remove_groups(prefix: str) -> None:
    """Removes the control groups with that prefix, like `remove_matching_groups`."""
    remove_matching_groups(f"{prefix}*")


def remove_matching_groups(pattern: str) -> None:
    """Removes the control groups whose whole name matches, recursively. Raises FailedPrecondition.

    Their processes must have ended.
    """
    deadline = time.monotonic() + _GROUP_TIMEOUT_SECONDS
    while remaining_groups := _matching_groups(pattern):
        for group in remaining_groups:
            for below, _, _ in os.walk(group, topdown=False):
                try:
                    Path(below).rmdir()
                except OSError:  # the kernel counts a dead process for a moment longer
                    continue
        if time.monotonic() > deadline:
            raise FailedPrecondition(
                f"cannot remove the control groups {', '.join(map(str, remaining_groups))}"
            )
        if _matching_groups(pattern):
            time.sleep(_POLL_SECONDS)


def _matching_groups(pattern: str) -> list[Path]:
    root = Path("/sys/fs/cgroup")
    return sorted([*root.glob(pattern), *root.glob(f"*/{pattern}")])


def state(pid: int) -> str:
    """The letter of /proc/PID/stat: "T" stopped, "Z" zombie, ...; empty when there is no such process."""
    record = procfs.read_record(pid)
    return "" if record is None else record.state


def is_stopped(pid: int) -> bool:
    """Whether the process is suspended, as by SIGSTOP."""
    if HAS_PROC:
        return state(pid) in ("T", "t")
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    except psutil.Error:
        return False


def send(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            continue
        except PermissionError as error:
            raise FailedPrecondition(
                f"process {pid} of the lab belongs to another user; use the user who made the lab, or root"
            ) from error


def stop_all(find: Callable[[], frozenset[int]]) -> None:
    """Freezes the processes that `find` returns until none of them runs: a process may fork meanwhile."""
    # Nothing reports that another process's child has stopped: look again.
    deadline = time.monotonic() + KILL_TIMEOUT_SECONDS
    while running := {pid for pid in find() if not is_stopped(pid)}:
        if time.monotonic() > deadline:
            raise FailedPrecondition(f"processes {sorted(running)} do not stop")
        send(running, signal.SIGSTOP)
        time.sleep(_POLL_SECONDS)


def kill_all(find: Callable[[], frozenset[int]]) -> None:
    """Kills the processes that `find` returns, as a power failure does.

    Everything is frozen before anything dies, so that none of them notices another's death, and
    then dies at once, so that no other process waits for the frozen ones. Blocking; returns when
    `find` finds nothing more.
    """
    deadline = time.monotonic() + KILL_TIMEOUT_SECONDS
    while pids := find():
        if time.monotonic() > deadline:
            raise FailedPrecondition(f"processes {sorted(pids)} do not die")
        send(pids, signal.SIGSTOP)
        send(pids, signal.SIGKILL)
        reap()
        time.sleep(_POLL_SECONDS)
    reap()


def descendants(pids: Iterable[int]) -> frozenset[int]:
    """Pids of the live processes below any of `pids`."""
    children: dict[int, list[int]] = {}
    for record in procfs.living_processes():
        children.setdefault(record.parent, []).append(record.pid)
    descendant_pids: set[int] = set()
    rest = list(pids)
    while rest:
        below = [pid for pid in children.get(rest.pop(), ()) if pid not in descendant_pids]
        descendant_pids.update(below)
        rest += below
    return frozenset(descendant_pids)


def spawn(
    command: Sequence[str],
    *,
    log: Path,
    environment: Mapping[str, str],
    group: Path | None,
    pipes: bool = False,
    stdin: IO[bytes] | int = subprocess.DEVNULL,
    cwd: Path = Path("/"),
) -> subprocess.Popen[bytes]:
    """Starts a daemon in a session of its own, its output appended to `log`.

    With `pipes`, its standard input and output are pipes to the caller. With `group`, it enters that control
    group before its program is loaded: sockets belong to the group in which they were made. If the kernel
    refuses that, the daemon runs outside of the group, and cannot be cut off.
    """
    if group is not None:
        enter = '{ echo $$ > "$0"; } 2>/dev/null; exec "$@"'
        command = ["/bin/sh", "-c", enter, str(group / "cgroup.procs"), *command]
    with log.open("ab") as out:
        process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE if pipes else stdin,
            stdout=subprocess.PIPE if pipes else out,
            stderr=out,
            env=dict(environment),
            cwd=cwd,
            start_new_session=True,
        )
    _children[process.pid] = process
    return process


async def ended(process: subprocess.Popen[bytes]) -> int:
    """Waits for a process that this one started; returns its exit status."""
    await gone(process.pid)
    return process.wait()


async def gone(pid: int) -> None:
    """Waits for the end of any process, not only of children."""
    record = procfs.read_record(pid)
    if record is not None:
        await procfs.has_ended(record)


def log_tail(path: Path, lines: int) -> list[str]:
    """The last lines of a log; none if there is no log."""
    try:
        return path.read_text(errors="replace").splitlines()[-lines:]
    except OSError:
        return []


def log_end(path: Path) -> str:
    """The last lines of a log as the end of an error's text, without the terminal's control sequences."""
    tail = [_CONTROL_SEQUENCE.sub("", line) for line in log_tail(path, _LOG_LINES)]
    return "\nlast lines of its log:\n  " + "\n  ".join(tail) if tail else ""


def reap() -> None:
    """Collects the exit status of daemons that ended, so that none stays a zombie."""
    for pid, process in list(_children.items()):
        with contextlib.suppress(OSError):
            if process.poll() is not None:
                del _children[pid]
