"""A database that keeps rows at /data, wherever its service puts that, and the check that none disappears.

The check compares rows. It does not depend on the claims and the losses that it tests.
"""

import hashlib
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator
from contextlib import aclosing
from typing import Any

from swarmlet.api import pb
from swarmlet.rules.data.project_files import folder_names
from swarmlet.runtime.base import TaskResources
from tests.sim.harness.world.volumes import Copy, VolumeEngine
from tests.simulated import Behaviour, SimulatedController, _SimulatedTask

TARGET = "/data"
"""The image declares it as a volume."""
SHARE = "/mnt/nfs"
"""Where hosts mount one file server."""


class Ledger:
    """The rows that the database has acknowledged."""

    def __init__(self, violation: Callable[[str], None]) -> None:
        self._violation = violation
        self.engines: Iterable[DatabaseEngine] = ()
        self.rows = b""
        self.is_loss_allowed = False
        """While a flag has asked for it, or a warning has announced it."""
        self.may_go_back = False
        """After a warning that a server goes on with other rows. It must not start without any."""
        self.overlaps: set[tuple[str, str]] = set()
        """Each service and path that a warning about start-first has named, while it has that order."""
        self.losses: list[str] = []
        self.shared_paths: dict[str, Copy] = {}
        self._written = 0

    def servers(self) -> list[tuple[pb.Task, Copy]]:
        return [server for engine in self.engines for server in engine.servers()]

    def is_served(self) -> bool:
        return any(copy.data == self.rows for _, copy in self.servers())

    def write(self) -> None:
        """Adds a row through a server that has all rows, if one runs."""
        for _, copy in self.servers():
            if copy.data == self.rows:
                self._written += 1
                self.rows = copy.data = copy.data + b"row %d\n" % self._written
                return

    def task_started(self, engine: DatabaseEngine, task: pb.Task, copy: Copy) -> None:
        writers = sorted(server.name for server, other in engine.servers() if other is copy)
        if writers == [task.name] * 2 and (task.service_name, _data_mount(task).source) in self.overlaps:
            self.losses.append(f"{task.name} has started beside its predecessor")
        elif len(writers) > 1:
            self._lose(f"two servers write to the same data ({', '.join(writers)} on {engine.hostname})")
        elif copy.data != self.rows and copy.data and self.may_go_back:
            self.losses.append(f"{task.name} has gone back to other rows")
            self.rows = copy.data
        elif copy.data != self.rows:
            missing = len(set(self.rows.splitlines()) - set(copy.data.splitlines()))
            self._lose(f"{task.name} has started without acknowledged rows ({missing} on {engine.hostname})")
            self.rows = copy.data
        self.write()

    def _lose(self, text: str) -> None:
        self.losses.append(text)
        if not self.is_loss_allowed:
            self._violation(text)


class DatabaseEngine(VolumeEngine):
    """Also has paths, folders and volumes without a name. Tasks of the image `db` are servers."""

    ledger: Ledger

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.paths: dict[str, Copy] = {}
        self.has_share = True
        self._copies: dict[str, Callable[[], Copy]] = {}
        self._folders: set[str] = set()
        self.unnamed: dict[str, str] = {}
        """By task, the volume that the engine has named."""

    def servers(self) -> Iterator[tuple[pb.Task, Copy]]:
        for task_id in self.running_task_ids():
            if task_id in self._copies:
                yield self.known[task_id], self._copies[task_id]()

    async def describe(self) -> pb.NodeDescription:
        description = await super().describe()
        description.engine.runtime, description.volumes.keeps_folders = "docker", True
        description.volumes.shared_mounts.extend([SHARE] if self.has_share else [])
        description.volumes.empty.extend(name for name, copy in sorted(self.volumes.items()) if not copy.data)
        for name in sorted(self._folders & self.volumes.keys()):
            is_written = bool(self.volumes[name].data)
            writes = pb.FOLDER_WRITES_NEW_DATA if is_written else None
            description.volumes.folders.add(name=name, is_written=is_written, has_files=True, writes=writes)
        filled_paths = self._filled(self.watched_paths)
        description.volumes.checks_mounts = True
        description.volumes.filled_paths.extend(filled_paths)
        description.volumes.empty_paths.extend(
            path for path in self.watched_paths if path not in filled_paths
        )
        return description

    async def volume_call(
        self, call: pb.VolumeCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.VolumeAnswer]:
        if call.HasField("check"):
            yield pb.VolumeAnswer(checked=pb.CheckedMounts(filled_paths=self._filled(call.check.paths)))
            return
        async with aclosing(super().volume_call(call, inputs)) as answers:
            async for answer in answers:
                yield answer

    def _filled(self, paths: Iterable[str]) -> list[str]:
        return [path for path in paths if self._paths_around(path).get(path, Copy()).data]

    def _paths_around(self, path: str) -> dict[str, Copy]:
        """Returns the paths of the file system that has this one."""
        return self.ledger.shared_paths if self.has_share and path.startswith(SHARE) else self.paths

    def controller(
        self, task: pb.Task, resources: TaskResources, progress: Callable[[str], None]
    ) -> SimulatedController:
        return _Controller(self, task)

    def create(self, task: pb.Task, behaviour: Behaviour) -> _SimulatedTask:
        if task.spec.container_spec.image.startswith("db") and not task.one_off:
            self._copies[task.id] = self._mount(task)
        self._folders.update(folder_names(task.spec.container_spec))
        return super().create(task, behaviour)

    def on_started(self, task_id: str) -> None:
        super().on_started(task_id)
        if task_id in self._copies:
            self.ledger.task_started(self, self.known[task_id], self._copies[task_id]())
            self.changed()

    def _mount(self, task: pb.Task) -> Callable[[], Copy]:
        container = task.spec.container_spec
        mount = _data_mount(task)
        if mount.source and mount.type == pb.MOUNT_TYPE_BIND:
            paths = self._paths_around(mount.source)
            return lambda: paths.setdefault(mount.source, Copy())
        if not mount.source and any(config.file.name == TARGET for config in container.configs):
            own = Copy()
            return lambda: own
        inherited = [volume.name for volume in task.unnamed_volumes]
        name = mount.source or (inherited or [hashlib.sha256(task.id.encode()).hexdigest()])[0]
        if not mount.source:
            self.unnamed[task.id] = name
        self.volumes.setdefault(name, Copy())
        self.changed()
        return lambda: self.volumes[name]

    def _behaviour_of(self, task: pb.Task) -> Behaviour:
        return Behaviour(stop_seconds=random.Random(task.id).choice([0.0, 0.1, 3.0]))


def _data_mount(task: pb.Task) -> pb.Mount:
    return next((mount for mount in task.spec.container_spec.mounts if mount.target == TARGET), pb.Mount())


class _Controller(SimulatedController):
    _runtime: DatabaseEngine

    def container_status(self) -> pb.ContainerStatus | None:
        status = super().container_status()
        if status is not None and (name := self._runtime.unnamed.get(self._spec.id)):
            status.unnamed_volumes.add(name=name, target=TARGET)
        return status
