"""Runs a program under a small shell that outlives the daemon and records how the program ended.

Called by the process runtime. In the task's directory the shell leaves three files:
`supervisor` and `program` (their lines of /proc/PID/stat, that is pid and start time)
and `exit` (the exit code). So a daemon that was killed finds its tasks again, and
learns the exit code of a program that ended meanwhile. Knows nothing of tasks or specs.
"""

import asyncio
import contextlib
import os
import re
import resource
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from swarmlet.runtime import procfs
from swarmlet.runtime.container_state import ContainerState
from swarmlet.runtime.procfs import ProcessRecord, ProcessTable

KILLED_EXIT_CODE = 128 + signal.SIGKILL
_OUTPUT_BYTES_MAX = 4096
_PIPE_BYTES = 1 << 16
_SUPERVISOR_TIMEOUT_SECONDS = 2.0
"""How long the supervisor may take to write the exit code of a program that was killed."""
_SWEEPS_MAX = 10
_RETRY_SECONDS = 1.0

# The program gets its signals' defaults back, as a subshell resets traps. `set -C` makes a second supervisor
# of the same task impossible. The line that goes to standard output tells the daemon that the program runs;
# the daemon may be dead, hence the trap for PIPE. SWARMLET_STAT has a long name because the program sees the
# shell's value if it has such a variable itself.
_SCRIPT = """\
trap : HUP INT TERM QUIT USR1 USR2
read -r SWARMLET_STAT </proc/self/stat
set -C
echo "$SWARMLET_STAT" >supervisor || exit 125
set +C
{terminal}(
read -r SWARMLET_STAT </proc/self/stat
echo "$SWARMLET_STAT" >program
trap '' PIPE
echo "$SWARMLET_STAT"
trap - PIPE
exec {redirections}
{place}cd "$0" || exit 126
exec "$@"
)
code=$?
echo $code >exit
exit $code
"""

# Run as root between the shell and the program, so that the program's user can neither
# forge the files of its supervisor nor signal it.
_DROP_ROOT = """\
import os, resource, signal, sys
uid, gid, groups, limits, *command = sys.argv[1:]
for limit in filter(None, limits.split(",")):
    number, soft, hard = map(int, limit.split(":"))
    resource.setrlimit(number, (soft, hard))
if uid:
    os.setgroups([int(group) for group in groups.split(",") if group])
    os.setgid(int(gid))
    os.setuid(int(uid))
for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
    signal.signal(ignored_by_python, signal.SIG_DFL)
os.execvp(command[0], command)
"""

_SOFT_FILES_MAX, _HARD_FILES_MAX = 1024, 524_288
"""What systemd gives to services of the host by default; the daemon has higher limits."""
_SHELL_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


@dataclass(frozen=True)
class Credentials:
    uid: int
    gid: int
    groups: tuple[int, ...] = ()


@dataclass(frozen=True)
class Program:
    """What to run. `command[0]` is a path or is looked up in PATH of `environment`."""

    command: Sequence[str]
    environment: Mapping[str, str]
    working_directory: Path
    credentials: Credentials | None = None
    resource_limits: Mapping[int, tuple[int, int]] = field(default_factory=dict)
    """Soft and hard by RLIMIT number."""
    cgroups: Sequence[Path] = ()
    """Directories of the control groups for the program."""
    oom_score_adjustment: int = 0

    def shell_lines(self) -> str:
        """Returns shell lines that set the program's control groups, OOM score and limit of open files.

        A program is less protected than the daemon when memory runs out, and may open fewer files. What the
        shell then executes as "$@" has the whole environment.
        """
        lines = [f"echo 0 >{shlex.quote(str(group / 'cgroup.procs'))}" for group in self.cgroups]
        # Fails without privileges if the program is to be better protected than the daemon.
        lines.append(f"{{ echo {self.oom_score_adjustment} >/proc/self/oom_score_adj; }} 2>/dev/null")
        if resource.RLIMIT_NOFILE not in self.resource_limits:
            soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            lines.append(f"ulimit -S -n {_cap_rlimit(soft, _SOFT_FILES_MAX)}")
            lines.append(f"ulimit -H -n {_cap_rlimit(hard, _HARD_FILES_MAX)}")
        if renamed := self._renamed():
            # The values are not put into the shell's arguments, which every user of the machine may read.
            assignments = " ".join(
                f'{shlex.quote(f"{name}=")}"${substitute}"' for name, substitute in renamed.items()
            )
            lines += [f'set -- env {assignments} "$@"', f"unset {' '.join(renamed.values())}"]
        return "".join(f"{line}\n" for line in lines)

    def start(self, script: str, words: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
        """Runs a shell's script in a session of its own. Blocking.

        {place} in it stands for `shell_lines`, "$0" for the program's directory, and "$@" for `words`.
        `options` are Popen's; without them it reads and writes nothing.
        """
        nothing = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        renamed = self._renamed()
        return subprocess.Popen(
            ["/bin/sh", "-c", script.format(place=self.shell_lines()), str(self.working_directory), *words],
            env={renamed.get(name, name): value for name, value in self.environment.items()},
            start_new_session=True,
            **{**nothing, **options},
        )

    def shell_words(self) -> list[str]:
        """Returns the command line, wrapped in a helper that sets the user and resource limits if needed."""
        words = list(self.command)
        if self.credentials is not None or self.resource_limits:
            limits = ",".join(f"{n}:{soft}:{hard}" for n, (soft, hard) in self.resource_limits.items())
            user = self.credentials
            identity = (
                (str(user.uid), str(user.gid), ",".join(map(str, user.groups))) if user else ("", "", "")
            )
            words = [sys.executable, "-I", "-S", "-c", _DROP_ROOT, *identity, limits, *words]
        return words

    def _renamed(self) -> dict[str, str]:
        """Substitutes for names of variables that a POSIX shell does not support, and would drop."""
        lost = [name for name in self.environment if not _SHELL_NAME.fullmatch(name)]
        return {name: f"SWARMLET_VARIABLE_{number}" for number, name in enumerate(lost)}


@dataclass(frozen=True)
class Redirection:
    """A program's standard streams, if they are not its log files."""

    shell_words: str = ">>stdout.log 2>>stderr.log"
    descriptors: Sequence[int] = ()
    """The descriptors that `shell_words` names, which the supervisor inherits."""
    terminal: str = ""
    """The path of a terminal, which is descriptor 3 for the words."""


class SupervisedProgram(ContainerState):
    """One program that runs or has ended. Made by `launch` or `adopt`; lives until the daemon ends."""

    def __init__(self, directory: Path, program: ProcessRecord | None, supervisor: ProcessRecord) -> None:
        super().__init__()
        self._program = program
        self._directory = directory
        self._supervisor = supervisor
        self._watch: asyncio.Task[None] | None = None
        self.has_vanished = False
        """Whether it was gone at its adoption, and had left no exit code: its supervisor was killed too."""

    @property
    def pid(self) -> int:
        """The pid of the program, not of its supervisor; 0 once it has ended."""
        return 0 if self.exit_code is not None or self.program is None else self.program.pid

    @property
    def program(self) -> ProcessRecord | None:
        """The program's process; None until the shell has written the file."""
        if self._program is None:
            self._program = _read_recorded(self._directory / "program")
        return self._program

    @property
    def is_alive(self) -> bool:
        """Whether the program runs, by the kernel: `ended` is set only after a slow scan of processes."""
        process_record = procfs.read_record(self._supervisor.pid) if super().is_alive else None
        return (
            process_record is not None and process_record == self._supervisor and process_record.state != "Z"
        )

    def watch(self, table: ProcessTable) -> None:
        """Starts a background task that waits for the program's end and records its exit code."""
        self._watch = asyncio.create_task(self._until_ended(table))

    def unwatch(self) -> None:
        if self._watch is not None:
            self._watch.cancel()

    def signal(self, signal_number: int) -> None:
        """Sends a signal to the program alone; does nothing once it has ended."""
        if self.exit_code is None and self.program is not None:
            procfs.send_signal(self.program, signal_number)

    async def stop(self, stop_signal: int, grace_seconds: float) -> None:
        """Sends `stop_signal`, and SIGKILL after the grace period; returns when the program has ended."""
        self.signal(stop_signal)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace_seconds):
                await self.ended.wait()
        await self.kill()

    async def kill(self) -> None:
        """Sends SIGKILL to the program and its whole session; returns when it has ended."""
        while not self.ended.is_set():
            self.signal(signal.SIGKILL)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_SUPERVISOR_TIMEOUT_SECONDS):
                    await self.ended.wait()
                return
            procfs.send_signal(self._supervisor, signal.SIGKILL)

    async def _until_ended(self, table: ProcessTable) -> None:
        while not self.ended.is_set():
            try:
                await self._wait_for_exit(table)
            except OSError:
                # The daemon may have too many files open just now.
                await asyncio.sleep(_RETRY_SECONDS)

    async def _wait_for_exit(self, table: ProcessTable) -> None:
        """Waits for the supervisor's end, kills the remaining processes, and records the exit code."""
        await procfs.has_ended(self._supervisor)
        reaped = _reap(self._supervisor.pid)
        exit_code = _read_exit_code(self._directory)
        if exit_code is None:
            # On a full disk it could not be written.
            exit_code = reaped
        for _ in range(_SWEEPS_MAX):
            remaining = self.members(await table.snapshot())
            if not remaining:
                break
            for record in remaining:
                procfs.send_signal(record, signal.SIGKILL)
            await asyncio.wait([asyncio.create_task(procfs.has_ended(r)) for r in remaining], timeout=1.0)
        self.end(KILLED_EXIT_CODE if exit_code is None else exit_code)

    def members(self, processes: list[ProcessRecord]) -> list[ProcessRecord]:
        """The processes in the sessions of the supervisor, even after its end, and of the program."""
        leaders = [self._supervisor] if self.program is None else [self._supervisor, self.program]
        living = {record.pid: record for record in processes}
        # The kernel reuses a pid only when no session has it as its id any more: the old one is empty.
        sessions = {leader.pid for leader in leaders if living.get(leader.pid, leader) == leader}
        return [record for record in processes if record.session in sessions or record == self.program]


async def launch(
    directory: Path, program: Program, executor: Executor, redirection: Redirection = Redirection()
) -> None:
    """Starts `program` with its files in `directory`, which exists; returns when it runs.

    Does nothing when another supervisor already has the directory. `adopt` then gives
    the program, or None when the shell could not begin. Raises OSError. Not to be cancelled.
    """
    # It becomes the controlling terminal only if the session's first process opens it.
    terminal = f"exec 3<>{shlex.quote(redirection.terminal)}\n" if redirection.terminal else ""
    script = _SCRIPT.format(terminal=terminal, redirections=redirection.shell_words, place="{place}")
    start = partial(
        program.start,
        script,
        program.shell_words(),
        cwd=directory,
        stdout=subprocess.PIPE,
        pass_fds=redirection.descriptors,
    )
    shell = await asyncio.get_running_loop().run_in_executor(executor, start)
    # It is meant to outlive us, and is reaped by pid when its end is seen: Popen shall not wait for it.
    shell.returncode = 0
    assert shell.stdout is not None
    with shell.stdout:
        await procfs.readable(shell.stdout.fileno())


def adopt(directory: Path, table: ProcessTable, *, same_boot: bool = True) -> SupervisedProgram | None:
    """The program that was once started in `directory`, running or not; None when none was."""
    supervisor = _read_recorded(directory / "supervisor")
    if supervisor is None:
        return None
    adopted = SupervisedProgram(directory, _read_recorded(directory / "program"), supervisor)
    if same_boot:
        adopted.has_vanished = not adopted.is_alive and not (directory / "exit").exists()
        adopted.watch(table)
    else:
        exit_code = _read_exit_code(directory)
        adopted.end(KILLED_EXIT_CODE if exit_code is None else exit_code)
    return adopted


async def run_briefly(
    program: Program, executor: Executor, timeout_seconds: float, output: bytearray | None = None
) -> int:
    """Runs a command without a supervisor and returns its exit code; killed (137) after the timeout.

    `output` gets the end of what it writes.
    """
    output_tail = bytearray() if output is None else output

    def spawn() -> subprocess.Popen[bytes]:
        user = program.credentials
        return program.start(
            '{place}exec "$@"',
            program.command,
            cwd=program.working_directory,
            user=user.uid if user else None,
            group=user.gid if user else None,
            extra_groups=user.groups if user else None,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )

    def read() -> None:
        """Reads the available output, and keeps its tail."""
        with contextlib.suppress(BlockingIOError):
            if not (chunk := os.read(pipe.fileno(), _PIPE_BYTES)):
                loop.remove_reader(pipe.fileno())
            output_tail[:] = (output_tail + chunk)[-_OUTPUT_BYTES_MAX:]

    loop = asyncio.get_running_loop()
    try:
        process = await loop.run_in_executor(executor, spawn)
    except OSError:
        return 127
    assert process.stdout is not None
    pipe = process.stdout
    os.set_blocking(pipe.fileno(), False)
    record = procfs.read_record(process.pid)
    loop.add_reader(pipe.fileno(), read)
    try:
        if record is not None:
            async with asyncio.timeout(timeout_seconds):
                await procfs.has_ended(record)
    except TimeoutError:
        return KILLED_EXIT_CODE
    finally:
        read()
        loop.remove_reader(pipe.fileno())
        pipe.close()
        # Also when cancelled; the child is not reaped yet, so the group is still its own.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        if record is not None:
            # A process that waits for a disk does not end at once, and `wait` would block the event loop.
            await procfs.has_ended(record)
        process.wait()
    return process.returncode


def _cap_rlimit(limit: int, maximum: int) -> int:
    return maximum if limit == resource.RLIM_INFINITY else min(limit, maximum)


def _reap(pid: int) -> int | None:
    """Reaps the process. Returns its exit code; None if it was killed, or is not a child of this daemon."""
    try:
        reaped, status = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return None  # adopted: init reaps it
    return os.WEXITSTATUS(status) if reaped and os.WIFEXITED(status) else None


def _read_recorded(path: Path) -> ProcessRecord | None:
    """Parses a saved line of /proc/PID/stat; None if the file is missing or incomplete."""
    try:
        return procfs.parse_stat(path.read_text(errors="replace"))
    except FileNotFoundError:
        return None


def _read_exit_code(directory: Path) -> int | None:
    try:
        text = (directory / "exit").read_text().strip()
    except FileNotFoundError:
        return None
    return int(text) if text.isdecimal() else None
