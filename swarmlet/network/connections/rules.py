"""Decides which tasks get this node's new connections, and which lose those that they have. Pure.

Ready tasks are preferred. If none can be reached, all running tasks get connections. A task whose node has
sent a notice of its crash gets none, unless its service has no other.

Only probes count, not what the leader says of a node: a daemon may be silent while its containers serve.

    the task's node       connections to it                          connections from it
    answers               stay                                       stay
    is silent for 5 s     are reset if another task can serve        are reset once its successor runs
    for 30 s              are reset
    for 35 s                                                         are reset

The two ends decide alone, and may disagree. `resets` settles that when the path answers again.
"""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from enum import IntEnum
from typing import Final, NamedTuple

from swarmlet.api import pb
from swarmlet.network.table import SERVING


class NodePath(NamedTuple):
    """The path to another node. Encrypted networks have their own, since firewalls treat ESP separately."""

    node_id: str
    encrypted: bool = False


class Silence(IntEnum):
    """The stage of a path's failure, from healthy to worst."""

    NONE = 0
    PROBATION = 1
    """It answers, but has failed too often lately."""
    SHORT = 2
    LONG = 3
    EXPIRED = 4
    FINAL = 5

    def after(self, seconds: float) -> Silence:
        """Returns the next stage if the path has been silent for long enough, or else this one.

        No stage is skipped, even if probes are rare.
        """
        return Silence(self + 1) if seconds >= STAGE_ENDS_SECONDS.get(self, float("inf")) else self


STAGE_ENDS_SECONDS: Final = {Silence.SHORT: 5.0, Silence.LONG: 30.0, Silence.EXPIRED: 35.0}


class Judged(NamedTuple):
    service: pb.ServiceEndpoints
    """With the states in which this node has its tasks; the same object if they are the leader's."""
    lost_servers: Sequence[str] = ()
    lost_callers: Sequence[str] = ()
    """Task ids, as in `table.Verdicts`."""


def judge(
    encrypted: Mapping[str, bool],
    ejected: Mapping[NodePath, Silence],
    service: pb.ServiceEndpoints,
    crashes: Mapping[str, pb.CrashNotice] | None = None,
) -> Judged:
    """Sets the states of a service's tasks by reachability and readiness, and lists the lost tasks.

    `encrypted`: by network id. `ejected`: the paths that are not healthy. `crashes`: by the id of the
    node that has sent each notice. `service` is not modified.
    """
    service = _readdressed(service, crashes) if crashes else service
    tasks = service.endpoints
    crashed = _crashed(tasks, crashes) if crashes else {}
    if not (
        ejected or crashed or any(task.absence or task.readiness or task.state in _MARKS for task in tasks)
    ):
        return Judged(service)
    silences = [max(ejected.get(path, Silence.NONE) for path in paths_of(encrypted, task)) for task in tasks]
    indexes = range(len(tasks))
    alive = [index for index in indexes if index not in crashed]
    reachable = _most_reachable(tasks, silences, alive) or _most_reachable(tasks, silences, indexes)
    used = _most_reachable(tasks, silences, _ready(tasks, silences, alive)) or reachable
    has_alternative = any(silences[index] < Silence.SHORT for index in used)
    server_limit = Silence.LONG if has_alternative else Silence.EXPIRED
    taken_slots = {task.slot for task in tasks if task.slot and _has_taken_its_slot(task)}
    marked, lost_servers, lost_callers = service, [], []
    for index, (task, silence) in enumerate(zip(tasks, silences, strict=True)):
        is_lost = silence >= server_limit and index not in used
        if is_lost:
            lost_servers.append(task.task_id)
        has_successor = bool(task.absence) and task.slot in taken_slots
        if silence >= (Silence.LONG if has_successor else Silence.FINAL):
            lost_callers.append(task.task_id)
        state = pb.ENDPOINT_STATE_ACTIVE if index in used else _unused_state(task, is_lost=is_lost)
        if index in reachable and index not in used:
            state = pb.ENDPOINT_STATE_NOT_READY
        # Only a saved table has serving tasks with this mark.
        has_begun = task.has_begun and task.state not in SERVING
        if index in crashed and index not in used:
            state, has_begun = pb.ENDPOINT_STATE_LOST, crashed[index]
        if (state, has_begun) != (task.state, task.has_begun):
            marked = deepcopy(service) if marked is service else marked
            marked.endpoints[index].state, marked.endpoints[index].has_begun = state, has_begun
    return Judged(marked, lost_servers, lost_callers)


def paths_of(encrypted: Mapping[str, bool], task: pb.TaskEndpoint) -> set[NodePath]:
    """Returns the paths over which requests from this node reach the task."""
    kinds = {
        encrypted[attachment.network_id] for attachment in task.networks if attachment.network_id in encrypted
    }
    return {NodePath(task.node_id, kind) for kind in kinds or (False,)}


def is_probed(task: pb.TaskEndpoint) -> bool:
    """Whether the task is a valid target for probes. One that starts or stops may have no container."""
    return task.state in SERVING or bool(task.absence)


_MARKS: Final = (pb.ENDPOINT_STATE_UNREACHABLE, pb.ENDPOINT_STATE_LOST, pb.ENDPOINT_STATE_NOT_READY)
"""The states that only a table saved by an earlier daemon can bring."""


def _readdressed(service: pb.ServiceEndpoints, crashes: Mapping[str, pb.CrashNotice]) -> pb.ServiceEndpoints:
    """Returns the service with the addresses that nodes report for their own restarted tasks."""
    changed = service
    for index, task in enumerate(service.endpoints):
        for restarted in crashes[task.node_id].readdressed if task.node_id in crashes else ():
            if restarted.task_id == task.task_id:
                changed = deepcopy(service) if changed is service else changed
                changed.endpoints[index].ClearField("addresses")
                changed.endpoints[index].addresses.extend(restarted.addresses)
    return changed


def _crashed(tasks: Sequence[pb.TaskEndpoint], crashes: Mapping[str, pb.CrashNotice]) -> dict[int, bool]:
    """Maps the index of each task that its own node reports as crashed to whether it is starting again."""
    return {
        index: task.task_id in notice.starting_task_ids
        for index, task in enumerate(tasks)
        if (notice := crashes.get(task.node_id)) is not None
        and task.task_id in (*notice.ended_task_ids, *notice.starting_task_ids)
        and is_probed(task)
    }


def _ready(
    tasks: Sequence[pb.TaskEndpoint], silences: Sequence[Silence], candidates: Sequence[int]
) -> list[int]:
    """Returns those of the candidate indexes whose tasks are ready, and whose nodes answer.

    Stalled tasks count too if they outnumber the others. That is overload, which fewer replicas would worsen.
    """
    answering = [
        index
        for index in candidates
        if silences[index] < Silence.SHORT
        and (_is_serving(tasks[index]) or tasks[index].absence == pb.ABSENCE_MAY_SERVE)
    ]
    ready = [index for index in answering if tasks[index].readiness == pb.READINESS_READY]
    stalled = [index for index in answering if tasks[index].readiness == pb.READINESS_STALLED]
    return ready + stalled if len(stalled) > len(ready) else ready


def _most_reachable(
    tasks: Sequence[pb.TaskEndpoint], silences: Sequence[Silence], candidates: Sequence[int]
) -> set[int]:
    """Returns those of the candidate indexes whose tasks have the best kind of path."""
    serving = [index for index in candidates if _is_serving(tasks[index])]
    absent = [index for index in candidates if tasks[index].absence == pb.ABSENCE_MAY_SERVE]
    return (
        {index for index in serving if silences[index] is Silence.NONE}
        or {index for index in serving if silences[index] is Silence.PROBATION}
        or {index for index in absent if silences[index] < Silence.SHORT}
        # Silent tasks are no worse than none, and the probes may be wrong. They leave only for the one stage
        # in which their connections are reset.
        or {index for index in serving if silences[index] is not Silence.EXPIRED}
        # Here the leader agrees with the probes. After a short partition, a refusal is better than a wait.
        or {index for index in absent if silences[index] is Silence.SHORT}
    )


def _unused_state(task: pb.TaskEndpoint, *, is_lost: bool) -> pb.EndpointState.ValueType:
    """Returns the endpoint state for a task that gets no new connections from this node."""
    if _is_serving(task):
        return pb.ENDPOINT_STATE_LOST if is_lost else pb.ENDPOINT_STATE_UNREACHABLE
    if is_lost:
        return pb.ENDPOINT_STATE_STARTING
    if task.absence == pb.ABSENCE_MAY_SERVE:
        return pb.ENDPOINT_STATE_UNREACHABLE
    return pb.ENDPOINT_STATE_DRAINING if task.absence else task.state


def _is_serving(task: pb.TaskEndpoint) -> bool:
    return task.state in SERVING and not task.absence


def _has_taken_its_slot(task: pb.TaskEndpoint) -> bool:
    """Whether the task's program runs, even if unhealthy, as when it awaits its predecessor's lock."""
    return _is_serving(task) or task.has_begun
