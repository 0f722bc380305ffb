"""Answers the leader's calls about one local volume: inspects, exports, imports, marks or removes it.

An import fills a volume without a name and renames its directory at the end, so a volume with the name
never has only a part of the data.
"""

import asyncio
import secrets
import shutil
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from pathlib import Path

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, FailedPrecondition, NotFound, SwarmletError, Unavailable
from swarmlet.rules.data.project_files import FOLDER_LABEL, RECORD
from swarmlet.rules.data.volumes import bound_path, import_name, is_path
from swarmlet.runtime import archives
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.api.engine import Engine, Json
from swarmlet.runtime.docker.config import task_id_of
from swarmlet.runtime.docker.volumes import bound_volumes, node_paths, volume_files
from swarmlet.runtime.docker.volumes.checks import (
    NOT_RUNNING,
    containers_of,
    reconcile_volumes,
    with_true_states,
    writers_of,
)
from swarmlet.runtime.docker.volumes.inventory import Inventory
from swarmlet.runtime.docker.volumes.unnamed_volumes import UnnamedVolumes
from swarmlet.runtime.docker.volumes.volume_files import IMPORT_LABEL, MOVE_LABEL, STAGING_LABEL
from swarmlet.util.task_set import run_to_completion

_log = structlog.get_logger(__name__)


class Transfers:
    def __init__(self, engine: Engine, inventory: Inventory, unnamed: UnnamedVolumes, owner: str) -> None:
        self._engine = engine
        self._inventory = inventory
        self._unnamed = unnamed
        self._owner = owner
        self._staging: set[str] = set()
        self._publishing = asyncio.Lock()
        self._calls = 0

    async def answer(
        self, call: pb.VolumeCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.VolumeAnswer]:
        """Carries out a volume operation, and yields its responses. Raises SwarmletError."""
        if self._calls >= archives.TRANSFERS_MAX:
            raise Unavailable(f"{archives.TRANSFERS_MAX} volumes are being copied already: try again later")
        self._calls += 1
        try:
            match call.WhichOneof("operation"):
                case "inspect":
                    yield pb.VolumeAnswer(facts=await self._inspect(call.name))
                case "export" | "receive" as operation:
                    steps = self._export(call) if operation == "export" else self._receive(call, inputs)
                    async with aclosing(steps):
                        async for step in steps:
                            yield step
                case "remove":
                    # An installation that its caller has abandoned may still copy from the volume.
                    async with self._publishing:
                        await self._remove(call.name, call.move_id)
                    yield pb.VolumeAnswer(is_done=True)
                case "mark" | "unmark" | "install":
                    if call.HasField("install"):
                        # Copying may take longer than the leader waits for a first response.
                        yield pb.VolumeAnswer()
                    await run_to_completion(self._change_files(call, asyncio.current_task()))
                    yield pb.VolumeAnswer(is_done=True)
                case _:
                    raise FailedPrecondition("the node's version of Swarmlet does not support this")
        finally:
            self._calls -= 1

    async def remove_leftovers(self) -> None:
        """Removes what imports had written when the daemon or the host stopped. Raises SwarmletError."""
        response = await self._engine.call_long(
            APIClient.volumes, {"label": f"{STAGING_LABEL}={self._owner}"}
        )
        for volume in response.get("Volumes") or ():
            if volume["Name"] not in self._staging:
                await self._engine.call_unless_done(APIClient.remove_volume, volume["Name"])

    async def _inspect(self, name: str) -> pb.VolumeFacts:
        """Returns the disk's free space and, if the volume exists, its size, labels and non-task writers."""
        await self.remove_leftovers()
        root = Path((await self._engine.call(APIClient.info))["DockerRootDir"], "volumes")
        try:
            facts = pb.VolumeFacts(free_bytes=(await asyncio.to_thread(shutil.disk_usage, root)).free)
        except OSError as error:
            raise FailedPrecondition(
                f"the daemon cannot reach the engine's {root}: {error.strerror}"
            ) from error
        if is_path(name):
            facts.exists = await asyncio.to_thread(Path(name).exists)
        elif (volume := await self._engine.find(APIClient.inspect_volume, name)) is not None:
            facts.exists = True
            facts.size_bytes = await archives.used_bytes(_directory(volume))
            facts.labels.update(volume.get("Labels") or {})
            facts.move_id = facts.labels.pop(MOVE_LABEL, "")
            facts.writers.extend(
                _container_name(container)
                for container in await writers_of(self._engine, name)
                if not task_id_of(container)
            )
        return facts

    async def _export(self, call: pb.VolumeCall) -> AsyncGenerator[pb.VolumeAnswer]:
        """Streams the volume as a tar archive. A move requires no writers, and ends with a checksum."""
        directory = _directory(await self._require_volume(call.name))
        writers = ", ".join(map(_container_name, await writers_of(self._engine, call.name)))
        if writers and call.move_id:
            raise FailedPrecondition(f"container {writers} still writes to it")
        warning = (
            f"{writers} may write to the volume meanwhile: the archive may not be consistent"
            if writers
            else ""
        )
        yield pb.VolumeAnswer(warning=warning)
        try:
            async with aclosing(archives.pack(directory)) as chunks:
                async for chunk in chunks:
                    yield pb.VolumeAnswer(data=chunk)
        except archives.ChangedWhileRead as error:
            if call.move_id:
                raise
            yield pb.VolumeAnswer(warning=str(error))
        yield pb.VolumeAnswer(is_done=True)
        if call.move_id:
            yield pb.VolumeAnswer(checksum=await archives.checksum(directory))

    async def _receive(
        self, call: pb.VolumeCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.VolumeAnswer]:
        """Unpacks an archive into a staging volume, and publishes it. A move first awaits `commit`."""
        await self._check_is_new(call)
        # Like an anonymous volume, which no list of the swarm shows.
        name = secrets.token_hex(32)
        self._staging.add(name)
        try:
            staging = await self._engine.call(
                APIClient.create_volume, name, labels={STAGING_LABEL: self._owner}
            )
            directory = _directory(staging)
            yield pb.VolumeAnswer()
            if warning := await archives.unpack(_stdin_chunks(inputs), directory):
                yield pb.VolumeAnswer(warning=warning)
            if call.move_id:
                checksum, _ = await asyncio.gather(archives.checksum(directory), archives.sync(directory))
                yield pb.VolumeAnswer(checksum=checksum)
                while not (await anext(inputs)).commit:
                    pass
            else:
                if not call.receive.allows_outside_links:
                    await archives.check_links(directory)
                await archives.sync(directory)
            await run_to_completion(self._publish(call, directory))
        finally:
            self._staging.remove(name)
            await run_to_completion(self._discard(name))
        yield pb.VolumeAnswer(is_done=True)

    async def _check_is_new(self, call: pb.VolumeCall) -> bool:
        """Whether the volume is absent: False if an earlier attempt of this move made it.

        Raises AlreadyExists for any other.
        """
        volume = await self._engine.find(APIClient.inspect_volume, call.name)
        if volume is not None and not _is_created_by_move(volume, call.move_id):
            raise AlreadyExists(f"it has a volume {call.name} already")
        return volume is None

    async def _publish(self, call: pb.VolumeCall, directory: Path) -> None:
        """Creates the named volume, and renames the staged directory into it."""
        async with self._publishing:
            if not await self._check_is_new(call):
                # An earlier attempt of this move has left it. No task has used it, and it may be outdated.
                await self._engine.call_long(APIClient.remove_volume, call.name)
            labels = dict(call.receive.labels)
            if call.move_id:
                labels[MOVE_LABEL] = call.move_id
            else:
                labels[IMPORT_LABEL] = str(time.time_ns())
                if await asyncio.to_thread((directory / RECORD).is_file):
                    # The data is a project's folder, so the volume continues to get the project's files.
                    labels[FOLDER_LABEL] = ""
            target = _directory(await self._engine.call(APIClient.create_volume, call.name, labels=labels))
            try:
                # Fails if a container has begun to use the name, and has written anything.
                directory.rename(target)
            except OSError as error:
                raise FailedPrecondition(f"cannot put the data into {target}: {error.strerror}") from error
            directory.mkdir()
            await archives.sync(target)
        await self._inventory.refresh()

    async def _change_files(self, call: pb.VolumeCall, caller: asyncio.Task[object] | None) -> None:
        """Installs, marks or unmarks a volume under the lock, and refreshes the inventory."""
        try:
            async with self._publishing:
                await (self._install(call, caller) if call.HasField("install") else self._change_mark(call))
        except OSError as error:
            raise FailedPrecondition(f"cannot change volume {call.name}: {error}") from error
        finally:
            await self._inventory.refresh()

    async def _change_mark(self, call: pb.VolumeCall) -> None:
        """Marks the volume as superseded, or removes the mark if it has the given id."""
        volume = await self._engine.find(APIClient.inspect_volume, call.name)
        if volume is None:
            return
        mark = await asyncio.to_thread(volume_files.read_mark, volume)
        if call.HasField("mark") and mark is None:
            await asyncio.to_thread(volume_files.write_mark, volume, call.mark)
        elif call.HasField("unmark") and mark is not None and mark.id == call.unmark:
            await asyncio.to_thread(volume_files.remove_mark, volume)

    async def _install(self, call: pb.VolumeCall, caller: asyncio.Task[object] | None) -> None:
        """Gives a volume or host path the filled volume's data, and keeps the former data as `kept_as`."""
        filled = await self._require_volume(call.install.filled)
        if is_path(call.name):
            running = await self._running_containers()
            await node_paths.install(_directory(filled), Path(call.name), call.install.kept_as, running)
            return
        if filled["Name"] == import_name(call.name) and await self._has_same_data(call.name, filled):
            # The import is repeated. Keeping the former data would only take room.
            return
        for name in (call.name, call.install.filled):
            if users := [
                container
                for container in await containers_of(self._engine, name)
                if container["State"] not in NOT_RUNNING
            ]:
                raise FailedPrecondition(f"volume {name} is in use by container {_container_name(users[0])}")
        await archives.sync(volume_files.data_path(filled).parent)
        volume = await self._volume_to_fill(call, filled)
        if volume["Driver"] == "local" and (device := bound_path(volume.get("Options") or {})):
            await self._install_bound(call.install, filled, volume, device, caller)
            return
        backup_volume = None
        if not volume_files.is_installed(filled, volume):
            # Whatever the volume has now is kept under another name, so that the restore can be undone.
            has_data = await asyncio.to_thread(volume_files.has_entries, volume_files.data_path(volume))
            if has_data:
                backup_volume = await self._engine.call(APIClient.create_volume, call.install.kept_as)
        await asyncio.to_thread(volume_files.install, filled, volume, backup_volume, call.install.mark)

    async def _volume_to_fill(self, call: pb.VolumeCall, filled: Json) -> Json:
        """Returns the volume as its next task would get it. Raises FailedPrecondition if that is rejected."""
        options = dict(call.install.options)
        mount = {
            "Type": "volume",
            "Source": call.name,
            "VolumeOptions": {"DriverConfig": {"Options": options}},
        }
        try:
            await reconcile_volumes(self._engine, [mount])
        except TaskRejected as error:
            raise FailedPrecondition(str(error)) from error
        # The engine answers with the volume that exists, if there is one.
        volume: Json = await self._engine.call(
            APIClient.create_volume,
            call.name,
            driver_opts=options or None,
            labels=filled.get("Labels") or None,
        )
        return volume

    async def _install_bound(
        self,
        install: pb.VolumeInstall,
        filled: Json,
        volume: Json,
        device: str,
        caller: asyncio.Task[object] | None,
    ) -> None:
        """Gives the filled volume's data to a volume that binds the node's folder `device`.

        If `caller` is cancelled or a container begins to use the folder during the copies, nothing changes.
        """
        loop = asyncio.get_running_loop()

        async def check() -> Path:
            running = await self._running_containers()
            folder = await asyncio.to_thread(bound_volumes.checked_folder, device, filled, running)
            if caller is not None and caller.cancelling():
                raise FailedPrecondition("the restore was cancelled")
            return folder

        def confirm() -> None:
            asyncio.run_coroutine_threadsafe(check(), loop).result()

        folder = await check()
        # Once an exchange has begun, the entries may be the backup's own, and it has to be finished.
        has_begun = await asyncio.to_thread(bound_volumes.has_begun, filled, install.mark)
        if not has_begun and await asyncio.to_thread(volume_files.has_entries, folder):
            response = await self._engine.call_long(APIClient.volumes)
            await asyncio.to_thread(
                bound_volumes.check_no_inner_volume, folder, response.get("Volumes") or ()
            )
        backup_volume = await self._engine.call(APIClient.create_volume, install.kept_as)
        try:
            await asyncio.to_thread(
                bound_volumes.install, filled, volume, folder, backup_volume, install.mark, confirm=confirm
            )
        finally:
            if not await asyncio.to_thread(volume_files.has_entries, volume_files.data_path(backup_volume)):
                await self._engine.call(APIClient.remove_volume, install.kept_as)

    async def _running_containers(self) -> list[Json]:
        """Returns the running containers. The source of a bound volume's mount is the folder it binds."""
        entries = await with_true_states(self._engine, await self._engine.call(APIClient.containers))
        running = [container for container in entries if container["State"] not in NOT_RUNNING]
        for mount in (mount for container in running for mount in container["Mounts"]):
            if mount.get("Driver") == "local":
                volume = await self._engine.find(APIClient.inspect_volume, mount["Name"]) or {}
                mount["Source"] = bound_path(volume.get("Options") or {}) or mount["Source"]
        return running

    async def _has_same_data(self, name: str, other: Json) -> bool:
        """Whether the named volume exists, is not superseded, and has the same checksum as `other`."""
        volume = await self._engine.find(APIClient.inspect_volume, name)
        if volume is None or await asyncio.to_thread(volume_files.read_mark, volume) is not None:
            return False
        return await archives.checksum(_directory(volume)) == await archives.checksum(_directory(other))

    async def _discard(self, name: str) -> None:
        """Removes a staging volume. A failure is only logged."""
        try:
            await self._engine.call_unless_done(APIClient.remove_volume, name)
        except SwarmletError as error:
            _log.warning("cannot remove the temporary volume of an import", volume=name, error=str(error))

    async def _remove(self, name: str, move_id: str) -> None:
        """Removes the volume; with `move_id`, only if that move made it."""
        volume = await self._require_volume(name)
        if move_id and not _is_created_by_move(volume, move_id):
            return
        containers = await containers_of(self._engine, name)
        for container in containers:
            # A container that is no task's belongs to a user, even if it has ended.
            is_ended_task = container["State"] in NOT_RUNNING and task_id_of(container)
            if not is_ended_task:
                raise FailedPrecondition(f"it is in use by container {_container_name(container)}")
        # Ended tasks keep their containers for their logs, and these hold on to the volume.
        for container in containers:
            await self._unnamed.remove_container(container["Id"])
            # That returns at once if the agent is removing it already.
            await self._engine.call_unless_done(APIClient.wait, container["Id"], condition="removed")
        # An unnamed volume without data has gone with its container.
        if await self._engine.find(APIClient.inspect_volume, name) is not None:
            await self._engine.call_long(APIClient.remove_volume, name)

    async def _require_volume(self, name: str) -> Json:
        volume = await self._engine.find(APIClient.inspect_volume, name)
        if volume is None:
            raise NotFound(f"it has no volume {name}")
        return volume


async def _stdin_chunks(inputs: AsyncIterator[pb.ExecInput]) -> AsyncIterator[bytes]:
    while not (message := await anext(inputs)).stdin_closed:
        yield message.stdin


def _directory(volume: Json) -> Path:
    """Returns the volume's data directory.

    Raises FailedPrecondition for a volume whose data the engine does not keep itself.
    """
    directory = volume_files.data_path(volume)
    if not directory.is_dir():
        raise FailedPrecondition(f"the daemon cannot reach the engine's {directory}")
    return directory


def _is_created_by_move(volume: Json, move_id: str) -> bool:
    return bool(move_id) and (volume.get("Labels") or {}).get(MOVE_LABEL) == move_id


def _container_name(container: Json) -> str:
    return str(next(iter(container.get("Names") or ()), container["Id"][:12])).removeprefix("/")
