"""Runs restic as a one-off task, with the swarm's repository. On the leader, for backups and restores."""

import asyncio
import json
import re
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, suppress
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.taskstate import BACKUP_SERVICE
from swarmlet.backups.restic import layout
from swarmlet.backups.restic.credentials import DIRECTORY, ENTRYPOINT, setup_line
from swarmlet.backups.state import credentials_of, repository_of
from swarmlet.control.operations.runs import Runs
from swarmlet.store.tables import Tables

INCOMPLETE, NO_REPOSITORY, LOCKED, WRONG_PASSWORD = 3, 10, 11, 12
"""restic's exit codes."""
RETRYING_SECONDS_MAX = 30.0
"""restic itself repeats a failing request for 15 minutes."""
OUTPUT_BYTES_MAX = 32 << 20
STOP_GRACE_PERIOD_NS = 20 * 10**9
"""For restic to remove its lock."""
_LINES_KEPT = 3
_LINE_LENGTH_MAX = 400
_RETRY = re.compile(r".* returned error, retrying after \S+ (.*)")
# restic 0.18 may hang after this line, for example in a large backup to a full repository.
_NOT_SAVED = re.compile(r"Save\(<(?!lock/)\S+\) failed: (.*)")
_VANISHED = re.compile(rb': no such file or directory(\\n)?"},"during":')


class ResticError(FailedPrecondition):
    def __init__(self, message: str, exit_code: int = 1) -> None:
        super().__init__(message)
        self.exit_code = exit_code
        self.output = b""


class Restic:
    """Runs restic against the swarm's repository.

    All methods raise ResticError if restic fails, and FailedPrecondition if it cannot run.
    """

    def __init__(
        self, view: Tables, runs: Runs, *, own_id: Callable[[], str], now: Callable[[], datetime]
    ) -> None:
        self._own_id = own_id
        self._view = view
        self._runs = runs
        self._now = now

    async def snapshots(self, *filters: str) -> list[pb.BackupSnapshot]:
        """The snapshots that swarms have made, oldest first. `filters` are options of restic."""
        output = await self.run(["snapshots", "--json", "--no-lock", *filters])
        parsed_snapshots = await asyncio.to_thread(lambda: list(map(layout.snapshot_of, json.loads(output))))
        return sorted(filter(None, parsed_snapshots), key=lambda snapshot: snapshot.time.ToNanoseconds())

    async def run(
        self,
        args: Sequence[str],
        *,
        node_id: str = "",
        mounts: Sequence[pb.Mount] = (),
        inputs: AsyncIterator[pb.ExecInput] | None = None,
    ) -> bytes:
        """Runs restic as `stream` does, and returns its whole output."""
        output = bytearray()
        try:
            async with aclosing(self.stream(args, node_id=node_id, mounts=mounts, inputs=inputs)) as chunks:
                async for chunk in chunks:
                    output += chunk
                    if len(output) > OUTPUT_BYTES_MAX:
                        raise ResticError(f"restic {args[0]} printed more than {OUTPUT_BYTES_MAX >> 20} MiB")
        except ResticError as error:
            error.output = bytes(output)
            raise
        return bytes(output)

    async def stream(
        self,
        args: Sequence[str],
        *,
        node_id: str = "",
        mounts: Sequence[pb.Mount] = (),
        inputs: AsyncIterator[pb.ExecInput] | None = None,
    ) -> AsyncGenerator[bytes]:
        """Yields restic's standard output. Closing the generator stops it. Any node will do by default."""
        config = repository_of(self._view)
        setup = setup_line(config.repository, credentials_of(self._view, config))

        async def all_inputs() -> AsyncIterator[pb.ExecInput]:
            yield pb.ExecInput(stdin=setup)
            if inputs is not None:
                async for message in inputs:
                    yield message

        def make_task(view: Tables, task_id: str) -> pb.Task:
            task = _restic_task(config, args, mounts)
            task.id, task.node_id = task_id, node_id or _choose_node(view, self._own_id())
            task.status.timestamp.FromDatetime(self._now())
            return task

        errors = _ErrorOutput(config)
        exit_code = None
        async with aclosing(self._runs.run_task(make_task, all_inputs(), pb.ExecSpec(stdin=True))) as outputs:
            async for output in outputs:
                if output.stdout:
                    yield output.stdout
                elif output.stderr:
                    errors.add(output.stderr)
                elif output.HasField("exit_code"):
                    exit_code = output.exit_code
        if exit_code != 0 and not (exit_code == INCOMPLETE and errors.has_only_vanished_files):
            raise errors.error(exit_code or 1)


class _ErrorOutput:
    """The last lines of restic's standard error."""

    def __init__(self, config: pb.BackupConfig) -> None:
        self._config = config
        self._lines: deque[str] = deque(maxlen=_LINES_KEPT)
        self._rest = b""
        self._retrying_since: float | None = None
        self._file_errors: set[bool] = set()
        """For each kind of error about a file that has occurred, whether that file no longer exists."""

    @property
    def has_only_vanished_files(self) -> bool:
        """Whether there were file errors, and all of them concern files that no longer exist."""
        return self._file_errors == {True}

    def add(self, data: bytes) -> None:
        """Collects restic's error lines. Raises ResticError once the repository has failed for too long."""
        *lines, rest = (self._rest + data).split(b"\n")
        self._rest = rest[: 16 * _LINE_LENGTH_MAX]
        now = asyncio.get_running_loop().time()
        file_errors = [line for line in lines if line.startswith(b'{"message_type":"error"')]
        vanished = {line for line in file_errors if _VANISHED.search(line)}
        self._file_errors.update(line in vanished for line in file_errors)
        for line in filter(None, (_text_of(raw) for raw in lines if raw not in vanished)):
            if refusal := _NOT_SAVED.match(line):
                raise ResticError(
                    f"the repository {self._config.repository} takes no more data: {refusal[1]}"
                )
            if "operation successful after" in line:
                self._retrying_since = None
            elif retry := _RETRY.match(line):
                if self._retrying_since is None:
                    self._retrying_since = now
                elif now - self._retrying_since > RETRYING_SECONDS_MAX:
                    reason = retry[1] + self._certificate_advice(retry[1])
                    raise ResticError(f"the repository {self._config.repository} keeps failing: {reason}")
            elif line not in self._lines:
                self._lines.append(line)

    def _certificate_advice(self, reason: str) -> str:
        """Returns a hint to append if the reason is an unknown CA, else an empty string."""
        if "certificate signed by unknown authority" not in reason:
            return ""
        return f". Add the certificate of the server's CA to the secret {self._config.secret}"

    def error(self, exit_code: int) -> ResticError:
        """Returns the error that explains restic's exit code to the user."""
        repository, stderr = self._config.repository, "; ".join(self._lines) or _text_of(self._rest)
        message = {
            INCOMPLETE: f"restic could not read everything: {stderr}",
            NO_REPOSITORY: f'there is no repository at {repository} yet: "swarmlet backup now" creates it',
            LOCKED: f"the repository {repository} is locked by another run of restic; "
            "the lock of one that was killed expires after 30 minutes",
            WRONG_PASSWORD: f"RESTIC_PASSWORD in the secret {self._config.secret} is not the password of "
            f'{repository}: correct it with "swarmlet secret update"',
        }.get(exit_code, f"restic exited with status {exit_code}: {stderr or 'it gave no reason'}")
        return ResticError(message, exit_code)


def _text_of(line: bytes) -> str:
    """Returns a line of restic's output, or its message if it is JSON, as one short printable line."""
    text = line.decode(errors="replace")
    with suppress(ValueError, KeyError, TypeError, AttributeError):
        parsed = json.loads(text)
        text = str(parsed.get("message") or parsed["error"]["message"])
    text = re.sub(r"^(Fatal|subprocess \w+): ", "", " ".join(text.split()))
    return "".join(filter(str.isprintable, text[:_LINE_LENGTH_MAX]))


def _restic_task(config: pb.BackupConfig, args: Sequence[str], mounts: Sequence[pb.Mount]) -> pb.Task:
    container = pb.ContainerSpec(
        image=config.image or layout.DEFAULT_IMAGE,
        command=ENTRYPOINT,
        args=args,
        open_stdin=True,
        mounts=[*mounts, pb.Mount(type=pb.MOUNT_TYPE_TMPFS, target=DIRECTORY)],
        privileges=pb.Privileges(no_new_privileges=True),
        stop_grace_period_ns=STOP_GRACE_PERIOD_NS,
    )
    return pb.Task(
        one_off=pb.ONE_OFF_RUN,
        name=f"{BACKUP_SERVICE}.run",
        service_id=BACKUP_SERVICE,
        service_name=BACKUP_SERVICE,
        spec=pb.TaskSpec(
            container_spec=container,
            restart_policy=pb.RestartPolicy(condition=pb.RESTART_CONDITION_NONE),
            # The output may be a whole database.
            log_driver=pb.Driver(name="none"),
        ),
        desired_state=pb.TASK_STATE_COMPLETE,
        # It needs nothing from the allocator.
        status=pb.TaskStatus(state=pb.TASK_STATE_PENDING, message="created"),
    )


def _choose_node(view: Tables, own_id: str) -> str:
    """Returns the id of a Ready node with a Docker Engine. Prefers managers, as it gets the credentials."""
    nodes = [
        node
        for node in view.nodes
        if node.status.state == pb.NODE_STATE_READY and node.description.engine.runtime == "docker"
    ]
    if not nodes:
        raise FailedPrecondition("restic runs in a container, and no node with a Docker Engine is ready")
    # The leader is certainly up; an earlier one may still count as ready.
    return min(nodes, key=lambda node: (node.id != own_id, not node.HasField("manager_status"), node.id)).id
