"""Finds the tasks beside which a task would be a second writer of the same files.

The scheduler lets a replica wait for them, and control refuses a `service run`.
`rules.data.writers` says which programs exclude each other.
"""

from collections.abc import Iterator
from pathlib import PurePosixPath

from swarmlet.api import pb
from swarmlet.rules.data.writers import Program
from swarmlet.rules.tasks.slot_tasks import slot_of
from swarmlet.store.tables import Tables

type _ProgramKey = tuple[str, int, str]
"""A service's id, a version of its spec, and the id of a one-off task, which has a command of its own."""


class SecondWriters:
    """Finds other writers of a task's data. Caches its reads: use one per request or scheduler pass."""

    def __init__(self, view: Tables) -> None:
        self._view = view
        self._programs: dict[_ProgramKey, Program] = {}
        self._users: dict[str, list[list[pb.Task]]] = {}

    def of(self, task: pb.Task) -> Iterator[tuple[pb.Mount, str, list[pb.Task]]]:
        """Yields each mount with other writers, its data's name, and those tasks, in any state."""
        program = self._program(task)
        for mount, name, directory in program.directories(task):
            other_writers = [
                other
                for tasks in self.users_of(name)
                if self._excludes(task, tasks[0], name)
                for other in tasks
                if not _is_exempt(task, other, directory)
                and self._program(other).opens(other, program, directory)
            ]
            if other_writers:
                yield mount, name, other_writers

    def users_of(self, name: str) -> list[list[pb.Task]]:
        """Returns the tasks, also ended ones, that mount the volume or path, grouped by their program."""
        if name not in self._users:
            groups: dict[_ProgramKey, list[pb.Task]] = {}
            for index in ("local_volume", "external_data"):
                for task in self._view.tasks.find(index, name):
                    if task.one_off != pb.ONE_OFF_PRE_START:
                        groups.setdefault(_key_of(task), []).append(task)
            self._users[name] = list(groups.values())
        return self._users[name]

    def spec_of(self, task: pb.Task) -> pb.ServiceSpec:
        """Returns the current spec of the task's service, or one built from the task if there is none."""
        if service := self._view.services.get(task.service_id):
            return service.spec
        return pb.ServiceSpec(name=task.service_name, labels=task.service_labels, task_template=task.spec)

    def _excludes(self, task: pb.Task, other: pb.Task, name: str) -> bool:
        """Whether the programs of two tasks must not share the data `name`."""
        if are_replicas(task, other):
            is_job = task.HasField("job_iteration")
            return not is_job and self._program(task).excludes_replica(self._program(other))
        return task.id != other.id and self._program(task).excludes(self._program(other), name)

    def _program(self, task: pb.Task) -> Program:
        key = _key_of(task)
        if key not in self._programs:
            is_project = is_of_project(self._view, task.service_id)
            self._programs[key] = Program(self.spec_of(task), task, is_of_project=is_project)
        return self._programs[key]


def is_of_project(view: Tables, service_id: str) -> bool:
    """Whether `compose up` has deployed the service, and so has chosen its defaults."""
    revisions = view.history.revisions_of(service_id)
    return any(revision.deployment.is_project or revision.follows_project for revision in revisions)


def are_replicas(task: pb.Task, other: pb.Task) -> bool:
    """Whether both tasks are replicas of one service."""
    return task.service_id == other.service_id and not (task.one_off or other.one_off)


def describe_writer(task: pb.Task) -> str:
    """Names what a user has to stop to end the task."""
    return f"the one-off task {task.name}" if task.one_off else f"service {task.service_name}"


def _is_exempt(task: pb.Task, other: pb.Task, directory: PurePosixPath) -> bool:
    """Whether two replicas need no check: the orchestrator orders a slot's tasks, or each has own files."""
    # Only the node expands a template that differs between the tasks of a slot.
    return are_replicas(task, other) and (slot_of(task) == slot_of(other) or ".Task." in str(directory))


def _key_of(task: pb.Task) -> _ProgramKey:
    return task.service_id, task.spec_version.index, task.id if task.one_off else ""
