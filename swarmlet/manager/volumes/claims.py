"""Reconciles volume claims. The scheduler makes a claim when it assigns the volume's first task.

This controller claims the volumes of tasks that ran before they were pinned, follows a host that has joined
again under a new id, and removes claims that protect no data. It also claims the volumes without a name that
the tasks of pinned services report, the folders of projects to which tasks have written, and the paths
in which pinned services had data before they were pinned. After a user's claim, it replaces the tasks that
use other copies. A database's default claim ends when its service makes a choice, or gets more replicas.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.taskstate import is_desired, is_desired_up, is_occupying, is_running
from swarmlet.manager.orchestrator.replacement import force_replace
from swarmlet.manager.orchestrator.tasks import stop
from swarmlet.manager.reconcile import Edit, Key, ReconcilePlan, edit
from swarmlet.rules.data.database_programs import runs_server
from swarmlet.rules.data.default_pins import accepts_default_pins, has_pin_choice
from swarmlet.rules.data.folder_writes import has_data, is_on_host_network, needs_own_nodes
from swarmlet.rules.data.inventories import changed_volumes, lacks_volume
from swarmlet.rules.data.project_files import folder_names
from swarmlet.rules.data.storage import all_unnamed, claimable_names, is_shared
from swarmlet.rules.data.volumes import LOST, VolumeKey, is_moving, is_path, local_mounts, reported_folder
from swarmlet.rules.nodes.departure import takes_tasks
from swarmlet.rules.tasks.slot_tasks import slot_order
from swarmlet.store.paths import locate_path
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.transaction import Transaction
from swarmlet.store.unnamed_volumes import claims_for, inherited_by, keeps_unnamed, unadopted
from swarmlet.store.volumes import (
    CLAIMS_MAX,
    claim_count,
    claim_of,
    claimable_keys,
    has_replicas,
    is_pinned,
    is_serving,
    is_unwritten,
    may_follow,
    missing_uses,
    mounts_writable,
    pins_by_default,
    placement_of,
    record_uses,
    stays_spread,
    users_elsewhere,
    users_of,
    write_claim,
    writers_of,
    written_copies,
)
from swarmlet.store.watch import ObjectChange

EVICTION_POLL = timedelta(seconds=1)
"""The end of a task that has not run yet does not wake this controller."""


class VolumeClaims:
    """Controller of volume claims. A key is a volume's name, or (kind, id) for an object's volumes."""

    name = "volume-claims"

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        match value := change.current:
            case pb.VolumeClaim():
                return [value.spec.name]
            case pb.Task() if _has_unnamed(value):
                return [("slot", slot_key(value)), *claimable_names(value)]
            case pb.Task() if value.status.state >= pb.TASK_STATE_RUNNING:
                return claimable_names(value)
            case pb.Task() if value.status.state == pb.TASK_STATE_ASSIGNED:
                # Its node is about to create its volumes: see `_follow_rejoined_host`.
                return claimable_names(value)
            case pb.Service() if local_mounts(value.spec.task_template) or _may_keep_unnamed(value.spec):
                return [("service", value.id)]
            case pb.Node() if change.differs(_facts_for_all_volumes):
                return [("node", value.id), *value.description.volumes.names]
            case pb.Node() if isinstance(change.old, pb.Node):
                return changed_volumes(change.old.description.volumes, value.description.volumes)
            case pb.Cluster() if change.differs(lambda c: (c.feature_level, c.spec.orchestration)):
                return [("cluster", value.id)]
            case _:
                return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        pinned = [("service", s.id) for s in view.services if _may_keep_unnamed(s.spec)]
        return [*view.volume_claims.index_keys("name"), *view.tasks.index_keys("local_volume"), *pinned]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        match key:
            case str(name):
                claims = view.volume_claims.find("name", name)
                reconciled = filter(None, (_reconcile_claim(view, c) for c in claims))
                uses = [*_new_uses(view, name), *_ended_uses(view, name, now)]
                if is_path(name):
                    adoptions = [*_path_adoptions(view, name)]
                else:
                    adoptions = [
                        *_adoptions(view, name),
                        *_default_adoptions(view, name),
                        *_gather_folder(view, name, now),
                    ]
                plan = ReconcilePlan([*reconciled, *adoptions, *uses])
                for claim in claims:
                    if claim.evicts_tasks:
                        _evict(view, claim, now, plan)
                return plan
            case ("service", service_id):
                tasks = view.tasks.find("service", service_id)
                slots = sorted({slot_key(task) for task in tasks if _has_unnamed(task)})
                names = [name for task in tasks for name in claimable_names(task)]
                return ReconcilePlan(others=[*names, *(("slot", slot) for slot in slots)])
            case ("slot", slot):
                tasks = view.tasks.find("slot", slot)
                adoptions = [_adopt_unnamed(task.id) for task in tasks if unadopted(view, task)]
                return ReconcilePlan(adoptions or [*_missed_claims(view, tasks, now)])
            case ("node", node_id):
                return ReconcilePlan(
                    others=[claim.spec.name for claim in view.volume_claims.find("node", node_id)]
                )
            case _:
                return ReconcilePlan(others=list(self.all_keys(view)))


def _has_unnamed(task: pb.Task) -> bool:
    mounts = task.spec.container_spec.mounts
    return bool(all_unnamed(task)) or any(m.type == pb.MOUNT_TYPE_VOLUME and not m.source for m in mounts)


def _may_keep_unnamed(spec: pb.ServiceSpec) -> bool:
    return spec.task_template.placement.pin_volumes or (
        STACK_LABEL in spec.labels and not has_pin_choice(spec)
    )


def _facts_for_all_volumes(node: pb.Node) -> tuple[object, ...]:
    """Returns the node's fields whose change affects the claims of all its volumes and paths."""
    inventory = node.description.volumes
    mounts = inventory.shared_mounts, inventory.local_mounts
    return node.status.state, takes_tasks(node), node.description.hostname, inventory.is_complete, *mounts


def _evict(view: Tables, claim: pb.VolumeClaim, now: datetime, plan: ReconcilePlan) -> None:
    """Replaces the tasks that use the volume on other nodes than the claim's: their writes would be lost.

    Only a user's claim does that. After any other, such a task may have the newest data.
    """
    spec = claim.spec
    tasks = [] if spec.released else users_elsewhere(view, VolumeKey(spec.name, spec.replica), spec.node_id)
    if tasks:
        plan.edits.extend(force_replace(view, task, now) for task in tasks)
        plan.requeue_at(now + EVICTION_POLL)
    else:
        plan.edits.append(_end_eviction(claim))


def _adoptions(view: Tables, name: str) -> Iterator[Edit]:
    """Claims a pinned volume where it is in use, if that is on one node.

    If tasks use it on several nodes, each has other data, and only a user can say which is the right one.
    """
    nodes: defaultdict[VolumeKey, set[str]] = defaultdict(set)
    pinned: set[VolumeKey] = set()
    for task in view.tasks.find("local_volume", name):
        if not is_serving(view, task):
            continue
        for key in claimable_keys(view, task):
            nodes[key].add(task.node_id)
            # `_gather_folder` claims a project's folder, and only once it has data.
            is_volume = key.name == name and name not in folder_names(task.spec.container_spec)
            if is_volume and is_pinned(view, placement_of(view, task)):
                pinned.add(key)
    for key in sorted(pinned):
        if len(nodes[key]) == 1 and claim_of(view, key) is None and claim_count(view) < CLAIMS_MAX:
            yield _claim(key, view.volume_claims.get(key.claim_id), nodes[key].pop())


def _default_adoptions(view: Tables, name: str) -> Iterator[Edit]:
    """Claims a database's volume where its server runs. Copies on other nodes stay in use as they are."""
    tasks = [task for task in view.tasks.find("local_volume", name) if is_serving(view, task)]
    if any(is_pinned(view, placement_of(view, task)) for task in tasks) or claim_count(view) >= CLAIMS_MAX:
        return
    databases = [t for t in tasks if is_desired_up(t) and not t.one_off and pins_by_default(view, t, name)]
    # After a scale-down, it is not known yet which replica stays.
    databases = [task for task in databases if _is_only_slot(view, task)]
    # A backup tool that mounts the files at the same path looks like a database too.
    for task in sorted(databases, key=lambda task: (not runs_server(task.spec.container_spec), task.id))[:1]:
        for key in claimable_keys(view, task):
            if key.name == name and claim_of(view, key) is None:
                yield _claim(key, view.volume_claims.get(key.claim_id), task.node_id, task.service_name)


def _is_only_slot(view: Tables, task: pb.Task) -> bool:
    replicas = filter(is_desired, view.tasks.find("service", task.service_id))
    return all(other.slot == task.slot for other in replicas)


def _missed_claims(view: Tables, tasks: Sequence[pb.Task], now: datetime) -> Iterator[Edit]:
    """Settles the claims of a slot's anonymous volumes that its newest task does not mount.

    A claim that is newer than the task has data that its predecessor wrote at the last moment, so the task
    is replaced. An older one was passed over as unwritten, or by an earlier release, and must not come back.
    """
    task = max((t for t in tasks if is_desired_up(t) and t.node_id), key=slot_order, default=None)
    if task is None or not keeps_unnamed(view, task):
        return
    names = {volume.name for volume in all_unnamed(task)}
    missed = [claim for claim in claims_for(view, task) if claim.spec.name not in names]
    older = [claim for claim in missed if claim.created_at.ToNanoseconds() < task.created_at.ToNanoseconds()]
    if is_running(task) and not placement_of(view, task).pin_volumes:
        yield from map(_remove_if_unchanged, older)
    targets = {volume.target for volume in task.unnamed_volumes}
    awaited = {volume.name for volume in inherited_by(view, task) if volume.target not in targets}
    if any(claim.spec.name in awaited for claim in missed if claim not in older):
        yield force_replace(view, task, now)


def _path_adoptions(view: Tables, path: str) -> Iterator[Edit]:
    """Claims a path where a pinned slot last wrote to it, also on a node that is down.

    Slots on other nodes need claims with other numbers. The new claim has them planned again.
    """
    for task in filter(is_desired, view.tasks.find("local_volume", path)):
        placement = placement_of(view, task)
        if not placement.pin_volumes:
            continue
        for key in claimable_keys(view, task):
            if key.name != path or claim_of(view, key) is not None:
                continue
            # A task that still runs takes a released path back, as it does a volume.
            is_in_use = is_serving(view, task) and view.volume_claims.get(key.claim_id) is not None
            node_id = task.node_id if is_in_use else locate_path(view, task, path, placement).node_id
            if node_id and claim_count(view) < CLAIMS_MAX:
                yield _claim(key, view.volume_claims.get(key.claim_id), node_id)
                return


def _new_uses(view: Tables, name: str) -> Iterator[Edit]:
    """Yields edits that record assigned tasks in the volume's claims. The scheduler records all others."""
    claims = {c.spec.node_id: c for c in view.volume_claims.find("name", name) if not c.spec.released}
    if not claims:
        return
    for task in filter(is_desired, view.tasks.find("local_volume", name)):
        claim = claims.get(task.node_id)
        if claim is not None and missing_uses(view, claim, task):
            key = VolumeKey(name, claim.spec.replica)
            if key in claimable_keys(view, task):
                yield edit(record_uses)(key, task)


def _ended_uses(view: Tables, name: str, now: datetime) -> Iterator[Edit]:
    """Yields edits that set or clear `unused_since` in the volume's claims, as writers stop or start.

    The tasks cannot show that later: they may be deleted right after they stop.
    """
    writers = writers_of(view, name)
    awaited = {task.node_id for task in writers}
    running = {task.node_id for task in writers if is_running(task)}
    for claim in view.volume_claims.find("name", name):
        node = view.nodes.get(claim.spec.node_id)
        if node is None or node.status.state != pb.NODE_STATE_READY:
            # The claim is not written now: `_follow_rejoined_host` needs the time of its last update.
            continue
        if not claim.uses or is_moving(claim):
            continue
        # A task without a node may be about to get this one.
        has_writer = node.id in awaited or "" in awaited
        if claim.HasField("unused_since"):
            if node.id in running:
                yield _set_unused(claim.id, None)
        elif not has_writer:
            yield _set_unused(claim.id, now)


def _gather_folder(view: Tables, name: str, now: datetime) -> Iterator[Edit]:
    """Claims a project's folder on the one node where it has data, and brings its other users there.

    Under Compose, all containers see one folder. Here they may run on any node while it has only the
    project's files. After the first write, tasks on other nodes would miss that data, so they are replaced.
    If several nodes have data in the folder, nothing is claimed: each choice would hide some of it.

    Replicas that may write stay spread for caches and logs. Running ones also stay for unclaimed data that is
    older than its node's daemon, so that an upgrade does not move them; `status` names that.
    """
    key = VolumeKey(name)
    claim = claim_of(view, key)
    if claim is not None and _only_holds_scratch(view, claim):
        yield _remove_if_unchanged(claim)
        return
    users = [task for task in users_of(view, key) if name in folder_names(task.spec.container_spec)]
    users = [task for task in users if is_desired_up(task) and not task.one_off]
    written = written_copies(view, name) if users else []
    holders = [node for node in written if _writes(node, name) != pb.FOLDER_WRITES_SCRATCH] or written
    if len(holders) != 1:
        return
    node = holders[0]
    elsewhere = [task for task in users if task.node_id != node.id]
    if claim is None:
        if any(stays_spread(view, task, name, node) for task in users):
            return
        writes = _writes(node, name)
        moves_no_task = has_data(writes) and not any(map(is_running, elsewhere))
        may_gather = writes == pb.FOLDER_WRITES_NEW_DATA or moves_no_task
        spread_writers = [
            task for task in elsewhere if has_replicas(view, task) and mounts_writable(task, name)
        ]
        can_join = (may_gather or (len(written) == 1 and not spread_writers)) and all(
            _can_gather(view, task) for task in spread_writers
        )
        if can_join and claim_count(view) < CLAIMS_MAX:
            yield _claim(key, view.volume_claims.get(key.claim_id), node.id)
    elif claim.spec.node_id == node.id and not is_moving(claim) and takes_tasks(node):
        arrived = [task for task in users if task.node_id in ("", node.id)]
        # While the replicas there do not serve, as with a bad release, the others keep the service up.
        starting = {task.service_id for task in arrived} - {
            t.service_id for t in arrived if is_serving(view, t)
        }
        for task in elsewhere:
            if not is_serving(view, task) or task.service_id in starting:
                continue
            # One that runs once, such as a migration, would not be replaced.
            runs_once = task.spec.restart_policy.condition == pb.RESTART_CONDITION_NONE
            is_replaced = not (runs_once or task.HasField("job_iteration")) and may_follow(view, task, node)
            has_scratch = _writes(view.nodes.get(task.node_id), name) == pb.FOLDER_WRITES_SCRATCH
            # A node that cannot tell, as before its own upgrade, may have only caches and logs too.
            misses_data = has_scratch and has_data(_writes(node, name))
            if is_replaced and (misses_data or is_unwritten(view, name, task.node_id)):
                yield stop(task.id, now)


def _only_holds_scratch(view: Tables, claim: pb.VolumeClaim) -> bool:
    """Whether a folder was claimed for the caches or logs of a single replica, which now has others."""
    name, node = claim.spec.name, view.nodes.get(claim.spec.node_id)
    if node is None or claim.pending_marks or claim.evicts_tasks or is_moving(claim):
        return False
    tasks = (task for task in view.tasks.find("local_volume", name) if is_desired_up(task))
    return any(stays_spread(view, task, name, node) and not task.one_off for task in tasks)


def _writes(node: pb.Node | None, name: str) -> pb.FolderWrites.ValueType:
    """Returns what the node reports of the writes to its copy of a project's folder."""
    return (reported_folder(node or pb.Node(), name) or pb.ProjectFolder()).writes


def _can_gather(view: Tables, task: pb.Task) -> bool:
    """Whether all replicas of the task's service can run on one node."""
    service = view.services.get(task.service_id)
    return service is not None and not (needs_own_nodes(service.spec) or is_on_host_network(task))


def _reconcile_claim(view: Tables, claim: pb.VolumeClaim) -> Edit | None:
    """Brings one claim in line with what the nodes report.

    Without its claim, a volume's next task may start anywhere. So a claim is removed only when it is certain
    that it protects nothing. A silent node, or an incomplete inventory, gives no such certainty.
    """
    spec = claim.spec
    node = view.nodes.get(spec.node_id)
    is_there = view.nodes.has("volume", spec.name, spec.node_id)
    is_absent = not is_there and (node is None or node.description.volumes.is_complete)
    if is_moving(claim):
        return None
    if (database := view.services.by_name(claim.database)) is not None and not spec.released:
        if is_pinned(view, database.spec.task_template.placement):
            return _end_default(claim)
        if not accepts_default_pins(database.spec) and not claim.pending_marks:
            return _remove_if_unchanged(claim)
    if claim.database and node is not None and not claim.pending_marks:
        # After `stack rm` and the engine's own `volume rm`, a new database of that name may start anywhere.
        is_deleted = is_absent and node.status.state == pb.NODE_STATE_READY and database is None
        is_unused = not (view.nodes.count("volume", spec.name) or view.tasks.count("local_volume", spec.name))
        if (is_deleted and is_unused) or spec.name in node.description.volumes.remote:
            return _remove_if_unchanged(claim)
    if is_path(spec.name) and node is not None and is_shared(node, spec.name):
        # A shared path needs no claim. The node had not reported that mount yet, or the user has moved the
        # data there. But a user's claim says that a new path has the data, until a task has used it.
        awaits_first_use = claim.HasField("chosen_at") and not claim.uses
        return None if awaits_first_use else _remove_if_unchanged(claim)
    if is_path(spec.name) and spec.released:
        # While the swarm remembers tasks on that node, they would lead the next ones back there.
        earlier = view.tasks.find("local_volume", spec.name)
        is_remembered = any(task.node_id == spec.node_id for task in earlier)
        return None if is_remembered else _remove_if_unchanged(claim)
    if spec.released:
        # While any node has the volume, the released claim is needed. It keeps the next task from waiting
        # for the former node, and from taking another node's older data unasked.
        is_nowhere = is_absent and not view.nodes.count("volume", spec.name)
        return _remove_if_unchanged(claim) if is_nowhere else None
    if node is None or node.status.state != pb.NODE_STATE_READY:
        return _follow_rejoined_host(view, claim)
    if claim.has_data:
        hostname = node.description.hostname
        return None if hostname in ("", spec.hostname) else _rename_host(claim, hostname)

    # The scheduler has made this claim for a task that had not started yet.
    users = [task for task in view.tasks.find("local_volume", spec.name) if task.node_id == node.id]
    if is_there or any(task.HasField("running_since") for task in users):
        return _claim(VolumeKey(spec.name, spec.replica), claim, node.id)
    # No task got as far as making the volume, and none is still trying.
    is_abandoned = is_absent and not any(map(is_occupying, users))
    return _remove_if_unchanged(claim) if is_abandoned else None


def _follow_rejoined_host(view: Tables, claim: pb.VolumeClaim) -> Edit | None:
    """Gives a lost node's claim to the same host under a new id, if that host still has the volume.

    If it lacks the volume, and a task there is about to create one of that name, the claim forgets the host.
    """
    spec = claim.spec
    mounting_ids = {task.node_id for task in view.tasks.find("local_volume", spec.name)}
    rejoined = []
    for other in view.nodes.find("hostname", spec.hostname):
        # A machine that has had the same name all along is another one.
        has_joined_since = other.created_at.ToNanoseconds() > claim.updated_at.ToNanoseconds()
        if other.status.state != pb.NODE_STATE_READY or not has_joined_since:
            continue
        if view.nodes.has("volume", spec.name, other.id):
            rejoined.append(other)
        elif lacks_volume(other, spec.name) and other.id in mounting_ids and not is_path(spec.name):
            return _rename_host(claim, spec.hostname + LOST)
    if len(rejoined) != 1:
        return None
    return _claim(VolumeKey(spec.name, spec.replica), claim, rejoined[0].id)


@edit
def _claim(
    tx: Transaction, key: VolumeKey, planned_claim: pb.VolumeClaim | None, node_id: str, database: str = ""
) -> None:
    """Claims the volume for the node, unless a user or the scheduler has changed the claim meanwhile."""
    node = tx.get(pb.Node, node_id)
    if node is not None and tx.get(pb.VolumeClaim, key.claim_id) == planned_claim:
        write_claim(tx, key, node, has_data=True, database=database)


@edit
def _end_default(tx: Transaction, planned_claim: pb.VolumeClaim) -> None:
    """Makes a default claim an ordinary one."""
    if tx.get(pb.VolumeClaim, planned_claim.id) == planned_claim:
        with tx.edit(planned_claim) as changed:
            changed.database = ""


@edit
def _end_eviction(tx: Transaction, planned_claim: pb.VolumeClaim) -> None:
    claim = tx.get(pb.VolumeClaim, planned_claim.id)
    if claim is not None and claim.spec == planned_claim.spec:
        with tx.edit(claim) as changed:
            changed.evicts_tasks = False


@edit
def _set_unused(tx: Transaction, claim_id: str, since: datetime | None) -> None:
    if (claim := tx.get(pb.VolumeClaim, claim_id)) is not None:
        with tx.edit(claim) as changed:
            if since is None:
                changed.ClearField("unused_since")
            else:
                changed.unused_since.FromDatetime(since)


@edit
def _adopt_unnamed(tx: Transaction, task_id: str) -> None:
    """Claims the task's unnamed volumes for its slot, unless a later task has its own at that path."""
    task = tx.get(pb.Task, task_id)
    if task is None or not (volumes := unadopted(tx.view, task)):
        return
    view = tx.view
    node = tx.get(pb.Node, task.node_id)

    def rank(candidate: pb.Task) -> tuple[bool, object]:
        return candidate.HasField("running_since"), slot_order(candidate)

    later = [other for other in view.tasks.find("slot", slot_key(task)) if rank(other) > rank(task)]
    replaced = {v.target for other in later for v in (*other.unnamed_volumes, *unadopted(view, other))}
    for volume in volumes:
        if node is None or volume.target in replaced or claim_count(view) >= CLAIMS_MAX:
            continue
        owner = pb.UnnamedVolume(
            service=task.service_name, slot=task.slot, target=volume.target, image=volume.image
        )
        for claim in claims_for(view, task):
            # Two overlapping tasks have each begun to write. Without a claim, `status` names the other.
            is_rival = claim.created_at.ToNanoseconds() > task.created_at.ToNanoseconds()
            if is_rival and claim.owner.target == volume.target and claim.spec.name != volume.name:
                tx.delete(pb.VolumeClaim, claim.id)
        write_claim(tx, VolumeKey(volume.name), node, has_data=True, owner=owner)
    with tx.edit(task) as changed:
        changed.unnamed_volumes.extend(volumes)


@edit
def _rename_host(tx: Transaction, planned_claim: pb.VolumeClaim, hostname: str) -> None:
    """Stores the claimed node's new name, by which the claim finds that host if it joins again."""
    if tx.get(pb.VolumeClaim, planned_claim.id) == planned_claim:
        with tx.edit(planned_claim) as changed:
            changed.spec.hostname = hostname


@edit
def _remove_if_unchanged(tx: Transaction, planned_claim: pb.VolumeClaim) -> None:
    if tx.get(pb.VolumeClaim, planned_claim.id) == planned_claim:
        tx.delete(pb.VolumeClaim, planned_claim.id)
