"""Whether two tasks would be two servers on the same files. Pure.

Services share volumes on purpose, as a database and its backup do. So two of them exclude each other only if
both are known to need their files alone, or if they run the same program and one of them is. Of a
database only the data directory counts, since servers share sockets, archives and configuration files.

A one-off task is mostly a client or a tool, whatever its service declares. It counts as a known server, or
where it starts the program of its own service on a database.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from pathlib import PurePosixPath

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.rules.data.data_directories import DataDirectory, data_directory, database_mounts
from swarmlet.rules.data.second_server import image_keys, runs_image_default, runs_server, server_command
from swarmlet.rules.data.storage import Storage, data_mounts, data_names, name_for
from swarmlet.rules.data.volumes import is_path
from swarmlet.rules.data.writers import allows_writers, guarded_mounts, has_default_writer


class Program:
    """What a revision's tasks or a one-off task run, and the mounts in which they keep their own files."""

    def __init__(self, spec: pb.ServiceSpec, task: pb.Task, *, is_of_project: bool) -> None:
        """`spec` is the service's present one: its `single_writer` changes without new tasks."""
        container = task.spec.container_spec
        self._service = spec.name
        self._is_one_off = bool(task.one_off)
        self._images = set(image_keys(container.image))
        self._command = [*container.command, *container.args]
        self._project = spec.labels.get(STACK_LABEL, "") if is_of_project and not task.one_off else ""
        self._is_single_writer = spec.task_template.placement.single_writer and not task.one_off
        self._has_asked = self._is_single_writer and not has_default_writer(spec)

        self._runs_main = runs_server(container, is_database=True)
        is_database = bool(spec.backup.database)
        self._database = data_directory(task.spec, is_database=is_database)
        if task.one_off:
            service_container = spec.task_template.container_spec
            is_database &= self._runs_main or self._command == [
                *service_container.command,
                *service_container.args,
            ]
            self._database = self._database or _directory_by_image(spec, task.spec)
        is_server = self._database is not None and (runs_server(container) or is_database)
        # `compose up` sets `single_writer` unasked, also for services that share a volume on purpose.
        self._is_declared = self._is_single_writer and not is_of_project
        self._must_be_alone = is_server or self._is_declared

        self._data: list[DataDirectory] = []
        if not allows_writers(spec):
            mounts = [] if task.one_off else guarded_mounts(spec, task.spec) or data_mounts(task.spec)
            self._data = [self._database] if self._database else [DataDirectory(mount) for mount in mounts]

    def excludes(self, other: Program, name: str) -> bool:
        """Whether the two must not have the same files open in the volume or path `name`."""
        if self._is_tool_beside(other) or other._is_tool_beside(self):
            return False
        if self._database and other._database and self._database.instance != other._database.instance:
            return self._is_declared and other._is_declared
        if self._must_be_alone and other._must_be_alone:
            return True
        if self._is_server_of(other) or other._is_server_of(self):
            return True
        has_same_command = self._command == other._command or (self._runs_main and other._runs_main)
        if not has_same_command or self._images.isdisjoint(other._images):
            return False
        is_one_project = bool(self._project) and self._project == other._project
        # Projects bind one folder to share it, so there the default of `compose up` does not count.
        has_single_writer = any(
            program._has_asked if is_path(name) else program._is_single_writer for program in (self, other)
        )
        if has_single_writer and not is_one_project:
            return True
        return self._has_files_like(other) or other._has_files_like(self)

    def _is_server_of(self, other: Program) -> bool:
        """Whether this is a one-off server, and the other a replica of its service, by whatever command."""
        is_replica = self._service == other._service and not other._is_one_off
        return self._is_one_off and self._must_be_alone and is_replica and other._database is not None

    def _is_tool_beside(self, other: Program) -> bool:
        """Whether this is a one-off task that is no server, even if the other has the same command."""
        if not self._is_one_off or self._must_be_alone:
            return False
        repeats_main = self._runs_main and self._command == other._command
        return self._service != other._service or (other._is_one_off and not repeats_main)

    def _has_files_like(self, other: Program) -> bool:
        """Whether this is a database, and the other program, of the same image, is one too.

        Without a command, the image starts the same server, with its files directly in the same mount.
        """
        if self._database is None:
            return False
        has_default_files = self._database.path == "." and self._database.instance in ("", "dump.rdb")
        in_same_place = (data.mount.target == self._database.mount.target for data in other._data)
        return bool(other._database) or (not other._command and has_default_files and any(in_same_place))

    def opens(self, task: pb.Task, other: Program, directory: PurePosixPath) -> bool:
        """Whether the task has files in one of the `directories` of another program.

        A database has just its data directory. Any other program also has everything below its mounts.
        """
        return any(
            own_directory == directory
            or (other._database is None and own_directory.is_relative_to(directory))
            or (self._database is None and directory.is_relative_to(own_directory))
            for _, _, own_directory in self.directories(task)
        )

    def directories(self, task: pb.Task) -> Iterator[tuple[pb.Mount, str, PurePosixPath]]:
        """Yields each mount with each of its `data_names`, and the directory of the task's files below it."""
        for data in self._data:
            for name in data_names(task, data.mount):
                directory = PurePosixPath(name, data.mount.volume_options.subpath, data.path)
                storage = Storage.of(data.mount)._replace(source=str(directory))
                yield data.mount, name, PurePosixPath(name_for(task, storage))


def _directory_by_image(spec: pb.ServiceSpec, task: pb.TaskSpec) -> DataDirectory | None:
    """Returns the data of a one-off task whose image starts the server, as Redis's does with only flags."""
    if not runs_image_default(task.container_spec):
        return None
    service_container = spec.task_template.container_spec
    if server := server_command([*service_container.command, *service_container.args]):
        explicit = deepcopy(task)
        explicit.container_spec.command.append(server[0])
        return data_directory(explicit)
    # Where the mount is known as a database's, `data_directory` has found that the files are elsewhere.
    is_unplaced = runs_server(task.container_spec) and not database_mounts(task)
    mounts = guarded_mounts(spec, task) if is_unplaced else []
    return DataDirectory(mounts[0]) if mounts else None
