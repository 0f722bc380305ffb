"""Secrets and configs of a task as files that exist in memory only, with their templates expanded.

Called by the runtimes while they prepare and remove a task. Files live below one
directory per owner and task on a memory-backed file system; their data is never
written to a disk and never logged. Template functions and context are SwarmKit's (template/context.go).
Only the files of a Compose project, which may be large, executable or writable, are on the disk.
"""

import contextlib
import hashlib
import os
import re
import shutil
import stat
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any

from swarmlet.api import pb
from swarmlet.api.tasktemplates import FUNCTIONS, expand_container_spec
from swarmlet.rules.data.project_files import is_project_file, saved_files
from swarmlet.rules.routes.router import CONFIG_DIRECTORY, is_router
from swarmlet.runtime.base import TaskRejected, TaskResources, rejected_if_invalid
from swarmlet.util.gotemplate.functions import Functions
from swarmlet.util.gotemplate.template import Template, TemplateError

ROUTER_DIRECTORY = "router"
"""Among the files of a router's task; the agent writes the router's configuration there."""
_MOUNTS = Path("/proc/self/mounts")
_DEFAULT_MODE = 0o444
_TEMPLATE_DRIVER = "golang"
_ORIGIN_SUFFIX = ".origin"


@dataclass(frozen=True)
class TaskFile:
    """One secret or config, and where the task expects it."""

    path: Path
    """On this host."""
    target: PurePosixPath
    """In a container."""
    is_writable: bool = False


class TaskFiles:
    """The files of all tasks of one owner. Blocking calls: use it in a thread."""

    def __init__(self, owner: str) -> None:
        # Hashed: an owner may be a path, and the name of a directory is all we need.
        name = hashlib.sha256(owner.encode()).hexdigest()[:16]
        self.name = f"swarmlet-{os.getuid()}-{name}"
        self.on_disk: Path | None = None
        """The directory for the files of projects; None keeps them with the others."""
        self._lock = threading.Lock()
        """Keeps the owner's directory from being removed between its check and its use."""

    def create(
        self,
        task: pb.Task,
        resources: TaskResources,
        *,
        owner_ids: tuple[int, int] | None = None,
        root_ids: tuple[int, int] = (0, 0),
        relative: bool = False,
        address: str | None = None,
    ) -> list[TaskFile]:
        """Writes the task's secrets and configs as files, replacing earlier ones, and returns them.

        `owner_ids` (uid, gid) own the files whose reference names no owner. `root_ids` are those of the
        task's root on this host, where its other ids follow. `relative` keeps the target's path below the
        directory, for tasks that have no file system of their own. `address` is the task's own, for
        templates. Raises TaskRejected for data that the node was not given, or without a tmpfs.
        """
        spec = task.spec.container_spec
        if not has_files(task):
            return []
        is_for_other_user = owner_ids is not None or root_ids != (0, 0)
        with self._lock:
            root = self._directory()
            directory = root / task.id
            shutil.rmtree(directory, ignore_errors=True)
            self._remove_from_disk(task.id)
            if is_for_other_user and os.getuid() == 0:
                root.chmod(0o711)  # that user must be able to pass, not to list
            directory.mkdir(mode=0o700)
        files = []
        if is_router(task):
            # Whoever is in the container may read it; on this host, the directories above keep others out.
            (directory / ROUTER_DIRECTORY).mkdir()
            (directory / ROUTER_DIRECTORY).chmod(0o755)
            files.append(TaskFile(directory / ROUTER_DIRECTORY, PurePosixPath(CONFIG_DIRECTORY)))
        payloads, saved = _Payloads(task, resources, address), saved_files(spec)
        for number, (kind, reference, target) in enumerate(_file_references(spec)):
            path = directory / str(number)
            if relative:
                path = directory / f"{kind}s" / (target.name if kind == "secret" else target.relative_to("/"))
            elif self.on_disk is not None and is_project_file(reference.file):
                self.on_disk.mkdir(mode=0o700, parents=True, exist_ok=True)
                path = self.on_disk / task.id / str(number)
            path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
            # The daemon's umask must not lock out a process of another user.
            for folder in path.relative_to(directory).parents[:-1] if relative else ():
                (directory / folder).chmod(0o755)
            ids = _host_ids(reference.file, owner_ids or (0, 0), root_ids)
            is_saved = kind == "config" and reference.file.name in saved
            if is_saved:
                path = _in_own_folder(path, saved[reference.file.name], ids)
            try:
                if reference.file.archive_part:
                    origin = _unpack(path, payloads.archive(reference.file.name), target, ids)
                    if not (relative or is_saved):
                        path.with_suffix(_ORIGIN_SUFFIX).write_bytes(origin.SerializeToString())
                else:
                    _write(path, payloads.data(kind, reference), reference.file.mode, ids)
            except FileExistsError:
                raise TaskRejected(
                    f"two {kind}s would both be {path.name} in $SWARMLET_{kind.upper()}S_DIR: "
                    "give one of them another file name as its target"
                ) from None
            files.append(TaskFile(path, target, reference.file.writable))
        if is_for_other_user and os.getuid() == 0:
            os.chown(directory, *(owner_ids or root_ids))
        return files

    def directory_of(self, task_id: str) -> Path | None:
        """Where the task's files are; None when it has none."""
        for base in memory_directories():
            if is_own_directory(base / self.name) and (base / self.name / task_id).is_dir():
                return base / self.name / task_id
        return None

    def copy_of(self, task: pb.Task, target: str) -> Path | None:
        """The directory with the project's files for this target; None if there is none."""
        path = self.path_of(task, target)
        return path if path is not None and path.is_dir() else None

    def path_of(self, task: pb.Task, target: str) -> Path | None:
        """Where the project's file or folder for this target was put; None if the task has no such config."""
        directory = self.on_disk / task.id if self.on_disk is not None else self.directory_of(task.id)
        for number, (kind, reference, _) in enumerate(_file_references(task.spec.container_spec)):
            if directory is not None and kind == "config" and reference.file.name == target:
                return directory / str(number)
        return None

    def remove(self, task_id: str) -> None:
        """Removes the task's files, and the owner's directory with the last of them."""
        self._remove_from_disk(task_id)
        with self._lock:
            directory = self.directory_of(task_id)
            if directory is None:
                return
            shutil.rmtree(directory, ignore_errors=True)
            with contextlib.suppress(OSError):  # other tasks still have files
                directory.parent.rmdir()

    def remove_all(self) -> None:
        """Removes the files of all tasks, when the owner is gone for good."""
        for base in memory_directories():
            if is_own_directory(base / self.name):
                shutil.rmtree(base / self.name, ignore_errors=True)

    def _remove_from_disk(self, task_id: str) -> None:
        if self.on_disk is not None:
            shutil.rmtree(self.on_disk / task_id, ignore_errors=True)

    def _directory(self) -> Path:
        """The owner's directory, made if it is missing."""
        taken = []
        for base in memory_directories():
            if is_in_memory(base) and base.is_dir() and os.access(base, os.W_OK | os.X_OK):
                if _claim(base / self.name):
                    return base / self.name
                taken.append(base / self.name)
        if taken:
            raise TaskRejected(
                f"secrets and configs cannot be kept in {taken[0]}, which another user has made: remove it, "
                "or set $XDG_RUNTIME_DIR to a directory in a tmpfs"
            )
        raise TaskRejected(
            "secrets and configs need a memory-backed directory: make /dev/shm a tmpfs that this user may "
            "write to, or set $XDG_RUNTIME_DIR to a directory in one"
        )


def has_files(task: pb.Task) -> bool:
    """Whether `TaskFiles.create` makes a directory for the task."""
    return bool(task.spec.container_spec.secrets or task.spec.container_spec.configs) or is_router(task)


def origin_of(copy: Path) -> pb.FolderRecord:
    """Returns the generation and tracked paths saved beside an unpacked folder; empty from older daemons."""
    with contextlib.suppress(FileNotFoundError):
        return pb.FolderRecord.FromString(copy.with_suffix(_ORIGIN_SUFFIX).read_bytes())
    return pb.FolderRecord()


def secret_target(secret: pb.SecretReference) -> PurePosixPath:
    """The path of the secret's file in a container."""
    return PurePosixPath("/run/secrets") / (secret.file.name or secret.secret_name)


def is_own_directory(path: Path) -> bool:
    """Whether the path is a real directory that only this user can change. /dev/shm is world-writable."""
    try:
        status = path.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid() and not status.st_mode & 0o022


def _claim(path: Path) -> bool:
    """Makes the directory this user's own, if possible."""
    if not is_own_directory(path):
        # Root can move aside what another user has put there, who therefore cannot keep tasks from starting.
        with contextlib.suppress(OSError):
            path.rename(path.with_name(f"{path.name}.foreign-{os.urandom(4).hex()}"))
        with contextlib.suppress(FileExistsError):
            path.mkdir(mode=0o700)
    return is_own_directory(path)


def memory_directories() -> list[Path]:
    """Directories for files that must never be on a disk, the best first."""
    runtime_directory = os.environ.get("XDG_RUNTIME_DIR")
    directories = [Path("/dev/shm"), *([Path(runtime_directory)] if runtime_directory else [])]
    needs_another = os.getuid() == 0 and not is_in_memory(directories[0])
    return [*directories, Path("/run")] if needs_another else directories


def is_in_memory(path: Path) -> bool:
    """Whether files there are only in memory. In some containers, /dev/shm is an ordinary directory."""
    kind, depth = "", -1
    for mount in _MOUNTS.read_text(errors="replace").splitlines():
        _, mount_point, file_system, *_ = mount.split()
        # Blanks and backslashes of a path are written as three octal digits.
        mounted_at = Path(re.sub(r"\\(\d{3})", lambda match: chr(int(match[1], 8)), mount_point))
        # Of several mounts at one path, the last hides the others.
        if path.is_relative_to(mounted_at) and len(mounted_at.parts) >= depth:
            kind, depth = file_system, len(mounted_at.parts)
    return kind in ("tmpfs", "ramfs")


class _Payloads:
    """The data of the secrets and configs that one task may read; `kind` is "secret" or "config"."""

    def __init__(self, task: pb.Task, resources: TaskResources, address: str | None) -> None:
        self._container = task.spec.container_spec
        self._resources = resources
        self._context = resources.template_context(task, address)

    def data(self, kind: str, reference: pb.SecretReference | pb.ConfigReference) -> bytes:
        """Returns the data of a secret or config, with its template expanded.

        Raises TaskRejected when this node has not received it, or its template fails.
        """
        spec = self._spec(kind, reference)
        if not spec.HasField("templating"):
            return bytes(spec.data)
        failed = f"expanding {kind} {spec.name} failed"
        if spec.templating.name != _TEMPLATE_DRIVER:
            raise TaskRejected(f"{failed}: unrecognized template type {spec.templating.name}")
        # Errors may quote the template and what it read: they are shown only if neither is secret.
        secrets_read: list[str] = [spec.name] if kind == "secret" else []
        try:
            # Data may be binary: bytes that are not text come out unchanged.
            template = Template(spec.data.decode(errors="surrogateescape"), self._functions(secrets_read))
            return template.render(self._context).encode(errors="surrogateescape")
        except TemplateError as error:
            hidden = "the template is invalid; the reason is hidden, as it may contain secret data"
            raise TaskRejected(f"{failed}: {hidden if secrets_read else error}") from None

    def archive(self, target: str) -> bytes:
        """The parts of the archive for this target, joined. Raises TaskRejected like `data`."""
        parts = (config for config in self._container.configs if config.file.name == target)
        ordered = sorted(parts, key=lambda config: config.file.archive_part)
        return b"".join(self.data("config", config) for config in ordered)

    def _spec(self, kind: str, reference: pb.SecretReference | pb.ConfigReference) -> Any:
        """Returns the spec of the referenced secret or config. Raises TaskRejected if the node lacks it."""
        payload = getattr(self._resources, f"{kind}s").get(getattr(reference, f"{kind}_id"))
        if payload is None:
            raise TaskRejected(f"{kind} {getattr(reference, f'{kind}_name')} was not given to this node")
        return payload.spec

    def _functions(self, secrets_read: list[str]) -> Functions:
        """Returns the template functions, with `secret`, `config` and `env`. They add to `secrets_read`."""

        def read(kind: str, target: str) -> str:
            """Returns the text of the task's secret or config with this target. Raises LookupError."""
            for reference in getattr(self._container, f"{kind}s"):
                if reference.HasField("file") and reference.file.name == target:
                    if kind == "secret":
                        secrets_read.append(target)
                    return str(self._spec(kind, reference).data.decode(errors="surrogateescape"))
            raise LookupError(f"{kind} target {target} not found")

        def env(name: str) -> str:
            """The variable's value in the task; of several with one name, the last counts."""
            with rejected_if_invalid():
                variables = expand_container_spec(self._container, self._context).env
            return dict(entry.partition("=")[::2] for entry in variables).get(name, "")

        return {**FUNCTIONS, "secret": partial(read, "secret"), "config": partial(read, "config"), "env": env}


def _file_references(
    spec: pb.ContainerSpec,
) -> Iterator[tuple[str, pb.SecretReference | pb.ConfigReference, PurePosixPath]]:
    """Yields the kind, reference and container path of each secret and config that becomes a file."""
    for secret in spec.secrets:
        yield "secret", secret, _checked_target(secret_target(secret))
    for config in spec.configs:
        # A config with `runtime` is meant for the task's runtime, not for the task.
        if not config.HasField("runtime") and config.file.archive_part <= 1:
            target = PurePosixPath("/") / (config.file.name or config.config_name)
            yield "config", config, _checked_target(target)


def _checked_target(target: PurePosixPath) -> PurePosixPath:
    """Returns the target. Raises TaskRejected if it contains ".."."""
    if ".." in target.parts:
        raise TaskRejected(f"invalid target {target} of a secret or config: it must not contain '..'")
    return target


def _host_ids(
    file: pb.FileTarget, owner_ids: tuple[int, int], root_ids: tuple[int, int]
) -> tuple[int, int] | None:
    """The file's owner on this host; None if the daemon cannot change owners."""
    if os.getuid() != 0:
        return None
    return root_ids[0] + _parse_id(file.uid, owner_ids[0]), root_ids[1] + _parse_id(file.gid, owner_ids[1])


def _in_own_folder(folder: Path, name: str, ids: tuple[int, int] | None) -> Path:
    """Creates the staging folder for a single file's volume, and returns the file's path in it."""
    if name in ("", ".", "..") or "/" in name:
        raise TaskRejected(f"invalid name {name!r} of a volume's file: it must not be a path")
    folder.mkdir(mode=0o755)
    if ids is not None:
        os.chown(folder, *ids)
    return folder / name


def _unpack(path: Path, data: bytes, target: PurePosixPath, ids: tuple[int, int] | None) -> pb.FolderRecord:
    """Unpacks a project's archive at `path`. Raises TaskRejected if it is invalid."""
    from swarmlet.runtime.project_files import unpack

    try:
        return unpack(data, path, ids)
    except ValueError as error:
        raise TaskRejected(f"cannot unpack the config for {target}: {error}") from None


def _write(path: Path, data: bytes, mode: int, ids: tuple[int, int] | None) -> None:
    """Creates a new file with this data, mode and owner. Raises FileExistsError."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as stream:
        stream.write(data)
        if ids is not None:
            os.fchown(stream.fileno(), *ids)
        os.fchmod(stream.fileno(), (mode & 0o7777) or _DEFAULT_MODE)


def _parse_id(text: str, default: int) -> int:
    """Parses a numeric uid or gid; `default` if the text is empty. Raises TaskRejected."""
    if not text:
        return default
    if not text.isdecimal():
        raise TaskRejected(f"invalid owner {text!r} of a secret or config: give a numeric uid and gid")
    return int(text)
