"""Removes images when the engine's disk fills up, least recently used first.

Only images that this node has pulled for a task are removed. An image stays while a container uses it, if
somebody has tagged it, and if a service that has a task here needs it for a restart or a rollback.
Containers of ended tasks are removed only if the disk is still too full without all other images: the large
ones, largest first, and then those that hold a removable image.
The leader decides on pushed images, since it knows where their other copies are.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.pushed_images import is_pushed
from swarmlet.registry.reference import with_tag
from swarmlet.rules.nodes.disks import thresholds, used_percent
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine, Json
from swarmlet.runtime.docker.config import OWNER_LABEL, SERVICE_ID_LABEL, task_id_of
from swarmlet.runtime.docker.ended_containers import EndedContainers
from swarmlet.runtime.docker.images.disk import EngineDisk
from swarmlet.runtime.docker.images.image_records import ImageRecords
from swarmlet.util.files import replace_file
from swarmlet.util.task_set import run_to_completion

CHECK_SECONDS = 10.0
_FORGET_SECONDS = 3600.0

_log = structlog.get_logger(__name__)


class ImageCleanup:
    """Records which images tasks use, and frees disk space. Inactive until `load` and `run` are called."""

    def __init__(
        self,
        engine: Engine,
        disk: EngineDisk,
        ended_containers: EndedContainers,
        *,
        owner: str,
        remove_task: Callable[[str], Awaitable[None]],
        tasks: Mapping[str, pb.Task],
    ) -> None:
        self._engine = engine
        self._disk = disk
        self._ended_containers = ended_containers
        self._owner = owner
        self._remove_task = remove_task
        self._tasks = tasks
        self._records = ImageRecords()
        self._path: Path | None = None
        self._saved = b""
        self._preparing: Counter[str] = Counter()
        """The image names of the tasks that have no container yet."""
        self._cleaning = asyncio.Lock()
        self._saving = asyncio.Lock()
        self._wake = asyncio.Event()
        self.removed_images = 0

    def load(self, path: Path) -> None:
        """Reads the image records from the file, to which they are also saved from now on."""
        self._path, self._records = path, ImageRecords.load(path)
        self._saved = self._records.dump()

    def configure(self, settings: pb.ImageCleanup) -> None:
        if settings != self._records.settings:
            self._records.settings.CopyFrom(settings)
            self._wake.set()

    async def run(self, disk_changed: Callable[[], None]) -> None:
        """Checks the disk regularly and after every pull, until it is cancelled. Call `load` first."""
        loop = asyncio.get_running_loop()
        forget_at = loop.time()
        while True:
            self._wake.clear()
            try:
                if loop.time() >= forget_at:
                    with suppress(EngineRefused):
                        await self._forget()
                        forget_at = loop.time() + _FORGET_SECONDS
                await self.clean()
                if self._disk.report(await self._disk.measure()):
                    disk_changed()
                if await self._disk.name_largest(self._ended_containers.largest_service):
                    disk_changed()
            except SwarmletError as error:
                _log.debug("cannot check the engine's disk", error=str(error))
            await self._save_records()
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_SECONDS):
                    await self._wake.wait()

    @contextmanager
    def using(self, image: str) -> Iterator[None]:
        """Keeps a task's image until the end of the block, in which its container is created."""
        self._preparing[image] += 1
        try:
            yield
        finally:
            self._preparing -= Counter([image])

    async def provide(self, task: pb.Task, image: str, pull: Callable[[], Awaitable[None]]) -> None:
        """Calls `pull`, freeing disk space if needed, and records the image as pulled and used."""
        if self._path is None:
            await pull()
            return
        before = await self._engine.image_id(image)
        rollback_id = None
        if task.HasField("rollback_image"):
            # The new release may be meant to replace a damaged image.
            with suppress(EngineRefused):
                rollback_id = task.rollback_image and await self._engine.image_id(task.rollback_image)
        if rollback_id:
            # Before room is made for the new image.
            self._records.used_by(task.service_id, before or rollback_id, rollback_id)
        if not before:
            await self.clean()
        try:
            await pull()
        except TaskRejected as error:
            if "no space left on device" not in str(error).lower() or not await self.clean(everything=True):
                raise
            await pull()
        image_id = await self._engine.image_id(image)
        if not image_id:
            return
        if task.one_off:
            # The image of a pre_start step may be another program's, or that of a release that never starts.
            self._records.used(image_id)
        else:
            self._records.used_by(task.service_id, image_id, rollback_id)
        if image_id != before and not is_pushed(image):
            tags = self._records.pulled.setdefault(image_id, [])
            if "@" not in image and with_tag(image) not in tags:
                tags.append(with_tag(image))
            self._wake.set()
        await self._save_records()

    @asynccontextmanager
    async def protected(
        self, *, with_tagged: bool, spared: Iterable[str] = (), is_strict: bool = False
    ) -> AsyncIterator[None]:
        """Keeps pushed images and those in use from a prune, which spares only those that have a container.

        `with_tagged` says whether the prune also removes images that have a tag. `spared` names further
        images to keep. On a full disk, no protecting container can be created. That raises EngineRefused if a
        pushed image would be lost, and with `is_strict` for any image.
        """
        needed = await self._needed(spared)
        running = await self._engine.call(APIClient.containers)
        needed -= {container["ImageID"] for container in running}
        running_names = {container.get("Image") for container in running}
        async with AsyncExitStack() as containers:

            async def hold(name: str) -> None:
                """Creates a temporary container of the image, so that the prune skips it."""
                config = {"Image": name, "Cmd": ["none"], "HostConfig": {"NetworkMode": "none"}}
                try:
                    created = await self._engine.call_long(APIClient.create_container_from_config, config)
                except EngineRefused:
                    if is_strict or (is_pushed(name) and name not in running_names):
                        raise
                    return
                containers.push_async_callback(
                    self._engine.call_unless_done, APIClient.remove_container, created["Id"], v=True
                )

            for image in await self._engine.call_long(APIClient.images):
                if _tags(image) and not with_tagged:
                    continue
                for name in _tags(image) or [image["Id"]]:
                    if is_pushed(name) or image["Id"] in needed:
                        await hold(name)
            yield

    async def remove_unprotected(
        self, is_selected: Callable[[Json], bool], *, with_tagged: bool, spared: Iterable[str]
    ) -> Json:
        """Removes, one by one, the selected images that `protected` does not keep. That needs no free space.

        Returns a response like that of the engine's prune.
        """
        before = await self._disk.measure_images()
        deleted = []
        for image in await self._engine.call_long(APIClient.images):
            tags = _tags(image)
            if (tags and not with_tagged) or any(map(is_pushed, tags)) or not is_selected(image):
                continue
            try:
                # For each image anew: tasks come and go meanwhile.
                if image["Id"] not in await self._needed(spared):
                    await self._delete(image)
                    deleted.append({"Deleted": image["Id"]})
            except EngineRefused as error:
                _log.debug("cannot remove an image", image=image["Id"], error=str(error))
        after = await self._disk.measure_images()
        freed_bytes = after.free_bytes - before.free_bytes if before and after else 0
        return {"ImagesDeleted": deleted, "SpaceReclaimed": max(0, freed_bytes)}

    async def _needed(self, spared: Iterable[str]) -> set[str]:
        """Returns the ids of the images in use, and of those that `spared` names."""
        needed, _ = await self._in_use(with_ended_tasks=False)
        for name in spared:
            # A service with a malformed name of an image must not prevent the prune.
            with suppress(EngineRefused):
                needed.add(await self._engine.image_id(name))
        return needed

    def task_ended(self, task_id: str, image_id: str) -> None:
        """Marks the task's container as removable, and its image as just used."""
        self._ended_containers.task_ids.add(task_id)
        if self._disk.fault:
            self._wake.set()
        self._records.used(image_id)

    async def clean(self, *, everything: bool = False) -> bool:
        """Frees space if the disk is too full, or all it can with `everything`. Returns whether it did.

        A refusal by the engine only ends the cleanup: there may be enough room for the caller.
        """
        if self._records.settings.disabled:
            return False
        high, low = (-1, -1) if everything else thresholds(self._records.settings)
        async with self._cleaning:
            before, has_removed = self.removed_images, False
            try:
                if self._records.pulled and await self._is_disk_above(high):
                    await self._clean_down_to(low, with_ended_tasks=False)
                has_removed = await self._is_disk_above(high) and await self._remove_ended_down_to(low)
                if self._records.pulled and await self._is_disk_above(high):
                    await self._clean_down_to(low, with_ended_tasks=True)
            except EngineRefused as error:
                _log.warning("cannot free disk space", error=str(error), may_repeat=True)
            return has_removed or self.removed_images > before

    async def _remove_ended_down_to(self, percent: int) -> bool:
        """Removes ended containers until disk usage is down to `percent`. Returns whether it removed any."""
        has_removed = False
        for container in await self._ended_containers.largest_first():
            if self._records.settings.disabled or not await self._is_disk_above(percent):
                break
            has_removed |= await self._ended_containers.remove(container)
        return has_removed

    async def _clean_down_to(self, percent: int, *, with_ended_tasks: bool) -> None:
        """Removes unneeded images, least recently used first, until disk usage is down to `percent`."""
        # One at a time, from a new list: tasks come and go meanwhile.
        tried: set[str] = set()
        while not self._records.settings.disabled and await self._is_disk_above(percent):
            unneeded = await self._unneeded(with_ended_tasks=with_ended_tasks)
            image_id = next((candidate for candidate in unneeded if candidate not in tried), None)
            if image_id is None:
                return
            tried.add(image_id)
            try:
                await self._remove(image_id, unneeded[image_id])
            except EngineRefused as error:
                _log.debug("cannot remove an image", image=image_id, error=str(error))

    async def _unneeded(self, *, with_ended_tasks: bool) -> dict[str, list[str]]:
        """Returns the removable images, least recently used first, each with the ended tasks that hold it."""
        needed, holders = await self._in_use(with_ended_tasks=with_ended_tasks)
        return {
            image_id: holders.get(image_id, []) for image_id in self._records.pulled if image_id not in needed
        }

    async def _in_use(self, *, with_ended_tasks: bool) -> tuple[set[str], dict[str, list[str]]]:
        """Returns the ids of the images that containers, starting tasks, restarts and rollbacks need.

        With `with_ended_tasks`, ended tasks need no image, and are returned by the id of theirs.
        """
        # Before the containers: a task that stops preparing meanwhile has its container by then.
        preparing = set(self._preparing)
        containers = await self._engine.call(APIClient.containers, all=True)
        preparing |= self._preparing.keys()
        needed = {await self._engine.image_id(image) for image in preparing}
        service_ids = {task.service_id for task in self._tasks.values()}
        holders: dict[str, list[str]] = {}
        for container in containers:
            labels = container.get("Labels") or {}
            task_id = task_id_of(container) if labels.get(OWNER_LABEL) == self._owner else ""
            service_ids.add(labels.get(SERVICE_ID_LABEL, ""))
            if with_ended_tasks and task_id in self._ended_containers.task_ids:
                holders.setdefault(container["ImageID"], []).append(task_id)
            else:
                needed.add(container["ImageID"])
        return needed | self._records.needed_by(service_ids), holders

    async def _remove(self, image_id: str, ended_tasks: list[str]) -> None:
        """Removes the image and its ended tasks, unless somebody has tagged it, and drops its record."""
        image = await self._engine.find(APIClient.inspect_image, image_id)
        if image is not None and _tags(image) <= set(self._records.pulled.get(image_id, ())):
            for task_id in ended_tasks:
                await self._remove_task(task_id)
            await self._delete(image)
            self.removed_images += 1
            _log.info("removed an image to free disk space", image=_names(image)[0])
        self._records.pulled.pop(image_id, None)

    async def _delete(self, image: Json) -> None:
        """Untags the image, never by force. The engine deletes it with its last name."""
        for name in _names(image):
            if await self._engine.image_id(name) == image["Id"]:
                await self._engine.call_long(APIClient.remove_image, name)

    async def _forget(self) -> None:
        """Drops the records of images and services that no longer exist on the engine."""
        recorded_images = set(self._records.pulled)
        if not recorded_images and not self._records.services:
            return
        current = await self._engine.call(APIClient.images, quiet=True, all=True)
        service_ids = {task.service_id for task in self._tasks.values()}
        service_ids.update(
            container["Labels"].get(SERVICE_ID_LABEL, "") for container in await self._engine.containers()
        )
        self._records.keep_only({*current, *(self._records.pulled.keys() - recorded_images)}, service_ids)

    async def _is_disk_above(self, percent: int) -> bool:
        disk = await self._disk.measure_images()
        return disk is not None and used_percent(disk) > percent

    async def _save_records(self) -> None:
        async with self._saving:
            content = self._records.dump()
            if self._path is None or content == self._saved:
                return
            try:
                await run_to_completion(asyncio.to_thread(replace_file, self._path, [content]))
                self._saved = content
            except OSError as error:
                _log.warning("cannot save which images were pulled", path=str(self._path), error=str(error))


def _names(image: Json) -> list[str]:
    """Returns the image's tags, digests and id. Older engines list "<none>" for no digest."""
    digests = [digest for digest in image.get("RepoDigests") or () if digest != "<none>@<none>"]
    return [*_tags(image), *digests, image["Id"]]


def _tags(image: Json) -> set[str]:
    """Returns the image's tags, without the digests that containerd's image store lists among them."""
    return {tag for tag in image.get("RepoTags") or () if "@" not in tag and tag != "<none>:<none>"}
