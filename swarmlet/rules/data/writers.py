"""The single-writer rule: which data only one task may have open, and what happens to a second writer. Pure.

Two database servers on one directory destroy it, and their lock files do not reach across containers.

    a second writer by          | single_writer is true | a known database          | other local volumes
    ----------------------------+-----------------------+---------------------------+--------------------
    more replicas               | is refused            | is refused if it has data | gets a warning
    a replica on the same files | is refused            | waits                     | gets a warning
    an update or a rollback     | old task stops first  | old task stops first      | follows the order
    `service run` of its server | is refused            | is refused                | gets a warning
    a program that it excludes  | waits                 | waits                     | excludes none

The rows are decided by `second_writer_refusal`, `Program.excludes_replica`, `why_one_writer`,
`rerun_refusal` and `Program.excludes`.
`guarded_mounts` returns the data of the first two columns. With `single_writer` set to false, several writers
are intended, and nothing is refused or delayed.
"""

import re
from collections.abc import Collection, Iterable, Iterator
from copy import deepcopy
from pathlib import PurePosixPath

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.modes import is_global, is_job
from swarmlet.rules.data.data_directories import DataDirectory, data_directory, database_mounts
from swarmlet.rules.data.database_programs import (
    image_keys,
    runs_image_default,
    runs_server,
    server_command,
    starts_server,
)
from swarmlet.rules.data.storage import (
    Storage,
    data_mounts,
    data_names,
    is_on_file_server,
    mounted_directory,
    name_for,
    storages,
)
from swarmlet.rules.data.volumes import (
    LOCAL_DRIVERS,
    bound_path,
    describe_claimed,
    describe_volumes,
    is_path,
    is_remote,
    local_mounts,
    written_volumes,
)

SINGLE_WRITER_LABEL = "swarmlet.single-writer"
"""A service label. The value "false" allows several writers, for clients that cannot set `single_writer`.

The value "default" says that `compose up` has set `single_writer` unasked.
"""
_DEFAULT = "default"
_RISK = "which can destroy a database"
_PER_TASK = re.compile(r"\.Task\.(ID|Name|Address)\b")


def second_writer_refusal(
    spec: pb.ServiceSpec, before: pb.ServiceSpec | None = None, nodes: Iterable[pb.Node] = ()
) -> str:
    """Says why the change would give exclusive data a second writer; empty if it would not.

    `before` is None for a new service. Data that its tasks share already does not count, so that services
    from earlier releases remain changeable. A database without `single_writer` may also begin with several
    replicas, as clusters in Docker's stack files do: the scheduler keeps those apart.
    """
    if allows_writers(spec):
        return ""
    is_declared = spec.task_template.placement.single_writer
    mounts = guarded_mounts(spec, spec.task_template)
    if not is_declared:
        database = data_directory(spec.task_template, is_database=bool(spec.backup.database))
        mounts = [database.mount] if database and ".Task." not in database.path else []
    names = _shared(spec, mounts, nodes)
    before = before or pb.ServiceSpec()
    written = _written_mounts(before)
    if not is_declared:
        names &= _with_data_of(written, mounts)
    if not is_declared or before.task_template.placement.single_writer:
        names -= _with_data_of([mount for mount in written if _shared(before, [mount], nodes)], mounts)
    if is_declared and is_global(spec.mode):
        names.update(written_volumes(spec.task_template))
    if not names:
        return ""
    remedy = "give each replica its own, such as data-{{.Task.Slot}}"
    if is_global(spec.mode):
        remedy = "use one replica"
    elif any(_device(mount) for mount in _written_mounts(spec) if mount.source in names):
        remedy += " in both the volume's name and its device"
    elif spec.mode.HasField("replicated") and not any(is_on_file_server(mount, nodes) for mount in mounts):
        limit = "max_replicas_per_node: 1" if STACK_LABEL in spec.labels else "--replicas-max-per-node 1"
        remedy += f", or keep the members of a cluster apart with {limit}"
    return (
        f"{_describe_owner(spec, names)}, and cannot have {_describe_tasks(spec.mode)}: "
        f"{remedy}. Two database servers on the same files destroy them; only for a program that is made to "
        f"share its files, allow several writers with {several_writers_setting(spec)}"
    )


def rollback_refusal(current: pb.ServiceSpec, previous: pb.ServiceSpec, nodes: Iterable[pb.Node]) -> str:
    """Says why a rollback to `previous` would give exclusive data a second writer; empty if it would not.

    A current `single_writer` setting counts even if `previous` lacks it.
    """
    if current.task_template.placement.single_writer:
        previous = deepcopy(previous)
        previous.task_template.placement.single_writer = True
    return second_writer_refusal(previous, current, nodes)


def second_writer_warning(
    spec: pb.ServiceSpec, before: pb.ServiceSpec | None, nodes: Iterable[pb.Node]
) -> str:
    """Returns a warning if the change lets several tasks of the service write to the same data.

    It is empty if the user has set `single_writer` either way, or if the change is refused anyway.
    """
    task = spec.task_template
    if task.placement.single_writer or allows_writers(spec) or second_writer_refusal(spec, before, nodes):
        return ""
    harmless_names = set() if before is None else _shared(before, _written_mounts(before), nodes)
    harmless_names |= kept_apart(spec)
    on_servers = [mount for mount in guarded_mounts(spec, task) if is_on_file_server(mount, nodes)]
    if names := _shared(spec, on_servers, nodes) - harmless_names:
        data = _describe_data(names)
    elif names := _shared(spec, _volume_mounts(task), nodes) - harmless_names:
        data = f"local {describe_volumes(names)}"
    else:
        return ""
    return (
        f"with {_describe_tasks(spec.mode)}, several tasks of service {spec.name} may write to the same "
        f"{data}, {_RISK}. A name such as data-{{{{.Task.Slot}}}} gives each replica its own. {_choice(spec)}"
    )


def kept_apart(spec: pb.ServiceSpec) -> set[str]:
    """Returns the source of the mount in which the scheduler lets no two replicas open the same database."""
    database = data_directory(spec.task_template, is_database=bool(spec.backup.database))
    if database is None or is_job(spec.mode) or not is_built_in(database.mount):
        return set()
    return {Storage.of(database.mount).source}


def is_built_in(mount: pb.Mount) -> bool:
    """Whether no plugin provides the mount. A plugin's volume may or may not be the same on all nodes."""
    return mount.volume_options.driver_config.name in LOCAL_DRIVERS


def allows_writers(spec: pb.ServiceSpec) -> bool:
    """Whether the service says that several writers are intended."""
    placement = spec.task_template.placement
    has_label = spec.labels.get(SINGLE_WRITER_LABEL) == "false"
    return has_label or (placement.HasField("single_writer") and not placement.single_writer)


def set_default_writer(spec: pb.ServiceSpec) -> None:
    """Makes a replicated service the single writer of its volumes, unless it has chosen or shares them."""
    placement = spec.task_template.placement
    is_undecided = spec.mode.HasField("replicated") and not placement.HasField("single_writer")
    if is_undecided and written_volumes(spec.task_template):
        placement.single_writer = True
        if second_writer_refusal(spec):
            placement.ClearField("single_writer")
        elif not allows_writers(spec):
            spec.labels[SINGLE_WRITER_LABEL] = _DEFAULT


def has_default_writer(spec: pb.ServiceSpec) -> bool:
    """Whether the service is a single writer only by `set_default_writer`.

    One that an earlier release has stored has no label, and so counts as having asked.
    """
    return spec.task_template.placement.single_writer and spec.labels.get(SINGLE_WRITER_LABEL) == _DEFAULT


def clear_default_writer(spec: pb.ServiceSpec) -> None:
    """Undoes `set_default_writer`."""
    if has_default_writer(spec):
        spec.task_template.placement.ClearField("single_writer")
        del spec.labels[SINGLE_WRITER_LABEL]


def mark_writer_like(spec: pb.ServiceSpec, other: pb.ServiceSpec) -> None:
    """Marks a single writer as the default exactly if `other`, a single writer too, is marked so.

    The mark is no part of a release. Clients up to version 0.10 do not send it, and their revisions lack it.
    """
    if all(s.task_template.placement.single_writer and not allows_writers(s) for s in (spec, other)):
        if has_default_writer(other):
            spec.labels[SINGLE_WRITER_LABEL] = _DEFAULT
        elif has_default_writer(spec):
            del spec.labels[SINGLE_WRITER_LABEL]


def why_one_writer(spec: pb.ServiceSpec, *earlier: pb.TaskSpec) -> str:
    """Says why two tasks of a slot never run at once, whatever the update order; empty if they may.

    `earlier` are the specs of tasks that the service still has.
    """
    for task in (spec.task_template, *earlier):
        if mounts := guarded_mounts(spec, task):
            is_single = spec.task_template.placement.single_writer
            return (
                "it is the single writer of its data"
                if is_single
                else f"it keeps a database in {mounts[0].target}"
            )
    return ""


def guarded_mounts(spec: pb.ServiceSpec, task: pb.TaskSpec) -> list[pb.Mount]:
    """The mounts of a task of this service that no two tasks may have open."""
    if allows_writers(spec):
        return []
    mounts = database_mounts(task, is_database=bool(spec.backup.database))
    if not spec.task_template.placement.single_writer:
        return mounts
    mounts = mounts or data_mounts(task)
    return [*mounts, *(mount for mount in _volume_mounts(task) if mount not in mounts)]


def own_storages(spec: pb.ServiceSpec) -> list[Storage]:
    """Returns the service's local volumes and host paths with data, and its single-writer mounts.

    A second server must not write to any of them.
    """
    task = spec.task_template
    return list(dict.fromkeys([*storages(task), *map(Storage.of, guarded_mounts(spec, task))]))


def writable_paths(spec: pb.ServiceSpec) -> set[str]:
    """The paths of the node in which the service may keep data."""
    return {storage.source for storage in storages(spec.task_template) if storage.is_path}


def rollout_configs(spec: pb.ServiceSpec) -> dict[str, pb.UpdateConfig]:
    """Returns the spec's update and rollback settings, keyed by their flags' prefix: "update", "rollback"."""
    return {"update": spec.update_config, "rollback": spec.rollback_config}


def stop_first_flags(kinds: Iterable[str]) -> str:
    """Returns flags like "--update-order stop-first", one for each of `kinds` ("update", "rollback")."""
    return " ".join(f"--{kind}-order stop-first" for kind in kinds)


def keep_stop_first(earlier: pb.ServiceSpec, present: pb.ServiceSpec) -> None:
    """Replaces start-first in a rollback's `earlier` spec by the present order, if it writes to host paths.

    Otherwise those paths would get a second writer again. Does nothing if both specs allow several writers.
    """
    if (allows_writers(earlier) and allows_writers(present)) or not writable_paths(earlier):
        return
    for kind, config in rollout_configs(earlier).items():
        order = rollout_configs(present)[kind].order
        if config.order == pb.UPDATE_ORDER_START_FIRST != order:
            config.order = order


def rerun_refusal(spec: pb.ServiceSpec, *, has_command: bool) -> str:
    """Returns the error for a `service run` that would start a second server on single-writer data.

    It is empty if the service has no such data. `has_command`, whether the user gave a command, only selects
    the wording.
    """
    names = {mount.source for mount in guarded_mounts(spec, spec.task_template)}
    if not names:
        return ""
    sharing = f"If the program is made to share its files, use {several_writers_setting(spec)}"
    if has_command:
        return (
            f"{_describe_owner(spec, names)}, and this command would start a second server there: use "
            f'"swarmlet service exec", or first stop the service. {sharing}'
        )
    return (
        f"{_describe_owner(spec, names)}, and without a command this "
        f'would start its program a second time: give one, as in "swarmlet service run {spec.name} sh". '
        f"{sharing}"
    )


def rerun_warning(spec: pb.ServiceSpec) -> str:
    """The warning for `service run` without a command while a task of the service runs; may be empty."""
    names = written_volumes(spec.task_template)
    if not names or allows_writers(spec) or guarded_mounts(spec, spec.task_template):
        return ""
    return (
        f"without a command, this starts the program of service {spec.name} a second time on its "
        f"{describe_volumes(names)}, {_RISK}. {_choice(spec)}"
    )


def starts_second_writer(request: pb.RunTaskRequest, spec: pb.ServiceSpec, running: pb.ServiceSpec) -> bool:
    """Whether the request, in a task of `spec`, starts a database server, or `running`'s program."""
    service_container = spec.task_template.container_spec
    other = running.task_template.container_spec
    has_command = bool(request.spec.command or request.entrypoint)
    entrypoint = list(request.entrypoint or service_container.command)
    args = list(request.spec.command if has_command else service_container.args)
    if starts_server([*entrypoint, *args]):
        return True
    is_same_program = (
        spec.name == running.name or image_keys(service_container.image)[0] == image_keys(other.image)[0]
    )
    if not is_same_program or (request.entrypoint and entrypoint != list(other.command)):
        return False
    if spec.name == running.name and not has_command:
        return True
    if entrypoint != list(other.command) and spec.name != running.name:
        return False
    # The entrypoints of official images start the server if they get no arguments, or a flag comes first.
    return not args or args[0].startswith("-") or (bool(other.args) and args[: len(other.args)] == other.args)


def several_writers_setting(spec: pb.ServiceSpec) -> str:
    """Returns the setting that allows several writers: Compose syntax for a stack's service, else a flag."""
    if STACK_LABEL in spec.labels:
        return (
            '"x-swarmlet: {single_writer: false}" for the service in its Compose file '
            f"(with Docker's client: {SINGLE_WRITER_LABEL}=false in deploy.labels)"
        )
    return f"--single-writer=false (with Docker's client: the service label {SINGLE_WRITER_LABEL}=false)"


class Program:
    """What a revision's tasks or a one-off task run, and the mounts in which they keep their own files.

    Services share volumes on purpose, as a database and its backup do. So two programs exclude each other
    only if both are known to need their files alone, or if they are the same program and one of them is. Of
    a database only the data directory counts, since servers share sockets, archives and configuration files.

    A one-off task is mostly a client or a tool, whatever its service declares. It counts as a writer if it
    is a known server, or if it starts the program of its own service on a database.
    """

    def __init__(self, spec: pb.ServiceSpec, task: pb.Task, *, is_of_project: bool) -> None:
        """Describes the task's program. `spec` must be current: `single_writer` changes without new tasks."""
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
        """Whether this program and `other` must not open the same files in the volume or path `name`."""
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

    def excludes_replica(self, other: Program) -> bool:
        """Whether two replicas of one service must not open the same files: both are the same database."""
        if self._database is None or other._database is None:
            return False
        return self._database.instance == other._database.instance

    def _is_server_of(self, other: Program) -> bool:
        """Whether this is a one-off task that runs a server, and `other` is a replica of its service."""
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


def _written_mounts(spec: pb.ServiceSpec) -> list[pb.Mount]:
    """Returns all mounts of the service that are not read-only."""
    return [mount for mount in spec.task_template.container_spec.mounts if not mount.read_only]


def _volume_mounts(task: pb.TaskSpec) -> list[pb.Mount]:
    """Returns the writable mounts of named local volumes, except project folders."""
    names = written_volumes(task)
    return [mount for mount in local_mounts(task) if mount.source in names and not mount.read_only]


def _shared(spec: pb.ServiceSpec, mounts: Iterable[pb.Mount], nodes: Iterable[pb.Node]) -> set[str]:
    """Returns the sources of those mounts that several tasks of the service may have open at once."""
    if not _describe_tasks(spec.mode):
        return set()
    may_share_node = bool(_concurrency(spec.mode)) and spec.task_template.placement.max_replicas != 1
    # Concurrent runs of a job have the same slots.
    has_own_slots = not _has_concurrent_runs(spec.mode)
    names = set()
    for mount in mounts:
        # Volumes with different names are the same data if they mount the same directory.
        location = _device(mount) or mount.source
        if _PER_TASK.search(location) or (has_own_slots and ".Task.Slot" in location):
            continue
        if may_share_node or (".Node" not in location and is_on_file_server(mount, nodes)):
            names.add(Storage.of(mount).source)
    return names


def _with_data_of(earlier: Iterable[pb.Mount], mounts: Iterable[pb.Mount]) -> set[str]:
    """Returns the sources of those `mounts` that have the name or the directory of an `earlier` one."""

    def names_of(mount: pb.Mount) -> set[str]:
        return {Storage.of(mount).source, mounted_directory(mount)} - {""}

    earlier_names = {name for mount in earlier for name in names_of(mount)}
    return {Storage.of(mount).source for mount in mounts if names_of(mount) & earlier_names}


def _device(mount: pb.Mount) -> str:
    """Returns the export, bound path or plugin's device that a volume mounts; empty if it names none."""
    options = mount.volume_options.driver_config.options
    return options.get("device", "") if is_remote(mount) else bound_path(options)


def _describe_data(names: Collection[str]) -> str:
    """Returns a text like "volumes data, logs" or "path /srv/db, volume data"."""
    if any(map(is_path, names)):
        return ", ".join(map(describe_claimed, sorted(names)))
    return describe_volumes(names)


def _describe_owner(spec: pb.ServiceSpec, names: Collection[str]) -> str:
    """Returns a text like "service db is the single writer of volume data"."""
    role = "is the single writer of" if spec.task_template.placement.single_writer else "keeps a database in"
    return f"service {spec.name} {role} {_describe_data(names)}"


def _describe_tasks(mode: pb.ServiceMode) -> str:
    """Names the setting that gives the service several tasks at once; empty if there is none."""
    return "a task on every node" if is_global(mode) and not _concurrency(mode) else _concurrency(mode)


def _choice(spec: pb.ServiceSpec) -> str:
    """Returns the advice on how to allow or refuse several writers."""
    refusing = "single_writer: true" if STACK_LABEL in spec.labels else "--single-writer"
    return f"If that is intended, say so with {several_writers_setting(spec)}. To refuse it, use {refusing}"


def _concurrency(mode: pb.ServiceMode) -> str:
    """The setting that lets several tasks run on one node, in words; empty if there is none."""
    replicated = mode.replicated
    job = mode.replicated_job
    if _has_concurrent_runs(mode):
        return "concurrent runs"
    if replicated.autoscale.max > 1:
        return f"autoscaling to {replicated.autoscale.max} replicas"
    if (replicas := replicated.replicas or replicated.stopped_replicas) > 1:
        return f"{replicas} replicas"
    tasks = min(job.max_concurrent, job.total_completions or job.max_concurrent)
    return f"{tasks} concurrent tasks" if tasks > 1 else ""


def _has_concurrent_runs(mode: pb.ServiceMode) -> bool:
    """Whether the mode is a scheduled job whose runs may overlap."""
    schedules = (mode.replicated_job.schedule, mode.global_job.schedule)
    return any(schedule.concurrency == pb.SCHEDULE_CONCURRENCY_ALLOW for schedule in schedules)
