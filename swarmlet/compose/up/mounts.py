"""Translates mounts: the project's files are sent as configs, and what tasks write stays in volumes.

`ownership.sources` decides which is which, and `packing` makes the configs.
"""

import os
import re
import shlex
import stat
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from swarmlet.api import pb
from swarmlet.compose.backup_note import backup_note
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up.checkout import folders
from swarmlet.compose.up.checkout.completeness import Use
from swarmlet.compose.up.checkout.folders import CannotSend
from swarmlet.compose.up.kinds import LOCAL, Kind, Mount
from swarmlet.compose.up.loading.reader import Application
from swarmlet.compose.up.names import service_name
from swarmlet.compose.up.ownership.nesting import INNER, SECONDARY, is_pinned
from swarmlet.compose.up.ownership.proposal import Entry, propose, unsent_in_volume
from swarmlet.compose.up.ownership.sources import Sources, may_create
from swarmlet.compose.up.packing import Packer
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.rules.commands.notices import Notice
from swarmlet.rules.data.project_files import (
    COPIES_LABEL,
    DATA_LABEL,
    DATA_VOLUMES_LABEL,
    FILE_LABEL,
    FOLDER_LABEL,
    INNER_LABEL,
    data_volumes,
)
from swarmlet.rules.data.storage import is_data_path
from swarmlet.rules.data.volumes import is_local
from swarmlet.util.plurals import counted


class Source(NamedTuple):
    path: Path
    """On this computer."""
    relative: str
    """To the project's folder."""


class Mounts:
    """Translates the mounts of services, and collects the volumes and configs that they then need."""

    def __init__(
        self,
        application: Application,
        mounts: Mapping[str, Sequence[Mount]],
        deployed: Deployed,
        *,
        removes_untracked: bool = False,
    ):
        """Classifies the mounted paths. `mounts` are those of all services, which must agree on a path."""
        self._project = application.project
        self._stack = application.origin.name
        self._directory = application.origin.directory
        self._services = application.all_services
        self._deployed = deployed
        self._sources = Sources(application, mounts, deployed)
        self._relative = self._sources.relative
        self._data = {path for path, kind in self._sources.kinds.items() if kind is Kind.DATA}
        self.packer = Packer(application, self._sources, deployed, removes_untracked=removes_untracked)
        self._home = Path(application.origin.variables.get("HOME", "~"))
        self.volumes: dict[str, Any] = {}
        self.sources: dict[str, Source] = {}
        """By volume: the path of the project that it stands for."""
        self.copied = [
            self._relative(path) for path, kind in self._sources.kinds.items() if kind is Kind.FILES
        ]
        """The paths of the project of which each task gets a copy."""
        self.lines: list[str] = []
        """For the user: what became of each mount."""
        self.notices: dict[str, list[Notice]] = {}
        """By service: what needs attention."""
        self.missing_volumes: dict[str, list[str]] = {}
        """By service: the external volumes that no node has."""

    def translate(self, name: str, service: dict[str, Any]) -> None:
        """Converts the service's mounts to `volumes` and additional `configs`, in place. Records errors."""
        service["volumes"] = []
        pinned = "pinned " if is_pinned(self._services[name]) else ""
        self.notices.setdefault(name, []).extend(self._sources.nesting.notices.get(name, ()))
        for mount in self._sources.mounts[name]:
            source, written = Path(mount.get("source", "")), self._shown(mount)
            try:
                if not self._sources.is_local(mount):
                    service["volumes"].append(mount)
                    result = self._describe_untranslated(mount, pinned) + self._describe_unnamed(name, mount)
                    self._note_missing_volume(name, mount)
                elif source in self._data:
                    service["volumes"].append(self._volume(mount, self._data_labels(name, mount)))
                    result = pinned + self._describe_data(mount)
                    self.packer.changes[written] = unsent_in_volume(self._sources, source)
                    self._add_change_notices(name, written)
                    self._note_image_files(name, mount)
                else:
                    references, result = self._files(name, mount)
                    service["configs"] += references
                    if self._sources.kinds[source] is Kind.FOLDER:
                        single = {FILE_LABEL: source.name} if source.is_file() else {}
                        service["volumes"].append(self._volume(mount, {FOLDER_LABEL: "", **single}))
                    elif source in self._sources.chosen and source.is_dir() and not mount.get("read_only"):
                        service["labels"] = {**service.get("labels", {}), COPIES_LABEL: ""}
                    result += self._describe_writes(name, mount)
                    self._note_copies(name, mount)
            except CannotSend as error:
                self._project.refuse(("services", name, "volumes"), f"service {name}: {written} {error}")
            except OSError as error:
                text = f"service {name}: cannot read {error.filename or written}: {error.strerror}"
                self._project.refuse(("services", name, "volumes"), text)
            else:
                if result.startswith(f"{pinned}volume "):
                    result += self._backup_note(name, mount)
                self.lines.append(f"{name}: {written and f'{written} at '}{mount.get('target')}: {result}")
        self._mark_data(name, service)

    def _mark_data(self, name: str, service: dict[str, Any]) -> None:
        """Labels the service with the volumes of its data folders, for the nodes to read.

        Also defaults `single_writer` to false if the service writes only to other services' data folders.
        """
        data = [m for m in self._sources.mounts[name] if self._sources.is_local(m) and self._is_data(m)]
        if names := sorted({self._sources.volume_name(Path(mount["source"])) for mount in data}):
            labels = service["deploy"].get("labels", {})
            service["deploy"]["labels"] = {**labels, DATA_VOLUMES_LABEL: ",".join(names)}
        volumes = (mount for mount in self._sources.mounts[name] if mount["type"] == "volume")
        written = [m for m in (*data, *(m for m in volumes if m.get("source"))) if not m.get("read_only")]
        if written and all(mount.get(SECONDARY) for mount in written):
            # A database inside a service's code folder must not prevent replicas of that service.
            service[EXTENSION] = {"single_writer": False, **service.get(EXTENSION, {})}

    def _is_data(self, mount: Mount) -> bool:
        return Path(mount["source"]) in self._data

    def _note_image_files(self, service: str, mount: Mount) -> None:
        """Adds a notice if a data volume is or was seeded with the image's files, as without root."""
        layout, target = self._deployed.layout, mount.get("target", "")
        volume = self._sources.volume_name(Path(mount["source"]))
        name, node = service_name(self._stack, service), layout.unable_node(volume)
        labels = layout.specs.get(name, pb.ServiceSpec()).labels
        if volume not in self._deployed.volumes and node and not mount.get(SECONDARY):
            text = f"on {node}, the new volume starts with the image's files at {target}"
        elif name in layout.specs and layout.mounts_of(name).get(target) == volume:
            if volume in data_volumes(labels) or not layout.is_filled_by_engine(volume):
                return
            text = f"volume {volume} was started with the image's files at {target}, if the image had any"
        else:
            return
        image = self._services[service].get("image", "IMAGE")
        listing = shlex.join(["docker", "run", "--rm", "--entrypoint", "ls", image, "-A", target])
        first = f"run Swarmlet as root on {node}, " if node else ""
        remedy = (
            f'Under Compose the folder lacks them. "{listing}" names them. If they are in the way, {first}'
            f'remove them in a task, and run "swarmlet compose up --force-recreate {service}"'
        )
        self.notices[service].append(Notice(f"{self._shown(mount)}: {text}", remedy))

    def uses(self) -> list[Use]:
        """Returns the local paths that the selected services mount, excluding those listed as data."""
        sources = self._sources
        data = {path for path, kind in sources.chosen.items() if kind is Kind.DATA}
        return [
            Use.without(Path(mount["source"]), {*data, *sources.covered(name, mount)})
            for name in self._project.section("services")
            for mount in sources.mounts[name]
            if sources.is_local(mount) and Path(mount["source"]) not in data
        ]

    def _note_missing_volume(self, service: str, mount: Mount) -> None:
        """Records the mount's volume if it is external and known to be on no node."""
        key, remote = mount.get("source", ""), self._deployed.remote_volumes
        declared = self._project.section("volumes").get(key, {}) if mount["type"] == "volume" else {}
        name = declared.get("name") or key
        if declared.get("external") and remote is not None and name not in {*self._deployed.volumes, *remote}:
            self.missing_volumes.setdefault(service, []).append(name)

    def propose(self) -> list[Entry]:
        """Returns proposed `files` and `data` entries for mounted paths that have no declared owner."""
        return propose(self._sources, self.packer.changes.values())

    def _add_change_notices(self, service: str, key: str) -> None:
        self.notices.setdefault(service, []).extend(self.packer.changes[key].notices())

    def _backup_note(self, service: str, mount: Mount) -> str:
        """Returns " (no backup)" if the mount needs a backup that no service makes, else ""."""
        declared, mounts = self._project.section("services"), self._sources.mounts
        return backup_note(
            {name: {**declared[name], "volumes": mounts[name]} for name in declared}, service, mount
        )

    def _shown(self, mount: Mount) -> str:
        """Returns the mount's source as the Compose file writes it."""
        if not self._sources.is_local(mount):
            return str(mount.get("source", ""))
        return self._sources.shown(Path(mount["source"]))

    def _describe_data(self, mount: Mount) -> str:
        """Describes a data folder's volume for the user: its name, and what it starts with."""
        path = Path(mount["source"])
        name = self._sources.volume_name(path)
        state = "as it is" if name in self._deployed.volumes else "new and empty"
        is_inner = any(use.get(INNER) for _, use in self._sources.uses(path))
        kinds = (Kind.FOLDER, Kind.DATA) if is_inner else (Kind.FOLDER,)
        around = (parent for parent in path.parents if self._sources.kinds.get(parent) in kinds)
        previous_volume = next(map(self._sources.volume_name, around), None)
        if previous_volume in self._deployed.volumes and name not in self._deployed.volumes:
            state = f"new, with what tasks have written there in {previous_volume}"
        if (mount.get(INNER) or mount.get(SECONDARY)) and not mount.get("read_only"):
            state += ". It is a mount of its own, so files cannot be renamed or hard-linked into it"
        return f"volume {name}, {state}"

    def _describe_writes(self, service: str, mount: Mount) -> str:
        """Says whether a task's writes to the mount are kept. Adds a notice if their loss is unintended."""
        source = Path(mount["source"])
        if self._sources.kinds[source] is Kind.FOLDER:
            name = self._sources.volume_name(source)
            line = f", into volume {name}"
            if self._deployed.folders.get(name, pb.ProjectFolder()).is_written:
                line += self._backup_note(service, mount)
            return line if mount.get("read_only") else f"{line}. What a task writes there is kept"
        if mount.get("read_only"):
            return ""
        line = ". What a task writes there is lost when it is replaced"
        if source not in self._sources.chosen:
            obstacle = self._deployed.obstacle
            text = f"{self._shown(mount)}: what a task writes there is lost when it is replaced"
            self.notices[service].append(Notice(text, obstacle and f"To keep it, {obstacle}"))
        return line

    def _note_copies(self, service: str, mount: Mount) -> None:
        """Warns that a mounted file does not share writes with its copy in a mounted folder.

        A file that is mounted read-only is seldom written, so that is said only while a mount is new.
        """
        source, layout = Path(mount["source"]), self._deployed.layout
        if not self._sources.is_single_file(source):
            return
        is_written = any(not use.get("read_only") for _, use in self._sources.uses(source))
        for other, outer in (use for folder in source.parents for use in self._sources.uses(folder)):
            is_seen = self._sources.covered(other, outer).isdisjoint({source, *source.parents})
            is_new = any(
                use.get("target") not in layout.targets_of(service_name(self._stack, name))
                for name, use in ((service, mount), (other, outer))
            )
            if is_seen and (is_written or (is_new and not outer.get("read_only"))):
                inner = PurePosixPath(outer.get("target", ""), source.relative_to(outer["source"]))
                text = (
                    f"{self._shown(mount)} at {mount.get('target')} in {service}: Writes are not shared "
                    f"with its copy at {outer.get('target')} in {other}"
                )
                mode = ":ro" if outer.get("read_only") or not is_written else ""
                remedy = f'For one file, add "{self._shown(mount)}:{inner}{mode}" to the volumes of {other}'
                self.notices[service].append(Notice(text, remedy))

    def _describe_unnamed(self, service: str, mount: Mount) -> str:
        """Describes what an anonymous volume starts with; empty for other mounts."""
        if mount["type"] != "volume" or mount.get("source"):
            return ""
        target = PurePosixPath(mount.get("target", ""))
        outer = (
            m
            for m in filter(self._sources.is_local, self._sources.mounts[service])
            if PurePosixPath(m.get("target", "")) in target.parents
        )
        is_inside = any(Path(m["source"]) not in self._data for m in outer)
        name = self._deployed.unnamed.get((service_name(self._stack, service), str(target)))
        if not is_inside:
            return ", with its earlier data" if name else ""
        if name:
            return f', which hides what a new image has there; "swarmlet volume release {name}" gives it up'
        return ", but a new one for each image that has files there"

    def _data_labels(self, service: str, mount: Mount) -> dict[str, str]:
        """Returns the label that has the node set a data volume's owner, or fill it from an outer folder.

        Empty if neither is needed, since a new label replaces the service's tasks.
        """
        user = (
            "" if mount.get("read_only") or mount.get(SECONDARY) else self._services[service].get("user", "")
        )
        owner = "" if user.partition(":")[0] in ("0", "root") else user
        is_inner = any(
            self._sources.kinds.get(parent) is Kind.FOLDER for parent in Path(mount["source"]).parents
        )
        return {DATA_LABEL: owner} if owner or is_inner else {}

    def _volume(self, mount: Mount, labels: Mapping[str, str]) -> Mount:
        """Converts the bind mount of a project's path to a volume mount, and declares the volume."""
        path = Path(mount["source"])
        name = self._sources.volume_name(path)
        self.sources[name] = Source(path, self._relative(path))
        self.volumes[f"/{name}"] = {"name": name}
        labels = {**labels, INNER_LABEL: ""} if mount.get(INNER) else labels
        # A node without root has only the engine's copy of the image's files to give a data folder its owner.
        options = {"labels": labels, "nocopy": FOLDER_LABEL in labels or SECONDARY in mount}
        retained_keys = {
            key: value for key, value in mount.items() if key not in ("bind", LOCAL, INNER, SECONDARY)
        }
        has_options = labels or options["nocopy"]
        return {
            **retained_keys,
            "type": "volume",
            "source": f"/{name}",
            **({"volume": options} if has_options else {}),
        }

    def _describe_untranslated(self, mount: Mount, pinned: str) -> str:
        """Describes a mount that needs no translation: a path of the node, a tmpfs or a volume."""
        source = mount.get("source", "")
        if mount["type"] == "bind":
            if mount.get("read_only") or not is_data_path(source):
                return "the node's own"
            if pinned:
                return "the node's own, made if no node has it. Pinned, unless it is on a shared file system"
            return "the node's own, made if it is missing. A task on another node does not see its data"
        if mount["type"] != "volume":
            return "in memory"
        declared = self._project.section("volumes").get(source, {})
        name = declared.get("name") or f"{self._stack}_{source}"
        if not source:
            return f"{pinned}anonymous volume"
        if declared.get("external") and name in (self._deployed.remote_volumes or ()):
            return f"external volume {name}"
        if declared.get("external") and name not in self._deployed.volumes:
            return f"external volume {name}, which no node reports: it is made empty if it is missing"
        driver = pb.Driver(name=declared.get("driver"), options=declared.get("driver_opts"))
        return f"{pinned if is_local(driver) else ''}volume {name}"

    def _files(self, service: str, mount: Mount) -> tuple[list[dict[str, Any]], str]:
        """Packs the mount's source into configs. Returns their references and a description for the user."""
        source, target = Path(mount["source"]), PurePosixPath(mount.get("target", ""))
        self._check_source(source, mount)
        is_folder = self._sources.kinds[source] is Kind.FOLDER
        # Services that share a volume must bring the same files, with the same owner.
        uses = self._sources.uses(source) if is_folder else [(service, mount)]
        covered = set.intersection(*(self._sources.covered(*use) for use in uses))
        writers = sorted(name for name, use in uses if not use.get("read_only"))
        hidden = {path for path in (*covered, *self._data) if source in path.parents}
        key = "+".join([self._relative(source), *sorted(map(self._relative, hidden))])
        parts, entries = self.packer.pack(key, source, hidden)
        # The owner matters only to a program that writes, or that could not read the files otherwise.
        is_private = (
            is_folder or writers or any(not file_status.st_mode & stat.S_IROTH for _, file_status in entries)
        )
        users = [self._services[name].get("user", "") for name in writers or sorted(name for name, _ in uses)]
        uid, _, gid = next((user for user in users if re.match("[1-9]", user)), users[0]).partition(":")
        own_uid, own_gid = self._default_owner(source, entries[0][1])
        owner = {"uid": uid if uid.isdecimal() else own_uid, "gid": gid if gid.isdecimal() else own_gid}
        common: dict[str, Any] = {"target": str(target), **(owner if is_private else {})}
        # A writable file is on the node's disk, from where it is copied into its volume.
        is_writable = source.is_file() if is_folder else bool(writers)
        common |= {"x-writable": True} if is_writable else {}
        count = sum(not stat.S_ISDIR(file_status.st_mode) for _, file_status in entries)
        line = f"{counted(count, 'file')}, sent with the service"
        if not source.exists():
            line = "an empty folder, since it does not exist here"
        if data := sorted(self._relative(path) for path in hidden - self._sources.covered(service, mount)):
            line += f", without the data in {', '.join(data)}"
        line += self.packer.changes[key].describe()
        self._add_change_notices(service, key)
        return [{**part, **common} for part in parts], line + self.packer.credential_notes.get(source, "")

    def _default_owner(self, source: Path, status: os.stat_result) -> tuple[str, str]:
        """Returns the uid and gid of the source's files, for services whose `user` has no numbers.

        A volume keeps its deployed owner, or else each colleague's deployment would replace the tasks. That
        ends if a `user` changes, or if the source has another owner or group than this command's.
        """
        deployed, specs = self._deployed.targets.get(self._relative(source)), self._deployed.layout.specs
        users = {
            service_name(self._stack, key): self._services[key].get("user", "")
            for key, _ in self._sources.uses(source)
        }
        has_same_users = all(
            specs[name].task_template.container_spec.user == users[name]
            for name in users.keys() & specs.keys()
        )
        was_volume = self._sources.volume_name(source) in self._deployed.folders
        is_volume = was_volume and self._sources.kinds[source] is Kind.FOLDER
        own_group = status.st_gid if _inherits_group(source, status) else os.getegid()
        is_own = (status.st_uid, status.st_gid) == (os.geteuid(), own_group)
        if deployed is not None and is_volume and has_same_users and is_own:
            return deployed.uid, deployed.gid
        return str(status.st_uid), str(status.st_gid)

    def _check_source(self, source: Path, mount: Mount) -> None:
        """Raises CannotSend if the source is wrongly missing or empty, or is unsafe to send."""
        is_chosen = source in self._sources.chosen
        is_empty = not source.exists() or (source.is_dir() and folders.is_empty(source))
        if is_empty and not is_chosen and self._sources.was_sent(source):
            raise CannotSend(
                f"was deployed with files, and is {'empty' if source.exists() else 'missing'} here: bring "
                f"them into this checkout. Or list it below {EXTENSION}.data for a volume to which nothing "
                f"is sent, or below {EXTENSION}.files to give tasks an empty folder"
            )
        if not source.exists():
            if source.is_symlink() or not may_create(mount):
                raise CannotSend("does not exist: create it, or correct the path")
            return
        if not (source.is_dir() or source.is_file()):
            raise CannotSend("is a socket, pipe or device of this computer, which nodes cannot have")
        if is_chosen:
            return
        allow = f"list it below {EXTENSION}.files"
        real, project = source.resolve(), self._directory.resolve()
        if source.is_relative_to(self._directory) and not real.is_relative_to(project):
            raise CannotSend(f"is a link that leads outside the project, to {real}: to send that, {allow}")
        home = self._home.resolve()
        # Such as ../.ssh; other neighbours of the project, such as ../shared, are sent.
        top = home.joinpath(*real.relative_to(home).parts[:1]) if real.is_relative_to(home) else project
        is_setting = top.name.startswith(".") and not (project.is_relative_to(top) or project == home)
        if is_setting or self._relative(source).startswith("~"):
            raise CannotSend(f"is in your home folder, not in the project: to send it to the nodes, {allow}")
        if not mount.get("read_only") and source.is_file() and folders.is_database(source):
            raise CannotSend(
                "is a database, and its latest changes would be lost with the log that SQLite keeps beside "
                "it: mount a folder for it"
            )


def _inherits_group(source: Path, status: os.stat_result) -> bool:
    """Whether the source has the group of a parent folder with the setgid bit."""
    if not source.parent.is_dir():
        return False
    parent = source.parent.stat()
    return bool(parent.st_mode & stat.S_ISGID) and parent.st_gid == status.st_gid
