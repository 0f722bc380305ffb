"""Decides what becomes of each bind mount: the project's files travel as configs, its data stays in volumes.

A decision holds for later deployments, because the swarm's volumes and configs are asked first. Nothing is
ever written to a volume.
"""

from __future__ import annotations

import hashlib
import os
import re
import stat
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path, PurePosixPath
from typing import Any

from swarmlet.api import pb
from swarmlet.api.project_files import PART_BYTES, PROJECT_BYTES_MAX
from swarmlet.api.volumes import is_local
from swarmlet.compose.backup_note import backup_note
from swarmlet.compose.project import absolute
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up import folders
from swarmlet.compose.up.folders import CannotSend
from swarmlet.compose.up.names import object_name
from swarmlet.compose.up.reader import Application

SOURCE_LABEL = "io.swarmlet.compose.source"
"""On the configs of a mount: its source, relative to the project's folder."""
LOCAL = "x-local"
"""Marks a bind mount whose source is on this computer, wherever that is."""
_DATA_TARGET = re.compile(r"/var/lib/[^/]+|.*/(data|uploads|storage|logs?|backups?)|/var/log/.*")
_OF_THE_SYSTEM = re.compile(r"/(dev|etc|lib|proc|run|sys|tmp|var/run)(/.*)?|/")

Mount = Mapping[str, Any]


@dataclass(frozen=True)
class Deployed:
    """What earlier deployments have left in the swarm."""

    volumes: Set[str] = frozenset()
    sources: Set[str] = frozenset()
    """The values of SOURCE_LABEL on the project's configs."""


class Mounts:
    """Translates the mounts of services, and collects the volumes and configs that they then need."""

    def __init__(self, application: Application, mounts: Mapping[str, Sequence[Mount]], deployed: Deployed):
        """`mounts` are those of all services: a folder is data or files for all of them."""
        self._project = application.project
        self._stack = application.origin.name
        self._directory = application.origin.directory
        self._written = application.written
        self._deployed = deployed
        self._mounts = mounts
        chosen = self._project.section(EXTENSION)
        home = application.origin.variables.get("HOME", "~")
        self._chosen = {
            Path(absolute(self._directory, home + path[1:] if path.startswith("~") else path)): kind
            for kind in ("files", "data")
            for path in chosen.get(kind, ())
        }
        uses: dict[Path, list[Mount]] = {}
        inactive = (service.get("volumes", ()) for service in application.inactive.values())
        for mount in filter(self._is_local, chain(*mounts.values(), *inactive)):
            uses.setdefault(Path(mount["source"]), []).append(mount)
        self._data = {path for path in uses if self._is_data(path, uses[path])}
        self._packed: dict[str, tuple[list[dict[str, Any]], list[folders.Entry]]] = {}
        self._packed_bytes = 0
        self.volumes: dict[str, Any] = {}
        self.configs: dict[str, Any] = {}
        self.lines: list[str] = []
        """For the user: what became of each mount."""

    def translate(self, name: str, user: str) -> tuple[list[Mount], list[dict[str, Any]]]:
        """The `volumes` and the additional `configs` of a service that runs as `user`. Records errors."""
        volumes: list[Mount] = []
        configs: list[dict[str, Any]] = []
        pinned = "pinned " if _is_pinned(self._project.section("services")[name]) else ""
        for mount in self._mounts[name]:
            source = Path(mount.get("source", ""))
            shown = self._shown(mount)
            try:
                if not self._is_local(mount):
                    volumes.append(mount)
                    result = self._unchanged(mount, pinned)
                elif source in self._data:
                    volumes.append(self._volume(mount))
                    result = pinned + self._describe_data(source)
                else:
                    references, result = self._files(name, mount, user)
                    configs += references
            except CannotSend as error:
                self._project.refuse(("services", name, "volumes"), f"service {name}: {shown} {error}")
            except OSError as error:
                text = f"service {name}: cannot read {error.filename or shown}: {error.strerror}"
                self._project.refuse(("services", name, "volumes"), text)
            else:
                if result.startswith(f"{pinned}volume "):
                    result += backup_note(self._project.section("services"), name, mount)
                self.lines.append(f"{name}: {shown and f'{shown} at '}{mount.get('target')}: {result}")
        return volumes, configs

    def _is_local(self, mount: Mount) -> bool:
        """Whether the source is a path of this computer, not of the node."""
        source = mount.get("source", "")
        is_inside = self._directory.name and Path(source).is_relative_to(self._directory)
        return mount["type"] == "bind" and bool(source in self._written or is_inside or mount.get(LOCAL))

    def _relative(self, path: Path) -> str:
        """Returns the path relative to the project or to `~`, which is the same on every computer."""
        written = self._written.get(str(path), "")
        return (
            os.path.normpath(written) if written.startswith("~") else os.path.relpath(path, self._directory)
        )

    def _shown(self, mount: Mount) -> str:
        if not self._is_local(mount):
            return str(mount.get("source", ""))
        relative = self._relative(Path(mount["source"]))
        return relative if relative.split("/")[0] in (".", "..", "~") else f"./{relative}"

    def _volume_name(self, path: Path) -> str:
        return object_name(f"{self._stack}_dir-{_slug(self._relative(path))}")

    def _is_data(self, path: Path, uses: Sequence[Mount]) -> bool:
        """Whether the source becomes a volume. `uses` are its mounts in all services."""
        if path in self._chosen:
            return self._chosen[path] == "data"
        targets = [use.get("target", "") for use in uses if not use.get("read_only")]
        try:
            if path.exists() and not path.is_dir():
                return False
            if self._volume_name(path) in self._deployed.volumes:
                return True
            if not targets or self._directory.is_relative_to(path):
                return False
            if not path.exists():
                return all(map(_may_create, uses))
            if folders.is_empty(path):
                return True
            return self._relative(path) not in self._deployed.sources and (
                any(map(_DATA_TARGET.fullmatch, targets))
                or folders.is_written_by_container(path, self._directory)
            )
        except OSError:
            # As with the folder of a database server, which only its own user may read.
            return bool(targets) and not os.access(path, os.R_OK | os.X_OK)

    def _describe_data(self, path: Path) -> str:
        name = self._volume_name(path)
        line = f"volume {name}, {'as it is' if name in self._deployed.volumes else 'new and empty'}"
        if outer := next((each for each in path.parents if each in self._data), None):
            line += f", apart from {self._volume_name(outer)}"
        with suppress(OSError):
            if not path.exists() or folders.is_empty(path):
                return line
        advice = "" if path in self._chosen else f" (if that is no data, list it below {EXTENSION}.files)"
        return f"{line}. What the folder has here is NOT sent{advice}"

    def _volume(self, mount: Mount) -> Mount:
        name = self._volume_name(Path(mount["source"]))
        self.volumes[f"/{name}"] = {"name": name}
        # Copying the image's content gives the volume the owner that its program needs.
        return {**{k: v for k, v in mount.items() if k != "bind"}, "type": "volume", "source": f"/{name}"}

    def _unchanged(self, mount: Mount, pinned: str) -> str:
        source = mount.get("source", "")
        if mount["type"] == "bind":
            if mount.get("read_only") or _OF_THE_SYSTEM.fullmatch(source):
                return "the node's own"
            return "the node's own, made if it is missing. A task on another node does not see its data"
        if mount["type"] != "volume":
            return "in memory"
        declared = self._project.section("volumes").get(source, {})
        name = declared.get("name") or f"{self._stack}_{source}"
        if not source:
            return f"{pinned}volume without a name"
        if declared.get("external") and name not in self._deployed.volumes:
            return f"external volume {name}, which no node reports: it is made empty if it is missing"
        driver = pb.Driver(name=declared.get("driver"), options=declared.get("driver_opts"))
        return f"{pinned if is_local(driver) else ''}volume {name}"

    def _files(self, service: str, mount: Mount, user: str) -> tuple[list[dict[str, Any]], str]:
        """The references to the configs that hold the source, and the end of the line for the user."""
        source, is_writable = Path(mount["source"]), not mount.get("read_only")
        self._check_source(source, mount)
        target = PurePosixPath(mount.get("target", ""))
        others = (PurePosixPath(each.get("target", "")) for each in self._mounts[service])
        covered = {source / other.relative_to(target) for other in others if target in other.parents}
        hidden = {path for path in (*covered, *self._data) if source in path.parents}
        key = "+".join([self._relative(source), *sorted(map(self._relative, hidden))])
        if key not in self._packed:
            self._packed[key] = self._pack(key, source, hidden)
        parts, entries = self._packed[key]
        # The owner matters only to a program that writes, or that could not read the files otherwise.
        is_private = is_writable or any(not found.st_mode & stat.S_IROTH for _, found in entries)
        uid, _, gid = user.partition(":")
        own = entries[0][1]
        owner = {
            "uid": uid if uid.isdecimal() else str(own.st_uid),
            "gid": gid if gid.isdecimal() else str(own.st_gid),
        }
        common: dict[str, Any] = {"target": str(target), **(owner if is_private else {})}
        common |= {"x-writable": True} if is_writable else {}
        count = sum(not stat.S_ISDIR(found.st_mode) for _, found in entries)
        line = f"{count} file{'s' * (count != 1)}, sent with the service"
        if not source.exists():
            line = "an empty folder, since it does not exist here"
        if data := sorted(self._relative(path) for path in hidden - covered):
            line += f", without the data in {', '.join(data)}"
        if is_writable:
            line += ". What a task writes there is lost when it is replaced"
        return [{**part, **common} for part in parts], line

    def _check_source(self, source: Path, mount: Mount) -> None:
        if not source.exists():
            if source.is_symlink() or not _may_create(mount):
                raise CannotSend("does not exist")
            return
        if not (source.is_dir() or source.is_file()):
            raise CannotSend("is a socket, pipe or device of this computer, which nodes cannot have")
        if self._chosen.get(source) == "files":
            return
        allow = f"list it below {EXTENSION}.files"
        real, project = source.resolve(), self._directory.resolve()
        if source.is_relative_to(self._directory) and not real.is_relative_to(project):
            raise CannotSend(f"is a link that leads outside the project, to {real}: to send that, {allow}")
        if self._relative(source).startswith("~"):
            raise CannotSend(f"is in your home folder, not in the project: to send it to the nodes, {allow}")
        if not mount.get("read_only") and source.is_file() and folders.is_database(source):
            raise CannotSend("is a database, whose changes would be lost: mount an empty folder for it")

    def _pack(
        self, key: str, source: Path, hidden: Set[Path]
    ) -> tuple[list[dict[str, Any]], list[folders.Entry]]:
        name = f"{self._stack}_file-{_slug(key)}"
        try:
            entries = folders.list_entries(source, hidden)
            entries += folders.missing_folders(entries, hidden & self._data)
            mode, size = entries[0][1].st_mode, entries[0][1].st_size
            # A plain config can be inspected. But nodes keep it in memory, which may be mounted with noexec.
            is_plain = stat.S_ISREG(mode) and not mode & 0o111 and 0 < size <= PART_BYTES
            data = source.read_bytes() if is_plain else folders.pack(entries)
            self._packed_bytes += len(data)
            if self._packed_bytes > PROJECT_BYTES_MAX:
                raise CannotSend(f"brings the project's files to more than {PROJECT_BYTES_MAX >> 20} MiB")
        except CannotSend as error:
            raise CannotSend(
                f"{error}, and cannot be sent to the nodes. Put it into the image; if it is data, list it "
                f"below {EXTENSION}.data"
            ) from None
        parts = []
        starts = range(0, len(data), PART_BYTES)
        for number, start in enumerate(starts, start=1):
            # With the count in the names, a service that is left out never gets only some new parts.
            config = object_name(name if is_plain else f"{name}.tgz.{number}of{len(starts)}")
            self.configs[f"/{config}"] = {
                "name": config,
                "labels": {SOURCE_LABEL: self._relative(source)},
                "content": data[start : start + PART_BYTES].decode(errors="surrogateescape"),
            }
            details = {"mode": mode & 0o777} if is_plain else {"x-archive-part": number}
            parts.append({"source": f"/{config}", **details})
        return parts, entries


def _is_pinned(service: Mapping[str, Any]) -> bool:
    chosen, is_global = (
        service.get(EXTENSION, {}),
        service.get("deploy", {}).get("mode", "").startswith("global"),
    )
    return not is_global and bool(chosen.get("pin_volumes", "sticky_volumes" not in chosen))


def _may_create(mount: Mount) -> bool:
    return bool(mount.get("bind", {}).get("create_host_path", True))


def _slug(path: str) -> str:
    """Returns a part of a name that is unique to the path."""
    if re.fullmatch(r"[a-zA-Z0-9]([a-zA-Z0-9._]*[a-zA-Z0-9])?", path):
        return path
    words = re.findall(r"[a-zA-Z0-9]+", path.partition("+")[0])
    return "-".join([*words, hashlib.sha256(os.fsencode(path)).hexdigest()[:6]])
