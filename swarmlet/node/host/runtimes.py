"""Chooses the runtime of this node's tasks: once, when the node is created; the state directory keeps it.

If the engine is slow, down or broken later, the node waits for it: tasks never change from
containers to programs of the host by themselves.
"""

import asyncio
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from swarmlet.agent.memory import MeasureMemory
from swarmlet.agent.task_store import FileTaskStore
from swarmlet.api import pb, taskstate
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, SwarmletError, Unavailable
from swarmlet.node.config import DaemonConfig
from swarmlet.node.sockets.local import NOWHERE, docker_socket_of, task_socket_beside
from swarmlet.node.state.directory import RuntimeChoice, StateDir
from swarmlet.runtime.base import Runtime
from swarmlet.runtime.docker.socket import ApiSockets
from swarmlet.runtime.engine_address import engine_url, socket_path

if TYPE_CHECKING:
    from swarmlet.runtime.docker.images.cleanup import ImageCleanup

LAB_MARKERS = ("SWARMLET_LAB", "SWARMLET_LAB_NODE")
"""Environment variables by which a lab finds every process of a node."""
ENGINE_PROGRAM = "dockerd"
ENGINE_PATHS = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/snap/bin")
"""Searched besides $PATH, which often lacks the directories of root's programs."""
_REQUESTED = "--runtime asks for it"
_PROCESS_REMEDY = "run the swarmlet daemon with --runtime process"


async def decide(config: DaemonConfig) -> RuntimeChoice:
    """Chooses a new node's runtime: "auto" means docker on a host that has an engine, else process.

    Raises InvalidArgument for an unknown name, and FailedPrecondition with advice for an engine that cannot
    be used.
    """
    if config.runtime not in ("auto", "docker", "process"):
        raise InvalidArgument(f"unknown runtime {config.runtime!r}: choose auto, docker or process")
    if config.runtime == "process":
        return RuntimeChoice("process", _REQUESTED)
    evidence = _REQUESTED if config.runtime == "docker" else await asyncio.to_thread(engine_evidence, config)
    if not evidence:
        return RuntimeChoice("process", "this host has no Docker Engine")
    # Only here: the engine's client costs a process without an engine 8 MiB.
    from swarmlet.runtime.docker.api.connection import EngineUnusable
    from swarmlet.runtime.docker.support import examine

    url = engine_url(config.docker_host)
    try:
        _, unsupported = await examine(url)
    except EngineUnusable as error:
        raise FailedPrecondition(f"{error.message}; or {_PROCESS_REMEDY}") from error
    except Unavailable as error:
        raise FailedPrecondition(
            f"no Docker Engine answers at {url}, but {evidence}: start it, name another with the daemon's "
            f"--docker-host, or {_PROCESS_REMEDY} ({error.message})"
        ) from error
    if unsupported and config.runtime != "docker":
        raise FailedPrecondition(
            f"{unsupported}: install Docker Engine and run it as root, or {_PROCESS_REMEDY}. "
            "With --runtime docker it uses this engine all the same"
        )
    return RuntimeChoice("docker", f"{evidence}; but {unsupported}" if unsupported else evidence)


def existing_choice(config: DaemonConfig, state: StateDir) -> RuntimeChoice:
    """Returns and saves an existing node's runtime: that of the flags, or else the saved one. Blocking."""
    saved = state.runtime()
    choice = _effective_choice(config, state, saved)
    if saved is None or saved.runtime != choice.runtime:
        state.save_runtime(choice)
    return choice


def engine_in_use(config: DaemonConfig, state: StateDir) -> str:
    """The address of the engine that runs, or would run, this node's tasks; empty if there is none."""
    choice = _effective_choice(config, state, state.runtime())
    return engine_url(config.docker_host) if choice.runtime == "docker" else ""


def _effective_choice(config: DaemonConfig, state: StateDir, saved: RuntimeChoice | None) -> RuntimeChoice:
    """Returns the runtime from the flag, else the saved one, else that of earlier tasks, else detects one."""
    if config.runtime != "auto":
        return RuntimeChoice(config.runtime, _REQUESTED)
    if saved is not None:
        return saved
    if ran := _previous_runtime(state.worker):
        return RuntimeChoice(ran, "its tasks ran like that before")
    if evidence := engine_evidence(config):
        return RuntimeChoice("docker", evidence)
    return RuntimeChoice("process", "this host has no Docker Engine")


def make_runtime(choice: RuntimeChoice, config: DaemonConfig, *, owner: str, directory: Path) -> Runtime:
    """Returns the chosen runtime. The engine need not answer yet. `directory` is for the files of tasks."""
    if choice.runtime == "docker":
        from swarmlet.runtime.docker.runtime import DockerRuntime

        runtime = DockerRuntime(config.docker_host, owner=owner, hostname=config.hostname)
        runtime.files.on_disk = directory / "mounts"
        engine = socket_path(engine_url(config.docker_host))
        if engine is not None and config.docker_socket != NOWHERE:
            swarm = docker_socket_of(config.socket, config.docker_socket)
            runtime.api_sockets = ApiSockets(engine, swarm, task_socket_beside(config.socket))
        return runtime
    from swarmlet.runtime.process.runtime import ProcessRuntime

    markers = {name: os.environ[name] for name in LAB_MARKERS if name in os.environ}
    return ProcessRuntime(directory, owner=owner, hostname=config.hostname, environment=markers)


def start_cleanup(runtime: Runtime, state: StateDir, disk_changed: Callable[[], None]) -> ImageCleanup | None:
    """Starts the cleanup of images, which runs until the runtime is closed; None without an engine."""
    if runtime.name != "docker":
        return None
    from swarmlet.runtime.docker.runtime import DockerRuntime

    assert isinstance(runtime, DockerRuntime)
    runtime.watch_disk(state.worker / "images.json", disk_changed)
    return runtime.cleanup


async def why_unresponsive(runtime: Runtime, seconds: float) -> str:
    """Returns why the container engine does not respond within `seconds`; empty if it does."""
    try:
        async with asyncio.timeout(seconds):
            await runtime.describe()
    except TimeoutError:
        return f"no answer within {seconds:.0f} s"
    except SwarmletError as error:
        return error.message
    return ""


def memory_meter(runtime: Runtime) -> MeasureMemory | None:
    """Returns the function that measures the node's memory; None without an engine."""
    if runtime.name != "docker":
        return None
    from swarmlet.runtime.docker.runtime import DockerRuntime

    assert isinstance(runtime, DockerRuntime)
    return runtime.measure_memory


def describe_choice(choice: RuntimeChoice) -> str:
    """Returns a sentence for the user on which runtime the node uses, and why."""
    how = "containers of its Docker Engine" if choice.runtime == "docker" else "programs of the host"
    return f"Tasks on this node run as {how}, since {choice.reason}."


def engine_evidence(config: DaemonConfig) -> str:
    """Returns the evidence that this host has an engine, even an unresponsive one; empty if none."""
    if config.docker_host or os.environ.get("DOCKER_HOST"):
        return "its address is given"
    path = socket_path(engine_url())
    if path is not None and path.exists():
        return f"there is {path}"
    program = shutil.which(ENGINE_PROGRAM, path=os.pathsep.join([os.environ.get("PATH", ""), *ENGINE_PATHS]))
    return f"there is {program}" if program else ""


def _previous_runtime(worker: Path) -> str:
    """The runtime of the last tasks, for versions that did not save it; empty if there were none."""
    if not worker.is_dir():
        return ""
    started = [task for task in FileTaskStore(worker / "tasks").load() if _container_id(task)]
    living = [task for task in started if not taskstate.is_terminal(task.status.state)]
    if not started:
        return ""
    last = max(living or started, key=lambda task: task.status.timestamp.ToNanoseconds())
    # The process runtime uses the task's id as the container's.
    return "process" if _container_id(last) == last.id else "docker"


def _container_id(task: pb.Task) -> str:
    return task.status.container_status.container_id
