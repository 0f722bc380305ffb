"""Prepares the volumes that stand for a project's data folders.

The engine fills an empty volume with the image's files, and so gives it the image's owner. A bind mount gets
neither. A data folder gets only the owner and mode, since nobody can prepare it on the node by hand.
"""

import asyncio
import io
import os
import stat
import tarfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from docker import APIClient

from swarmlet.api import pb
from swarmlet.rules.data.project_files import DATA_LABEL, INNER_LABEL, data_volumes
from swarmlet.rules.data.volumes import local_mounts
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine, Json
from swarmlet.runtime.docker.info import Confinement
from swarmlet.runtime.docker.volumes.inventory import Inventory
from swarmlet.runtime.docker.volumes.volume_files import has_entries

_HEADER_BYTES = 16 << 10
_IMAGE_FOLDERS_MAX = 1000
_CHUNK_BYTES = 64 << 10
_CHUNKS_MAX = 64


class InnerMount(NamedTuple):
    """A subfolder's volume, and the volume around it, each by its data directory."""

    directory: Path
    outer: Path
    below: PurePosixPath


class DataFolders:
    """Sets up data folders. `container` is the task's, as inspected. Raises SwarmletError and OSError."""

    def __init__(
        self, engine: Engine, inventory: Inventory, confinement: Callable[[], Awaitable[Confinement]]
    ) -> None:
        self._engine = engine
        self._inventory = inventory
        self._confinement = confinement
        self._lock = asyncio.Lock()
        self._image_folders: dict[tuple[str, str], tarfile.TarInfo | None] = {}
        """By image and path: the image's folder."""

    async def without_image_files(self, task: pb.Task, mounts: list[Json]) -> list[Json]:
        """A new container's mounts, with NoCopy for the data folders that `prepare` can give an owner."""
        names = set()
        for mount in _data_mounts(task):
            labels = dict(mount.volume_options.labels)
            volume = await self._engine.call(APIClient.create_volume, mount.source, labels=labels)
            if await asyncio.to_thread(_is_reachable, Path(volume["Mountpoint"])):
                names.add(mount.source)
        return [
            {**mount, "VolumeOptions": {**(mount.get("VolumeOptions") or {}), "NoCopy": True}}
            if mount["Type"] == "volume" and mount.get("Source") in names
            else mount
            for mount in mounts
        ]

    async def prepare(
        self,
        task: pb.Task,
        container: Mapping[str, Any],
        directories: Mapping[str, Path],
        inner: Sequence[InnerMount],
    ) -> None:
        """Makes the mount points in the data folders, and gives those without files their owner."""
        for inner_mount in inner:
            await asyncio.to_thread(
                self._inventory.folder(inner_mount.outer).make_mount_point, inner_mount.below
            )
        for mount in _data_mounts(task):
            directory = directories.get(mount.source)
            if directory and not mount.read_only and await asyncio.to_thread(_is_reachable, directory):
                async with self._lock:
                    await self._set_owner(mount, directory, container)

    async def owner_of(self, container: Mapping[str, Any]) -> tuple[int, int] | None:
        """The ids of the container's user on this host; None for root."""
        ids = await user_ids(self._engine, container)
        root = (await self._confinement()).root_ids
        return ids and (root[0] + ids[0], root[1] + ids[1])

    async def _set_owner(self, mount: pb.Mount, directory: Path, container: Mapping[str, Any]) -> None:
        """Sets the owner and mode of a new or empty data folder.

        The owner is the service's `user`, else the folder's non-root owner in the image, else the image's
        user.
        """
        folder = self._inventory.folder(directory)
        is_new = await asyncio.to_thread(folder.is_new)
        # With no_copy the folder is another service's, which may still displace the owner chosen here.
        if not is_new and (mount.volume_options.no_copy or await asyncio.to_thread(has_entries, directory)):
            return
        root = (await self._confinement()).root_ids
        image_folder = await self._image_folder(container, mount.target)
        owner = await self.owner_of(container)
        is_chosen = owner is not None and bool(mount.volume_options.labels.get(DATA_LABEL))
        if image_folder is not None and not is_chosen and (image_folder.uid or (is_new and owner is None)):
            owner = (root[0] + image_folder.uid, root[1] + image_folder.gid)
        if owner is not None:
            await asyncio.to_thread(folder.give_to, *owner)
            if image_folder is not None:
                await asyncio.to_thread(directory.chmod, stat.S_IMODE(image_folder.mode))

    async def _image_folder(self, container: Mapping[str, Any], target: str) -> tarfile.TarInfo | None:
        """Returns the tar header (owner, mode) of the image's folder at `target`; None if there is none.

        It is read from a container that has no mounts and never starts, and is cached.
        """
        key = container["Image"], target
        if key not in self._image_folders:
            if len(self._image_folders) >= _IMAGE_FOLDERS_MAX:
                self._image_folders.clear()
            # With one name, the next call removes what an interrupted one has left.
            name = "swarmlet-image-folder"
            config = {"Image": key[0], "Entrypoint": ["none"], "HostConfig": {"NetworkMode": "none"}}
            await self._engine.call_unless_done(APIClient.remove_container, name, force=True, v=True)
            created = await self._engine.call_long(APIClient.create_container_from_config, config, name)
            try:
                self._image_folders[key] = await self._engine.call_long(
                    _directory_header, created["Id"], f"{target}/"
                )
            except EngineRefused:
                # The image has nothing there, or no folder.
                return None
            finally:
                await self._engine.call_unless_done(
                    APIClient.remove_container, created["Id"], force=True, v=True
                )
        return self._image_folders[key]


def inner_mounts(mounts: Sequence[pb.Mount], directories: Mapping[str, Path]) -> list[InnerMount]:
    """Returns the volumes that take over a subfolder of their enclosing mount, outermost first.

    Empty unless the daemon runs as root.
    """
    by_target = {PurePosixPath(mount.target): mount for mount in mounts}
    nested_mounts = []
    for target, mount in sorted(by_target.items()):
        outer = next((parent for parent in target.parents if parent in by_target), None)
        if INNER_LABEL in mount.volume_options.labels and outer and by_target[outer].source != mount.source:
            around = directories[by_target[outer].source]
            nested_mounts.append(InnerMount(directories[mount.source], around, target.relative_to(outer)))
    return nested_mounts if os.geteuid() == 0 else []


def _data_mounts(task: pb.Task) -> list[pb.Mount]:
    """Returns the task's mounts of volumes that are a project's data folders."""
    names = data_volumes(task.service_labels)
    return [m for m in local_mounts(task.spec) if m.source in names or DATA_LABEL in m.volume_options.labels]


def _is_reachable(directory: Path) -> bool:
    """Whether the daemon runs as root and can see the directory."""
    return os.geteuid() == 0 and directory.is_dir()


def _directory_header(api: APIClient, container_id: str, path: str) -> tarfile.TarInfo | None:
    """Returns the tar header of the directory at `path` in the container; None if it is no directory."""
    with closing(api.get_archive(container_id, path, _HEADER_BYTES)[0]) as chunks:
        data = b""
        while len(data) < _HEADER_BYTES and (chunk := next(chunks, b"")):
            data += chunk
    with suppress(tarfile.TarError), tarfile.open(fileobj=io.BytesIO(data), mode="r:") as archive:
        member = archive.next()
        return member if member is not None and member.isdir() else None
    return None


async def user_ids(engine: Engine, container: Mapping[str, Any]) -> tuple[int, int] | None:
    """The uid and gid in the container; None for root, and for an unknown name. Raises EngineUnavailable."""
    user, _, group = (container["Config"].get("User") or "0").partition(":")
    uid, gid = (user, "0") if user.isdecimal() else ("0", "0")
    if user != "0" and not (user.isdecimal() and group.isdecimal()):
        with suppress(EngineRefused, tarfile.TarError):
            accounts = (
                line.split(":") for line in await engine.call_on_container(_read_accounts, container["Id"])
            )
            uid, gid = next(((a[2], a[3]) for a in accounts if a[3:] and user in (a[0], a[2])), (uid, gid))
    gid = group if group.isdecimal() else gid
    return (int(uid), int(gid)) if uid.isdecimal() and gid.isdecimal() and int(uid) else None


def _read_accounts(api: APIClient, container_id: str) -> list[str]:
    """Returns the lines of the container's /etc/passwd."""
    with closing(api.get_archive(container_id, "/etc/passwd", _CHUNK_BYTES)[0]) as chunks:
        data = b"".join(islice(chunks, _CHUNKS_MAX))
    with tarfile.open(fileobj=io.BytesIO(data), mode="r:") as archive:
        member = archive.next()
        file = archive.extractfile(member) if member is not None and member.isreg() else None
        return file.read().decode(errors="replace").splitlines() if file else []
