"""The containers of this node's tasks: their known state, shared by their controllers.

The state comes from the engine's events; after every reconnect each watched container is inspected
again, so that no change is missed. Nothing is polled.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.runtime import kernel_memory, procfs
from swarmlet.runtime.container_state import ContainerState
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.api.retries import until_answered
from swarmlet.runtime.docker.config import OWNER_LABEL, TASK_ID_LABEL, Json, task_id_of
from swarmlet.runtime.docker.ended_containers import EndedContainers
from swarmlet.runtime.docker.images.cleanup import ImageCleanup
from swarmlet.runtime.docker.images.disk import EngineDisk
from swarmlet.runtime.docker.images.pulls import Images
from swarmlet.runtime.docker.images.pushed_images import PushedImages
from swarmlet.runtime.docker.info import Confinement, confinement_of
from swarmlet.runtime.docker.log_limit import LogLimit
from swarmlet.runtime.docker.networks.engine_networks import EngineNetworks
from swarmlet.runtime.docker.oom_adjuster import OomAdjuster
from swarmlet.runtime.docker.oom_watch import OomWatch
from swarmlet.runtime.docker.socket import ApiSockets
from swarmlet.runtime.docker.task_slice import TaskSlice
from swarmlet.runtime.docker.volumes.inventory import Inventory
from swarmlet.runtime.docker.volumes.project_folders import ProjectFolders
from swarmlet.runtime.docker.volumes.unnamed_volumes import UnnamedVolumes
from swarmlet.runtime.docker.write_check import WriteCheck
from swarmlet.runtime.task_files import TaskFiles
from swarmlet.util.task_set import TaskSet

_log = structlog.get_logger(__name__)
_VANISHED_EXIT_CODE = 137
_ALIVE = ("running", "paused")
_ENDED = ("exited", "dead")
_RETRY_SECONDS = 5.0


@dataclass
class Container(ContainerState):
    id: str
    inspected: Mapping[str, Any] = field(default_factory=dict)
    host_address: str | None = None
    """The address for this host, empty if there is none; None: an address on one of its networks."""
    may_run: bool = True
    """False before the task's start and after its end: if it is started then, it is stopped again."""
    gone: asyncio.Event = field(default_factory=asyncio.Event)
    """The engine no longer has the container."""
    signals: set[int] = field(default_factory=set)
    """The signals that the engine has sent to the container, according to its events."""
    is_watched: bool = False
    """Whether the event stream has been uninterrupted since the container was last seen alive."""
    oom: OomWatch = field(default_factory=OomWatch)
    damage: str = ""
    """The engine's error, if the container has ended unseen and cannot be inspected."""
    inspections: int = 0
    """How many inspections have begun. They are numbered from 1."""
    last_inspection: int = 0
    """The number of the one in `inspected`."""
    last_before_health_event: int = 0
    """The number of the last one that began before the newest health event."""

    @property
    def stop_signal(self) -> str:
        return str(self.inspected.get("Config", {}).get("StopSignal") or "SIGTERM")

    @property
    def pid(self) -> int:
        return 0 if self.ended.is_set() else int(self.inspected.get("State", {}).get("Pid", 0))

    @property
    def is_running(self) -> bool:
        return not self.ended.is_set() and bool(self.inspected.get("State", {}).get("Running"))

    def update_from(self, inspected: Mapping[str, Any] | None) -> None:
        """Updates the state from the engine's description; None: the container no longer exists."""
        if inspected is None:
            self.vanished()
            return
        state, before = inspected["State"], self.inspected.get("State", {})
        self.inspected = inspected
        if before.get("Running") and state["Running"] and before.get("StartedAt") != state.get("StartedAt"):
            # It was restarted by hand, and the event of its end was missed: for the task it has ended.
            self.end(_VANISHED_EXIT_CODE)
        if state.get("Health") and self.last_inspection > self.last_before_health_event:
            # The engine calls every ended container unhealthy.
            is_ended = state["Status"] in _ENDED
            self.became((self.health or "starting") if is_ended else state["Health"]["Status"])
        if state["Status"] in _ENDED:
            self.end(int(state["ExitCode"]))
        elif not self.ended.is_set():
            self.is_watched = True

    def vanished(self) -> None:
        """Marks the container as removed from the engine, and as killed unless it had already ended."""
        self.end(_VANISHED_EXIT_CODE)
        self.gone.set()


class Containers:
    """The containers of `owner`, this node, on the engine, by task. All methods on one event loop."""

    def __init__(self, url: str | None, *, owner: str) -> None:
        self.owner = owner
        self.tasks: dict[str, pb.Task] = {}
        """The node's tasks, with or without a container, until they are removed."""
        self.api_sockets: ApiSockets | None = None
        """None: mounts of the engine's socket stay as they are."""
        self.engine_changed: Callable[[], None] = lambda: None
        """Called when the engine is lost, and when it, or another version of it, is back."""
        self.engine = Engine(
            url, labels={OWNER_LABEL: owner}, event=self._on_event, connected=self._on_connected
        )
        self.networks = EngineNetworks(self.engine, owner)
        self.inventory = Inventory(self.engine)
        self.unnamed_volumes = UnnamedVolumes(self.engine, self.inventory)
        self.files = TaskFiles(owner)
        self.folders = ProjectFolders(self.engine, self.inventory, self.files, self.confinement)
        self.images = Images(self.engine)
        self.disk = EngineDisk(self._engine_info)
        self.write_check = WriteCheck(self.engine, self.disk, owner=owner)
        self.ended = EndedContainers(
            self.engine, self._engine_info, owner=owner, remove_task=partial(self.remove, keep_volumes=True)
        )
        self.cleanup = ImageCleanup(
            self.engine, self.disk, self.ended, owner=owner, remove_task=self.remove, tasks=self.tasks
        )
        self.pushed_images = PushedImages(self.engine, self.disk, self.cleanup)
        self.log_limit = LogLimit(self.engine, owner)
        self.task_slice = TaskSlice()
        self.oom_adjuster = OomAdjuster()
        self._containers: dict[str, Container] = {}
        self._misnamed: set[str] = set()
        """The ids of containers with a task's labels but another name: copies, or renamed ones."""
        self._info: Mapping[str, Any] | None = None
        """The engine's last description."""
        self._background = TaskSet()
        self._listing = asyncio.Lock()
        self._is_listed = False
        self._refreshing: asyncio.Task[None] | None = None

    async def close(self) -> None:
        await self._background.cancel()
        await self.engine.close()

    async def ready(self) -> None:
        """Waits until the event stream is connected and the containers of an earlier daemon are listed."""
        async with self._listing:
            await self.engine.watch()
            if self._is_listed:
                return
            for entry in await self.engine.containers():
                if task_id := task_id_of(entry):
                    self.keep(task_id, entry["Id"])
                else:
                    self._misnamed.add(entry["Id"])
            for task in self.tasks.values():
                self._adopt_renamed(task)
            self._is_listed = True

    def add_task(self, task: pb.Task) -> None:
        self.tasks[task.id] = task
        self._adopt_renamed(task)

    def _adopt_renamed(self, task: pb.Task) -> None:
        """Tracks the container that the task's status names, if a user has renamed it."""
        container_id = task.status.container_status.container_id
        if container_id in self._misnamed:
            self._misnamed.remove(container_id)
            self.keep(task.id, container_id)

    async def confinement(self) -> Confinement:
        """The restrictions from the engine's last description. Raises EngineUnavailable."""
        return confinement_of(await self._engine_info())

    async def hosts_file(self, container: Container) -> Path:
        """Where the engine writes the container's /etc/hosts when it starts. Raises EngineUnavailable."""
        return Path((await self._engine_info()).get("DockerRootDir", ""), "containers", container.id, "hosts")

    async def memory_settings(self, task: pb.Task) -> Json:
        """Returns a new container's control group and OOM score adjustment. Raises the engine's errors."""
        parent = await self.task_slice.parent_for(await self._engine_info())
        return {"CgroupParent": parent, "OomScoreAdj": task.spec.container_spec.oom_score_adj}

    async def measure_memory(self) -> kernel_memory.MemorySample:
        """Measures the host and the running containers, and counts their OOM kills. Raises OSError.

        Also keeps the tasks' common limit and their OOM score adjustments current.
        """
        await self.task_slice.adjust()
        running = {task_id: container for task_id, container in self._containers.items() if container.pid}
        self.oom_adjuster.keep_only(running)
        await self.oom_adjuster.adjust()
        host_kills = procfs.out_of_memory_kills()
        host, groups = await asyncio.to_thread(
            lambda: (
                kernel_memory.host_memory(),
                [
                    kernel_memory.container_memory(container.pid, container.id)
                    for container in running.values()
                ],
            )
        )
        parents = {group.parent for group in groups if group is not None}
        nested = await asyncio.to_thread(lambda: {path: kernel_memory.nested_ooms(path) for path in parents})
        used = {}
        for (task_id, container), group in zip(running.items(), groups, strict=True):
            if group is not None:
                used[task_id] = group.used_bytes
                container.oom.note_sample(group, host_kills, nested[group.parent])
        return kernel_memory.MemorySample(host.total_bytes, host.spare_bytes, used)

    async def _engine_info(self) -> Mapping[str, Any]:
        """Returns the engine's `info`, which is cached."""
        if self._info is None:
            self._info = await self.engine.call(APIClient.info)
        return self._info

    def container(self, task_id: str) -> Container | None:
        return self._containers.get(task_id)

    def keep(self, task_id: str, container_id: str) -> Container:
        """Starts tracking the task's container, unless one is tracked already, and returns its state."""
        return self._containers.setdefault(task_id, Container(container_id))

    async def inspect(self, container: Container) -> None:
        """Updates the container's state, unless newer facts arrive meanwhile. Raises the engine's errors."""
        number = container.inspections = container.inspections + 1
        inspected = await self.engine.inspect(container.id)
        if number > container.last_inspection:
            container.last_inspection = number
            container.update_from(inspected)

    async def observe(self, container: Container) -> None:
        """Updates the container's state, however long the engine is unavailable.

        Raises EngineRefused if the engine cannot inspect it, as after a power loss, and it has not ended.
        """
        if container.damage:
            return
        try:
            await until_answered(partial(self.inspect, container))
        except EngineRefused as error:
            entry = await until_answered(partial(self.engine.list_entry, container.id))
            if not entry:
                container.vanished()
            elif container.is_alive:
                if entry["State"] not in _ENDED:
                    raise
                container.damage = str(error)
                container.end(_VANISHED_EXIT_CODE)

    async def remove(self, task_id: str, *, keep_volumes: bool = False) -> None:
        """Kills and removes the container, with its files, and its unnamed volumes unless they hold data."""
        await self.remove_container(task_id, keep_volumes=keep_volumes)
        await asyncio.to_thread(self.files.remove, task_id)
        self.ended.task_ids.discard(task_id)

    async def remove_container(self, task_id: str, *, keep_volumes: bool = False) -> None:
        """Removes and forgets the task's container, but keeps the task's files."""
        container = self._containers.get(task_id)
        if container is not None and not container.gone.is_set():
            await self.unnamed_volumes.remove_container(
                container.id, container.inspected, keep_volumes=keep_volumes
            )
            container.vanished()
        self._containers.pop(task_id, None)

    def watch_data(self, container: Container, on_write: Callable[[str], None]) -> None:
        """Reports the unnamed volumes that a running container has not written to, and each first write."""
        if container.inspected.get("Mounts"):
            self._background.spawn(
                self.unnamed_volumes.watch(container.inspected, lambda: container.is_running, on_write)
            )

    def report_data(self, task: pb.Task, container: Container) -> None:
        """Reports the unnamed volumes that an ended container has written to; that may take a while."""
        if container.inspected.get("Mounts"):
            self._background.spawn(self.unnamed_volumes.report_data(task, container.inspected))

    async def force_stop(self, container: Container) -> None:
        """Kills the container if it runs, and bars later starts. Raises EngineUnavailable, EngineRefused."""
        container.may_run = False
        if not container.gone.is_set():
            # Without a grace period: the container was only just restarted, and the task's replacement waits.
            await self._stop_on_engine(container, grace_seconds=0)

    async def _stop_on_engine(self, container: Container, *, grace_seconds: int | None = None) -> None:
        """Asks the engine to stop the container. Raises a refusal only if the container still runs."""
        try:
            await self.engine.call_unless_done(APIClient.stop, container.id, timeout=grace_seconds)
        except EngineRefused:
            if (await self.engine.list_entry(container.id)).get("State") in _ALIVE:
                raise

    async def remove_strays(self) -> None:
        """Removes the containers that the engine has created for tasks that are gone.

        The response to a creation may be lost, with the connection or with the daemon that awaited it.
        """
        if self._is_listed:
            for entry in filter(self._is_stray, await self.engine.containers()):
                await self.unnamed_volumes.remove_container(entry["Id"])

    def _is_stray(self, entry: Mapping[str, Any]) -> bool:
        """Whether a listed container has the name of a task that is gone, and nothing tracks it."""
        task_id = task_id_of(entry)
        return bool(task_id) and task_id not in self.tasks and task_id not in self._containers

    async def _remove_late(self, container_id: str) -> None:
        """Removes a container that was created after its task's removal."""
        try:
            await until_answered(partial(self.unnamed_volumes.remove_container, container_id))
        except SwarmletError as error:
            _log.warning(
                "cannot remove a container that was created too late", id=container_id, error=str(error)
            )

    def _on_event(self, event: Mapping[str, Any]) -> None:
        """Updates a container's state from an event of the engine."""
        attributes = event["Actor"]["Attributes"]
        if event["Action"] == "create":
            entry = {"Labels": attributes, "Names": [f"/{attributes.get('name')}"]}
            if self._is_stray(entry):
                self._background.spawn(self._remove_late(event["Actor"]["ID"]))
            return
        container = self._containers.get(attributes.get(TASK_ID_LABEL, ""))
        if container is None or container.id != event["Actor"]["ID"]:
            return
        action = str(event["Action"])
        if action == "start":
            self._stop_if_unwanted(container)
        elif action == "kill" and not container.ended.is_set():
            container.signals.add(int(attributes.get("signal", 0)))
        elif action == "oom":
            container.oom.note_event()
        elif action == "die":
            container.oom.note_exit()
            container.is_watched |= not container.ended.is_set()
            container.end(int(attributes.get("exitCode", _VANISHED_EXIT_CODE)))
        elif action == "destroy":
            container.vanished()
        elif action.startswith("health_status: "):
            container.last_before_health_event = container.inspections
            container.became(action.removeprefix("health_status: "))

    def _stop_if_unwanted(self, container: Container) -> None:
        """Stops a started container in the background if its task must not run."""
        if container.may_run and not container.ended.is_set():
            return
        _log.warning(
            "stopping a container that was started by hand though its task must not run", id=container.id
        )
        self._background.spawn(self._force_stop_with_retries(container))

    async def _force_stop_with_retries(self, container: Container) -> None:
        while True:
            try:
                await self.force_stop(container)
                return
            except SwarmletError as error:
                _log.warning("cannot stop a container that must not run, trying again", error=str(error))
            await asyncio.sleep(_RETRY_SECONDS)

    def _on_connected(self, is_connected: bool) -> None:
        """Handles the loss or return of the event stream. On its return, refreshes the containers' states."""
        self.engine_changed()
        self.log_limit.engine_changed()
        for container in self._containers.values():
            container.is_watched &= container.ended.is_set()
        if self._refreshing is not None:
            self._refreshing.cancel()
        if is_connected:
            self._refreshing = self._background.spawn(self._refresh())

    async def _refresh(self) -> None:
        """Inspects the containers that run, and stops those that should not: events may have been missed."""
        living = [container for container in self._containers.values() if not container.ended.is_set()]
        await asyncio.gather(self._refresh_unwanted(), *map(self._refresh_state, living))

    async def _refresh_unwanted(self) -> None:
        """Stops or removes unwanted containers whose start or creation event was missed."""
        try:
            for entry in await until_answered(self.engine.containers):
                tracked_container = self._containers.get(entry["Labels"].get(TASK_ID_LABEL, ""))
                if (
                    tracked_container is not None
                    and tracked_container.id == entry["Id"]
                    and entry["State"] in _ALIVE
                ):
                    self._stop_if_unwanted(tracked_container)
            await until_answered(self.remove_strays)
        except EngineRefused as error:
            _log.warning("cannot list containers after reconnecting to the engine", error=str(error))

    async def _refresh_state(self, container: Container) -> None:
        """Inspects the container until that has worked, or it has ended."""
        while container.is_alive:
            try:
                await self.observe(container)
                return
            except EngineRefused as error:
                _log.warning("cannot inspect a container", id=container.id, error=str(error), may_repeat=True)
            await asyncio.sleep(_RETRY_SECONDS)
