"""Whether tasks of two services would be two servers on the same files. Pure.

Services share volumes on purpose, as a database and its backup do. So two of them exclude each other only if
both are known to need their files alone, or if they run the same program and one of them is. Of a
database only the data directory counts, since servers share sockets, archives and configuration files.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import PurePosixPath

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.rules.data.data_directories import DataDirectory, data_directory
from swarmlet.rules.data.second_server import image_keys, runs_image_default, runs_server, starts_server
from swarmlet.rules.data.storage import Storage, data_mounts, data_names, name_for
from swarmlet.rules.data.writers import allows_writers, guarded_mounts


class Program:
    """What the tasks of one revision run, and the mounts in which they keep their own files."""

    def __init__(self, spec: pb.ServiceSpec, task: pb.TaskSpec, *, is_of_project: bool) -> None:
        """`spec` is the service's present one: its `single_writer` changes without new tasks."""
        container = task.container_spec
        self._images = set(image_keys(container.image))
        self._command = [*container.command, *container.args]
        self._project = spec.labels.get(STACK_LABEL, "") if is_of_project else ""
        self._is_single_writer = spec.task_template.placement.single_writer

        self._runs_main = runs_image_default(container) or starts_server(self._command)
        self._database = data_directory(task, is_database=bool(spec.backup.database))
        is_server = self._database is not None and (runs_server(container) or bool(spec.backup.database))
        # `compose up` sets `single_writer` unasked, also for services that share a volume on purpose.
        self._is_declared = self._is_single_writer and not is_of_project
        self._must_be_alone = is_server or self._is_declared

        self._data: list[DataDirectory] = []
        if not allows_writers(spec):
            mounts = guarded_mounts(spec, task) or data_mounts(task)
            self._data = [self._database] if self._database else [DataDirectory(mount) for mount in mounts]

    def excludes(self, other: Program) -> bool:
        """Whether the two must not have the same files open."""
        if self._database and other._database and self._database.instance != other._database.instance:
            return self._is_declared and other._is_declared
        if self._must_be_alone and other._must_be_alone:
            return True
        has_same_command = self._command == other._command or (self._runs_main and other._runs_main)
        if not has_same_command or self._images.isdisjoint(other._images):
            return False
        is_one_project = bool(self._project) and self._project == other._project
        has_single_writer = (self._is_single_writer or other._is_single_writer) and not is_one_project
        return has_single_writer or self._has_files_like(other) or other._has_files_like(self)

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
            own == directory
            or (other._database is None and own.is_relative_to(directory))
            or (self._database is None and directory.is_relative_to(own))
            for _, _, own in self.directories(task)
        )

    def directories(self, task: pb.Task) -> Iterator[tuple[pb.Mount, str, PurePosixPath]]:
        """Yields each mount with each of its `data_names`, and the directory of the task's files below it."""
        for data in self._data:
            for name in data_names(task, data.mount):
                directory = PurePosixPath(name, data.mount.volume_options.subpath, data.path)
                storage = Storage.of(data.mount)._replace(source=str(directory))
                yield data.mount, name, PurePosixPath(name_for(task, storage))
