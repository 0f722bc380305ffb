"""Finds, for each place where the translated project keeps data, what the old server had there.

The old containers are the best evidence, since they show what was really mounted. After `docker compose down`
there are none, and Compose's own rules for names apply.
"""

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
    is_local,
    is_path,
    local_mounts,
    may_inherit_unnamed,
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
    """The project's files, for a folder into which `up` also puts them."""
    owner: pb.UnnamedVolume | None = None
    """The service, slot and target, for an anonymous volume."""
    subfolders: set[PurePosixPath] = field(default_factory=set)
    """The subfolders of a data folder that are separate items."""
    volumes: list[str] = field(default_factory=list)
    """For a path: the volumes that bind it through their `driver_opts`."""
    old_volumes: list[str] = field(default_factory=list)
    """The old server's volumes that stand for the source."""
    shown: str = ""
    """For a project's folder: its path as the Compose file has it."""

    def __str__(self) -> str:
        if self.owner is not None:
            return f"the anonymous volume of {self.owner.service} at {self.owner.target}"
        return describe_claimed(self.name)


@dataclass
class Discovery:
    """The search for a project's data on the old server. Its methods raise CliError."""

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
        """Lists the old server's volumes and containers, and selects the project's containers."""
        self._stack = self.translation.stack
        self._volumes = self.server.volumes()
        self._tracking = Tracking(self.server)
        self._all_containers = self.server.containers()
        project_containers = [
            container
            for container in self._all_containers
            if _label(container, _PROJECT_LABEL) == self.project
        ]
        self._containers = [
            container for container in project_containers if _label(container, _ONE_OFF_LABEL) != "True"
        ]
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
        """Raises CliError if the old server lacks the given folder, or seems not to have the project."""
        if self.directory and not self.server.first_entries(self.directory):
            raise CliError(f"{self.server} has no folder {self.directory}")
        labelled = (*self._all_containers, *self._volumes.values())
        projects = {_label(resource, _PROJECT_LABEL) for resource in labelled} - {""}
        if self.project not in projects and (projects or not self.directory) and self._has_own_volumes():
            others = (
                f", but of {', '.join(sorted(projects))}: choose one with --from-project" if projects else ""
            )
            raise CliError(f"{self.server} has no container or volume of project {self.project}{others}")

    def _has_own_volumes(self) -> bool:
        """Whether Compose would have made a volume for the project, which `down` leaves."""
        mounts = (
            mount for spec in self._stack.services.values() for mount in local_mounts(spec.task_template)
        )
        names = {mount.source for mount in mounts} - self.translation.sources.keys() - self._volumes.keys()
        return any(name.startswith(f"{self._stack.name}_") for name in names)

    def _add_mount(self, key: str, mount: pb.Mount) -> None:
        """Adds the data behind a service's mount to `items`, or the reason against it to `omissions`."""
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
        if same := next((other for other in self.items if other.name == item.name), None):
            same.specs += item.specs
            same.volumes += item.volumes
            same.old_volumes += item.old_volumes
        else:
            self.items.append(item)

    def _uses(self, name: str) -> Iterator[tuple[pb.ServiceSpec, pb.Mount]]:
        """Yields each service and mount that uses this volume or path."""
        for spec in self._stack.services.values():
            for mount in spec.task_template.container_spec.mounts:
                if Storage.of(mount).source == name:
                    yield spec, mount

    def _mounted_source(self, key: str, target: str) -> str:
        """Returns the volume or path that the service's old container had at `target`; empty if unknown."""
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
        """Returns the old server's volume name or path for a mount's source, by Compose's naming rules."""
        if name in self.translation.sources:
            relative = self.translation.sources[name].relative
            return posixpath.normpath(posixpath.join(self._directory(relative), relative))
        renamed = self.project + name.removeprefix(self._stack.name)
        return renamed if name.startswith(f"{self._stack.name}_") and renamed in self._volumes else name

    def _directory(self, needed_for: str) -> str:
        """Returns the project's folder on the old server, as given or from labels. Raises CliError."""
        labelled = {_label(container, _DIRECTORY_LABEL) for container in self._containers}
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
        if mount.type == pb.MOUNT_TYPE_BIND and all(use.read_only for _, use in uses):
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
        """Adds the service's non-empty anonymous volumes: as items if tasks inherit them, else omissions."""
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
                    PurePosixPath(target).is_relative_to(folder)
                    for folder in archive_targets(task.container_spec)
                )
                is_inherited = spec.mode.HasField("replicated") and may_inherit_unnamed(
                    pb.Task(slot=slot), task.placement
                )
                if is_inherited and not is_inside:
                    self.items.append(item)
                else:
                    hint = "If it holds data, mount a named volume there, and import again"
                    self.omissions.append(f"{item}: each new container gets a new one. {hint}")

    def _add_unused(self) -> None:
        """Adds omissions for the project's remaining volumes and paths on the old server."""
        if copied := sorted(self.translation.copied):
            self.omissions.append(f'{", ".join(copied)}: "up" sends what this folder has')
        for key, spec in self._stack.services.items():
            for config in spec.task_template.container_spec.configs:
                self._explained.add(self._mounted_source(key, config.file.name))
        mounts = (mount for container in self._containers for mount in container["Mounts"] if mount["RW"])
        sources = {_source(mount) for mount in mounts if mount["Type"] in ("bind", "volume")}
        sources |= {
            name for name, volume in self._volumes.items() if _label(volume, _PROJECT_LABEL) == self.project
        }
        for source in sorted(sources - self._explained):
            if not is_path(source) or is_data_path(source):
                self._omit(source, "no service mounts it")
        if not self._containers:
            self.omissions.append(
                "anonymous volumes, if there were any: no container is left to tell which they are"
            )

    def _omit(self, source: str, reason: str) -> None:
        """Records why the source is not imported, unless it is already accounted for."""
        if source not in self._explained:
            self.omissions.append(f"{describe_claimed(source)}: {reason}")
        self._explained.add(source)

    def _containers_of(self, key: str) -> list[Json]:
        """Returns the old containers of a Compose service, ordered by their number."""
        service_containers = [
            container for container in self._containers if _label(container, _SERVICE_LABEL) == key
        ]
        return sorted(service_containers, key=lambda container: int(_label(container, _NUMBER_LABEL) or 1))


def writers(containers: list[Json], project: str, item: Item) -> Iterator[Json]:
    """Yields the containers, running or not, that may write to the item's source.

    A monitor or a backup program often mounts all of a host, so outer folders count only within the project.
    """
    for container in containers:
        is_own = _label(container, _PROJECT_LABEL) == project
        for mount in (other for other in container["Mounts"] if other["RW"] and _source(other)):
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
    """Returns a container mount's volume name, or else its host path."""
    return str(mount.get("Name") or mount.get("Source", ""))


def _label(resource: Json, name: str) -> str:
    return str((resource.get("Labels") or {}).get(name, ""))
