"""Keeps the volumes that stand for a project's folders: their files, their owner, and whether they have data.

A folder has the files of the newest deployment among the tasks that run on it. So when the new task of a
start-first update fails, the old one gets its files back.
"""

import asyncio
import json
import posixpath
import stat
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.tasktemplates import container_name
from swarmlet.rules.data.folder_writes import has_data
from swarmlet.rules.data.project_files import (
    DATA_LABEL,
    FILE_LABEL,
    FOLDER_LABEL,
    is_folder,
    saved_files,
    writable_configs,
    writable_copies,
)
from swarmlet.rules.data.volumes import local_mounts
from swarmlet.runtime import folder_copies
from swarmlet.runtime.docker.api.engine import Engine, Json
from swarmlet.runtime.docker.info import Confinement
from swarmlet.runtime.docker.volumes.data_folders import DataFolders, inner_mounts
from swarmlet.runtime.docker.volumes.inventory import Inventory, pause_after
from swarmlet.runtime.docker.volumes.volume_files import has_entries
from swarmlet.runtime.task_files import TaskFiles, origin_of
from swarmlet.util.files import replace_file
from swarmlet.util.task_set import run_to_completion

_REPORT_SECONDS = 10.0
_CLOCK_SLACK_NS = 60 * 10**9
_DEPLOYMENTS = "swarmlet-deployments.json"
"""Beside a folder, by service: its latest configs, and when the first task with them was created."""
_FILE_VOLUMES = PurePosixPath("/.swarmlet")
"""Where a container has the volumes of its single files."""

_log = structlog.get_logger(__name__)


class _User(NamedTuple):
    """A task's mount of a folder. The folder gets the files of the mount that was deployed last."""

    deployed_ns: int
    task_id: str
    configs: tuple[str, ...]
    files: Path | None
    directory: Path
    mount_points: frozenset[str]
    owner: tuple[int, int] | None
    """On this host; None if the task only reads, or is root."""
    mounted_file: str
    """Empty if the task mounts the whole folder."""


class ProjectFolders:
    """Syncs a project's files into its folder volumes. `container` is always the task's, as inspected."""

    def __init__(
        self,
        engine: Engine,
        inventory: Inventory,
        files: TaskFiles,
        confinement: Callable[[], Awaitable[Confinement]],
    ) -> None:
        self._engine = engine
        self._inventory = inventory
        self._files = files
        self.data = DataFolders(engine, inventory, confinement)
        self._lock = asyncio.Lock()
        self._users: dict[str, dict[str, _User]] = {}
        """By volume and task id."""
        self._mounted = inventory.mounted

    async def with_saved_files(self, task: pb.Task, mounts: list[Json]) -> list[Json]:
        """A new container's mounts, with a bind mount for each single file of a volume.

        Raises SwarmletError and OSError.
        Engines before 26 cannot mount a part of a volume. The volume is mounted too, so that the engine
        knows it to be in use. That is read-only: a link in place of the file would lead to the host's files.
        """
        saved = saved_files(task.spec.container_spec)
        result = [mount for mount in mounts if mount["Target"] not in saved]
        holders = {}
        for mount in (mount for mount in mounts if mount["Target"] in saved):
            name = mount["Source"]
            target = mount["Target"]
            volume = await self._engine.call(APIClient.create_volume, name, labels={FOLDER_LABEL: ""})
            file = Path(volume["Mountpoint"], saved[target])
            async with self._lock:
                await run_to_completion(asyncio.to_thread(self._ensure_file, task, target, file))
            is_read_only = bool(mount.get("ReadOnly"))
            result.append({"Type": "bind", "Source": str(file), "Target": target, "ReadOnly": is_read_only})
            holders[name] = {**mount, "Target": str(_FILE_VOLUMES / name), "ReadOnly": True}
        return [*result, *holders.values()]

    async def start(self, task: pb.Task, container: Mapping[str, Any]) -> None:
        """Prepares the folders of a task that starts, or has run before the daemon.

        Raises SwarmletError and OSError.
        """
        directories = _directories(container) if task.spec.container_spec.mounts else {}
        mounts = [mount for mount in local_mounts(task.spec) if mount.source in directories]
        folders = list(filter(is_folder, mounts))
        copies_directory = self._kept_directory(task)
        if directories:
            self._mounted[task.id] = directories
        inner = inner_mounts(mounts, directories)
        if mounts and not container["State"]["Running"]:
            await self.data.prepare(task, container, directories, inner)
        if not (folders or inner or (mounts and copies_directory is not None and copies_directory.exists())):
            return
        is_written = any(not mount.read_only for mount in folders)
        owner = await self.data.owner_of(container) if is_written else None
        async with self._lock:
            for mount in folders:
                configs = _configs(task, mount)
                # A task is one user of a folder, however often it mounts it.
                same = [other for other in folders if other.source == mount.source]
                self._users.setdefault(mount.source, {})[task.id] = _User(
                    await asyncio.to_thread(_record_deployment, directories[mount.source], task, configs),
                    task.id,
                    configs,
                    self._files.copy_of(task, mount.target),
                    directories[mount.source],
                    frozenset(path for other in same for path in _mount_points(container, other.target)),
                    None if all(other.read_only for other in same) else owner,
                    mount.volume_options.labels.get(FILE_LABEL, ""),
                )
            if not container["State"]["Running"]:
                await run_to_completion(asyncio.to_thread(self._fill, mounts, directories, copies_directory))
        await self._refresh_inventory()

    async def release(self, task: pb.Task, container: Mapping[str, Any]) -> None:
        """Keeps and reports what the ended task has written. Call it before the task's files are removed."""
        if writable_configs(task.spec.container_spec):
            if not container:
                # A task that has ended while no daemon ran.
                with suppress(SwarmletError):
                    container = await self._engine.inspect(container_name(task)) or {}
            await run_to_completion(asyncio.to_thread(self._keep_copies, task, container))
        self._mounted.pop(task.id, None)
        if names := [name for name, users in self._users.items() if task.id in users]:
            async with self._lock:
                for name in names:
                    await run_to_completion(self._remove_user(name, task.id))
            await self._refresh_inventory()

    async def watch(self) -> None:
        """Reports the first write and data in running tasks' folders and empty volumes, until cancelled."""
        clock = asyncio.get_running_loop().time
        check_seconds = 0.0
        while True:
            await asyncio.sleep(pause_after(check_seconds))
            mounted = {
                name: directories[name] for directories in self._mounted.values() for name in directories
            }
            inventory = await self._inventory.current() if mounted else pb.VolumeInventory()
            began = clock()
            for last in inventory.folders:
                if last.name in mounted and not has_data(last.writes):
                    report = await asyncio.to_thread(
                        self._inventory.folder(mounted[last.name]).report, last.name
                    )
                    if (report.is_written, report.writes) != (last.is_written, last.writes):
                        await self._refresh_inventory()
            for name in mounted.keys() & inventory.empty:
                with suppress(OSError):
                    if await asyncio.to_thread(has_entries, mounted[name]):
                        await self._refresh_inventory()
            check_seconds = clock() - began

    async def check(self, checks: Iterable[pb.FolderCheck]) -> list[pb.ProjectFolder]:
        """Returns what a deployment would find in those of the folders that exist. Raises SwarmletError."""
        reports = []
        for check in checks:
            volume = await self._engine.find(APIClient.inspect_volume, check.name)
            if volume is not None:
                with suppress(OSError):
                    folder = self._inventory.folder(Path(volume["Mountpoint"]))
                    reports.append(await asyncio.to_thread(folder.check, check))
        # Nothing else notices that a user has removed a folder's data.
        reported = {folder.name: folder.writes for folder in (await self._inventory.current()).folders}
        if any(reported.get(report.name, report.writes) != report.writes for report in reports):
            await self._refresh_inventory()
        return reports

    async def _refresh_inventory(self) -> None:
        # A volume plugin that hangs holds up the engine's list.
        with suppress(SwarmletError, TimeoutError):
            async with asyncio.timeout(_REPORT_SECONDS):
                await self._inventory.refresh()

    async def _remove_user(self, name: str, task_id: str) -> None:
        """Forgets a folder's user. If the folder had that task's files, it gets those of the next newest."""
        users = self._users[name]
        ended_user = users.pop(task_id)
        if not users:
            del self._users[name]
            return
        newest = max(users.values())
        if ended_user > newest and ended_user.configs != newest.configs:
            try:
                await asyncio.to_thread(self._write_newest_files, name)
            except OSError as error:
                _log.warning("cannot restore the files of a folder", volume=name, error=str(error))

    def _ensure_file(self, task: pb.Task, target: str, file: Path) -> None:
        """Ensures that a single mounted file exists in its volume, or the engine would refuse the mount."""
        files = self._files.copy_of(task, target)
        if files is not None and not file.exists():
            self._inventory.folder(file.parent).lay(files, (), mounted_file=file.name)
        if not stat.S_ISREG(file.lstat().st_mode):
            raise OSError(f"{file} is no regular file, and cannot be mounted at {target}: remove it")

    def _fill(
        self, mounts: list[pb.Mount], directories: Mapping[str, Path], copies_directory: Path | None
    ) -> None:
        """Puts the project's files into the folders, and brings in data that a changed mount would hide.

        A new mount inside a folder covers what tasks have written at that place. And a task of an earlier
        release has written to a directory of its own, which the node has `copies_directory`.
        """
        for mount in filter(is_folder, mounts):
            self._write_newest_files(mount.source)
        for inner in inner_mounts(mounts, directories):
            self._inventory.folder(inner.directory).take_over(inner.outer, inner.below)
        # Inner mounts first: they take their part of what outer ones have, and of what was kept.
        for mount in sorted(mounts, key=lambda mount: mount.target, reverse=True):
            folder = self._inventory.folder(directories[mount.source])
            target = PurePosixPath(mount.target)
            if name := mount.volume_options.labels.get(FILE_LABEL):
                if copies_directory is not None and not mount.read_only:
                    folder_copies.hand_over_file(copies_directory, mount.target, folder, name)
                continue
            is_of_project = is_folder(mount) or DATA_LABEL in mount.volume_options.labels
            for outer in filter(is_folder, mounts) if is_of_project else ():
                if PurePosixPath(outer.target) in target.parents and outer.source != mount.source:
                    folder.adopt(directories[outer.source], target.relative_to(outer.target))
            if copies_directory is not None and not mount.read_only:
                for path in folder_copies.hand_over(copies_directory, mount.target, folder):
                    _log.warning("kept files differ from the volume's", volume=mount.source, kept=str(path))

    def _write_newest_files(self, name: str) -> None:
        """Writes the files of the folder's newest deployment into its volume. Blocks."""
        users = sorted(self._users[name].values(), reverse=True)
        owner = next(filter(None, (user.owner for user in users)), None)
        mount_points = {path for user in users for path in user.mount_points}
        newest = users[0]
        if newest.files is not None:
            folder = self._inventory.folder(newest.directory)
            folder.lay(newest.files, mount_points, owner, origin_of(newest.files), newest.mounted_file)

    def _keep_copies(self, task: pb.Task, container: Mapping[str, Any]) -> None:
        """Keeps what the task has written to its own directories and files, which are removed with it."""
        created = deepcopy(task.running_since)
        copies_directory = self._kept_directory(task)
        if container:
            created.FromJsonString(container["Created"])
        unpacked_ns = range(task.created_at.ToNanoseconds() - _CLOCK_SLACK_NS, created.ToNanoseconds())
        for target in writable_copies(task.spec.container_spec) if created.seconds else ():
            if (copy := self._files.copy_of(task, target)) is not None and copies_directory is not None:
                folder_copies.keep(
                    copy, target, copies_directory, unpacked_ns, set(_mount_points(container, target))
                )
        # A task that could not start must not displace what the last one has saved.
        has_run = container.get("State", {}).get("Status") != "created"
        for target in writable_configs(task.spec.container_spec) if has_run and not task.one_off else ():
            path = self._files.path_of(task, target)
            if path is not None and path.is_file() and copies_directory is not None and created.seconds:
                folder_copies.keep_file(path, target, copies_directory, created.ToNanoseconds())

    def _kept_directory(self, task: pb.Task) -> Path | None:
        """Returns the directory that keeps the files of the service's ended tasks; None without `on_disk`."""
        return self._files.on_disk and self._files.on_disk.with_name("kept") / task.service_name


def _record_deployment(directory: Path, task: pb.Task, configs: tuple[str, ...]) -> int:
    """Returns when the task's service was deployed with these configs, and records a new deployment.

    A task that merely restarts must not count as the newest, or its files would replace those that another
    service has deployed since. A one-off task's files are no deployment.
    """
    path = directory.with_name(_DEPLOYMENTS)
    deployments = {}
    with suppress(FileNotFoundError, ValueError):
        deployments = json.loads(path.read_bytes())
    deployed_configs, deployed_ns = deployments.get(task.service_name, (None, 0))
    if deployed_configs == list(configs):
        return int(deployed_ns)
    if not task.one_off:
        deployments[task.service_name] = configs, task.created_at.ToNanoseconds()
        # A task that has run before the daemon must be adopted on a full disk too.
        with suppress(OSError):
            replace_file(path, [json.dumps(deployments).encode()])
    return task.created_at.ToNanoseconds()


def _configs(task: pb.Task, mount: pb.Mount) -> tuple[str, ...]:
    """Returns the ids of the task's configs that hold the project's files for this mount."""
    return tuple(
        config.config_id for config in task.spec.container_spec.configs if config.file.name == mount.target
    )


def _directories(container: Mapping[str, Any]) -> dict[str, Path]:
    """The data directories of the container's volumes, by name."""
    return {m["Name"]: Path(m["Source"]) for m in container.get("Mounts") or () if m.get("Driver") == "local"}


def _mount_points(container: Mapping[str, Any], target: str) -> Iterator[str]:
    """The paths of the container's other mounts in the folder at `target`, each with a leading slash."""
    prefix = posixpath.normpath(target)
    for mount in container.get("Mounts") or ():
        if mount["Destination"].startswith(f"{prefix}/"):
            yield mount["Destination"].removeprefix(prefix)
