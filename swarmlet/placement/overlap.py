"""Whether a slot's two tasks may run at the same time, and whether a rebalance may move a task. Pure.

Updates, rollbacks, drains, rebalancing, failover and previews all call `why_no_overlap`. If it returns a
reason, the old task stops first. Once the successor has a node, `exclude_each_other` finds the conflicts that
depend on that node. `guarded_share` says when not even the loss of a node lets a successor start.
The manual prints the result as a table, in docs/reference/replacement.md.
"""

from collections.abc import Iterable
from datetime import timedelta
from enum import Enum, auto

from swarmlet.api import pb
from swarmlet.api.modes import is_global
from swarmlet.rules.data.project_files import folder_names
from swarmlet.rules.data.storage import Storage, is_on_file_server, name_for
from swarmlet.rules.data.volumes import describe_claimed, is_remote, written_volumes
from swarmlet.rules.data.writers import guarded_mounts, why_one_writer
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.services.budget import allows_no_stop
from swarmlet.rules.services.identity import has_slot_hostname
from swarmlet.store.tables import Tables, data_of, volumes_of
from swarmlet.store.volumes import claimed_keys, data_storages, ignores_claims, is_pinned, unnamed_data

HAS_DATA = "it writes to a volume or a bind mount"
STAND_IN_DELAY = timedelta(seconds=30)
"""How long a node is down before a task that must not run twice starts elsewhere. Docker takes up to 20 s."""


class Act(Enum):
    """Why a task gets a successor."""

    UPDATE = auto()
    """An update or a rollback, or the task's node no longer meets its constraints."""
    MOVE = auto()
    """A drain, a shutdown of the task's host, or a rebalance."""
    NODE_LOSS = auto()
    """The task's node is down. Nobody can stop the task, so a successor that may not overlap has to wait."""


def why_no_overlap(
    view: Tables, spec: pb.ServiceSpec, old: pb.Task, act: Act, order: pb.UpdateOrder.ValueType | None = None
) -> str:
    """Says why a task of `spec` must not start while `old` may run; empty if it may.

    `act` is why `old` is replaced: an update, a move, or the loss of its node. `order` is the order of the
    update or rollback in progress. It defaults to the spec's update order. If no replica may be missing, a
    rollback starts first whenever updates do, because it could not replace a running task otherwise.
    """
    if act is Act.NODE_LOSS:
        has_volumes = volumes_of(old) and not _is_disposable(spec)
        has_data = has_volumes or _has_data(view, spec, old, old.node_id)
        return why_once(view, old) or _why_named(old) or (HAS_DATA if has_data else "")
    if reason := why_one_writer(spec, old.spec):
        return reason
    order = spec.update_config.order if order is None else order
    if order == pb.UPDATE_ORDER_START_FIRST or must_start_first(spec):
        return ""
    if act is Act.UPDATE:
        return "its order is stop-first"
    # Stop-first is meant for updates, during which other replicas serve. In a move, all replicas may be on
    # the node that they have to leave, so tasks overlap unless something shows that they must not run twice.
    if spec.mode.replicated.replicas <= 1:
        return "it has one replica, and its order is stop-first"
    if data_of(old).difference(folder_names(old.spec.container_spec)):
        return HAS_DATA
    return "it has a device" if _devices(old) else _why_named(old)


def must_start_first(spec: pb.ServiceSpec) -> bool:
    """Whether the service meets a disruption budget of 0 by the update order start-first."""
    return allows_no_stop(spec) and spec.update_config.order == pb.UPDATE_ORDER_START_FIRST


def why_never_overlaps(view: Tables, spec: pb.ServiceSpec, old: pb.Task) -> str:
    """Says why an update to `spec` stops `old` first even with the order start-first; empty if it need not.

    This is used for advice before an update. Unlike `why_no_overlap`, it predicts conflicts on the
    successor's node.
    """
    if reason := why_one_writer(spec, old.spec):
        return reason
    new, placement = pb.Task(spec=spec.task_template), spec.task_template.placement
    volumes = set(written_volumes(new.spec)) & set(written_volumes(old.spec))
    follows_data = volumes and (is_pinned(view, placement) or placement.sticky_volumes)
    nodes = sum(node_matches(placement.constraints, node) for node in view.nodes)
    keeps_node = follows_data or is_global(spec.mode) or nodes == 1
    if shared := (_volumes_everywhere(new) & _volumes_everywhere(old)) or (keeps_node and volumes):
        return f"it must release volume {min(shared)}"
    if not keeps_node:
        return ""
    if devices := _devices(new) & _devices(old):
        return f"it must release device {min(devices)}"
    if any(
        port.publish_mode == pb.PUBLISH_MODE_HOST and port.published_port for port in spec.endpoint_spec.ports
    ):
        return "it must release its port on the host"
    return "its node may run only one replica" if placement.max_replicas == 1 else ""


def why_stays(view: Tables, spec: pb.ServiceSpec, task: pb.Task) -> str:
    """Says why no rebalance moves the task; empty if one may."""
    if spec.task_template.placement.sticky_volumes or claimed_keys(view, task) or _has_data(view, spec, task):
        return "its data is there"
    if task.spec.restart_policy.condition == pb.RESTART_CONDITION_NONE or why_once(view, task):
        return "it is to run only once"
    if allows_no_stop(spec) and why_no_overlap(view, spec, task, Act.MOVE):
        return "it would have to stop first, and no replica may be missing"
    return ""


def rebalance_warnings(specs: Iterable[pb.ServiceSpec]) -> list[str]:
    """Returns a warning that names the single-replica services that a rebalance would interrupt, if any."""

    def is_interrupted(spec: pb.ServiceSpec) -> bool:
        # Only the spec is checked: the swarm's state could only prevent more moves.
        view, task = Tables(), pb.Task(spec=spec.task_template)
        return bool(why_no_overlap(view, spec, task, Act.MOVE)) and not why_stays(view, spec, task)

    names = sorted(spec.name for spec in specs if spec.mode.replicated.replicas == 1 and is_interrupted(spec))
    warning = (
        f"a service with one replica stops for a moment if it is moved: {', '.join(names)}. To avoid "
        "that, rebalance only other services, or use --update-order start-first for those that may run twice"
    )
    return [warning] if names else []


def guarded_share(view: Tables, task: pb.Task, service_id: str = "") -> str:
    """Names the task's single-writer volume or path on shared storage; empty if it has none.

    Other nodes can open that data too, but must not while the task may run.

    No timeout is safe: a successor waits until the task's end is known, or its node is removed.
    `service_id` names the successor's service, whose settings apply. It defaults to the task's service.
    """
    if not task.slot or task.one_off or not task.spec.container_spec.mounts:
        return ""
    service = view.services.get(service_id or task.service_id)
    spec = pb.ServiceSpec(task_template=task.spec) if service is None else service.spec
    for mount in guarded_mounts(spec, task.spec):
        name = name_for(task, Storage.of(mount))
        if name in task.shared_paths or is_on_file_server(mount, view.nodes, name):
            return describe_claimed(name)
    return ""


def is_exclusive(task: pb.Task) -> bool:
    """Whether the task has a volume or a device, which its successor cannot use at the same time."""
    return bool(volumes_of(task) or _devices(task))


def exclude_each_other(one: pb.Task, other: pb.Task) -> bool:
    """Whether two tasks of one slot, both with a node, cannot run at the same time."""
    if _volumes_everywhere(one) & _volumes_everywhere(other):
        return True
    has_same = volumes_of(one) & volumes_of(other) or _devices(one) & _devices(other)
    return one.node_id == other.node_id and bool(has_same)


def why_once(view: Tables, task: pb.Task) -> str:
    """Says why the task must not run twice; empty if it may.

    This applies to jobs, and to migrations that other services wait for according to the last deployment.
    """
    if task.HasField("job_iteration"):
        return "it is a job"
    if task.spec.restart_policy.condition == pb.RESTART_CONDITION_ANY:
        return ""
    deployments = (revision.deployment for revision in reversed(view.history.revisions_of(task.service_id)))
    # The service's own record outlasts the history, but older releases have not written it.
    stored = (view.services.get(task.service_id) or pb.Service()).dependencies
    must_complete = next((deployment for deployment in deployments if deployment.key), stored).must_complete
    return "others wait for it to complete" if must_complete else ""


def _why_named(task: pb.Task) -> str:
    """Returns a reason against overlapping if the task's hostname contains its slot; else empty."""
    return "its hostname names the slot" if has_slot_hostname(task.spec) else ""


def _has_data(view: Tables, spec: pb.ServiceSpec, task: pb.Task, node_id: str = "") -> bool:
    """Whether the task has data that another node lacks.

    A project folder counts if it was written on `node_id` or, without that, on any node.
    """
    if why_one_writer(spec, task.spec):
        return True
    has_storage = data_storages(view, task.spec, node_id) or unnamed_data(view, task)
    return bool(has_storage) and not _is_disposable(spec)


def _is_disposable(spec: pb.ServiceSpec) -> bool:
    """Whether the user has said that the service's data does not matter."""
    placement = spec.task_template.placement
    return ignores_claims(placement) and not (placement.single_writer or placement.sticky_volumes)


def _volumes_everywhere(task: pb.Task) -> frozenset[str]:
    """Returns the task's volumes whose data is the same on every node."""
    return volumes_of(task) & {mount.source for mount in task.spec.container_spec.mounts if is_remote(mount)}


def _devices(task: pb.Task) -> frozenset[str]:
    """Returns the host paths of the devices that the task's container is given."""
    return frozenset(device.path_on_host for device in task.spec.container_spec.privileges.devices)
