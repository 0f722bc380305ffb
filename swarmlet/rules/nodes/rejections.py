"""What a node could not run because it lacks something that other nodes may have, such as a folder.

The ended tasks are the only record of these rejections. The scheduler avoids their nodes, the reaper keeps
the tasks, and the leader does not count a rejection against the service while another node is left to try.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.taskstate import has_run
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.nodes.departure import takes_tasks

NODES_TRIED_MAX = 5
"""How many nodes are tried for a setting that has never worked in the slot.

The setting may be a typing error, which every node rejects.
"""


class Cause(NamedTuple):
    words: tuple[str, ...]
    """Error phrases of the engine or the runtime. Any of them in a task's error identifies this cause."""
    demand: Callable[[pb.TaskSpec, pb.EndpointSpec], object]
    """Returns the settings that require what the node lacks. The cause holds while they are unchanged."""


def _mounts(spec: pb.TaskSpec, kind: pb.MountType.ValueType) -> list[pb.Mount]:
    return [mount for mount in spec.container_spec.mounts if mount.type == kind]


_CAUSES = (
    Cause(("bind source path does not exist",), lambda spec, _: _mounts(spec, pb.MOUNT_TYPE_BIND)),
    Cause(("failed to mount local volume",), lambda spec, _: _mounts(spec, pb.MOUNT_TYPE_VOLUME)),
    Cause(("requires Docker Engine", "runtime cannot mount"), lambda spec, _: spec.container_spec.mounts),
    Cause(("No such image: ",), lambda spec, _: (spec.container_spec.image, spec.container_spec.pull_auth)),
    Cause(("error gathering device information",), lambda spec, _: spec.container_spec.privileges.devices),
    Cause(
        ("could not select device driver", "failed to discover GPU vendor", "CDI device injection failed"),
        lambda spec, _: spec.container_spec.privileges.device_requests,
    ),
    Cause(("address already in use", "port is already allocated"), lambda _, endpoint: endpoint.ports),
)


def cause_of(task: pb.Task) -> Cause | None:
    """Returns what the task's node lacked for it; None if it has not ended for a reason of that kind."""
    status = task.status
    if status.state not in (pb.TASK_STATE_REJECTED, pb.TASK_STATE_FAILED) or _has_started(task):
        return None
    # The output of a program, or of its health check, may have any words.
    error = "" if status.err.startswith("task: ") else status.err
    return next((cause for cause in _CAUSES for words in cause.words if words in error), None)


class Rejections:
    """The last task that each node has rejected for lack of something that the given spec needs too.

    Once a node has run what it had rejected, somebody has fixed the cause, perhaps on all nodes. Earlier
    rejections for that cause are then forgotten, or all replicas would go to that one node.
    """

    def __init__(self, spec: pb.TaskSpec, endpoint: pb.EndpointSpec) -> None:
        self._spec = spec
        self._endpoint = endpoint
        self._by_cause: dict[Cause, dict[str, pb.Task]] = {}

    def __iter__(self) -> Iterator[pb.Task]:
        return (task for by_node in self._by_cause.values() for task in by_node.values())

    def add(self, task: pb.Task) -> None:
        """Records the task's rejection, or forgets the rejections whose cause its start shows to be fixed.

        Pass the service's tasks from the oldest to the newest.
        """
        if cause := cause_of(task):
            if self._asks_for_same(task, cause):
                self._by_cause.setdefault(cause, {})[task.node_id] = task
            return
        for cause, by_node in self._by_cause.items():
            if task.node_id in by_node and _has_started(task) and self._asks_for_same(task, cause):
                by_node.clear()

    def _asks_for_same(self, task: pb.Task, cause: Cause) -> bool:
        """Whether the task and the spec agree in the settings behind the cause, and in `force_update`."""
        # A forced update is how users ask for another try.
        if task.spec.force_update != self._spec.force_update:
            return False
        return cause.demand(task.spec, task.endpoint.spec) == cause.demand(self._spec, self._endpoint)


def is_excused(task: pb.Task, service: pb.Service, slot: Sequence[pb.Task], nodes: Iterable[pb.Node]) -> bool:
    """Whether the task, which has just ended, was rejected while another node is left to try.

    `slot` are the tasks of its slot. The scheduler returns to a node only if no other one can take the task,
    so a node's second rejection is never excused.
    """
    cause = cause_of(task)
    is_restarted = task.spec.restart_policy.condition != pb.RESTART_CONDITION_NONE
    if cause is None or not task.slot or not (is_restarted or task.one_off == pb.ONE_OFF_PRE_START):
        return False
    others = [other for other in slot if other.id != task.id]
    started = [other for other in others if _has_started(other)]
    # Each update, and each task that has run, begins another round of attempts.
    stamps = (service.update_status.started_at, *(other.created_at for other in started))
    created = task.created_at.ToNanoseconds()
    since = max((at for stamp in stamps if (at := stamp.ToNanoseconds()) <= created), default=0)
    tried = {
        other.node_id for other in others if other.created_at.ToNanoseconds() >= since and cause_of(other)
    }
    if task.node_id in tried:
        return False
    tried.add(task.node_id)
    demand = cause.demand(task.spec, task.endpoint.spec)
    has_worked = any(cause.demand(other.spec, other.endpoint.spec) == demand for other in started)
    constraints = task.spec.placement.constraints
    return (has_worked or len(tried) < NODES_TRIED_MAX) and any(
        node.id not in tried and takes_tasks(node) and node_matches(constraints, node) for node in nodes
    )


def _has_started(task: pb.Task) -> bool:
    """Whether the task runs, once ran, or has completed."""
    return has_run(task) or task.status.state == pb.TASK_STATE_COMPLETE
