"""Lets a task wait while it would be a second writer, beside another replica, service or `service run`.

A service has the data while one of its tasks is on the data's node. Between two of its tasks, as in a restart
or a move of the volume, the service that ran last keeps the data, and failing that the older one.
`store.second_writers` finds the other writers. A one-off task never waits, since control refuses it instead.
No task is ever stopped.
"""

import math
from dataclasses import dataclass

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired, is_desired_up, is_occupying
from swarmlet.rules.data.storage import data_names, is_on_file_server
from swarmlet.rules.data.volumes import describe_claimed, has_mounts
from swarmlet.rules.data.writers import is_built_in, several_writers_setting
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.store.second_writers import SecondWriters, are_replicas, describe_writer
from swarmlet.store.tables import Tables


@dataclass(frozen=True)
class Wait:
    message: str
    cause: pb.TaskCause | None = None


class WriterWaits:
    """Finds competing writers in one scheduler pass. Caching is safe: only the scheduler assigns tasks."""

    def __init__(self, view: Tables) -> None:
        self._view = view
        self._planned: dict[str, str] = {}
        self._writers = SecondWriters(view)

    def plan(self, task: pb.Task, node_id: str) -> None:
        """Records that this pass assigns the task to the node."""
        self._planned[task.id] = node_id

    def wait_of(self, task: pb.Task, node: pb.Node) -> Wait | None:
        """Returns why the task cannot start on the node yet; None if it can."""
        if task.one_off or not has_mounts(task):
            return None
        for mount, name, writers in self._writers.of(task):
            node_id = "" if is_on_file_server(mount, self._view.nodes, name) else node.id
            other_writers = [other for other in writers if not are_replicas(task, other)]
            if holders := [other for other in other_writers if self._holds(other, node_id, task)]:
                holder = max(holders, key=is_desired)
                return self._wait(task, holder, name, is_lasting=is_desired(holder) and not holder.one_off)
            waiting = {other.service_id: other for other in other_writers if self._may_come(other, node_id)}
            first = max((task, *waiting.values()), key=lambda other: self._precedence(other, name, node_id))
            if first is not task:
                return self._wait(task, first, name, is_lasting=False)
        return self.wait_for_replica(task, node)

    def wait_for_replica(self, task: pb.Task, node: pb.Node) -> Wait | None:
        """Returns the wait for another replica that has the database which the task would open there."""
        if task.one_off or not has_mounts(task):
            return None
        for mount, name, writers in self._writers.of(task):
            # Volumes of one name may mount a directory each, and a template may give each node its own.
            is_one_copy = is_built_in(mount) and name == data_names(task, mount)[-1] and "{{" not in name
            node_id = "" if is_one_copy and is_on_file_server(mount, self._view.nodes, name) else node.id
            replicas = (other for other in writers if are_replicas(task, other))
            if holders := [other for other in replicas if self._holds(other, node_id, task)]:
                setting = several_writers_setting(self._writers.spec_of(task))
                message = (
                    f"waits for another replica to stop using {describe_claimed(name)}: two servers on the "
                    "same files destroy them. Run fewer replicas, or give each its own files, as with "
                    f"data-{{{{.Task.Slot}}}}. If they are made to share their files, use {setting}"
                )
                cause = pb.TaskCause(kind=pb.TASK_CAUSE_KIND_SECOND_SERVER)
                return Wait(message, cause if any(map(is_desired, holders)) else None)
        return None

    def _holds(self, other: pb.Task, node_id: str, task: pb.Task) -> bool:
        """Whether `task` has to wait because `other` is on the node. An empty `node_id` means any node."""
        is_removed = not other.one_off and self._view.services.get(other.service_id) is None
        if task.desired_state == pb.TASK_STATE_READY and is_removed:
            # The task may be prepared meanwhile: the orchestrator starts it after those of removed services.
            return False
        other_node_id = self._place_of(other)
        return self._view.nodes.get(other_node_id) is not None and node_id in ("", other_node_id)

    def _may_come(self, task: pb.Task, node_id: str) -> bool:
        """Whether the task or its replacement is still unassigned, and may be placed on the node."""
        if (
            task.one_off
            or self._place_of(task)
            or not is_desired_up(task)
            or self._view.services.get(task.service_id) is None
        ):
            return False
        node = self._view.nodes.get(node_id)
        return node is None or (
            task.node_id in ("", node_id) and node_matches(task.spec.placement.constraints, node)
        )

    def _place_of(self, task: pb.Task) -> str:
        """Returns the id of the node that the task occupies, or gets in this pass; else empty."""
        return task.node_id if is_occupying(task) else self._planned.get(task.id, "")

    def _precedence(self, task: pb.Task, name: str, node_id: str) -> tuple[float, float, int, str]:
        """Ranks the task's service by its last use of the data on the node, then on any, then by its age."""
        here = anywhere = 0.0
        for tasks in self._writers.users_of(name):
            for other in tasks if tasks[0].service_id == task.service_id and not tasks[0].one_off else ():
                used_at = math.inf if is_occupying(other) else other.running_since.ToNanoseconds()
                anywhere = max(anywhere, used_at)
                here = max(here, used_at if other.node_id == node_id else 0)
        service = self._view.services.get(task.service_id) or pb.Service()
        return here, anywhere, -service.created_at.ToNanoseconds(), task.service_id

    def _wait(self, task: pb.Task, holder: pb.Task, name: str, *, is_lasting: bool) -> Wait:
        """Describes the wait for `holder`. One that `is_lasting` ends only when a user acts."""
        other = holder.service_name
        message = (
            f"waits for {describe_writer(holder)} to stop using {describe_claimed(name)}: "
            "two servers on the same files destroy them"
        )
        setting = several_writers_setting(self._writers.spec_of(task))
        sharing = f"If the programs are made to share their files, use {setting}"
        if holder.one_off:
            message += f". It ends with the command that has started it. {sharing}"
        elif is_desired_up(holder):
            can_scale = self._writers.spec_of(holder).mode.HasField("replicated")
            command = f"scale {other}=0" if can_scale else f"rm {other}"
            message += (
                f". Give {task.service_name} other data, or remove it. If it is meant to replace {other}, "
                f'stop that with "swarmlet service {command}". {sharing}'
            )
        return Wait(message, pb.TaskCause(kind=pb.TASK_CAUSE_KIND_SECOND_SERVER) if is_lasting else None)
