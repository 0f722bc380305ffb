"""Adapts the state in a backup to new hosts, for `swarm restore`, before any controller has seen it.

Each former node gets a host that replaces it, with its labels and its place in constraints. Its volumes stay
claimed for the node that is gone, so their tasks wait until a restore moves the claim. No other task starts
either until the command has finished: `Recovery.holds_tasks`.
"""

import random
from collections import defaultdict
from collections.abc import Iterator, MutableSequence, Sequence
from copy import deepcopy
from datetime import datetime
from itertools import cycle

from swarmlet.api import pb
from swarmlet.api.ids import new_id
from swarmlet.api.jobs import schedule_of
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import is_desired, is_terminal
from swarmlet.control.resources.clusters import require_cluster
from swarmlet.rules.data.service_data import DataKind, service_data
from swarmlet.rules.data.volumes import LOST, VolumeKey, has_mounts
from swarmlet.rules.nodes.constraints import NODE_LABEL_PREFIX, node_matches, parse_constraints
from swarmlet.rules.services.updates import stored_templates
from swarmlet.rules.tasks.slot_tasks import slot_order
from swarmlet.rules.tasks.task_image import complete_image
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.transaction import Transaction
from swarmlet.store.volumes import claim_of, claimable_keys, is_unwritten, placement_of


def recovery_transaction(
    view: Tables, request: pb.RestoreRequest, *, now: datetime, rng: random.Random
) -> pb.Transaction:
    """Returns the transaction that adapts a restored state to new hosts. It removes all former nodes."""
    tx = Transaction(view, lambda: new_id(rng))
    requested_recovery = request.recovery
    recovery = pb.Recovery(
        backup_time=request.header.time,
        hosts=assign_hosts(list(view.nodes), requested_recovery.hostnames),
        holds_tasks=True,
    )
    recovery.notes.extend(_lost_labels(recovery, view))
    _claim_volumes(tx, recovery)
    _forget_tasks(tx)
    for service in view.services:
        changed = deepcopy(service)
        recovery.notes.extend(
            f"service {service.spec.name}: {change}"
            for change in _rewrite_constraints(
                changed.spec.task_template.placement.constraints, recovery, view
            )
        )
        for other in stored_templates(changed)[1:]:
            _rewrite_constraints(other.placement.constraints, recovery, view)
        _rewrite_constraints(changed.last_good.verified_placement.constraints, recovery, view)
        if schedule_of(service.spec.mode) is not None:
            # A run that the backup has interrupted is not repeated.
            changed.job_status.ClearField("last_execution")
            changed.job_status.ClearField("earlier_iterations")
        if changed != service:
            tx.update(changed)
        _keep_slots(tx, changed, now)
    for node in view.nodes:
        tx.delete(pb.Node, node.id)
    with tx.edit(require_cluster(view)) as cluster:
        _rewrite_constraints(cluster.spec.router.constraints, recovery, view)
        cluster.recovery.CopyFrom(recovery)
        cluster.spec.backup.repository = requested_recovery.repository
        cluster.spec.backup.image = requested_recovery.image or cluster.spec.backup.image
    secret = view.secrets.by_name(cluster.spec.backup.secret)
    if secret is not None and secret.spec.data != requested_recovery.credentials:
        with tx.edit(secret) as changed_secret:
            changed_secret.spec.data = requested_recovery.credentials
    transaction = pb.Transaction(operation_id=new_id(rng), changes=tx.changes)
    transaction.time.FromDatetime(now)
    return transaction


def rewrite_revisions(view: Tables, request: pb.RestoreRequest) -> None:
    """Rewrites the constraints in the services' histories, in place, so that a rollback names the new hosts.

    No transaction can change a revision. Call it while the former nodes exist: before `recovery_transaction`.
    """
    recovery = pb.Recovery(hosts=assign_hosts(list(view.nodes), request.recovery.hostnames))
    view.history.edit_placements(
        lambda placement: _rewrite_constraints(placement.constraints, recovery, view)
    )


def assign_hosts(nodes: Sequence[pb.Node], hostnames: Sequence[str]) -> list[pb.RecoveryHost]:
    """Gives each former node a host: that of the same name, else the next free one, else each in turn."""

    def precedence(node: pb.Node) -> tuple[bool, bool, str]:
        is_down = node.status.state == pb.NODE_STATE_DOWN
        return is_down, node.spec.role != pb.NODE_ROLE_MANAGER, node.description.hostname

    nodes = sorted(nodes, key=precedence)
    former_names = dict.fromkeys(node.description.hostname for node in nodes)
    successors = {name: name for name in hostnames if name in former_names}
    free = [name for name in hostnames if name not in former_names]
    in_turn = cycle(hostnames)
    for name in former_names:
        if name not in successors:
            successors[name] = free.pop(0) if free else next(in_turn)
    hosts = [
        _host(name, [node for node in nodes if successors[node.description.hostname] == name])
        for name in hostnames
    ]
    hosts[0].spec.role = pb.NODE_ROLE_MANAGER
    managers = [host for host in hosts if host.spec.role == pb.NODE_ROLE_MANAGER]
    if len(managers) % 2 == 0:
        # One fewer tolerates as many losses.
        managers[-1].spec.role = pb.NODE_ROLE_WORKER
    return hosts


def _host(hostname: str, former_nodes: Sequence[pb.Node]) -> pb.RecoveryHost:
    """Builds the record of the host that replaces `former_nodes`, which are in order of precedence."""
    host = pb.RecoveryHost(
        hostname=hostname, replaces={node.id: node.description.hostname for node in former_nodes}
    )
    spec = host.spec
    for node in reversed(former_nodes):
        spec.labels.update(node.spec.labels)
    is_manager = any(node.spec.role == pb.NODE_ROLE_MANAGER for node in former_nodes)
    spec.role = pb.NODE_ROLE_MANAGER if is_manager else pb.NODE_ROLE_WORKER
    availabilities = {node.spec.availability for node in former_nodes}
    spec.availability = availabilities.pop() if len(availabilities) == 1 else pb.NODE_AVAILABILITY_ACTIVE
    return host


def _claim_volumes(tx: Transaction, recovery: pb.Recovery) -> None:
    """Claims the volumes that were in use on one node, and lists the other copies that were in use."""
    view = tx.view
    for claim in view.volume_claims:
        if claim.spec.released or not claim.has_data:
            tx.delete(pb.VolumeClaim, claim.id)
            continue
        with tx.edit(claim) as changed:
            changed.spec.hostname = claim.spec.hostname.removesuffix(LOST) + LOST
            for field in ("move", "pending_marks", "voided_marks"):
                changed.ClearField(field)
    users: defaultdict[VolumeKey, list[pb.Task]] = defaultdict(list)
    for task in _newest_tasks(view):
        for item in service_data(view.services.get(task.service_id) or pb.Service(), [task]):
            # The project's files fill an unwritten folder again. But its backup may be newer than the state.
            has_no_data = not item.is_saved and is_unwritten(view, item.key.name)
            if item.kind is not DataKind.PATH and not has_no_data:
                users[item.key].append(task)
    for key, tasks in sorted(users.items()):
        node_ids = sorted({task.node_id for task in tasks})
        if (claim_of(view, key) or pb.VolumeClaim()).has_data:
            continue
        if len(node_ids) == 1 and any(_needs_data(view, task, key) for task in tasks):
            hostname = view.hostname(node_ids[0]) + LOST
            spec = pb.VolumeClaimSpec(
                name=key.name, replica=key.replica, node_id=node_ids[0], hostname=hostname
            )
            tx.create(pb.VolumeClaim(id=key.claim_id, spec=spec, has_data=True))
        else:
            for node_id in node_ids:
                recovery.copies.add(
                    name=key.name, replica=key.replica, node_id=node_id, hostname=view.hostname(node_id)
                )


def _newest_tasks(view: Tables) -> Iterator[pb.Task]:
    """Yields the last task of each slot that had a node."""
    for slot in view.tasks.index_keys("slot"):
        placed = [t for t in view.tasks.find("slot", slot) if view.nodes.get(t.node_id) and not t.one_off]
        if placed:
            yield max(placed, key=slot_order)


def _needs_data(view: Tables, task: pb.Task, key: VolumeKey) -> bool:
    """Whether the task must wait until the volume is restored.

    It must if it follows claims, and its service has not declared that it can rebuild its data.
    """
    service = view.services.get(task.service_id)
    if service is None or key not in claimable_keys(view, task):
        return False
    return service.spec.HasField("backup") or not placement_of(view, task).sticky_volumes


def _forget_tasks(tx: Transaction) -> None:
    """Empties the slots whose task had not ended, so that they are filled whatever the restart policy is."""
    view = tx.view
    unfinished = {slot_key(task) for task in view.tasks if not is_terminal(task.status.state)}
    for task in view.tasks:
        service = view.services.get(task.service_id)
        is_result = is_terminal(task.status.state) and service is not None and is_job(service.spec.mode)
        if slot_key(task) in unfinished and not is_result:
            tx.delete(pb.Task, task.id)


def _keep_slots(tx: Transaction, service: pb.Service, now: datetime) -> None:
    """Gives each replica with data a new task in its former slot, if scaling down has left a gap.

    The orchestrator would fill the lowest slots, but volumes and backups belong to a replica's number.
    """
    if not service.spec.mode.HasField("replicated"):
        return
    tasks = sorted(tx.view.tasks.find("service", service.id), key=slot_order)
    replicas = {task.slot: task for task in tasks if is_desired(task) and not task.one_off}
    if max(replicas, default=0) == len(replicas) or not any(map(has_mounts, replicas.values())):
        return
    for former_task in replicas.values():
        task = pb.Task(
            id=tx.new_id(),
            name=former_task.name,
            service_id=service.id,
            service_name=service.spec.name,
            service_labels=service.spec.labels,
            slot=former_task.slot,
            sequence=former_task.sequence,
            spec=former_task.spec,
            spec_version=former_task.spec_version,
            endpoint=pb.Endpoint(spec=former_task.endpoint.spec),
            # The orchestrator starts it, once the services that it depends on are up.
            desired_state=pb.TASK_STATE_READY,
            status=pb.TaskStatus(state=pb.TASK_STATE_NEW, message="created"),
        )
        task.spec.placement.CopyFrom(service.spec.task_template.placement)
        complete_image(task, service)
        task.status.timestamp.FromDatetime(now)
        tx.create(task)


def _rewrite_constraints(expressions: MutableSequence[str], recovery: pb.Recovery, view: Tables) -> list[str]:
    """Rewrites constraints on a former node to name its replacement. Returns a description of each change."""
    changes, dropped = [], []
    for index, constraint in enumerate(parse_constraints(expressions)):
        key, value = constraint.key.lower(), constraint.value.casefold()
        if key == "node.hostname" and (renamed := view.nodes.find("former_hostname", value)):
            key, value = "node.id", renamed[0].id
        for host in recovery.hosts:
            hostnames = {name.casefold() for name in host.replaces.values()}
            former_values = {
                "node.id": set(host.replaces),
                "node.hostname": hostnames - {host.hostname.casefold()},
            }
            is_excluded = not constraint.is_equality and (key, value) == (
                "node.hostname",
                host.hostname.casefold(),
            )
            # A host that replaces several nodes is not excluded for one of them.
            if value in former_values.get(key, ()) and (constraint.is_equality or len(hostnames) == 1):
                rewritten = f"node.hostname{'==' if constraint.is_equality else '!='}{host.hostname}"
                changes.append(f'the constraint "{expressions[index]}" is now "{rewritten}"')
                expressions[index] = rewritten
            elif is_excluded and len(hostnames) > 1 and len(recovery.hosts) == 1:
                changes.append(f'the constraint "{expressions[index]}" is removed: it excludes the only host')
                dropped.append(index)
    for index in reversed(dropped):
        del expressions[index]
    return [*changes, *_replace_label_constraints(expressions, recovery, view)]


def _replace_label_constraints(
    expressions: MutableSequence[str], recovery: pb.Recovery, view: Tables
) -> list[str]:
    """Replaces constraints on labels that former nodes met, but no host does, by those nodes' hosts.

    A host that replaces several nodes has only one value of each label. Returns a description of the change.
    """
    on_labels = [text for text in expressions if text.strip().lower().startswith(NODE_LABEL_PREFIX)]
    if any(node_matches(on_labels, pb.Node(spec=host.spec)) for host in recovery.hosts):
        return []
    node_ids = {node.id for node in view.nodes if node_matches(on_labels, node)}
    successors = [host.hostname for host in recovery.hosts if node_ids.intersection(host.replaces)]
    if not successors:
        return []
    if len(successors) == 1:
        on_hosts = [f"node.hostname=={successors[0]}"]
    else:
        others = (host.hostname for host in recovery.hosts if host.hostname not in successors)
        on_hosts = [f"node.hostname!={hostname}" for hostname in others]
    expressions[:] = dict.fromkeys([*(text for text in expressions if text not in on_labels), *on_hosts])
    return [f'no host meets "{", ".join(on_labels)}", so it may run on {", ".join(successors)} instead']


def _lost_labels(recovery: pb.Recovery, view: Tables) -> Iterator[str]:
    """Yields a note for each label of a former node that has another value on the host that replaces it."""
    for host in recovery.hosts:
        for node in filter(None, map(view.nodes.get, sorted(host.replaces))):
            for key, value in sorted(node.spec.labels.items()):
                if host.spec.labels[key] != value and not key.startswith("swarmlet."):
                    yield (
                        f"the label {key}={value} of {node.description.hostname} is "
                        f"{key}={host.spec.labels[key]} on {host.hostname}, which replaces several nodes"
                    )
