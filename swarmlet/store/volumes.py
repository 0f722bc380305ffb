"""Queries about volume claims, for both control and the leader's controllers.

Several nodes may have a local volume of one name, each with other data. A *node's copy* is one of these.
A *claim* says which node has the current data, and the scheduler sends the volume's tasks there. When a claim
changes its node, the former node's copy is *superseded*: it gets a *mark* on its disk, and no task uses it.
A *released* claim no longer holds any task, but still tells where the data was.
"""

from collections.abc import Sequence
from contextlib import suppress

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.ids import id_from
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.taskstate import has_run, is_desired, is_desired_up, is_running
from swarmlet.rules.data.default_pins import accepts_default_pins, default_pins
from swarmlet.rules.data.inventories import lacks_volume
from swarmlet.rules.data.project_files import folder_names, is_folder
from swarmlet.rules.data.service_data import anonymous_data, makes_dump
from swarmlet.rules.data.storage import (
    Storage,
    is_on_file_server,
    name_for,
    path_names,
    storages,
    unnamed_storages,
)
from swarmlet.rules.data.volumes import (
    VolumeKey,
    expanded,
    has_mounts,
    is_moving,
    is_path,
    local_mounts,
    reported_folder,
    reported_mark,
    volume_argument,
    volume_keys,
    volume_names,
)
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.store.paths import path_key
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.transaction import Transaction

CLAIMS_MAX = 10_000
PENDING_MARKS_MAX = 16
"""How many pending marks one claim keeps."""
USES_MAX = 256
"""How many uses one claim lists. Further slots follow it as those of a new service do."""


def is_pinned(view: Tables, placement: pb.Placement) -> bool:
    """Whether tasks with this placement claim their volumes."""
    cluster = view.cluster()
    if cluster is None:
        return False
    is_set = placement.HasField("pin_volumes")
    return placement.pin_volumes if is_set else cluster.spec.orchestration.pin_volumes


def pins_by_default(view: Tables, task: pb.Task, name: str) -> bool:
    """Whether the task claims this volume only because it has the database of the task's service."""
    service = view.services.get(task.service_id)
    if service is None or is_pinned(view, service.spec.task_template.placement):
        return False
    # The node rejects a task whose template fails.
    with suppress(InvalidArgument):
        for mount in default_pins(service.spec):
            if expanded(mount.source, task) == name:
                # An external volume's spec does not say that it is on a file server.
                is_remote = any(name in node.description.volumes.remote for node in view.nodes)
                return not (is_remote or is_on_file_server(mount, view.nodes, name))
    return False


def makes_claim(view: Tables, task: pb.Task, name: str) -> bool:
    """Whether the task claims this volume if nobody has. Other tasks only follow claims."""
    return is_pinned(view, placement_of(view, task)) or pins_by_default(view, task, name)


def last_holder_id(view: Tables, task: pb.Task, name: str) -> str:
    """Returns the id of the node whose copy the slot has last used; empty if that is gone or superseded."""
    slot = view.tasks.find("slot", slot_key(task))
    users = (other for other in slot if has_run(other) and name in volume_names(other))
    last = max(users, key=lambda other: other.running_since.ToNanoseconds(), default=pb.Task())
    node = view.nodes.get(last.node_id)
    return "" if node is None or lacks_volume(node, name) or is_superseded(view, name, node) else node.id


def ignores_claims(placement: pb.Placement) -> bool:
    """Whether the service has turned pinning off.

    All others follow existing claims, even if they make none.
    """
    return placement.HasField("pin_volumes") and not placement.pin_volumes


def placement_of(view: Tables, task: pb.Task) -> pb.Placement:
    """Returns the current placement of the task's service, which can change without new tasks."""
    service = view.services.get(task.service_id)
    return (task.spec if service is None else service.spec.task_template).placement


def claimable_keys(view: Tables, task: pb.Task) -> list[VolumeKey]:
    """The volumes and paths whose claims decide where the task runs. Global tasks never change nodes."""
    if not task.slot or not has_mounts(task):
        return []
    if task.one_off and ignores_claims(task.spec.placement):
        # It loads a dump into volumes that are not the service's yet.
        return []
    placement = placement_of(view, task)
    if ignores_claims(placement):
        return []
    folders = folder_names(task.spec.container_spec)
    volumes = [
        key
        for key in volume_keys(task, placement)
        if not (key.name in folders and _has_own_folder(view, task, key))
        and not _has_own_copy(view, task, key)
    ]
    paths = (path_key(view, task, path, placement) for path in path_names(task))
    return [*volumes, *filter(None, paths)]


def _has_own_copy(view: Tables, task: pb.Task, key: VolumeKey) -> bool:
    """Whether the volume is claimed by default, and the task is meant to have a copy of its own.

    In Docker's stacks, the members of a cluster use one volume's name on a node each. A claim that nobody has
    asked for must not take them from their data, or let them wait for ever.
    """
    claim = claim_of(view, key)
    service = view.services.get(task.service_id)
    if claim is None or not claim.database or service is None:
        return False
    placement = service.spec.task_template.placement
    if is_pinned(view, placement):
        return False
    if not accepts_default_pins(service.spec):
        return True
    if service.spec.name == claim.database:
        return False
    if node_id := last_holder_id(view, task, key.name):
        return node_id != claim.spec.node_id
    if any(use.service == service.spec.name for use in claim.uses):
        return False
    return not node_matches(placement.constraints, view.nodes.get(claim.spec.node_id) or pb.Node())


def _has_own_folder(view: Tables, task: pb.Task, folder: VolumeKey) -> bool:
    """Whether the task cannot share a project's folder with its other users, and so does not wait for it.

    Such a task would wait for ever. It gets the folder on its own node instead, with the project's files.
    """
    if placement_of(view, task).max_replicas and has_replicas(view, task):
        # The replicas do not all fit on one node.
        return True
    claim = claim_of(view, folder)
    node = view.nodes.get(claim.spec.node_id) if claim is not None else None
    if node is not None and stays_spread(view, task, folder.name, node):
        return True
    if node is None or may_follow(view, task, node):
        return False
    # A service that has used the folder on the claimed node never leaves that data unasked.
    others = view.tasks.find("service", task.service_id)
    return all(other.node_id != node.id or other.is_archived for other in others)


def stays_spread(view: Tables, task: pb.Task, name: str, node: pb.Node) -> bool:
    """Whether the task is one of several writers to a folder that has only caches and logs on the node."""
    folder = reported_folder(node, name) or pb.ProjectFolder()
    is_scratch = folder.writes == pb.FOLDER_WRITES_SCRATCH
    return is_scratch and has_replicas(view, task) and mounts_writable(task, name)


def may_follow(view: Tables, task: pb.Task, node: pb.Node) -> bool:
    """Whether the task's constraints, and the claims of all its volumes, let it run on the node."""
    claims = filter(None, (claim_of(view, key) for key in volume_keys(task, placement_of(view, task))))
    is_allowed = node_matches(task.spec.placement.constraints, node)
    return is_allowed and all(claim.spec.node_id == node.id for claim in claims)


def has_replicas(view: Tables, task: pb.Task) -> bool:
    """Whether the task's service has several tasks at a time."""
    mode = (view.services.get(task.service_id) or pb.Service()).spec.mode
    return not task.slot or max(mode.replicated.replicas, mode.replicated.autoscale.max) > 1


def is_unwritten(view: Tables, name: str, node_id: str = "") -> bool:
    """Whether the volume is a project's folder that holds nothing but the project's files, so no data.

    That is what the node has last reported; without a node, what all nodes that have the volume report.
    False for every other volume, and for one that no node has.
    """
    nodes = [node for node in view.nodes.find("volume", name) if node_id in ("", node.id)]
    folders = [reported_folder(node, name) for node in nodes]
    return bool(folders) and all(folder is not None and not folder.is_written for folder in folders)


def written_copies(view: Tables, name: str) -> list[pb.Node]:
    """Returns the nodes with written data in a project folder, unless it is released or superseded."""
    released = {claim.spec.node_id for claim in view.volume_claims.find("name", name) if claim.spec.released}
    in_use = {task.node_id for task in view.tasks.find("local_volume", name) if is_serving(view, task)}
    # With a release, a user gives the data up. That does not hold while a task still runs on it.
    abandoned = released - in_use
    return [
        node
        for node in holders_of(view, name)
        if not (node.id in abandoned or is_unwritten(view, name, node.id) or is_superseded(view, name, node))
    ]


def data_storages(view: Tables, spec: pb.TaskSpec, node_id: str = "") -> list[Storage]:
    """Returns the spec's data mounts, including project folders written to on that node (default: any)."""
    folders = (m for m in spec.container_spec.mounts if is_folder(m) and not m.read_only)
    written = (m for m in folders if any(node_id in ("", node.id) for node in written_copies(view, m.source)))
    return [*storages(spec), *map(Storage.of, written)]


def unnamed_data(view: Tables, task: pb.Task) -> list[Storage]:
    """The task's volumes without a name, except those that its node knows to have no data."""
    return unnamed_storages(task, view.nodes.get(task.node_id))


def claim_of(view: Tables, key: VolumeKey) -> pb.VolumeClaim | None:
    """Returns the claim with this volume key; None if there is none or it was released."""
    claim = view.volume_claims.get(key.claim_id)
    return claim if claim is not None and not claim.spec.released else None


def other_claims(view: Tables, key: VolumeKey) -> dict[str, pb.VolumeClaimSpec]:
    """Returns the unreleased claims that other replicas have for a volume of this name, by node id."""
    specs = (claim.spec for claim in view.volume_claims.find("name", key.name))
    return {spec.node_id: spec for spec in specs if not spec.released and spec.replica != key.replica}


def claim_count(view: Tables) -> int:
    """Returns the number of claims that count towards CLAIMS_MAX: those that were not released."""
    return len(view.volume_claims) - view.volume_claims.count("released", True)


def claimed_keys(view: Tables, task: pb.Task) -> list[VolumeKey]:
    """Returns the keys of the task's volumes and paths that have an unreleased claim."""
    return [key for key in claimable_keys(view, task) if claim_of(view, key) is not None]


def claims_of(view: Tables, task: pb.Task) -> list[pb.VolumeClaim]:
    """Returns the unreleased claims that the task follows."""
    return list(filter(None, (claim_of(view, key) for key in claimable_keys(view, task))))


def awaited_claims(view: Tables, task: pb.Task, node_id: str) -> list[pb.VolumeClaim]:
    """The task's claims that keep it from that node: they are for another one, and are not moving there."""

    def destination(claim: pb.VolumeClaim) -> str:
        return claim.move.target_node_id if is_moving(claim) else claim.spec.node_id

    return [claim for claim in claims_of(view, task) if destination(claim) != node_id]


def way_off_node(view: Tables, claim: pb.VolumeClaimSpec | VolumeKey, node_id: str, target: str) -> str:
    """Returns advice, with a command, for getting the data from that node to `target` (hostname or NODE)."""
    node = view.nodes.get(node_id)
    argument = volume_argument(claim)
    is_up = node is not None and node.status.state != pb.NODE_STATE_DOWN
    if is_path(claim.name):
        copy = "stop its services, copy the path to" if is_up else "put a copy of the path on"
        return f'{copy} {target}, and run "swarmlet volume claim --force {argument} {target}"'
    if is_up:
        return f'"swarmlet volume move {argument} {target}" takes it there'
    has_backup = bool((view.cluster() or pb.Cluster()).spec.backup.repository)
    owner = (claim_of(view, VolumeKey(claim.name)) or pb.VolumeClaim()).owner
    if has_backup and (service := view.services.by_name(owner.service)) is not None:
        if makes_dump(service.spec.backup):
            return f'no dump restores it, and "swarmlet volume release {argument}" starts without it'
        has_backup = anonymous_data(service, claim.name, owner).is_saved
    if not has_backup:
        return f'there is no backup: start its node, and run "swarmlet volume move {argument} {target}"'
    if target == "NODE":
        return f'"swarmlet volume restore {argument}" restores its backup on another node'
    return f'"swarmlet volume restore --node {target} {argument}" restores its backup there'


def users_of(view: Tables, key: VolumeKey) -> list[pb.Task]:
    """The tasks, also ended ones, that follow the claim of this volume."""
    return [task for task in view.tasks.find("local_volume", key.name) if key in claimable_keys(view, task)]


def users_elsewhere(view: Tables, key: VolumeKey, node_id: str) -> list[pb.Task]:
    """The tasks that follow the claim of this volume, but use another copy than that node's, or will."""
    return [task for task in users_of(view, key) if is_desired_up(task) and task.node_id not in ("", node_id)]


def writers_of(view: Tables, name: str) -> list[pb.Task]:
    """The tasks that may write to the volume or path, or will once they start."""
    tasks = filter(is_desired, view.tasks.find("local_volume", name))
    return [task for task in tasks if mounts_writable(task, name)]


def mounts_writable(task: pb.Task, name: str) -> bool:
    """Whether the task's spec has a writable mount of the volume or path."""
    mounts = task.spec.container_spec.mounts
    return any(not mount.read_only and name_for(task, Storage.of(mount)) == name for mount in mounts)


def is_serving(view: Tables, task: pb.Task) -> bool:
    """Whether the task is running on a Ready node."""
    node = view.nodes.get(task.node_id)
    return is_running(task) and node is not None and node.status.state == pb.NODE_STATE_READY


def holders_of(view: Tables, name: str) -> list[pb.Node]:
    """The nodes that have a volume of this name."""
    return without_former(view.nodes.find("volume", name))


def without_former(nodes: Sequence[pb.Node]) -> list[pb.Node]:
    """Returns the nodes without Down ones whose host is up under a new id, as after a restore."""
    up = {node.description.hostname for node in nodes if node.status.state == pb.NODE_STATE_READY}
    return [n for n in nodes if n.status.state == pb.NODE_STATE_READY or n.description.hostname not in up]


def can_mark(node: pb.Node) -> bool:
    """Whether the node is up, and so can mark volumes as superseded."""
    return node.status.state == pb.NODE_STATE_READY


def marks_of(view: Tables, name: str, node: pb.Node) -> list[pb.VolumeMark]:
    """The reported and pending marks of the node's copy of the volume; none unless it is superseded."""
    reported = reported_mark(node, name)
    marks = [] if reported is None else [reported]
    for claim in view.volume_claims.find("name", name):
        # Until the claimed node has the volume, nothing has superseded the former node's copy.
        if not claim.has_data:
            continue
        for pending in claim.pending_marks:
            if any(former_node.id == node.id for former_node in nodes_of_pending(view, pending)):
                marks.append(pending.mark)
    return marks


def is_superseded(view: Tables, name: str, node: pb.Node) -> bool:
    """Whether the node's copy of the volume is outdated: it has a reported or pending mark."""
    return bool(marks_of(view, name, node))


def split_by_superseded(view: Tables, tasks: list[pb.Task]) -> list[list[pb.Task]]:
    """Splits tasks of one spec into those that have to avoid the same superseded copies.

    They differ only if a template gives each slot its own volume.
    """
    if len(tasks) < 2 or not any("{{" in mount.source for mount in local_mounts(tasks[0].spec)):
        return [tasks]
    superseded = {mark.name for node in view.nodes for mark in node.description.volumes.superseded}
    if not superseded:
        return [tasks]
    groups: dict[frozenset[str], list[pb.Task]] = {}
    for task in tasks:
        groups.setdefault(frozenset(volume_names(task)) & superseded, []).append(task)
    return list(groups.values())


def nodes_of_pending(view: Tables, pending: pb.PendingVolumeMark) -> list[pb.Node]:
    """Returns the node that a pending mark is for, or its rejoined host; never a claimed node."""
    node = view.nodes.get(pending.node_id)
    nodes = [] if node is None else [node]
    if node is None or node.status.state != pb.NODE_STATE_READY:
        # A host that has lost its state joins under a new id, but its disk still has the outdated data.
        joined = node.created_at.ToNanoseconds() if node is not None else 0
        rejoined = [
            other
            for other in view.nodes.find("hostname", pending.hostname)
            if other.status.state == pb.NODE_STATE_READY and other.created_at.ToNanoseconds() > joined
        ]
        nodes = rejoined or nodes
    specs = (claim.spec for claim in view.volume_claims.find("name", pending.mark.name))
    claimed = {spec.node_id for spec in specs if not spec.released}
    return [candidate for candidate in nodes if candidate.id not in claimed]


def write_claim(
    tx: Transaction,
    key: VolumeKey,
    node: pb.Node,
    *,
    has_data: bool,
    owner: pb.UnnamedVolume | None = None,
    database: str = "",
) -> None:
    """Claims the volume for the node; the formerly claimed node's copy is then superseded.

    Always writes, so that a concurrent change of the claim conflicts. `database` names the service that pins
    the volume by default, and counts only for a new claim.
    """
    hostname = node.description.hostname or tx.view.hostname(node.id)
    spec = pb.VolumeClaimSpec(name=key.name, replica=key.replica, node_id=node.id, hostname=hostname)
    claim = tx.get(pb.VolumeClaim, key.claim_id)
    if claim is None:
        owner = owner or next(
            (volume for volume in node.description.volumes.unnamed if volume.name == key.name), None
        )
        tx.create(
            pb.VolumeClaim(id=key.claim_id, spec=spec, has_data=has_data, owner=owner, database=database)
        )
        return
    with tx.edit(claim) as changed:
        if claim.spec.released:
            changed.database = database
        changed.has_data = has_data or (claim.has_data and claim.spec == spec)
        if claim.move.state == pb.VOLUME_MOVE_STATE_FAILED and claim.spec != spec:
            # What that move left on its target may be used from now on.
            changed.ClearField("move")
        changed.spec.CopyFrom(spec)
        del changed.pending_marks[:]
        changed.pending_marks.extend(_pending_marks(tx, claim, spec)[-PENDING_MARKS_MAX:])


def split_marks(
    view: Tables, claim: pb.VolumeClaim, evicted: Sequence[pb.Task]
) -> list[pb.PendingVolumeMark]:
    """Returns the marks for the other copies of a split folder, once a user has chosen one with this claim.

    A copy stays current if a task will continue to use it. The tasks `evicted` will not.
    """
    spec, evicted_ids = claim.spec, {task.id for task in evicted}
    staying = (task for task in view.tasks.find("local_volume", spec.name) if task.id not in evicted_ids)
    exempt_ids = {
        spec.node_id,
        *other_claims(view, VolumeKey(spec.name, spec.replica)),
        *(pending.node_id for pending in claim.pending_marks),
        *(task.node_id for task in staying if is_desired_up(task)),
    }
    mark_id = id_from("split-mark", claim.id, str(claim.version.index), str(claim.updated_at.ToNanoseconds()))
    mark = pb.VolumeMark(name=spec.name, id=mark_id, successor=spec.hostname)
    return [
        pb.PendingVolumeMark(node_id=node.id, hostname=node.description.hostname, mark=mark)
        for node in written_copies(view, spec.name)
        if node.id not in exempt_ids and reported_folder(node, spec.name) is not None
    ][: PENDING_MARKS_MAX - len(claim.pending_marks)]


def missing_uses(view: Tables, claim: pb.VolumeClaim, task: pb.Task) -> list[pb.VolumeUse]:
    """Returns the task's uses of the claimed volume that the claim does not list yet, and has room for."""
    name = claim.spec.name
    uses = [
        pb.VolumeUse(
            service=task.service_name,
            slot=task.slot if is_path(name) else 0,
            target=storage.target,
            stack=task.service_labels.get(STACK_LABEL, ""),
        )
        for storage in map(Storage.of, task.spec.container_spec.mounts)
        if name_for(task, storage) == name
    ]
    missing = [use for use in uses if use not in claim.uses]
    room = USES_MAX - len(claim.uses)
    if missing and len(missing) > room and view.services.by_name(task.service_name) is not None:
        room += len(_uses_of_removed_services(view, claim))
    return missing[: max(room, 0)]


def record_uses(tx: Transaction, key: VolumeKey, task: pb.Task) -> None:
    """Adds the task's mounts of the volume to the uses that its claim lists.

    A full list drops the oldest uses of removed services, so that short-lived stacks cannot fill it for good.
    """
    claim = tx.get(pb.VolumeClaim, key.claim_id)
    if claim is not None and (uses := missing_uses(tx.view, claim, task)):
        with tx.edit(claim) as changed:
            changed.uses.extend(uses)
            if (excess := len(changed.uses) - USES_MAX) > 0:
                for use in _uses_of_removed_services(tx.view, claim)[:excess]:
                    changed.uses.remove(use)


def _uses_of_removed_services(view: Tables, claim: pb.VolumeClaim) -> list[pb.VolumeUse]:
    return [use for use in claim.uses if view.services.by_name(use.service) is None]


def _pending_marks(
    tx: Transaction, old: pb.VolumeClaim, new: pb.VolumeClaimSpec
) -> list[pb.PendingVolumeMark]:
    """The marks that are still to be set once the claim has the new spec."""
    pending = list(old.pending_marks)
    # A path is the user's own folder, into which no mark is written.
    if old.has_data and not is_path(new.name):
        mark_id = id_from("volume-mark", old.id, str(old.version.index), str(old.updated_at.ToNanoseconds()))
        mark = pb.VolumeMark(name=new.name, id=mark_id, successor=new.hostname)
        pending.append(pb.PendingVolumeMark(node_id=old.spec.node_id, hostname=old.spec.hostname, mark=mark))

    def is_new_host(pending_mark: pb.PendingVolumeMark) -> bool:
        former_node = tx.view.nodes.get(pending_mark.node_id)
        has_left = former_node is None or former_node.status.state != pb.NODE_STATE_READY
        return pending_mark.node_id == new.node_id or (has_left and pending_mark.hostname == new.hostname)

    # The newly claimed host has the current data by definition, so no mark may wait for it.
    return [pending_mark for pending_mark in pending if not is_new_host(pending_mark)]
