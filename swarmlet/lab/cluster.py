"""The lab as a whole: creates it, makes nodes fail, and removes it without a trace.

A `Lab` holds no state beside its layout: processes, cuts and the cluster's own view are looked up
each time, so any number of commands can work on one lab.
"""

import asyncio
import contextlib
import fcntl
import functools
import shutil
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    SwarmletError,
    Unavailable,
)
from swarmlet.lab import (
    backends,
    containers,
    example,
    hostroot,
    images,
    partitions,
    pidfiles,
    processes,
    rootfs,
)
from swarmlet.lab import layout as layouts
from swarmlet.lab.backends import SeparateHosts, SharedMachine
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.layout import Layout, NodeLayout
from swarmlet.lab.view import AlreadyRunning, ClusterView
from swarmlet.runtime import tmpfs_owner
from swarmlet.runtime.engine_address import engine_url, socket_path
from swarmlet.runtime.task_files import TaskFiles
from swarmlet.transport.addresses import is_ip_address
from swarmlet.util.directory_lock import locked
from swarmlet.util.files import make_directory
from swarmlet.util.task_set import cancel

_MACHINE_INTERFACES = Path("/sys/class/net")


STOP_TIMEOUT_SECONDS = 120.0
_TASK_STOP_SECONDS = 10.0
_TASK_MARKER = b"SWARMLET_TASK_ID="
UP_TIMEOUT_SECONDS = 60.0
"""For each step in making a lab: all nodes start at once, and may have to compile their code first."""


class Lab(ClusterView):
    def __init__(self, layout: Layout) -> None:
        super().__init__(layout)
        self.backend = SeparateHosts(layout) if layout.hosts else SharedMachine(layout)

    @classmethod
    def load(cls, directory: Path) -> Lab:
        """The lab in `directory`; raises NotFound when there is none."""
        return cls(layouts.load(directory))

    def pids(self, name: str) -> frozenset[int]:
        """Every live process of the node: its daemon, its tasks, and its engine if it has one of its own."""
        return self.backend.pids(self.layout.node(name))

    def daemon_pids(self, name: str) -> frozenset[int]:
        """Returns the pids of the node's daemon. Blocking."""
        return self._daemons()[self.layout.node(name).name]

    def _daemons(self) -> dict[str, frozenset[int]]:
        """Returns each node's daemon pids, from one scan for command lines that name the node's socket."""
        running = [(pid, words) for pid, words in processes.each_with("cmdline") if b"daemon" in words]
        return {
            node.name: frozenset(pid for pid, words in running if str(node.socket).encode() in words)
            for node in self.layout.nodes
        }

    def cut_nodes(self) -> frozenset[str]:
        return self.backend.cut_nodes()

    async def start(self, name: str, *, address: str = "") -> None:
        """Starts a node that is not running, at another `address` if given; returns when its daemon answers.

        Raises FailedPrecondition when the node runs already, or when it exits, with the last lines of
        its log.
        """
        node = self.layout.node(name)
        if await asyncio.to_thread(lambda: self.backend.is_fully_running(node, self.daemon_pids(name))):
            raise AlreadyRunning(f"{name} is running already")
        if address:
            if not is_ip_address(address):
                raise InvalidArgument(f"{address} is not an IP address")
            for other in self.layout.nodes:
                if other is not node and other.address == address:
                    raise InvalidArgument(f"{address} is the address of {other.name}; choose another")
            node.address = address
            self.layout.save()
        await asyncio.to_thread(self.backend.prepare)
        await self._await_socket(node, await self._spawn(node))

    async def kill(self, name: str) -> None:
        """Simulates a power loss: the daemon and all tasks of the node die at once."""
        await asyncio.to_thread(self.backend.kill, self.layout.node(name))

    async def stop_daemon(self, name: str) -> None:
        """Stops the node's daemon as a service manager does; its tasks continue. `start` starts it again."""
        await self._signal_and_wait(await self._running_daemon(name), signal.SIGTERM)

    async def shut_down(self, name: str) -> None:
        """Shuts the node down gracefully: its tasks move away, its engine stops, and it is powered off."""
        await self._signal_and_wait(await self._running_daemon(name), signal.SIGUSR1)
        await self.halt(name)

    async def halt(self, name: str) -> None:
        """Stops the tasks and engine gracefully, then powers the node off. Its daemon must have stopped."""
        await asyncio.to_thread(self.backend.stop_containers, self.layout.node(name))
        await self._signal_and_wait(await asyncio.to_thread(self._engine_pids, name), signal.SIGTERM)
        if self.layout.runtime == "process":
            pids = await asyncio.to_thread(self._task_pids, name)
            # Frozen meanwhile, or a program could exit with its child before it gets its own signal.
            processes.send(pids, signal.SIGSTOP)
            processes.send(pids, signal.SIGTERM)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_TASK_STOP_SECONDS):
                    await self._signal_and_wait(pids, signal.SIGCONT)
        await self.kill(name)

    async def _running_daemon(self, name: str) -> frozenset[int]:
        """Returns the pids of the node's daemon. Raises FailedPrecondition if it is stopped or paused."""
        if self.layout.node(name).name not in await asyncio.to_thread(self._live):
            raise FailedPrecondition(f"the daemon of {name} is not running, or is paused")
        return await asyncio.to_thread(self.daemon_pids, name)

    def _engine_pids(self, name: str) -> frozenset[int]:
        commands = processes.each_with("cmdline")
        engines = {pid for pid, words in commands if words and words[0].endswith(b"dockerd")}
        return self.pids(name) & engines if self.layout.hosts else frozenset()

    def _task_pids(self, name: str) -> frozenset[int]:
        environments = processes.each_with("environ")
        tasks = {pid for pid, words in environments if any(word.startswith(_TASK_MARKER) for word in words)}
        return self.pids(name) & tasks

    async def _signal_and_wait(self, pids: frozenset[int], number: signal.Signals) -> None:
        """Signals the processes, and waits until they exit. Raises Unavailable after a timeout."""
        processes.send(pids, number)
        try:
            async with asyncio.timeout(STOP_TIMEOUT_SECONDS):
                await asyncio.gather(*map(processes.gone, pids))
        except TimeoutError:
            raise Unavailable(
                f"process {min(pids)} has not stopped after {STOP_TIMEOUT_SECONDS:.0f} s"
            ) from None

    async def pause(self, name: str) -> None:
        """Freezes every process of the node. Raises FailedPrecondition when it has none."""
        node = self.layout.node(name)
        if not await asyncio.to_thread(self.pids, name):
            raise FailedPrecondition(f"{name} is not running")
        await asyncio.to_thread(self.backend.pause, node)

    async def resume(self, name: str) -> None:
        node = self.layout.node(name)
        if not await asyncio.to_thread(self.pids, name):
            raise FailedPrecondition(f"{name} is not running; `swarmlet lab start {name}` starts it")
        await asyncio.to_thread(self.backend.resume, node)

    async def cut(self, name: str) -> None:
        """Drops all packets to and from the node. Needs root."""
        node = self.layout.node(name)
        await asyncio.to_thread(lambda: self.backend.cut(node, self.daemon_pids(name)))

    async def heal(self, name: str) -> None:
        """Ends the node's network partition."""
        await asyncio.to_thread(self.backend.heal, self.layout.node(name))

    def command_on(self, name: str, command: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """The command line, and the variables to add to the environment, that run `command` on the node."""
        node = self.layout.node(name)
        environment = {"SWARMLET_HOST": node.host}
        if self.layout.hosts:
            if self.layout.runtime == "docker":
                environment["DOCKER_HOST"] = self.backend.engine_url(node)
            environment[layouts.NODE_VARIABLE] = str(node.directory)
            environment[layouts.LAB_VARIABLE] = str(self.layout.directory)
        return self.backend.enter(node, command), environment

    def log_command(self, name: str, *, follow: bool, tail: int | None) -> list[str]:
        """The command line that prints the log of the node's daemon. Raises FailedPrecondition."""
        path = self.layout.node(name).log
        if not path.exists():
            raise FailedPrecondition(f"{name} was never started")
        return ["tail", "-n", "+1" if tail is None else str(tail), *(["-F"] if follow else []), str(path)]

    def load_image(self, file: Path, name: str) -> None:
        """Loads an image into every host's engine, and later into those that start later; blocking.

        Raises FailedPrecondition when the nodes are not hosts, InvalidArgument or Unavailable.
        """
        if not isinstance(self.backend, SeparateHosts):
            raise FailedPrecondition(
                "the lab's nodes share an engine: `docker load` or `docker import` it there"
            )
        if self.layout.runtime != "docker":
            raise FailedPrecondition("the lab's hosts have no engine: their tasks are programs, not images")
        images.keep(file, name, self.layout.directory / images.DIRECTORY)
        self.backend.load_images()

    async def form_swarm(self) -> None:
        """Starts every node and joins them to one swarm; returns when all are Ready.

        Raises the first error, with the end of that node's log.
        """
        nodes = self.layout.nodes
        await asyncio.to_thread(self.backend.prepare)
        async with asyncio.TaskGroup() as spawning:
            spawns = {node.name: spawning.create_task(self._spawn(node)) for node in nodes}
        started = {name: spawn.result() for name, spawn in spawns.items()}
        first, *others = nodes
        await self._await_socket(first, started[first.name])
        async with NodeClient(first.socket) as client:
            request = pb.SwarmInitRequest(advertise_addr=first.cluster_address)
            swarm = await self._with_log(
                first, result_or_raise(client.local.Init(request, timeout=UP_TIMEOUT_SECONDS))
            )
        first.node_id = swarm.node_id
        self.layout.save()
        async with asyncio.TaskGroup() as joins:
            for node in others:
                token = swarm.manager_join_token if node.role == "manager" else swarm.worker_join_token
                joins.create_task(self._join(node, started[node.name], token, swarm.join_address))
        await self.wait_ready((node.name for node in nodes), timeout=UP_TIMEOUT_SECONDS)

    async def _spawn(self, node: NodeLayout) -> subprocess.Popen[bytes] | None:
        node.directory.mkdir(mode=0o700, exist_ok=True)
        environment = layouts.marked_environment(self.layout.directory, node.directory)
        # No public authority can reach a lab.
        environment["SWARMLET_ACME_DIRECTORY"] = "none"
        command = daemon_command(
            node, self.layout.runtime, self.backend.engine_url(node), root=self.layout.root
        )
        return await asyncio.to_thread(self.backend.spawn, node, command, environment)

    async def _await_socket(self, node: NodeLayout, process: subprocess.Popen[bytes] | None) -> None:
        """Waits until the node's daemon responds. Raises FailedPrecondition if `process` exits first."""
        async with NodeClient(node.socket) as client:
            response = asyncio.ensure_future(client.info(timeout=UP_TIMEOUT_SECONDS, wait=True))
            end = asyncio.ensure_future(processes.ended(process) if process else asyncio.Event().wait())
            try:
                await asyncio.wait({response, end}, return_when=asyncio.FIRST_COMPLETED)
                if end.done() and not response.done():
                    raise FailedPrecondition(
                        f"the daemon of {node.name} ended with status {end.result()}"
                        f"{processes.log_end(node.log)}"
                    )
                await self._with_log(node, response)
            finally:
                await cancel(response, end)

    async def _join(
        self, node: NodeLayout, process: subprocess.Popen[bytes] | None, token: str, address: str
    ) -> None:
        await self._await_socket(node, process)
        async with NodeClient(node.socket) as client:
            request = pb.SwarmJoinRequest(
                token=token, remote_address=address, advertise_addr=node.cluster_address
            )
            call = result_or_raise(client.local.Join(request, timeout=UP_TIMEOUT_SECONDS))
            node.node_id = (await self._with_log(node, call)).node_id
        self.layout.save()

    async def _with_log[T](self, node: NodeLayout, call: Awaitable[T]) -> T:
        """Awaits the call, and adds the node's name and the end of its log to any error."""
        try:
            return await call
        except SwarmletError as error:
            raise type(error)(f"{node.name}: {error.message}{processes.log_end(node.log)}") from error


async def up(
    directory: Path,
    *,
    managers: int,
    workers: int,
    runtime: str,
    hosts: bool = False,
    root: Path | None = None,
    say: Callable[[str], None] | None = None,
) -> Lab:
    """Creates a lab and returns when it is ready; on failure removes everything and raises the reason.

    `root` is the root file system of `hosts`, if not the machine's. `say` is that of `chosen_runtime`.
    Raises FailedPrecondition when `directory` has a lab or other files.
    """
    directory = directory.absolute()
    require_empty(directory)
    root = root and root.absolute()
    chosen = backends.runtime_of_hosts(runtime, root) if hosts else chosen_runtime(runtime, say)
    plan = functools.partial(
        layouts.plan, directory, managers=managers, workers=workers, runtime=chosen, hosts=hosts, root=root
    )
    layout = plan()
    if chosen == "docker" and not hosts:
        layout.engine_url = engine_url()
    if root is not None:
        await asyncio.to_thread(rootfs.prepare)
    with contextlib.ExitStack() as stack:
        if hosts:
            # Until the switch has made its route, another lab could choose the same network.
            with locked(_MACHINE_INTERFACES):
                layout = plan()
                stack.enter_context(creating(layout))
                SeparateHosts(layout).prepare()
        else:
            stack.enter_context(creating(layout))
        lab = Lab(layout)
        await lab.form_swarm()
    return lab


def require_empty(directory: Path) -> None:
    """Raises FailedPrecondition when `directory` has a lab or other files."""
    has_processes, layout = bool(pidfiles.find_all(directory)), _known_layout(directory)
    if layout is not None and layout.is_complete and not has_processes:
        raise FailedPrecondition(
            f"there is a lab in {directory} already, which is stopped; `swarmlet lab start` starts it with "
            "its services and data, `swarmlet lab down` removes it, --dir chooses another place"
        )
    if has_processes or layouts.exists(directory):
        raise FailedPrecondition(
            f"there is a lab in {directory} already; `swarmlet lab down` ends it, --dir chooses another place"
        )
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise FailedPrecondition(
            f"{directory} is not empty and holds no lab; choose an empty directory with --dir"
        )


@contextlib.contextmanager
def creating(layout: Layout) -> Iterator[None]:
    """Stores the layout and locks the lab. If the block fails, removes the lab and raises the reason."""
    try:
        make_directory(layout.directory, 0o700)
        with exclusive(layout.directory):
            layout.save()
            try:
                yield
            except BaseException as error:
                clear(layout.directory)
                raise _first_error(error) from error
    except OSError as error:
        raise FailedPrecondition(f"cannot make a lab in {layout.directory}: {error}") from error


def down(directory: Path) -> None:
    """Ends the lab in `directory` and removes every trace of it; blocking.

    Also works for a lab that was killed while it was made or ended, or has lost its files. Raises
    NotFound when there is no trace of a lab.
    """
    layout = _known_layout(directory)
    directory = (layout.directory if layout else directory).absolute()
    has_files = layouts.exists(directory)
    if not has_files and not traces(directory):
        raise NotFound(f"no lab in {directory}; `swarmlet lab up` makes one")
    with exclusive(directory) if has_files else contextlib.nullcontext():
        _remove_containers(directory)
        clear(directory)


def traces(directory: Path) -> list[str]:
    """All traces of a lab in `directory`, even without its files; to check that nothing is left."""
    lab_id = layouts.lab_id(directory)
    remains = [f"process {pid}" for pid in sorted(pidfiles.find_all(directory))]
    remains += [str(group) for group in processes.groups(partitions.group_prefix(lab_id))]
    remains += backends.traces_of_hosts(directory)
    remains += [f"packet filter table {partitions.table(lab_id)}"] if partitions.cut_nodes(lab_id) else []
    return remains + ([str(path) for path in layouts.owned_entries(directory)] if directory.is_dir() else [])


def _known_layout(directory: Path) -> Layout | None:
    """Loads the layout; None if it cannot be read.

    The nodes' ids, which name what they own elsewhere, are then unknown.
    """
    try:
        return layouts.load(directory)
    except NotFound, FailedPrecondition:
        return None


def _remove_containers(directory: Path) -> None:
    layout = _known_layout(directory)
    if layout is None or layout.runtime != "docker" or layout.hosts or layout.vms:
        return
    # Daemons first: they would replace the containers.
    processes.kill_all(lambda: processes.marked(layouts.lab_marker(directory)))
    for node_id in sorted(
        {node.node_id for node in layout.nodes} | {node.present_id() for node in layout.nodes}
    ):
        if node_id:
            containers.remove(layout.engine_url, node_id)
    containers.remove_image(layout.engine_url, example.IMAGE)


def end_processes(directory: Path) -> None:
    """Kills all processes of the lab, and removes the link to its hosts."""
    groups = processes.groups(partitions.group_prefix(layouts.lab_id(directory)))
    backends.clear_hosts(directory)
    processes.kill_all(lambda: pidfiles.find_all(directory).union(*map(processes.members, groups)))


def clear(directory: Path) -> None:
    """Kills and removes everything that pid files, markers and names identify as the lab's."""
    lab_id = layouts.lab_id(directory)
    layout = _known_layout(directory)
    running = () if layout else processes.values_of(layouts.NODE_VARIABLE, layouts.lab_marker(directory))
    end_processes(directory)
    has_local_tasks = layout is None or not layout.vms
    for node in layout.nodes if layout is not None and has_local_tasks else ():
        TaskFiles(node.node_id).remove_all()
    partitions.heal_all(lab_id)
    processes.remove_groups(partitions.group_prefix(lab_id))
    if not directory.is_dir():
        return
    for path in layouts.owned_entries(directory, [Path(node) for node in running]):
        if path.is_dir() and not path.is_symlink():
            # By directory: the node's id, which changes with its swarm, may be unknown.
            if has_local_tasks:
                tmpfs_owner.remove_all(layouts.state_of(path))
            shutil.rmtree(path)
        else:
            path.unlink()
    with contextlib.suppress(OSError):  # it has other files
        directory.rmdir()


@contextlib.contextmanager
def exclusive(directory: Path) -> Iterator[None]:
    """Locks the lab for a command that acts on all of it; the kernel releases the lock if the process dies.

    Raises FailedPrecondition while another process holds it.
    """
    with (directory / "lock").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise FailedPrecondition(
                f"the lab in {directory} is being made, started, stopped or removed right now"
            ) from None
        yield


def chosen_runtime(runtime: str, say: Callable[[str], None] | None = None) -> str:
    """Resolves "auto": docker if this user can reach an engine's containers, else process. Blocking.

    `say` gets the reason for processes, or a warning if "docker" is asked for beside such an engine.
    """
    if runtime not in ("auto", "docker", "process"):
        raise InvalidArgument(f"unknown runtime {runtime!r}; there are auto, docker and process")
    if runtime == "process":
        return runtime
    url = engine_url()
    no_engine = "" if containers.engine_responds() else f"no Docker Engine answers at {url}"
    if socket_path(url) is None:
        no_engine = f"a lab needs an engine's Unix socket, not {url}"
    if runtime == "docker":
        if no_engine:
            raise FailedPrecondition(f"{no_engine}; start one here, or use --runtime process")
        if say and (reason := containers.why_unreachable()):
            say(f"WARNING: published ports will not work: {reason}; --runtime process avoids that")
        return runtime
    reason = no_engine or containers.why_unreachable()
    if say and reason:
        say(f"Tasks run as processes: {reason}")
    return "process" if reason else "docker"


def program(root: Path | None = None) -> list[str]:
    """The command line of this installation or, with `root`, of the one on hosts with that root."""
    if root is not None:
        return [f"{hostroot.INSTALLATION}/bin/swarmlet"]
    script = Path(sys.executable).with_name("swarmlet")
    if script.exists():
        return [str(script)]
    return [sys.executable, "-m", "swarmlet"]


def daemon_command(
    node: NodeLayout, runtime: str, engine_url: str = "", *, root: Path | None = None
) -> list[str]:
    options = {
        "--state-dir": str(node.state_dir),
        "--socket": str(node.socket),
        "--listen-addr": node.cluster_address,
        "--advertise-addr": node.cluster_address,
        "--runtime": runtime,
        "--hostname": node.name,
        "--log-level": "info",
        "--log-format": "text",
    }
    if runtime == "docker":
        options["--docker-host"] = engine_url
    return [*program(root), "daemon", *(word for pair in options.items() for word in pair)]


def _first_error(error: BaseException) -> BaseException:
    """The first error in a group: the others are mostly its consequences."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
