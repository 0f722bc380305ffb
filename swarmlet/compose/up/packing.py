"""Packs a project's mounted files and folders into configs. `sync.contents` decides which files are sent."""

import os
import posixpath
import stat
from collections.abc import Iterable, Mapping, Sequence, Set
from pathlib import Path, PurePosixPath
from typing import Any

from swarmlet.api import pb
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up.changes import FileChanges
from swarmlet.compose.up.checkout import folders
from swarmlet.compose.up.checkout.archive import Archive, Member, pack
from swarmlet.compose.up.checkout.folders import CannotSend, Entry
from swarmlet.compose.up.kinds import Kind, Mount
from swarmlet.compose.up.loading.reader import Application
from swarmlet.compose.up.names import object_name
from swarmlet.compose.up.ownership.sources import Sources, slug
from swarmlet.compose.up.swarm.deployed import MODIFIED_LABEL, SOURCE_LABEL, Deployed
from swarmlet.compose.up.sync.contents import Contents
from swarmlet.compose.up.sync.single_file import version_to_send
from swarmlet.rules.data.folder_writes import is_scratch
from swarmlet.rules.data.project_files import (
    PACKED_BYTES_MAX,
    PART_BYTES,
    PROJECT_BYTES_MAX,
)


class Packer:
    """Packs each source once, and collects the configs. A key names a source with its hidden paths."""

    def __init__(
        self, application: Application, sources: Sources, deployed: Deployed, *, removes_untracked: bool
    ) -> None:
        self._project = application.project
        self._stack = application.origin.name
        self._sources = sources
        self._relative = sources.relative
        self._deployed = deployed
        self._removes_untracked = removes_untracked
        self._packed: dict[str, tuple[list[dict[str, Any]], list[folders.Entry]]] = {}
        self._contents: dict[str, Contents] = {}
        self._packed_bytes = 0
        self.configs: dict[str, Any] = {}
        self.changes: dict[str, FileChanges] = {}
        """By key: how the files differ from the deployed ones."""
        self.credential_notes: dict[Path, str] = {}
        """By folder: the note about secrets and private keys in it."""
        self.databases: dict[str, set[str]] = {}
        """By volume: the paths of the databases among the project's files."""
        self.checks: dict[str, pb.FolderCheck] = {}
        """By volume: what its nodes are asked before the deployment."""
        self.edited: dict[str, list[Path]] = {}
        """By config: the paths that differ from the deployed ones, if the config does."""

    def pack(
        self, key: str, source: Path, hidden: Set[Path]
    ) -> tuple[list[dict[str, Any]], list[folders.Entry]]:
        """Packs the file or folder, and declares its parts as configs. Returns references and entries."""
        if key in self._packed:
            return self._packed[key]
        name = f"{self._stack}_file-{slug(key)}"
        try:
            if source.is_dir() or not source.exists():
                data, entries = self._pack_folder(key, name, source, hidden)
                is_plain, labels = False, {}
            else:
                entries = folders.list_entries(source, hidden)
                file, self.changes[key] = version_to_send(self._sources, self._deployed, source)
                # A plain config can be inspected. But nodes keep it in memory, perhaps with noexec.
                is_plain = not file.mode & 0o111 and 0 < len(file.data) <= PART_BYTES
                data = file.data if is_plain else pack(Archive({source: file._replace(modified_ns=0)}))
                labels = {MODIFIED_LABEL: str(file.modified_ns)} if file.modified_ns else {}
                self._add_file_check(source, file)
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
            config = object_name(name) if is_plain else _archive_part_names(name, len(starts))[number - 1]
            self.configs[f"/{config}"] = {
                "name": config,
                "labels": {SOURCE_LABEL: self._relative(source), **labels},
                "content": data[start : start + PART_BYTES].decode(errors="surrogateescape"),
            }
            self.edited[config] = self._contents[key].edited if key in self._contents else [source]
            details = {"mode": file.mode} if is_plain else {"x-archive-part": number}
            parts.append({"source": f"/{config}", **details})
        self._packed[key] = parts, entries
        return parts, entries

    def _lacks_archive(self, source: Path) -> bool:
        """Whether the source was sent into a volume, but no service still has the archive of its files."""
        has_volume = self._sources.volume_name(source) in self._deployed.folders
        return has_volume and self._relative(source) not in self._deployed.sources

    def _add_file_check(self, source: Path, file: Member) -> None:
        """Adds the check for a file that is mounted by itself, unless it is a copy or a log."""
        volume, path = self._sources.volume_name(source), f"/{source.name}"
        if self._sources.kinds[source] is Kind.FOLDER and not is_scratch(volume, path):
            entry = pb.FolderEntry(path=os.fsencode(path), fingerprint=file.fingerprint(path))
            self.checks[volume] = pb.FolderCheck(name=volume, entries=[entry], is_single_file=True)

    def _without_secrets(self, entries: list[folders.Entry]) -> list[folders.Entry]:
        """Leaves out a folder's secret files, unless it is listed: configs are not kept in memory only."""
        source = entries[0][0]
        secret, keys = folders.find_credentials(entries[1:])
        declared = {
            Path(declaration.get("file", "")) for declaration in self._project.section("secrets").values()
        }
        secret |= declared & {path for path, file_status in entries[1:] if file_status.st_size}
        secret -= {path for path in secret if {path, source} & self._sources.chosen.keys()}
        notes = {"without the secrets in": secret, "WITH the private key in": keys - secret}
        self.credential_notes[source] = "".join(
            f", {note} {', '.join(sorted(map(self._relative, paths))[:5])}{', ...' if len(paths) > 5 else ''}"
            for note, paths in notes.items()
            if paths
        )
        return [entry for entry in entries if entry[0] not in secret]

    def _left_by_down(self, name: str, source: Path) -> list[bytes]:
        """Returns the source's stored archives, which `down` keeps if they have untracked files.

        They have that name, unless the mounts inside the source have changed since.
        """
        stored = self._deployed.configs
        candidates = (
            _archive_part_names(name, count) for count in range(1, PACKED_BYTES_MAX // PART_BYTES + 2)
        )
        complete = [names for names in candidates if stored.keys() >= set(names)]
        part_lists = complete or self._deployed.config_names.get(self._relative(source), [])
        return [b"".join(stored[part]() for part in names) for names in part_lists]

    def _pack_folder(
        self, key: str, name: str, source: Path, hidden: Set[Path]
    ) -> tuple[bytes, list[folders.Entry]]:
        """Returns the folder's archive, including deployed files that stay, and its local entries."""
        is_volume, lacks_archive = self._sources.kinds[source] is Kind.FOLDER, self._lacks_archive(source)
        deployed = self._deployed.archives.get(self._relative(source), list)()
        # A volume that was removed takes its files with it.
        if not deployed and (lacks_archive or not is_volume):
            deployed = self._left_by_down(name, source)
        contents = self._contents[key] = Contents(self._sources, source, hidden, deployed)
        all_entries = contents.list_entries()
        entries = self._without_secrets(all_entries)
        if link := _stray_link(entries, self._sources.uses(source), self._sources.mounts):
            raise CannotSend(f"has a link that leads outside of it ({link}), and into no other mount")
        self.changes[key] = contents.changes
        contents.note_secrets({path for path, _ in all_entries} - {path for path, _ in entries})
        entries += folders.missing_folders(entries, hidden & self._sources.kinds.keys())
        if is_volume:
            entries = folders.without_scratch(entries)
        data = contents.pack(entries, lacks_archive=lacks_archive, removes_untracked=self._removes_untracked)
        volume = self._sources.volume_name(source)
        self.databases[volume] = {str(path.relative_to(source)) for path in contents.databases}
        if is_volume:
            copied = (path for path in sorted(hidden) if self._sources.chosen.get(path) is Kind.FILES)
            names = [os.fsencode(f"/{path.relative_to(source)}") for path in copied]
            self.checks[volume] = pb.FolderCheck(name=volume, entries=contents.checked, copied=names)
        return data, entries


def _archive_part_names(name: str, count: int) -> list[str]:
    return [object_name(f"{name}.tgz.{number}of{count}") for number in range(1, count + 1)]


def _stray_link(
    entries: Sequence[Entry], uses: Iterable[tuple[str, Mount]], mounts: Mapping[str, Sequence[Mount]]
) -> str:
    """Describes the first link that leads out of the folder, and into no mount of a service; else "".

    Links are sent as they are: only containers follow them.
    `uses` are the folder's mounts, and `mounts` those of all services. Raises OSError.
    """
    source = entries[0][0]
    places = [(mount.get("target", ""), mounts[service]) for service, mount in uses]
    for link in (path for path, file_status in entries[1:] if stat.S_ISLNK(file_status.st_mode)):
        name, target = link.relative_to(source), link.readlink()
        leaves = target.is_absolute() or posixpath.normpath(name.parent / target).split("/")[0] == ".."
        if leaves and not any(
            _is_mounted(Path(root, name.parent, target), root_mounts) for root, root_mounts in places
        ):
            return f"{name} -> {target}"
    return ""


def _is_mounted(path: Path, mounts: Sequence[Mount]) -> bool:
    """Whether one of the mounts has this path of a container."""
    plain = PurePosixPath(os.path.normpath(path))
    return any(plain.is_relative_to(mount.get("target", "")) for mount in mounts)
