"""Syncs a project's files into a folder that tasks write to, and tracks which files are the project's.

What a task has made or changed is never replaced or removed. A record in the folder says which entries are
the project's, so it follows moves, backups and restores; it has digests for names, as a server may serve it.

Tasks change the folder meanwhile, and may plant links in it. So each step names one entry of an open
directory, and follows no link. New files are made beside the folder, and renamed into it. Everything blocks.
"""

import hashlib
import os
import shutil
import stat
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Set
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import BinaryIO, NamedTuple

from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.rules.data.folder_writes import is_scratch
from swarmlet.rules.data.project_files import (
    BYTECODE,
    FINGERPRINT_LENGTH,
    PLACEHOLDERS,
    RECORD,
    UNPACKED_BYTES_MAX,
    fingerprint,
    link_digest,
    path_key,
)

CONFLICTS_MAX = 50
KEPT_NAMES_MAX = 5
"""Few, since they may be names of uploads, and a server may serve the record."""
_RECORD_BYTES_MAX = 8 << 20
_CLOCK_TICK_NS = 10**9
_NAME_BYTES_MAX = 230
"""Leaves room for a suffix."""
_KEY, _FINGERPRINT = slice(16), slice(FINGERPRINT_LENGTH)
"""An entry's version is the digest of its path, that of its content, and its mode."""


class _Entry(NamedTuple):
    source: Path
    version: str
    mode: int


class Folder:
    """A volume's data directory that holds a project's files and tasks' writes. Methods raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._staging = directory.with_name("swarmlet-staging")
        self._lock = threading.Lock()
        self._verified_ns: dict[int, int] = {}
        """Files that have not changed since then are known to be the project's.

        By the directory's inode: a restore puts another in its place, whose files may be older.
        """
        self._inode_without_data = 0
        """The directory's inode, once it was seen without data."""

    def report(self, name: str, copied: Collection[str] = ()) -> pb.ProjectFolder:
        """Says what tasks have written to the folder; a folder that cannot be read counts as written.

        Nothing is data at the paths `copied`, of which a deployment is about to give each task a copy.
        """
        report = pb.ProjectFolder(name=name, is_written=True)
        with self._lock, suppress(OSError, RecursionError), _open_dir(self._directory) as root:
            record = _read_record(root)
            report.has_files = record.has_files
            report.conflicts.extend(path[-200:] for path in record.conflicts[:CONFLICTS_MAX])
            report.unrecorded.extend(path[-200:] for path in record.unrecorded[:CONFLICTS_MAX])
            report.kept.extend(path[-200:] for path in record.kept[:KEPT_NAMES_MAX])
            report.conflict_count, report.kept_count = record.conflict_count, record.kept_count
            report.writes = self._writes(root, name, record, {*record.covered, *map(path_key, copied)})
            report.is_written = bool(report.writes)
            if report.writes < pb.FOLDER_WRITES_DATA and not copied:
                self._inode_without_data = os.fstat(root).st_ino
        return report

    def _writes(
        self, root: int, name: str, record: pb.FolderRecord, covered: Set[str]
    ) -> pb.FolderWrites.ValueType:
        """Compares the folder with its record. `covered` are the keys of the paths that other mounts hide."""
        began_ns, inode = time.time_ns(), os.fstat(root).st_ino
        project_fingerprints = {version[_FINGERPRINT] for version in (*record.laid, *record.pending)}
        keys = {project_fingerprint[_KEY] for project_fingerprint in project_fingerprints}
        mount_points = set(record.mount_points)
        writes, are_verified = pb.FOLDER_WRITES_UNSPECIFIED, True

        def is_data(path: str) -> bool:
            around = map(str, (PurePosixPath(path), *PurePosixPath(path).parents))
            return not is_scratch(name, path) and covered.isdisjoint(map(path_key, around))

        def is_skipped(directory: str) -> bool:
            # A cache may have very many files, and one is enough.
            return bool(writes) and path_key(directory) not in keys and not is_data(f"{directory}/")

        for parent, entry, path, file_status in _files(root, is_skipped=is_skipped):
            key = path_key(path)
            if key in mount_points and not file_status.st_size:
                continue
            is_verified = file_status.st_ctime_ns < self._verified_ns.get(inode, 0)
            if key in keys and (is_verified or _fingerprint(parent, entry, path) in project_fingerprints):
                continue
            if is_data(path):
                return (
                    pb.FOLDER_WRITES_NEW_DATA if inode == self._inode_without_data else pb.FOLDER_WRITES_DATA
                )
            writes = pb.FOLDER_WRITES_SCRATCH
            are_verified &= key not in keys
        if are_verified:
            self._verified_ns = {inode: began_ns - _CLOCK_TICK_NS}
        return writes

    def check(self, check: pb.FolderCheck) -> pb.ProjectFolder:
        """Returns a report whose conflicts are those that a deployment of these entries would have."""
        report = self.report(check.name, [os.fsdecode(path) for path in check.copied])
        with self._lock, _open_dir(self._directory) as root:
            conflicts = [_display_path(path)[-200:] for path in _conflicts(root, check)]
        report.conflicts[:] = conflicts[:CONFLICTS_MAX]
        report.conflict_count = len(conflicts)
        return report

    def brief_report(self, name: str) -> pb.ProjectFolder:
        """Reads only the folder's record, and counts the folder as written."""
        report = pb.ProjectFolder(name=name, is_written=True)
        with self._lock, suppress(OSError), _open_dir(self._directory) as root:
            report.has_files = _read_record(root).has_files
        return report

    def lay(
        self,
        files: Path,
        mount_points: Collection[str],
        owner: tuple[int, int] | None = None,
        origin: pb.FolderRecord | None = None,
        mounted_file: str = "",
    ) -> None:
        """Syncs the project's files from `files`, keeping tasks' changes. `owner` defaults to theirs.

        `origin` has their generation and what git tracked. `mounted_file` is set if tasks mount only that
        entry. Can be repeated after a crash, also with other files.
        """
        is_for_root = owner is None
        owner = owner or (files.stat().st_uid, files.stat().st_gid)
        with self._lock, _open_dir(self._directory) as root, self._staged():
            before = _read_record(root)
            if mounted_file and not _fingerprint(root, mounted_file, ""):
                before = pb.FolderRecord()
            kind = _FileOverlay if mounted_file else _Overlay
            overlay = kind(files, before, self._staging, mount_points, owner, origin or pb.FolderRecord())
            overlay.inherits_owners = is_for_root
            if overlay.is_done:
                return
            overlay.stage()
            intent = pb.FolderRecord(pending=sorted(overlay.changed - set(before.pending)) or ["-"])
            intent.MergeFrom(before)
            self._write_record(root, intent, owner)
            overlay.merge(root, "")
            self._write_record(root, overlay.finished_record(), owner)

    def adopt_file(self, source: Path, name: str) -> None:
        """Puts a task's version in place of the project's file, unless tasks have changed that too."""
        with self._lock, _open_dir(self._directory) as root, self._staged() as staging:
            project_fingerprints = {version[_FINGERPRINT] for version in _read_record(root).laid}
            if _fingerprint(root, name, f"/{name}") in project_fingerprints:
                _run("cp", "--archive", source, staging / "saved")
                _replace_mounted(staging / "saved", root, name)

    def adopt(self, source: Path, below: PurePosixPath) -> bool:
        """Moves in what tasks have written at `below` in `source`, on the same file system.

        An empty folder also takes that subfolder's owner and mode, so that tasks can continue writing.
        Returns False if something stays there, because tasks have written to its path here too.
        """
        with self._lock, _open_dir(self._directory) as root:
            try:
                with _open_dir(source, *below.parts) as origin:
                    if below.parts:
                        _take_owner(origin, root, engine_uid=source.parent.stat().st_uid)
                    project_fingerprints = {version[_FINGERPRINT] for version in _read_record(root).laid}
                    return _move_entries(origin, root, "", project_fingerprints)
            except FileNotFoundError, NotADirectoryError:
                return True

    def take_over(self, source: Path, below: PurePosixPath) -> None:
        """Moves everything at `below` in `source` into this folder. A conflicting file gets a suffix."""
        with self._lock, _open_dir(self._directory) as root, suppress(FileNotFoundError, NotADirectoryError):
            with _open_dir(source, *below.parts) as origin:
                _take_owner(origin, root, engine_uid=source.parent.stat().st_uid)
                project_fingerprints = {version[_FINGERPRINT] for version in _read_record(root).laid}
                _move_entries(origin, root, "", project_fingerprints)
                _move_rest(origin, root, "")

    def make_mount_point(self, below: PurePosixPath) -> None:
        """Makes the subfolder with its parent's owner. In a read-only mount, the engine cannot make it."""
        for depth, name in enumerate(below.parts):
            with suppress(FileExistsError, NotADirectoryError):
                with _open_dir(self._directory, *below.parts[:depth]) as parent:
                    os.mkdir(name, 0o755, dir_fd=parent)
                    parent_status = os.fstat(parent)
                    os.chown(
                        name, parent_status.st_uid, parent_status.st_gid, dir_fd=parent, follow_symlinks=False
                    )

    def is_new(self) -> bool:
        """Whether the folder has no files, and still has the owner and mode of a new volume."""
        with _open_dir(self._directory) as root:
            return _has_default_owner(root, self._directory.parent.stat().st_uid) and not any(_files(root))

    def adopt_copy(self, source: Path) -> bool:
        """Copies in a directory that no task uses, from any file system. Returns False on a conflict."""
        with self._staged("swarmlet-incoming") as incoming:
            _run("cp", "--archive", "--reflink=auto", "--no-target-directory", source, incoming)
            _run("sync", "--file-system", incoming)
            is_whole = self.adopt(incoming, PurePosixPath())
            _run("sync", "--file-system", incoming)
        return is_whole

    def give_to(self, uid: int, gid: int) -> None:
        """Changes the owner of the folder and its entries, except those that a task has chowned."""
        owners = {0, self._directory.stat().st_uid}
        for _, folders, files, parent in os.fwalk(self._directory):
            for name in (".", *folders, *files):
                if os.stat(name, dir_fd=parent, follow_symlinks=False).st_uid in owners:
                    os.chown(name, uid, gid, dir_fd=parent, follow_symlinks=False)

    @contextmanager
    def _staged(self, name: str = "") -> Iterator[Path]:
        """Yields an empty staging directory beside the folder, and removes it afterwards."""
        staging = self._staging.with_name(name or self._staging.name)
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir(mode=0o700)
        # With SELinux, new files get the label of their directory.
        with suppress(OSError):
            os.setxattr(staging, "security.selinux", os.getxattr(self._directory, "security.selinux"))
        try:
            yield staging
        finally:
            shutil.rmtree(staging, ignore_errors=True)

    def _write_record(self, root: int, record: pb.FolderRecord, owner: tuple[int, int]) -> None:
        """Replaces the record once all earlier changes are on the disk, and before any later one is."""
        staged = self._staging / RECORD
        staged.write_bytes(record.SerializeToString())
        staged.chmod(0o600)
        os.chown(staged, *owner)
        _run("sync", "--file-system", staged)
        try:
            os.rename(staged, RECORD, dst_dir_fd=root)
        except IsADirectoryError:
            os.rename(RECORD, f"{RECORD}.{os.urandom(4).hex()}", src_dir_fd=root, dst_dir_fd=root)
            os.rename(staged, RECORD, dst_dir_fd=root)
        os.fsync(root)


class _Overlay:
    """One sync pass that compares the project's entries, the last pass's, and those in the folder."""

    inherits_owners = False
    """A container that starts as root often serves as another user, who then owns the folders."""

    def __init__(
        self,
        files: Path,
        before: pb.FolderRecord,
        staging: Path,
        mounts: Collection[str],
        owner: tuple[int, int],
        origin: pb.FolderRecord,
    ) -> None:
        self._before, self._staging = before, staging
        self._laid = {version[_KEY]: version for version in before.laid}
        self._project_fingerprints = {version[_FINGERPRINT] for version in (*before.laid, *before.pending)}
        self._project_keys = {project_fingerprint[_KEY] for project_fingerprint in self._project_fingerprints}
        self._project_fingerprints |= {version[_FINGERPRINT] for version in before.left}
        self._removable = (
            self._project_keys if origin.generation == before.generation else set(before.tracked)
        )
        self._present_mount_points = set(map(path_key, mounts))
        self._mount_points = {*self._present_mount_points, *before.mount_points}
        self._project: defaultdict[str, dict[str, _Entry]] = defaultdict(dict)
        self.owner = owner
        self.record = pb.FolderRecord(
            uid=self.owner[0],
            gid=self.owner[1],
            mount_points=sorted(self._mount_points),
            covered=sorted(self._present_mount_points),
        )
        self.record.MergeFrom(origin)
        self._project[""]["."] = self._scan(files, "")
        versions = {entry.version for entries in self._project.values() for entry in entries.values()}
        self.changed = versions if before.pending else versions - set(before.laid)
        is_same = (before.uid, before.gid) == self.owner and before.mount_points == self.record.mount_points
        is_same &= before.covered == self.record.covered
        is_same &= (before.generation, before.tracked) == (origin.generation, origin.tracked)
        self._is_repeated = versions == set(before.laid) or bool(before.conflicts)
        self.is_done = is_same and versions == set(before.laid) and not (before.pending or before.conflicts)

    def _scan(self, source: Path, path: str) -> _Entry:
        """Indexes the project's tree at `source` recursively, and returns its entry."""
        mode = source.lstat().st_mode
        for child in source.iterdir() if stat.S_ISDIR(mode) else ():
            if child.name != RECORD:
                self._project[f"{path}/"][child.name] = self._scan(child, f"{path}/{child.name}")
        self.record.has_files |= not stat.S_ISDIR(mode) and source.name not in PLACEHOLDERS
        return _Entry(source, f"{_fingerprint(None, str(source), path)}{mode:o}", mode)

    def stage(self) -> None:
        """Copies the project's changed files into the staging directory."""
        for entry in (entry for entries in self._project.values() for entry in entries.values()):
            if entry.version in self.changed and not stat.S_ISDIR(entry.mode):
                shutil.copy(entry.source, self._staging / entry.version, follow_symlinks=False)
                os.chown(self._staging / entry.version, *self.owner, follow_symlinks=False)

    def finished_record(self) -> pb.FolderRecord:
        """Returns the folder's new record of the project's entries. Call it after `merge`."""
        laid = {version[_KEY] for version in self.record.laid}
        self.record.left.extend(version for version in self._before.left if version[_KEY] not in laid)
        # `up` reads these only once all tasks have started.
        if self._is_repeated and not self.record.kept:
            self.record.kept.extend(self._before.kept)
            self.record.kept_count = self._before.kept_count
        return self.record

    def merge(self, folder: int, path: str, entry: _Entry | None = None) -> None:
        """Syncs the open directory recursively. `entry` is the project's; None if the project dropped it."""
        if (entry := entry if path else self._project[""]["."]) is not None:
            is_new = path_key(path) not in self._laid
            is_of_a_task = (
                bool(path) and is_new and not _has_default_owner(folder, self._staging.parent.stat().st_uid)
            )
            if not is_of_a_task and path_key(path) not in self._before.imported:
                self._set_owner(folder, ".", is_new=is_new)
                if entry.version != self._laid.get(path_key(path)):
                    os.fchmod(folder, stat.S_IMODE(entry.mode))
            self.record.laid.append(entry.version)
        present, project_entries = set(os.listdir(folder)), self._project.get(f"{path}/", {})
        for name in sorted(present | project_entries.keys()):
            if name in project_entries or path_key(f"{path}/{name}") in self._project_keys:
                # A database's latest rows may be in its log alone.
                has_log = f"{name}-wal" in present or f"{name}-journal" in present
                self._merge_entry(folder, name, f"{path}/{name}", project_entries.get(name), has_log=has_log)

    def _merge_entry(self, parent: int, name: str, path: str, new: _Entry | None, *, has_log: bool) -> None:
        """Creates, updates or removes one entry to match `new`. A task's change stays, as a conflict."""
        present_fingerprint, last = _fingerprint(parent, name, path), self._laid.get(path_key(path), "")
        is_own, wants_folder = (
            present_fingerprint in self._project_fingerprints and not has_log,
            new is not None and stat.S_ISDIR(new.mode),
        )
        is_folder = present_fingerprint == fingerprint(path)
        if is_folder and not wants_folder:
            with _open_dir(name, parent=parent) as folder:
                self.merge(folder, path)
            # Removing a mount point would take the mount from a running container.
            if is_own and path_key(path) not in self._mount_points:
                with suppress(OSError):
                    os.rmdir(name, dir_fd=parent)
                    present_fingerprint = ""
            is_own = False
        elif is_own and not is_folder and (new is None or wants_folder):
            if new is None and path_key(path) in self._present_mount_points:
                self.record.laid.extend(filter(None, [last]))
                return
            if new is None and path_key(path) not in self._removable:
                self._record_kept(path, present_fingerprint)
                return
            os.unlink(name, dir_fd=parent)
            present_fingerprint = ""
        if new is None:
            return
        if wants_folder and not present_fingerprint and self._stays_removed(path, new):
            return
        if wants_folder and (is_folder or not present_fingerprint):
            with suppress(FileExistsError):
                os.mkdir(name, stat.S_IMODE(new.mode), dir_fd=parent)
            with _open_dir(name, parent=parent) as folder:
                if not present_fingerprint:
                    os.fchown(folder, *self._owner_in(parent))
                    os.fchmod(folder, stat.S_IMODE(new.mode))
                self.merge(folder, path, new)
            return
        if not wants_folder and present_fingerprint and path_key(path) in self._before.imported:
            # It counts as a task's change of the project's present version.
            self.record.laid.append(new.version)
            return
        if (
            not wants_folder
            and new.version in self.changed
            and (is_own or self._is_removed(present_fingerprint, path))
        ):
            self._install(self._staging / new.version, parent, name)
        elif wants_folder or (new.version != last and present_fingerprint != new.version[_FINGERPRINT]):
            self._record_conflict(path, is_recorded=bool(last))
            self.record.laid.extend(filter(None, [last]))
            return
        elif present_fingerprint:
            self._set_owner(parent, name, is_new=False)
        self.record.laid.append(new.version)

    def _stays_removed(self, path: str, folder: _Entry) -> bool:
        """Whether a task has removed the folder, and nothing in it has changed since. If so, records it.

        As with `git pull`, an empty folder is not made again: that of an installer may be all that counts.
        """
        entries = {path: folder}
        for parent in (directory for directory in self._project if directory.startswith(f"{path}/")):
            entries |= {parent + name: entry for name, entry in self._project[parent].items()}
        files = [p for p, entry in entries.items() if not stat.S_ISDIR(entry.mode)]
        # A folder without files of its own is there because a program or a mount needs it.
        if all(PurePosixPath(file).name in PLACEHOLDERS for file in files):
            return False
        if any(e.version in self.changed or path_key(p) in self._mount_points for p, e in entries.items()):
            return False
        self.record.laid.extend(entry.version for entry in entries.values())
        return True

    def _is_removed(self, present_fingerprint: str, path: str) -> bool:
        """Whether the fingerprint `present_fingerprint` means that the file is absent from the folder."""
        return not present_fingerprint

    def _install(self, staged: Path, parent: int, name: str) -> None:
        """Renames a staged file into the open directory, with the owner of new entries."""
        os.chown(staged, *self._owner_in(parent), follow_symlinks=False)
        os.rename(staged, name, dst_dir_fd=parent)

    def _owner_in(self, parent: int) -> tuple[int, int]:
        """Returns the owner for a new entry of the open directory."""
        parent_status = os.fstat(parent)
        return (parent_status.st_uid, parent_status.st_gid) if self.inherits_owners else self.owner

    def _record_kept(self, path: str, present_fingerprint: str) -> None:
        """Records that a file stays in the folder although the project no longer has it."""
        self.record.left.append(present_fingerprint)
        self.record.kept_count += 1
        if len(self.record.kept) < KEPT_NAMES_MAX:
            self.record.kept.append(_display_path(path))

    def _record_conflict(self, path: str, *, is_recorded: bool) -> None:
        self.record.conflict_count += 1
        if len(self.record.conflicts) < CONFLICTS_MAX:
            self.record.conflicts.append(_display_path(path))
            if not is_recorded:
                self.record.unrecorded.append(_display_path(path))

    def _set_owner(self, parent: int, name: str, *, is_new: bool) -> None:
        """Gives the entry to the project's owner, unless a task has chosen another."""
        file_status = os.stat(name, dir_fd=parent, follow_symlinks=False)
        owner = (file_status.st_uid, file_status.st_gid)
        if owner != self.owner and (is_new or owner == (self._before.uid, self._before.gid)):
            os.chown(name, *self.owner, dir_fd=parent, follow_symlinks=False)


class _FileOverlay(_Overlay):
    """A sync pass for a folder whose single file is bind-mounted on its own."""

    def _is_removed(self, present_fingerprint: str, path: str) -> bool:
        """Whether the file is absent or empty. A task cannot remove a mounted file, so it empties it."""
        return present_fingerprint in ("", _empty_fingerprint(path))

    def _install(self, staged: Path, parent: int, name: str) -> None:
        _replace_mounted(staged, parent, name)


def _empty_fingerprint(path: str) -> str:
    return fingerprint(path, hashlib.sha256().hexdigest())


def _conflicts(root: int, check: pb.FolderCheck) -> Iterator[str]:
    """Yields the paths that the deployment changes, and where a task has left something else."""
    record = _read_record(root)
    laid = {version[_KEY]: version[_FINGERPRINT] for version in record.laid}
    project_fingerprints = {
        version[_FINGERPRINT] for version in (*record.laid, *record.pending, *record.left)
    }
    imported = set(record.imported)
    for entry in check.entries:
        path = os.fsdecode(entry.path)
        key, names = path_key(path), path.lstrip("/").split("/")
        if entry.fingerprint == laid.get(key, "") or key in imported or ".." in names:
            continue
        if entry.is_guessed and key not in laid:
            continue
        present_fingerprint = ""
        # If a task has put something else in place of a folder, that folder's entry conflicts.
        with suppress(OSError), _open_dir(".", *names[:-1], parent=root) as parent:
            present_fingerprint = _fingerprint(parent, names[-1], path)
        harmless = ("", entry.fingerprint, _empty_fingerprint(path) if check.is_single_file else "")
        if present_fingerprint not in harmless and present_fingerprint not in project_fingerprints:
            yield path


def _replace_mounted(staged: Path, parent: int, name: str) -> None:
    """Gives the file the staged content, and keeps its inode.

    Running containers have mounted that inode: with another in its place, what they save would be lost. It
    is rewritten while it is out of the folder, so that a crash leaves no half of a file there. A program is
    only replaced, since it may be running.
    """
    mounted = staged.with_name("mounted")
    with suppress(FileNotFoundError):
        os.link(name, mounted, src_dir_fd=parent, follow_symlinks=False)
    is_rewritten = mounted.is_file() and not mounted.is_symlink() and not _is_program(mounted)
    content, staged_status = staged.read_bytes(), staged.stat()
    _run("sync", staged)
    os.rename(staged, name, dst_dir_fd=parent)
    if is_rewritten:
        os.fsync(parent)
        with mounted.open("r+b") as file:
            file.write(content)
            file.truncate()
            os.fchown(file.fileno(), staged_status.st_uid, staged_status.st_gid)
            os.fchmod(file.fileno(), stat.S_IMODE(staged_status.st_mode))
            os.fsync(file.fileno())
        os.rename(mounted, name, dst_dir_fd=parent)


def _is_program(path: Path) -> bool:
    """Whether the file begins like a script or an ELF binary."""
    with path.open("rb") as file:
        return file.read(4).startswith((b"#!", b"\x7fELF"))


def _display_path(path: str) -> str:
    """Returns the path for reports: without its leading slash, and as valid UTF-8."""
    return os.fsencode(path[1:]).decode(errors="replace")


def _has_default_owner(folder: int, engine_uid: int) -> bool:
    """Whether the open directory has the owner and mode of a new volume or mount point."""
    folder_status = os.fstat(folder)
    return folder_status.st_uid == engine_uid and stat.S_IMODE(folder_status.st_mode) == 0o755


def _take_owner(origin: int, target: int, *, engine_uid: int) -> None:
    """Gives an empty `target` the owner and mode of `origin`.

    An empty `origin` may be only a mount point, so it does not displace an owner that was chosen.
    """
    origin_status = os.fstat(origin)
    is_offered = origin_status.st_uid != engine_uid and _has_default_owner(target, engine_uid)
    if (os.listdir(origin) or is_offered) and not os.listdir(target):
        os.fchown(target, origin_status.st_uid, origin_status.st_gid)
        os.fchmod(target, stat.S_IMODE(origin_status.st_mode))


def _move_entries(origin: int, target: int, path: str, project_fingerprints: Collection[str]) -> bool:
    """Moves the entries that `target` lacks, or has only from the project. Returns False on a conflict."""
    is_whole = True
    for name in os.listdir(origin):
        below = f"{path}/{name}"
        present_fingerprint, moved = _fingerprint(target, name, below), _fingerprint(origin, name, below)
        if present_fingerprint == moved == fingerprint(below):
            with _open_dir(name, parent=origin) as source, _open_dir(name, parent=target) as destination:
                is_whole &= _move_entries(source, destination, below, project_fingerprints)
        elif not present_fingerprint or (
            present_fingerprint in project_fingerprints
            and fingerprint(below) not in (present_fingerprint, moved)
        ):
            os.rename(name, name, src_dir_fd=origin, dst_dir_fd=target)
        else:
            is_whole &= present_fingerprint == moved and len(present_fingerprint) == FINGERPRINT_LENGTH
    return is_whole


def _move_rest(origin: int, target: int, path: str) -> None:
    """Empties `origin` after `_move_entries`: deletes duplicates, and moves conflicts under a new name."""
    for name in os.listdir(origin):
        below = f"{path}/{name}"
        present_fingerprint, moved = _fingerprint(target, name, below), _fingerprint(origin, name, below)
        if present_fingerprint == moved == fingerprint(below):
            with _open_dir(name, parent=origin) as source, _open_dir(name, parent=target) as destination:
                _move_rest(source, destination, below)
            os.rmdir(name, dir_fd=origin)
        elif present_fingerprint == moved and len(present_fingerprint) == FINGERPRINT_LENGTH:
            os.unlink(name, dir_fd=origin)
        else:
            other = os.fsencode(name)[:_NAME_BYTES_MAX] + f".conflict-{os.urandom(4).hex()}".encode()
            os.rename(name, other, src_dir_fd=origin, dst_dir_fd=target)


def _files(
    folder: int, path: str = "", is_skipped: Callable[[str], bool] = lambda _: False
) -> Iterator[tuple[int, str, str, os.stat_result]]:
    """Yields the directory, name, path and status of each file and link that may be data.

    `is_skipped` is asked for each directory.
    """
    if path and is_skipped(path):
        return
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.name == BYTECODE or (entry.name == RECORD and not path):
                continue
            with suppress(FileNotFoundError):
                file_status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(file_status.st_mode):
                    with _open_dir(entry.name, parent=folder) as inner:
                        yield from _files(inner, f"{path}/{entry.name}", is_skipped)
                elif stat.S_ISREG(file_status.st_mode) or stat.S_ISLNK(file_status.st_mode):
                    yield folder, entry.name, f"{path}/{entry.name}", file_status


def _fingerprint(parent: int | None, name: str, path: str) -> str:
    """Identifies the entry's path, type and content. Empty if it is missing; short if no project has it."""
    try:
        mode = os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode
        if stat.S_ISDIR(mode):
            return fingerprint(path)
        if stat.S_ISLNK(mode):
            return fingerprint(path, link_digest(os.fsencode(os.readlink(name, dir_fd=parent))))
        with _regular_file(parent, name, UNPACKED_BYTES_MAX) as file:
            if file is None:
                return "other"
            return fingerprint(path, hashlib.file_digest(file, "sha256").hexdigest())  # type: ignore[call-overload]
    except FileNotFoundError:
        return ""


def _read_record(root: int) -> pb.FolderRecord:
    """Reads the folder's record; an empty one if it is missing or invalid, so all files count as tasks'."""
    with suppress(FileNotFoundError, DecodeError), _regular_file(root, RECORD, _RECORD_BYTES_MAX) as file:
        return pb.FolderRecord.FromString(file.read(_RECORD_BYTES_MAX) if file else b"")
    return pb.FolderRecord()


@contextmanager
def _regular_file(parent: int | None, name: str, bytes_max: int) -> Iterator[BinaryIO | None]:
    """Opens the entry only if it is a file of at most that size: opening a device or pipe has effects."""
    handle = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
    try:
        file_status = os.fstat(handle)
        if stat.S_ISREG(file_status.st_mode) and file_status.st_size <= bytes_max:
            with Path(f"/proc/self/fd/{handle}").open("rb") as file:
                yield file
        else:
            yield None
    finally:
        os.close(handle)


@contextmanager
def _open_dir(name: str | Path, *inner: str, parent: int | None = None) -> Iterator[int]:
    """Opens a directory, and then the `inner` ones below it in turn, through no link."""
    folder = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    try:
        if inner:
            with _open_dir(*inner, parent=folder) as innermost:
                yield innermost
        else:
            yield folder
    finally:
        os.close(folder)


def _run(*command: str | Path) -> None:
    """Runs a command, and raises OSError with its stderr if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise OSError(done.stderr.strip()[:600])
