"""The interface that every runtime implements.

A `Runtime` belongs to one node and makes a `TaskController` per task. The agent's
task machine calls the controller's methods one at a time, in this order:

    prepare -> start -> wait                      the task runs and ends by itself
    ... -> shutdown (-> terminate)                it is told to end
    ... -> shutdown -> reset -> start -> wait     it is restarted in place
    ... -> release -> remove                      it has ended, and is forgotten some time later

`shutdown`, `terminate` and `remove` may come at any moment after creation, also
while another call is being awaited (which then ends or is cancelled). Every method
is idempotent: after a restart of the daemon, the same call is made again for a task
that may have started or ended long ago. The method must detect that and adopt the task.

Coroutines, on the daemon's event loop; nothing may block it.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Protocol

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.tasktemplates import context_for
from swarmlet.util.gotemplate.template import Fields


class TaskRejected(Exception):
    """The node can never run this task (no such image, a missing mount): the task becomes REJECTED."""


@contextmanager
def rejected_if_invalid() -> Iterator[None]:
    """Turns errors of an invalid spec into TaskRejected: such a spec fails on every node."""
    try:
        yield
    except InvalidArgument as error:
        raise TaskRejected(error.message) from None


class TaskFailed(Exception):
    """The task ended with an error, or could not be started this time: it becomes FAILED."""

    def __init__(self, message: str, exit_code: int | None = None) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class TaskInterrupted(TaskFailed):
    """The engine or the host stopped. The task has not completed, but its service is not at fault."""


@dataclass(frozen=True)
class TaskResources:
    """What a task needs besides its spec, such as the data of its secrets and configs."""

    secrets: Mapping[str, pb.Secret] = field(default_factory=dict)
    configs: Mapping[str, pb.Config] = field(default_factory=dict)
    node_hostname: str = ""
    node_platform: pb.Platform = field(default_factory=pb.Platform)
    start_permit: Callable[[], AbstractAsyncContextManager[None]] = nullcontext
    """To be held while an engine creates or starts something for the task: see `agent.start_queue`."""
    save_task: Callable[[], None] = lambda: None
    """Saves the task for the next daemon, after its controller has set `stop_signalled_at`."""

    def template_context(self, task: pb.Task, address: str | None = None) -> Fields:
        """The values for the templates of `task` on this node."""
        return context_for(task, self.node_hostname, self.node_platform, address)


@dataclass(frozen=True)
class LogRecord:
    timestamp: datetime
    stream: pb.LogStream.ValueType
    data: bytes
    """One line without its newline."""
    details: Mapping[str, str] = field(default_factory=dict)
    """Attributes that the logging driver was told to add, if requested."""
    has_carriage_return: bool = False
    """Whether a carriage return followed `data`, as on a terminal."""


@dataclass(frozen=True)
class Usage:
    """One task's resource usage. Times and transferred bytes are counted from its start."""

    cpu_seconds: float
    memory_bytes: int
    memory_limit_bytes: int
    pids: int
    received_bytes: int = 0
    sent_bytes: int = 0
    read_bytes: int = 0
    written_bytes: int = 0


class Execution(Protocol):
    """A command inside a task, while a user is connected to it. `close` ends the command; always call it.

    One coroutine may read while another writes.
    """

    has_terminal: bool

    async def read(self) -> tuple[pb.LogStream.ValueType, bytes] | None:
        """The next output, always stdout if there is a terminal; None when the command has ended."""

    async def write(self, data: bytes) -> None:
        """Writes to the command's stdin, waiting while it does not read. Input after its end is dropped."""

    async def end_input(self) -> None:
        """Closes the command's stdin."""

    async def resize(self, size: pb.TerminalSize) -> None: ...

    async def exit_code(self) -> int:
        """Returns the exit code. Call it only after `read` has returned None."""

    async def close(self) -> None: ...


class TaskController(Protocol):
    """Prepares, starts, stops and removes one task, which may or may not exist on the node yet."""

    async def prepare(self) -> None:
        """Prepares everything that the start needs: image, volumes, the container itself.

        Raises TaskRejected or TaskFailed. Progress worth showing ("pulling image") goes to the
        `progress` callback given at creation. An empty message says that `container_status` has changed.
        """

    async def start(self) -> None:
        """Starts the task and returns when it runs and, if it has a health check, is healthy.

        Returns at once for a task that already runs. Raises TaskFailed when it
        ends or turns unhealthy before that, and TaskRejected if one of its volumes is superseded.
        """

    async def confirm_health(self, listens: asyncio.Event) -> None:
        """Waits for a second health check of a started task that has passed only an early one.

        That check runs once `listens` is set, or when Docker would run its first: see `runtime.early_checks`.
        Raises TaskFailed like `start`.
        """

    async def wait(self) -> None:
        """Returns when the task has ended with exit code 0; raises TaskFailed otherwise."""

    async def until_unhealthy(self) -> str:
        """Waits until the running task fails its health check, and returns the error. The task keeps running.

        May be called beside `wait`. Raises TaskFailed.
        """

    async def until_recovered(self) -> None:
        """Waits until an unhealthy task passes its health check again. Raises TaskFailed."""

    async def shutdown(self) -> None:
        """Sends the stop signal, waits for the stop grace period, kills; returns when it has ended.

        Call it again after TaskFailed. A later call, also by the next daemon, continues the same stop.
        """

    async def terminate(self) -> None:
        """Kills the task at once; returns when no part of it runs or will run. Also allowed after its end."""

    async def reset(self) -> None:
        """Makes an ended task ready for another `start`, with a fresh root file system.

        It keeps its image, addresses, volumes, secrets and configs. Raises TaskFailed or TaskRejected.
        """

    async def release(self) -> None:
        """Removes what only a running task may have: its secrets and configs, on the node and in memory."""

    async def remove(self) -> None:
        """Removes every trace from the node, ending the task first if need be."""

    async def is_alive(self) -> bool:
        """Queries the runtime, and returns False if the task has ended. Raises TaskFailed.

        May be called beside any other method. A task that has not started yet is alive.
        """

    async def disk_fault(self) -> str:
        """Checks the disk that the task needs, within seconds. Returns a `Disk.fault`, or an empty text."""

    def wait_reason(self) -> str:
        """Returns what the pending call is waiting for, as text for users; empty if nothing."""

    def container_status(self) -> pb.ContainerStatus | None:
        """Returns the container's id, pid and, once ended, exit code; None before it exists."""

    def endpoint_addresses(self) -> Sequence[pb.EndpointAddress]:
        """The address on this host for each target port of the running task."""

    def network_namespace(self) -> Path | None:
        """The file of the task's own network namespace, gone with its process; None if it has none."""

    def port_status(self) -> pb.PortStatus | None:
        """The host-mode ports as they were actually published."""

    def logs(self, options: pb.LogOptions) -> AsyncIterator[LogRecord]:
        """Yields past lines and, with follow, new ones until the task has ended."""

    async def execute(self, spec: pb.ExecSpec) -> Execution:
        """Runs a command inside the running task, or connects to its own program.

        Raises TaskFailed; it has an exit code if the command cannot be run.
        """

    async def connect(self, spec: pb.ExecSpec) -> Execution:
        """Connects to the task's own program between `prepare` and `start`. Raises TaskFailed.

        Read and write only after the start. The program does not end with the connection.
        """

    async def execute_detached(self, spec: pb.ExecSpec) -> None:
        """Starts a command without a connection to a user; it ends with the task. Raises like `execute`."""

    async def usage(self) -> Usage | None:
        """The present resource usage; None when the task does not run."""


class Runtime(Protocol):
    name: str
    """"docker" or "process"."""

    async def describe(self) -> pb.NodeDescription:
        """The present hostname, platform, resources and engine of this node."""

    async def ping(self) -> None:
        """Waits until the runtime responds. Raises SwarmletError if it is not running."""

    def controller(
        self, task: pb.Task, resources: TaskResources, progress: Callable[[str], None]
    ) -> TaskController: ...

    async def leftovers(self) -> Sequence[str]:
        """Ids of the tasks that have left anything on this node: processes, containers, directories.

        Only of this runtime's owner (node or state directory): several daemons may share an engine.
        """

    async def remove_leftover(self, task_id: str) -> None:
        """Stops and removes what is left of a task that `leftovers` returned."""

    async def disk_usage(self) -> Sequence[pb.DiskUsageKind]:
        """Every item that this node stores for tasks, used or not. Raises SwarmletError."""

    async def disk_space(self) -> pb.Disk | None:
        """The present state of the engine's disk; None without one. Raises SwarmletError."""

    def watch_paths(self, paths: Sequence[str]) -> None:
        """Sets the paths of the host of which `describe` says whether they have files."""

    def volume_call(
        self, call: pb.VolumeCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.VolumeAnswer]:
        """Inspects, exports, imports, marks or removes a local volume. Raises SwarmletError."""

    def image_call(
        self, call: pb.ImageCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.ImageAnswer]:
        """Inspects, exports, loads or removes a pushed image. Raises SwarmletError."""

    async def prune(self, options: pb.PruneOptions) -> pb.NodePruned:
        """Removes items that no task uses. Raises SwarmletError."""

    async def close(self) -> None:
        """Releases threads and connections; tasks keep running."""
