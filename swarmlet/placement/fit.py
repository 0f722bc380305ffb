"""Runs the scheduler's filters for other code that chooses a node, such as volume moves and restores."""

from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum

from swarmlet.api import pb
from swarmlet.placement.filters import FILTERS, Filter, Pipeline
from swarmlet.placement.node_set import NodeInfo

type NetworkLookup = Callable[[str], pb.Network | None]

ROOM_FILTERS = tuple(
    node_filter for node_filter in FILTERS if node_filter.reason in ("resources", "host_port", "max_replicas")
)
"""The filters for resources that tasks compete for. Only these apply to a task that is already running."""
NEW_DATA_FILTERS = tuple(node_filter for node_filter in FILTERS if node_filter.reason != "superseded")
"""The filters for a node that is about to get a volume's data, which replaces any superseded copy there."""


class Room(IntEnum):
    """How well tasks that must share a node fit there; more is better."""

    ONE_BY_ONE = 0
    """The node is large enough for each task, but not for all tasks at once."""
    WHEN_EMPTY = 1
    """All would fit without the node's other tasks."""
    NOW = 2


def why_unfit(
    node: pb.Node,
    tasks: Iterable[pb.Task],
    *,
    beside: Iterable[pb.Task] = (),
    filters: Sequence[Filter] = NEW_DATA_FILTERS,
) -> str:
    """Says why the node cannot run all these tasks at once, beside the given ones; empty if it can."""
    account = NodeInfo(node, beside)
    for task in tasks:
        if reason := why_unfit_now(account, task, filters=filters):
            return reason
        account.reserve(task)
    return ""


def why_unfit_now(account: NodeInfo, task: pb.Task, *, filters: Sequence[Filter] = FILTERS) -> str:
    """Says why the node cannot run the task in addition to its current tasks; empty if it can."""
    reason = Pipeline(task, filters).rejection_reason(account)
    hostname = account.node.description.hostname
    return f"service {task.service_name} cannot run on {hostname} ({reason})" if reason else ""


def why_never_fit(
    node: pb.Node, tasks: Iterable[pb.Task], *, filters: Sequence[Filter] = NEW_DATA_FILTERS
) -> str:
    """Says why one of the tasks could not run on the node even alone; empty if each could."""
    return next(filter(None, (why_unfit(node, [task], filters=filters) for task in tasks)), "")


def room_for(node: pb.Node, tasks: Sequence[pb.Task], beside: Iterable[pb.Task]) -> Room:
    """Returns whether the tasks fit the node together now, only if it were empty, or only one by one.

    The node must be able to run each task alone. `beside` are the node's other tasks.
    """
    if not why_unfit(node, tasks, beside=beside):
        return Room.NOW
    return Room.ONE_BY_ONE if why_unfit(node, tasks) else Room.WHEN_EMPTY


def model_task(service: pb.Service, slot: tuple[int, str], networks: NetworkLookup | None = None) -> pb.Task:
    """Returns a pending task of the service, without an id. `slot` is a number, or a global task's node."""
    spec = service.spec
    task = pb.Task(
        service_id=service.id,
        service_name=spec.name,
        service_labels=spec.labels,
        slot=slot[0],
        node_id=slot[1],
        spec=spec.task_template,
        spec_version=service.spec_version,
        endpoint=pb.Endpoint(spec=spec.endpoint_spec, ports=spec.endpoint_spec.ports),
        desired_state=pb.TASK_STATE_RUNNING,
        status=pb.TaskStatus(state=pb.TASK_STATE_PENDING),
    )
    for attachment in spec.task_template.networks:
        if networks is not None and (network := networks(attachment.target)) is not None:
            task.networks_attachments.add(network=network)
    return task
