"""Drives the container of one task: decides when to pull, create, start and stop.

Made by the docker runtime, and called by the task's machine. `Containers` knows the container's state.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.pushed_images import is_pushed
from swarmlet.api.tasktemplates import container_name
from swarmlet.rules.data.volumes import volume_names
from swarmlet.rules.services.engine_options import newer_options
from swarmlet.rules.services.unpinned_images import is_unpinned
from swarmlet.rules.tasks.task_errors import START_FAILED
from swarmlet.rules.tasks.waits import OTHER_STARTS
from swarmlet.runtime.base import (
    Execution,
    LogRecord,
    TaskFailed,
    TaskInterrupted,
    TaskRejected,
    TaskResources,
    Usage,
)
from swarmlet.runtime.container_state import HOST_SHUTDOWN, Controller, exit_message
from swarmlet.runtime.docker import exits as docker_exits
from swarmlet.runtime.docker import usage as docker_usage
from swarmlet.runtime.docker.api.connection import EngineRefused, EngineUnavailable
from swarmlet.runtime.docker.api.retries import RETRY_SECONDS_MAX, until_answered
from swarmlet.runtime.docker.config import (
    OWNER_LABEL,
    TASK_ID_LABEL,
    Json,
    container_config,
    endpoint_addresses,
    port_status,
    with_older_binds,
)
from swarmlet.runtime.docker.containers import Container, Containers
from swarmlet.runtime.docker.errors import engine_errors
from swarmlet.runtime.docker.execution import attach, begin_command, run_command
from swarmlet.runtime.docker.health import early_check_of, with_health_check
from swarmlet.runtime.docker.host_ports import naming_programs
from swarmlet.runtime.docker.images.fingerprint import image_fingerprint
from swarmlet.runtime.docker.images.pulls import lacks_image
from swarmlet.runtime.docker.networks.engine_networks import NetworkEndpoint, on_networks
from swarmlet.runtime.docker.networks.hosts_file import hidden
from swarmlet.runtime.docker.signals import Signals
from swarmlet.runtime.docker.volumes.checks import other_writer, reconcile_volumes, reject_superseded
from swarmlet.runtime.docker.volumes.unnamed_volumes import (
    inside_project_files,
    reported,
    with_inherited,
    with_same_volumes,
    written_names,
)
from swarmlet.runtime.early_checks import EarlyCheck
from swarmlet.runtime.task_files import TaskFile, has_files
from swarmlet.util.task_set import first_of, run_to_completion

_log = structlog.get_logger(__name__)
_OTHER_WRITER_POLL_SECONDS = 0.5
_RESERVED_NAME_POLL_SECONDS = 0.5
_CREATIONS_MAX = 4
"""One prune may remove a task's container, its network and its image, one after the other."""


class DockerController(Controller):
    """Implements `runtime.base.TaskController`."""

    def __init__(
        self,
        runtime: Containers,
        task: pb.Task,
        resources: TaskResources,
        progress: Callable[[str], None],
    ) -> None:
        super().__init__(task, resources)
        self._runtime = runtime
        self._progress = progress
        self._signals = Signals(runtime, task)
        self._shielded: asyncio.Task[Any] | None = None
        reported_before = {volume.target for volume in task.status.container_status.unnamed_volumes}
        self._seeded = inside_project_files(task) - reported_before
        """The targets of the unnamed volumes that uncover the image's files."""
        self._written = {volume.name for volume in task.status.container_status.written_volumes}
        self._image_fingerprint = task.status.container_status.image_fingerprint
        self._files: list[TaskFile] = []
        self._is_replaceable = task.status.state < pb.TASK_STATE_STARTING
        """Whether the container may be created again: it has never run, and no client is attached to it."""

    async def prepare(self) -> None:
        with self._waiting_for("the Docker Engine to create its container"):
            await self._retry_if_pruned(self._prepare)

    async def _retry_if_pruned[T](self, step: Callable[[], Awaitable[T]]) -> T:
        """Runs a step that precedes the program's start, with a new container if the first is unusable.

        To the engine, a container that has not started is unused, and so are its networks.
        """
        for attempt in range(1, _CREATIONS_MAX + 1):
            try:
                if attempt > 1 or self._has_vanished():
                    await self._recreate_container()
                return await step()
            except (TaskFailed, TaskRejected) as error:
                is_missing = isinstance(error.__cause__, EngineRefused) and error.__cause__.status in (
                    404,
                    409,
                )
                is_pruned = self._is_replaceable and (is_missing or self._has_vanished())
                # An interrupted start may have worked.
                if not is_pruned or isinstance(error, TaskInterrupted) or attempt == _CREATIONS_MAX:
                    raise
        raise AssertionError("unreachable")

    def _has_vanished(self) -> bool:
        """Whether the engine has lost the container before its start."""
        container = self._runtime.container(self._task.id)
        return self._is_replaceable and container is not None and container.gone.is_set()

    async def _recreate_container(self) -> None:
        if self._stopping.is_set():
            raise TaskFailed("task: stopped before it was started")
        _log.info(
            "creating a container again: it or its network was removed before its start", task=self._task.id
        )
        with engine_errors(TaskFailed):
            await self._runtime.remove_container(self._task.id)
        await self._prepare()
        self._progress("created its container again")

    async def _prepare(self) -> None:
        """Adopts the task's container or creates it, and connects it to its networks."""
        with engine_errors(TaskFailed):
            # A task that cannot have started fails at once, so that another node may run its replacement.
            await (self._runtime.ready() if self._is_replaceable else self._query(self._runtime.ready))
            container = self._runtime.container(self._task.id)
            if container is not None:
                await self._query(partial(self._runtime.observe, container))
                if container.is_running or container.ended.is_set():
                    self._is_replaceable &= container.gone.is_set()
                    self._runtime.networks.use(self._task)
                    return
                self._refuse_unfinished_restart()
        with engine_errors(TaskRejected):
            async with self._start_permit():
                endpoints = await self._runtime.networks.endpoints(self._task)
            if container is None:
                with self._runtime.cleanup.using(self._task.spec.container_spec.image):
                    container = await self._create(endpoints)
                await self._runtime.inspect(container)
            else:
                container.may_run = not self._is_replaceable
                await self._restore_files()
            self._seeded = await self._runtime.unnamed_volumes.record(self._task, container.inspected)
            if len(endpoints) > 1:
                async with self._start_permit():
                    await self._run_shielded(self._runtime.networks.connect(container.id, endpoints))

    async def _query[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Retries an idempotent request about a container that may have started.

        Raises a permanent EngineRefused, unless that would end a task that was running before this daemon.
        """
        with contextlib.ExitStack() as waiting:
            while True:
                try:
                    return await until_answered(request)
                except EngineRefused as error:
                    container = self._runtime.container(self._task.id)
                    if not self._was_running or (container is not None and not container.is_alive):
                        raise
                    waiting.close()
                    waiting.enter_context(self._waiting_for(f"the Docker Engine, which fails: {error}"))
                await asyncio.sleep(RETRY_SECONDS_MAX)

    async def _restore_files(self) -> None:
        """Writes the secrets and configs of a prepared task again, if a reboot has erased them."""
        if has_files(self._task) and self._runtime.files.directory_of(self._task.id) is None:
            if not self._is_replaceable:
                # It was adopted before any manager could send their data.
                raise TaskInterrupted(exit_message(0, HOST_SHUTDOWN))
            await self._write_files()

    async def _write_files(self) -> None:
        """Writes the task's secrets and configs, but only once: a router's routes are added to them."""
        if not self._files:
            root_ids = (await self._runtime.confinement()).root_ids
            # Awaited even if cancelled: otherwise the thread could write files after their removal.
            self._files = await run_to_completion(
                asyncio.to_thread(self._runtime.files.create, self._task, self._resources, root_ids=root_ids)
            )

    @contextlib.asynccontextmanager
    async def _start_permit(self) -> AsyncIterator[None]:
        """Waits in the node's start queue. Raises TaskFailed if the task is stopped meanwhile."""
        async with contextlib.AsyncExitStack() as held:
            with self._waiting_for(OTHER_STARTS):
                await held.enter_async_context(self._resources.start_permit())
            if self._stopping.is_set():
                raise TaskFailed("task: stopped before it was started")
            yield

    async def start(self) -> None:
        with self._waiting_for("the Docker Engine to start its container"):
            await self._start()

    async def _start(self) -> None:
        """Starts the container, records its address and image, and waits until it is healthy."""
        try:
            container = await self._retry_if_pruned(self._start_container)
        finally:
            self._begun.set()
        with engine_errors(TaskFailed):
            await self._query(partial(self._read_details, container))
        self._runtime.watch_data(container, self._report_write)
        await self._runtime.oom_adjuster.add(self._task, container.id, container.inspected)
        if container.health:
            await self._until_healthy(container)

    def _report_write(self, name: str) -> None:
        if name not in self._written:
            self._written.add(name)
            self._progress("")

    async def _find_last_writes(self) -> None:
        """Completes `_written` before the task's end is reported: its replacement is placed right then."""
        container = self._runtime.container(self._task.id)
        if container is not None and not self._is_replaceable:
            self._written |= await written_names(container.inspected, self._written)

    async def _read_details(self, container: Container) -> None:
        """Reads the started container's pid, addresses, published ports and image."""
        await self._runtime.observe(container)
        if self._runtime.networks.is_on_overlay(self._task):
            container.host_address = await self._runtime.networks.host_address(container.id)
        if not self._image_fingerprint and is_unpinned(self._task.spec.container_spec.image):
            with contextlib.suppress(EngineRefused):
                image_id = container.inspected.get("Image", "")
                self._image_fingerprint = await image_fingerprint(self._runtime.engine, image_id)

    async def _start_container(self) -> Container:
        """Checks the volumes, copies project files, and starts the container unless it has started before."""
        container = await self._require_container()
        if self._stopping.is_set():
            raise TaskFailed("task: stopped before it was started")
        container.may_run = True
        if self._has_vanished():
            raise TaskFailed("task: its container was removed before its start")
        if not container.is_running and not container.ended.is_set():
            with engine_errors(TaskFailed):
                await self._until_only_writer()
            async with self._start_permit(), naming_programs(self._task):
                with engine_errors(TaskFailed):
                    await reject_superseded(self._runtime.engine, volume_names(self._task))
                    with self._waiting_for("its project's files to be copied"):
                        await self._runtime.folders.start(self._task, container.inspected)
                with engine_errors(TaskFailed, START_FAILED):
                    await self._start_once(container)
        elif container.is_running:
            with engine_errors(TaskFailed):
                await self._query(partial(self._runtime.folders.start, self._task, container.inspected))
        return container

    async def _start_once(self, container: Container) -> None:
        """Starts the container. If the response is lost, its state tells whether that has worked."""
        try:
            await self._run_shielded(self._start_on_engine(container))
        except EngineUnavailable:
            self._is_replaceable = False
            await self._runtime.observe(container)
            if container.is_alive and not container.is_running:
                raise

    async def _until_only_writer(self) -> None:
        """For a single-writer task, waits until no other container writes to its volumes."""
        if not self._task.spec.placement.single_writer or self._task.one_off:
            return
        while name := await other_writer(self._runtime.engine, self._task):
            awaited = f"the end of container {name}, which writes to its volume"
            self._progress(f"waiting for {awaited}")
            with self._waiting_for(awaited):
                while await other_writer(self._runtime.engine, self._task) == name:
                    await self._pause(_OTHER_WRITER_POLL_SECONDS)

    async def _start_on_engine(self, container: Container) -> None:
        async with contextlib.AsyncExitStack() as stack:
            if address := self._runtime.networks.address_to_hide(self._task):
                hosts_file = await self._runtime.hosts_file(container)
                await stack.enter_async_context(hidden(address, hosts_file))
            # A predecessor outside the slice may have freed its memory only just now.
            await self._runtime.task_slice.adjust()
            await self._runtime.engine.call_unpooled(APIClient.start, container.id)
            self._is_replaceable = False

    async def wait(self) -> None:
        container = await self._require_container()
        # A task that is taken over from an earlier daemon is not started.
        await self._runtime.oom_adjuster.add(self._task, container.id, container.inspected)
        if await self._has_lost_its_socket(container):
            await self.shutdown()
            raise TaskFailed("task: the socket that it had mounted was replaced", container.exit_code)
        await self._until_ended(container)

    async def _has_lost_its_socket(self, container: Container) -> bool:
        """Whether the container has mounted a daemon socket that was removed since.

        That happens when the socket unit restarts. False for a task that no other would replace.
        """
        sockets, spec = self._runtime.api_sockets, self._task.spec
        if spec.restart_policy.condition == pb.RESTART_CONDITION_NONE or not spec.container_spec.mounts:
            return False
        return sockets is not None and await asyncio.to_thread(sockets.is_cut_off, container.inspected)

    async def shutdown(self) -> None:
        with self._waiting_for("the Docker Engine to stop its container"), engine_errors(TaskFailed):
            if (container := await self._begin_stop()) is not None:
                if not self._has_stop_signal and await self._signals.send_stop_signal(container):
                    self._begin_grace_period()
                if self._has_stop_signal:
                    await self._wait_for_exit(container)
                await self._kill(container)
        await self._find_last_writes()

    async def terminate(self) -> None:
        with self._waiting_for("the Docker Engine to stop its container"), engine_errors(TaskFailed):
            if (container := await self._begin_stop()) is not None:
                await self._kill(container)
            elif (ended_container := self._runtime.container(self._task.id)) is not None:
                # The container has ended, but a user may have started it again.
                await self._runtime.force_stop(ended_container)

    async def reset(self) -> None:
        ended = await self._require_container()
        if ended.gone.is_set():
            raise TaskFailed("task: its container was removed")
        self._forget_run()
        with self._waiting_for("the Docker Engine to create its container"), engine_errors(TaskFailed):
            async with self._start_permit():
                await self._run_shielded(self._replace_container(ended))

    async def _replace_container(self, ended: Container) -> None:
        """Replaces the ended container by a new one with the same configuration, image and volumes.

        The engine's copy of the configuration also serves a daemon that has never had the task's secrets.
        """
        runtime, inspected = self._runtime, ended.inspected
        endpoints = await runtime.networks.endpoints(self._task)
        config = {**inspected["Config"], "HostConfig": with_same_volumes(inspected)}
        if await runtime.engine.image_id(config["Image"]) != inspected["Image"]:
            # Its tag has moved.
            config["Image"] = inspected["Image"]
        # The first network's addresses are the only part of the request that the engine keeps elsewhere.
        config = on_networks(config, endpoints) | {"HostConfig": config["HostConfig"]}
        with runtime.cleanup.using(self._task.spec.container_spec.image):
            await runtime.remove_container(self._task.id, keep_volumes=True)
            container = await self._create_as_is(config)
        await runtime.inspect(container)
        if len(endpoints) > 1:
            await runtime.networks.connect(container.id, endpoints)

    async def release(self) -> None:
        self._resources = replace(self._resources, secrets={}, configs={})
        container = self._runtime.container(self._task.id)
        self._runtime.cleanup.task_ended(
            self._task.id, container.inspected.get("Image", "") if container else ""
        )
        if container is not None:
            self._runtime.report_data(self._task, container)
        with self._waiting_for("the files that it has written to be saved"):
            await self._runtime.folders.release(self._task, container.inspected if container else {})
        await asyncio.to_thread(self._runtime.files.remove, self._task.id)

    async def remove(self) -> None:
        await self._prevent_starts()
        with engine_errors(TaskFailed):
            await self._runtime.ready()
            has_container = self._runtime.container(self._task.id) is not None
            await self._runtime.remove(self._task.id)
            await self._runtime.networks.release(self._task)
            self._runtime.tasks.pop(self._task.id, None)
            if not has_container:
                await self._runtime.remove_strays()

    async def is_alive(self) -> bool:
        with engine_errors(TaskFailed):
            await self._runtime.ready()
            container = self._runtime.container(self._task.id)
            if container is None:
                await self._runtime.engine.ping()
                return True
            await self._runtime.inspect(container)
        return container.is_alive

    async def disk_fault(self) -> str:
        return await self._runtime.write_check.fault()

    def container_status(self) -> pb.ContainerStatus | None:
        container = self._runtime.container(self._task.id)
        if container is None:
            return None
        is_template = "{{" in self._task.spec.container_spec.hostname
        is_inherited = self._task.status.HasField("restarts_in_place")
        volumes = reported(self._task, container.inspected, self._seeded, self._written)
        return pb.ContainerStatus(
            container_id=container.id,
            pid=container.pid,
            hostname=container.inspected.get("Config", {}).get("Hostname")
            if is_template or is_inherited
            else "",
            image_fingerprint=self._image_fingerprint,
            exit_code=container.exit_code or 0,
            unnamed_volumes=volumes.unnamed_volumes,
            written_volumes=volumes.written_volumes,
            oom_kills=container.oom.kills(self._task.status.container_status.oom_kills),
        )

    def endpoint_addresses(self) -> Sequence[pb.EndpointAddress]:
        container = self._runtime.container(self._task.id)
        if container is None:
            return []
        return endpoint_addresses(self._task, container.inspected, container.host_address)

    def network_namespace(self) -> Path | None:
        container = self._runtime.container(self._task.id)
        if container is None:
            return None
        # The file in /proc needs CAP_SYS_PTRACE if the task runs as another user, and the unit has none.
        sandbox = container.inspected.get("NetworkSettings", {}).get("SandboxKey") if container.pid else ""
        return Path(sandbox or f"/proc/{container.pid}/ns/net")

    def port_status(self) -> pb.PortStatus | None:
        container = self._runtime.container(self._task.id)
        return port_status(self._task, container.inspected) if container else None

    async def logs(self, options: pb.LogOptions) -> AsyncIterator[LogRecord]:
        if options.follow:
            # The engine follows only running containers: before the start, the log would end at once.
            await first_of(self._begun.wait(), self._stopping.wait())
        with engine_errors(TaskFailed):
            await self._runtime.ready()
            container = self._runtime.container(self._task.id)
            # As in Docker, a task whose container was pruned just has no log any more.
            if container is None or container.gone.is_set():
                return
            tty = self._task.spec.container_spec.tty
            records = self._runtime.engine.logs(container.id, options, tty=tty)
            try:
                async with contextlib.aclosing(records):
                    async for record in records:
                        yield record
            except EngineRefused as error:
                # It is being removed just now.
                if error.status not in (404, 409):
                    raise

    async def execute(self, spec: pb.ExecSpec) -> Execution:
        container = await self._require_running()
        engine = self._runtime.engine
        with engine_errors(TaskFailed):
            if spec.command:
                return await run_command(engine, container, spec)
            tty = self._task.spec.container_spec.tty
            return await attach(engine, container, tty=tty, stdin=spec.stdin)

    async def connect(self, spec: pb.ExecSpec) -> Execution:
        container = await self._retry_if_pruned(self._require_container)
        self._is_replaceable = False
        with engine_errors(TaskFailed):
            return await attach(self._runtime.engine, container, tty=spec.tty, stdin=spec.stdin)

    async def execute_detached(self, spec: pb.ExecSpec) -> None:
        container = await self._require_running()
        with engine_errors(TaskFailed):
            await begin_command(self._runtime.engine, container, spec)

    async def usage(self) -> Usage | None:
        container = self._runtime.container(self._task.id)
        if container is None or not container.is_running:
            return None
        with engine_errors(TaskFailed):
            return await docker_usage.container_usage(self._runtime.engine, container.id, container.inspected)

    async def _raise_for_end(self) -> None:
        container = await self._require_container()
        await self._find_last_writes()
        with engine_errors(TaskFailed):
            await self._query(partial(docker_exits.raise_for_end, self._runtime.engine, container))

    async def _state(self) -> Container:
        return await self._require_container()

    async def _early_check(self) -> EarlyCheck | None:
        container = await self._require_container()
        with engine_errors(TaskFailed):
            engine = self._runtime.engine
            return await self._query(partial(early_check_of, engine, container.inspected, self._task))

    async def _health_output(self) -> str:
        return await docker_exits.health_output(self._runtime.engine, await self._require_container())

    async def _require_running(self) -> Container:
        container = await self._require_container()
        if not container.is_running:
            raise TaskFailed(f"Container {container.id} is not running")
        return container

    async def _create(self, endpoints: Sequence[NetworkEndpoint]) -> Container:
        """Writes the task's files, pulls its image if needed, and creates its container."""
        api_version = await self._runtime.engine.version()
        for option in newer_options(self._task.spec.container_spec):
            if api_version >= option.api_version:
                continue
            if option.is_vital:
                raise TaskRejected(f"{option.asked}: this requires Docker Engine {option.release}")
            _log.warning(
                "the engine is too old, and ignores an option", task=self._task.id, option=option.asked
            )
        confinement = await self._runtime.confinement()
        await self._write_files()
        config = container_config(
            self._task,
            self._resources,
            owner=self._runtime.owner,
            files=self._files,
            with_labels=confinement.has_labels,
        )
        config = on_networks(config, endpoints)
        await reconcile_volumes(self._runtime.engine, config["HostConfig"]["Mounts"])
        mounts = with_inherited(config["HostConfig"]["Mounts"], self._task)
        mounts = await self._runtime.folders.data.without_image_files(self._task, mounts)
        config["HostConfig"]["Mounts"] = await self._runtime.folders.with_saved_files(self._task, mounts)
        if self._runtime.api_sockets is not None and self._task.spec.container_spec.mounts:
            config = await asyncio.to_thread(self._runtime.api_sockets.redirected, config)
        if api_version < (1, 42):
            config = with_older_binds(config)
        pull_auth = self._task.spec.container_spec.pull_auth
        images = self._runtime.pushed_images if is_pushed(config["Image"]) else self._runtime.images
        pull = partial(images.provide, config["Image"], pull_auth, self._progress)
        awaited = f"image {self._task.spec.container_spec.image.partition('@')[0]} to arrive"
        with self._waiting_for(awaited):
            await self._runtime.cleanup.provide(self._task, config["Image"], pull)
        try:
            return await self._create_in_turn(config)
        except EngineRefused as error:
            if not lacks_image(error):
                raise
        with self._waiting_for(awaited):
            await images.replace(config["Image"], pull_auth, self._progress)
        return await self._create_in_turn(config)

    async def _create_in_turn(self, config: Json) -> Container:
        # Before the queue, so that tasks of one image share its inspection.
        config = await with_health_check(self._runtime.engine, config, self._task)
        async with self._start_permit():
            return await self._run_shielded(self._create_on_engine(config))

    async def _create_on_engine(self, config: Json) -> Container:
        config = await self._runtime.log_limit.applied_to(config)
        config["HostConfig"] |= await self._runtime.memory_settings(self._task)
        return await self._create_as_is(config)

    async def _create_as_is(self, config: Json) -> Container:
        while not (container_id := await self._create_or_adopt(config)):
            await self._pause(_RESERVED_NAME_POLL_SECONDS)
        container = self._runtime.keep(self._task.id, container_id)
        container.may_run, container.is_watched = False, True
        return container

    async def _create_or_adopt(self, config: Json) -> str:
        """Returns the id of a new container, or of the one from a creation whose response was lost.

        Empty while the engine still works on that creation: it reserves the name first, and registers the
        container last.
        """
        name = container_name(self._task)
        try:
            created = await self._runtime.engine.call_unpooled(
                APIClient.create_container_from_config, config, name
            )
        except EngineRefused as error:
            if error.status != 409 or "already in use" not in str(error):
                raise
            holder = await self._runtime.engine.inspect(name)
            if holder is None:
                return ""
            own_labels = {OWNER_LABEL: self._runtime.owner, TASK_ID_LABEL: self._task.id}
            if not own_labels.items() <= (holder["Config"]["Labels"] or {}).items():
                raise
            return str(holder["Id"])
        for warning in created.get("Warnings") or ():
            _log.warning("the engine warned about a container", task=self._task.id, warning=warning)
        return str(created["Id"])

    async def _pause(self, seconds: float) -> None:
        """Waits before another attempt to start the task. Raises TaskFailed if it is stopped meanwhile."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()
            raise TaskFailed("task: stopped before it was started")

    async def _run_shielded[T](self, action: Coroutine[Any, Any, T]) -> T:
        """Runs `action` to its end even if the caller is cancelled; stopping the task waits for it."""
        shielded = asyncio.create_task(action)
        self._shielded = shielded
        try:
            return await asyncio.shield(shielded)
        except asyncio.CancelledError:
            shielded.add_done_callback(_log_abandoned)
            raise

    async def _prevent_starts(self) -> None:
        """Marks the task as stopping, and waits for a creation or start that is in flight."""
        self._stopping.set()
        if self._shielded is not None:
            await asyncio.wait([self._shielded])

    async def _require_container(self) -> Container:
        with engine_errors(TaskFailed):
            await self._runtime.ready()
        container = self._runtime.container(self._task.id)
        if container is None:
            raise TaskFailed(f"No such container: {container_name(self._task)}")
        return container

    async def _begin_stop(self) -> Container | None:
        """Prevents further starts. Returns the container if it may be running."""
        await self._prevent_starts()
        await self._runtime.ready()
        container = self._runtime.container(self._task.id)
        if container is None or container.ended.is_set():
            return None
        try:
            # A start whose answer was lost may have worked: only the engine knows.
            await self._runtime.observe(container)
        except EngineRefused:
            # The response to a signal will tell whether it runs.
            return container
        return container if container.is_running else None

    async def _kill(self, container: Container) -> None:
        with self._waiting_for("its killed container to end"):
            await self._signals.kill(container)


def _log_abandoned(task: asyncio.Task[Any]) -> None:
    """Logs the failure of an action whose caller was cancelled."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.info("an abandoned operation failed", error=str(error))
