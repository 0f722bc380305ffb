"""Finds, for each place where the translated project keeps data, what the old server had there.

The old containers are the best evidence, since they show what was really mounted. After `docker compose down`
there are none, and Compose's own rules for names apply.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from swarmlet.api import pb
from swarmlet.api.modes import is_global
from swarmlet.client.errors import CliError
from swarmlet.compose.up.ownership.nesting import shown
from swarmlet.compose.up.translation import Translation
from swarmlet.migration.compose.archive import ProjectFiles, project_files, subfolders
from swarmlet.migration.compose.old_server import OldServer
from swarmlet.migration.compose.tracking import Tracking
from swarmlet.migration.engine import Json
from swarmlet.rules.data.project_files import FILE_LABEL, archive_targets, is_folder
from swarmlet.rules.data.storage import Storage, is_data_path
from swarmlet.rules.data.volumes import (
    ANONYMOUS,
    describe_claimed,
    inherits_unnamed,
    is_local,
    is_path,
    local_mounts,
)
from swarmlet.store.volumes import ignores_claims

_PROJECT_LABEL = "com.docker.compose.project"
_DIRECTORY_LABEL = "com.docker.compose.project.working_dir"
_SERVICE_LABEL = "com.docker.compose.service"
_NUMBER_LABEL = "com.docker.compose.container-number"
_ONE_OFF_LABEL = "com.docker.compose.oneoff"
_TASK_LABEL = "com.docker.swarm.task.id"
_ENDED = ("created", "exited", "dead")


@dataclass
class Item:
    """One volume or path of the swarm, and its data on the old server."""

    name: str
    """Empty for an anonymous volume, until `placement` names it."""
    source: str
    """A volume's name, or an absolute path."""
    specs: list[pb.ServiceSpec]
    """The services that mount it."""
    files: ProjectFiles | None = None
    """Of a folder into which `up` also puts the project's files."""
    owner: pb.UnnamedVolume | None = None
    """Of an anonymous volume."""
    subfolders: set[PurePosixPath] = field(default_factory=set)
    """Those of a data folder that are items of their own."""
    volumes: list[str] = field(default_factory=list)
    """Of a path: the volumes that stand for it by their `driver_opts`."""
    old_volumes: list[str] = field(default_factory=list)
    """The old server's volumes that stand for the source."""
    shown: str = ""
    """Of a project's folder: its path as the Compose file has it."""

    def __str__(self) -> str:
        if self.owner is not None:
            return f"the anonymous volume of {self.owner.service} at {self.owner.target}"
        return describe_claimed(self.name)


@dataclass
class Discovery:
    """Raises CliError."""

    server: OldServer
    translation: Translation
    project: str
    """Its name on the old server."""
    directory: str
    """Its folder there; empty if only the containers can tell."""
    items: list[Item] = field(default_factory=list)
    omissions: list[str] = field(default_factory=list)
    """What is not brought, and why."""

    def __post_init__(self) -> None:
        self._stack = self.translation.stack
        self._volumes = self.server.volumes()
        self._tracking = Tracking(self.server)
        self._all_containers = self.server.containers()
        own = [each for each in self._all_containers if _label(each, _PROJECT_LABEL) == self.project]
        self._containers = [each for each in own if _label(each, _ONE_OFF_LABEL) != "True"]
        self._explained: set[str] = set()
        """The sources that are brought, or that an omission names."""

    def search(self, keys: Collection[str]) -> None:
        """Fills `items` and `omissions` for these services, or for all."""
        self._check_project()
        for key, spec in self._stack.services.items():
            if key in keys or not keys:
                for mount in spec.task_template.container_spec.mounts:
                    self._add_mount(key, mount)
                self._add_anonymous(key, spec)
        if not keys:
            self._add_unused()

    def _check_project(self) -> None:
        if self.directory and not self.server.first_entries(self.directory):
            raise CliError(f"{self.server} has no folder {self.directory}")
        labelled = (*self._all_containers, *self._volumes.values())
        projects = {_label(each, _PROJECT_LABEL) for each in labelled} - {""}
        if self.project not in projects and (projects or not self.directory) and self._has_own_volumes():
            others = (
                f", but of {', '.join(sorted(projects))}: choose one with --from-project" if projects else ""
            )
            raise CliError(f"{self.server} has no container or volume of project {self.project}{others}")

    def _has_own_volumes(self) -> bool:
        """Whether Compose would have made a volume for the project, which `down` leaves."""
        mounts = (m for spec in self._stack.services.values() for m in local_mounts(spec.task_template))
        names = {mount.source for mount in mounts} - self.translation.sources.keys() - self._volumes.keys()
        return any(name.startswith(f"{self._stack.name}_") for name in names)

    def _add_mount(self, key: str, mount: pb.Mount) -> None:
        storage = Storage.of(mount)
        name = storage.source
        is_storage = is_data_path(name) if storage.is_path else storage.type == pb.MOUNT_TYPE_VOLUME
        if not name or not is_storage or any(name in (item.name, *item.volumes) for item in self.items):
            return
        source = self._mounted_source(key, storage.target) or self._declared_source(name)
        uses = list(self._uses(name))
        old_path = _bound_path(self._volumes.get(source, {}).get("Options") or {})
        item = Item(name, source, [spec for spec, _ in uses])
        if path := _bound_path(mount.volume_options.driver_config.options):
            # The engine keeps nothing in such a volume, so the path is what is brought.
            is_missing = source not in self._volumes and not is_path(source)
            item = Item(path, old_path or (path if is_missing else source), item.specs, volumes=[name])
            item.old_volumes.append(source)
        if reason := self._obstacle(item, uses):
            self._omit(source, reason)
            return
        self._explained |= {source, item.source}
        if is_folder(mount):
            folder = PurePosixPath(old_path or source)
            folder = folder.parent if FILE_LABEL in mount.volume_options.labels else folder
            index = self._tracking.files_in(folder) if folder.is_absolute() else None
            item.files = project_files(self.translation, name, uses, index)
            item.shown = shown(self.translation.sources[name].relative)
        elif name in self.translation.sources:
            item.subfolders = subfolders(uses)
        if same := next((each for each in self.items if each.name == item.name), None):
            same.specs += item.specs
            same.volumes += item.volumes
            same.old_volumes += item.old_volumes
        else:
            self.items.append(item)

    def _uses(self, name: str) -> Iterator[tuple[pb.ServiceSpec, pb.Mount]]:
        for spec in self._stack.services.values():
            for mount in spec.task_template.container_spec.mounts:
                if Storage.of(mount).source == name:
                    yield spec, mount

    def _mounted_source(self, key: str, target: str) -> str:
        """Returns what the service's old container had at that place; empty if that is not known."""
        mounts = [mount for container in self._containers_of(key)[:1] for mount in container["Mounts"]]
        around = [mount for mount in mounts if PurePosixPath(target).is_relative_to(mount["Destination"])]
        innermost = max(around, key=lambda mount: len(mount["Destination"]), default=None)
        if innermost is None:
            return ""
        below = PurePosixPath(target).relative_to(innermost["Destination"])
        if innermost["Type"] == "bind":
            return str(innermost["Source"] / below)
        return "" if below.parts else str(innermost.get("Name", ""))

    def _declared_source(self, name: str) -> str:
        """Returns what Compose makes of the file's mount, on the old server."""
        if name in self.translation.sources:
            relative = self.translation.sources[name].relative
            return posixpath.normpath(posixpath.join(self._directory(relative), relative))
        renamed = self.project + name.removeprefix(self._stack.name)
        return renamed if name.startswith(f"{self._stack.name}_") and renamed in self._volumes else name

    def _directory(self, needed_for: str) -> str:
        labelled = {_label(each, _DIRECTORY_LABEL) for each in self._containers}
        directory = self.directory or (labelled.pop() if len(labelled) == 1 else "")
        if not directory:
            raise CliError(
                f"no container on {self.server} tells where {needed_for} is: give the project's folder on "
                "that server with --from-directory"
            )
        return directory

    def _obstacle(self, item: Item, uses: list[tuple[pb.ServiceSpec, pb.Mount]]) -> str:
        """Returns why the item's source cannot be brought for these mounts; empty if it can."""
        source = item.source
        mount = uses[0][1]
        driver = mount.volume_options.driver_config
        if not is_local(driver):
            return "its driver or its options say where its data is, and the nodes use the same ones"
        if driver.options and not (item.volumes and is_data_path(item.name)):
            device = driver.options.get("device", "a disk")
            return f"its options put its data on {device} of the old server. Copy it to the node yourself"
        if mount.type == pb.MOUNT_TYPE_BIND and all(each.read_only for _, each in uses):
            return "no service writes to it. Copy it to every node yourself"
        if all(ignores_claims(spec.task_template.placement) for spec, _ in uses):
            return "its services say pin_volumes: false, so they may start on any node"
        if all(is_global(spec.mode) for spec, _ in uses):
            return "its services are global, so each node has its own"
        if not is_path(source):
            return "" if source in self._volumes else "it does not exist"
        entries = self.server.first_entries(source)
        if not entries:
            return "it does not exist"
        if FILE_LABEL in mount.volume_options.labels:
            return "" if entries[0].isreg() else "it is a file in this folder, but not there"
        if entries[0].isdir():
            return ""
        if mount.type == pb.MOUNT_TYPE_BIND:
            return "it is a single file. Copy it to the service's node yourself"
        return "it is a file there, but not in this folder. Copy it into this folder"

    def _add_anonymous(self, key: str, spec: pb.ServiceSpec) -> None:
        task = spec.task_template
        covered = {Storage.of(mount).target for mount in task.container_spec.mounts if mount.source}
        for container in self._containers_of(key):
            slot = int(_label(container, _NUMBER_LABEL) or 1)
            for mount in container["Mounts"]:
                source, target = mount.get("Name", ""), mount["Destination"]
                if not ANONYMOUS.fullmatch(source) or target in covered:
                    continue
                self._explained.add(source)
                if len(self.server.first_entries(source)) < 2:
                    continue
                owner = pb.UnnamedVolume(service=spec.name, slot=slot, target=target)
                item = Item("", source, [spec], owner=owner)
                is_inside = any(
                    PurePosixPath(target).is_relative_to(t) for t in archive_targets(task.container_spec)
                )
                is_passed_on = spec.mode.HasField("replicated") and inherits_unnamed(
                    pb.Task(slot=slot), task.placement
                )
                if is_passed_on and not is_inside:
                    self.items.append(item)
                else:
                    advice = "If it holds data, mount a named volume there, and import again"
                    self.omissions.append(f"{item}: each new container gets a new one. {advice}")

    def _add_unused(self) -> None:
        """Names the rest of what the old server has of the project."""
        if copied := sorted(self.translation.copied):
            self.omissions.append(f'{", ".join(copied)}: "up" sends what this folder has')
        for key, spec in self._stack.services.items():
            for config in spec.task_template.container_spec.configs:
                self._explained.add(self._mounted_source(key, config.file.name))
        mounts = (mount for container in self._containers for mount in container["Mounts"] if mount["RW"])
        sources = {_source(mount) for mount in mounts if mount["Type"] in ("bind", "volume")}
        sources |= {
            name for name, each in self._volumes.items() if _label(each, _PROJECT_LABEL) == self.project
        }
        for source in sorted(sources - self._explained):
            if not is_path(source) or is_data_path(source):
                self._omit(source, "no service mounts it")
        if not self._containers:
            self.omissions.append(
                "anonymous volumes, if there were any: no container is left to tell which they are"
            )

    def _omit(self, source: str, reason: str) -> None:
        if source not in self._explained:
            self.omissions.append(f"{describe_claimed(source)}: {reason}")
        self._explained.add(source)

    def _containers_of(self, key: str) -> list[Json]:
        found = [each for each in self._containers if _label(each, _SERVICE_LABEL) == key]
        return sorted(found, key=lambda each: int(_label(each, _NUMBER_LABEL) or 1))


def writers(containers: list[Json], project: str, item: Item) -> Iterator[Json]:
    """Yields the containers, running or not, that may write to the item's source.

    A monitor or a backup program often mounts all of a host, so outer folders count only within the project.
    """
    for container in containers:
        is_own = _label(container, _PROJECT_LABEL) == project
        for mount in (each for each in container["Mounts"] if each["RW"] and _source(each)):
            mounted, source = PurePosixPath(_source(mount)), PurePosixPath(item.source)
            is_around = is_own and source.is_relative_to(mounted)
            if mounted.is_relative_to(source) or is_around or _source(mount) in item.old_volumes:
                yield container
                break


def is_running(container: Json) -> bool:
    return container["State"] not in _ENDED


def is_task(container: Json) -> bool:
    return bool(_label(container, _TASK_LABEL))


def _bound_path(options: Mapping[str, str]) -> str:
    """Returns the path that a local volume with these options stands for; empty if it is no bind mount."""
    device = options.get("device", "")
    is_bind = not {"bind", "rbind"}.isdisjoint(options.get("o", "").split(","))
    return posixpath.normpath(device) if is_bind and is_path(device) else ""


def _source(mount: Json) -> str:
    return str(mount.get("Name") or mount.get("Source", ""))


def _label(found: Json, name: str) -> str:
    return str((found.get("Labels") or {}).get(name, ""))
