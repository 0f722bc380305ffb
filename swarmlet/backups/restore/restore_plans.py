"""Decides what a restore fills and replaces, on which node, and which service loads a dump. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmlet.api.taskstate import BACKUP_SERVICE, is_desired
from swarmlet.backups.databases.databases import DATABASES, can_load
from swarmlet.backups.databases.default_method import backup_policy
from swarmlet.backups.restic.layout import DUMP, FILLED_SUFFIX, TEMPORARY_SUFFIXES, format_time, newest
from swarmlet.backups.snapshots import (
    is_dump_of,
    keys_in_dump,
    other_backups,
    other_origin,
    writers_of,
    written_keys,
)
from swarmlet.control.operations.volume_calls import node_with
from swarmlet.control.operations.volume_companions import with_companions
from swarmlet.control.operations.volume_moves import (
    active_tasks,
    driver_options,
    following_tasks,
    is_kept_name,
    present_node,
    why_no_room,
)
from swarmlet.control.references import find_node
from swarmlet.control.resources.clusters import require_cluster
from swarmlet.control.resources.volumes import copies_of, key_of
from swarmlet.placement.fit import model_task, room_for, why_never_fit
from swarmlet.rules.data.volumes import (
    NAME_LENGTH_MAX,
    VolumeKey,
    bound_path,
    describe_claimed,
    import_name,
    volume_argument,
    volume_keys,
)
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import (
    awaited_claims,
    claim_of,
    claimed_keys,
    ignores_claims,
    other_claims,
    users_of,
    way_off_node,
)

_REASONS_MAX = 3


@dataclass
class RestorePlan:
    snapshot: pb.BackupSnapshot
    """Without an id for a dump from a file."""
    node: pb.Node
    keys: list[VolumeKey]
    """The volumes that are replaced: a dump fills all that belong to its service alone."""
    service: pb.Service | None
    """The service whose program loads the dump."""
    is_claimed: bool
    """False for a volume that each node has for itself, as the tasks of a global service do."""
    policy: pb.BackupPolicy = field(default_factory=pb.BackupPolicy)
    """How a dump is loaded."""
    is_copy: bool = False
    """Whether the data comes from another service's backup or from a file, not from the service's own."""
    stands_for: str = ""
    """If no service mounts the target: the volume of `service` that the target replaces during the load."""
    originals: list[VolumeKey] = field(default_factory=list)
    """The volumes whose present size tells how much a dump takes once it is loaded."""
    kept_name: str = ""
    """The volume that has the data already, if it does not come from the snapshot."""
    suffix: str = FILLED_SUFFIX
    warnings: list[str] = field(default_factory=list)

    @property
    def filled_names(self) -> list[str]:
        """The names of the scratch volumes that the restore fills."""
        return [] if self.kept_name else [self.filled(key) for key in self.keys]

    def filled(self, key: VolumeKey) -> str:
        """Returns the name of the new volume for `key`."""
        return key.name[: NAME_LENGTH_MAX - len(self.suffix)] + self.suffix

    def source(self, key: VolumeKey) -> str:
        """Returns the name of the volume whose data replaces that of `key`."""
        return self.kept_name or self.filled(key)


def plan_restore(
    view: Tables,
    key: VolumeKey,
    snapshot: pb.BackupSnapshot,
    node: pb.Node | None,
    origin: str,
    snapshots: Sequence[pb.BackupSnapshot] = (),
) -> RestorePlan:
    """Plans the restore of a volume from its own backup. `snapshots` are all that the swarm has."""
    # A dump belongs both to its maker and to a service that has taken over the maker's former volumes.
    loaders = (writer for writer in writers_of(view, key) if is_dump_of(view, snapshot, writer))
    service = next(loaders, None) or _source_service(view, snapshot)
    keys = [key]
    if snapshot.kind == DUMP:
        if service is None:
            raise NotFound(f"service {snapshot.service} was removed: deploy it, so that it can load its dump")
        name = service.spec.name
        if not can_load(backup_policy(service.spec)):
            flags = "--backup-restore-command COMMAND"
            if not service.spec.backup.command:
                flags = "--backup-cron SCHEDULE --backup-database KIND"
            raise FailedPrecondition(
                f"the backup is a dump, and service {name} has no command that loads it: set one "
                f'with "swarmlet service update {flags} {name}", or get it as a file with '
                f'"swarmlet backup export {snapshot.service}", and restore that with --file and --command'
            )
        keys = _filled_together(view, service, key, snapshots)
    # A restore claims the volume, so that its tasks go to the restored data. But where each node has data of
    # its own, a claim would supersede that of all the others.
    had_copies = bool(snapshot.dumped_on) and service is not None and _is_for_several_replicas(service, key)
    is_per_node = bool(snapshot.node or origin) or had_copies or _has_copies(view, service, key, snapshot)
    is_claimed = claim_of(view, key) is not None or not is_per_node
    _check_node_is_known(key, node, is_claimed=is_claimed)
    policy = backup_policy((service or pb.Service()).spec)
    node = node or _choose_node(view, keys)
    warnings = list(other_backups(view, snapshot, keys, snapshots))
    warnings += _dump_of_another_node(snapshot, key, view.hostname(node.id), origin, snapshots)
    return RestorePlan(snapshot, node, keys, service, is_claimed, policy, originals=keys, warnings=warnings)


def plan_load(
    view: Tables, request: pb.LoadVolumeRequest, snapshot: pb.BackupSnapshot, node: pb.Node | None
) -> RestorePlan:
    """Plans to give a volume the backup of another, or a dump from a file. The original is never touched."""
    key = _target_key(view, request.name)
    source_service = _source_service(view, snapshot)
    writers = writers_of(view, key)
    if snapshot.id:
        _check_not_original(view, key, snapshot, source_service)
    is_claimed = claim_of(view, key) is not None or not any(
        _has_copies(view, writer, key, snapshot) for writer in writers
    )
    _check_node_is_known(key, node, is_claimed=is_claimed)
    if snapshot.kind != DUMP:
        if request.database or request.restore_command:
            raise InvalidArgument("--database and --command are for dumps, and this is a backup of files")
        service = next(iter(writers), None)
        return RestorePlan(
            snapshot, node or _choose_node(view, [key]), [key], service, is_claimed, is_copy=True
        )
    # A dump is loaded by a database. That is the target's own service if it has one, and else the original's
    # program, started on the new volume.
    originals = written_keys(view, source_service) if source_service is not None else []
    if writers:
        service = _loading_service(key, writers)
        keys = _filled_together(view, service, key, ())
        policy = _loading_policy(request, service, source_service)
        node = node or _choose_node(view, keys, service)
        return RestorePlan(
            snapshot, node, keys, service, is_claimed, policy, is_copy=True, originals=originals or keys
        )
    if source_service is None or len(originals) != 1:
        raise FailedPrecondition(
            f"a dump needs a database to load it: first create a service that writes to volume {key.name}"
        )
    policy = _loading_policy(request, source_service, None)
    # A new volume is best made where the original is, because that node has the image.
    node = node or _choose_node(view, [key] if copies_of(view, key.name) else originals, source_service)
    return RestorePlan(
        snapshot,
        node,
        [key],
        source_service,
        is_claimed,
        policy,
        stands_for=originals[0].name,
        originals=originals,
    )


def plan_return(view: Tables, key: VolumeKey, request: pb.RestoreVolumeRequest, own_id: str) -> RestorePlan:
    """Plans to give a volume the data that an earlier restore has kept, or that an import has verified."""
    name = request.kept_name
    if request.HasField("at") or request.origin:
        raise InvalidArgument("--from takes no backup, so it cannot be combined with --at or --origin")
    if not is_kept_name(name, key.name) and name != import_name(key.name):
        raise InvalidArgument(
            f"--from needs the former data that a restore has kept, {key.name}.superseded-TIME in "
            f'"swarmlet volume ls". For a copy on another node, use "swarmlet volume claim --force"'
        )
    node = find_node(view, node_with(view, name, request.node, own_id=own_id, uses_claim=False), own_id="")
    if claims := view.volume_claims.find("name", name):
        raise FailedPrecondition(
            f"volume {name} is claimed on {claims[0].spec.hostname}, for use by its own name"
        )
    return RestorePlan(
        pb.BackupSnapshot(), node, [key], None, claim_of(view, key) is not None, kept_name=name
    )


def candidates(view: Tables, key: VolumeKey, service: pb.Service | None = None) -> list[pb.Node]:
    """Returns the nodes that could run the volume's tasks. Raises FailedPrecondition if there is none."""
    taken = other_claims(view, key)
    tasks = _tasks_to_run(view, key, service)
    refusals = {node.id: why_never_fit(node, tasks) for node in view.nodes if node.id not in taken}
    nodes = [node for node in view.nodes if refusals.get(node.id) == ""]
    if not nodes:
        reasons = "; ".join(sorted(refusals.values())[:_REASONS_MAX]) or "each has another replica's volume"
        raise FailedPrecondition(f"no node can run the services of volume {key.name}: {reasons}")
    return nodes


def why_not_in_place(view: Tables, key: VolumeKey, node: pb.Node) -> str:
    """Returns why the node cannot put data into the volume with its driver options; empty if it can."""
    options = driver_options(view, key.name, node.id)
    if options and not bound_path(options):
        return (
            f"volume {key.name} cannot be restored in place, because its driver options bind no "
            f'folder: "swarmlet volume restore --into NAME {key.name}" fills a new volume instead'
        )
    return ""


def check_options(view: Tables, plan: RestorePlan) -> None:
    """Raises FailedPrecondition if a volume of the plan cannot be restored in place."""
    for key in plan.keys:
        if reason := why_not_in_place(view, key, plan.node):
            raise FailedPrecondition(reason)


def check_tasks_follow(view: Tables, plan: RestorePlan) -> None:
    """Raises FailedPrecondition if a service would miss the restored data, or could not start on it."""
    key = plan.keys[0]
    hostname = view.hostname(plan.node.id)
    service = plan.service or pb.Service()
    if ignores_claims(service.spec.task_template.placement) and not _is_global(service):
        for task in view.tasks.find("local_volume", key.name):
            if task.service_id == service.id and is_desired(task) and task.node_id:
                raise FailedPrecondition(
                    f"service {service.spec.name} has turned pinning off, so it would keep its present data: "
                    f'first run "swarmlet service update --pin-volumes {service.spec.name}"'
                )
    home = present_node(view, key)
    if home is None or home.id == plan.node.id:
        return
    is_in_use = any(is_desired(task) and task.node_id == home.id for task in users_of(view, key))
    tasks = [task for restored in plan.keys for task in active_tasks(view, restored)]
    if is_in_use and (reason := why_no_room(view, tasks, plan.node)):
        raise FailedPrecondition(f"{reason}: make room there, or choose another node with --node")
    # A service that is stopped waits for its claimed volumes, so these can be restored one by one.
    for other in _left_behind(view, plan.keys, home, plan.node):
        if is_in_use or claim_of(view, other) is None:
            raise FailedPrecondition(
                f"the services of volume {key.name} also need the {describe_claimed(other.name)}, which "
                f"is not on {hostname}: {way_off_node(view, other, home.id, hostname)}. Then restore again"
            )


def _tasks_to_run(view: Tables, key: VolumeKey, service: pb.Service | None) -> list[pb.Task]:
    """Returns the tasks that will follow the volume, and one of `service` if it has none among them."""
    tasks = following_tasks(view, key)
    if service is not None and all(task.service_id != service.id for task in tasks):
        tasks.append(model_task(service, (1, ""), view.networks.get))
    # Without any service, it still has to be a node that takes tasks.
    return tasks or [pb.Task(service_name=BACKUP_SERVICE)]


def _left_behind(view: Tables, keys: list[VolumeKey], home: pb.Node, target: pb.Node) -> list[VolumeKey]:
    """Returns the other volumes and paths on `home` that the users of `keys` would lack on `target`."""
    users = filter(is_desired, users_of(view, keys[0]))
    awaited = (claim.spec for task in users for claim in awaited_claims(view, task, target.id))
    claimed = (VolumeKey(spec.name, spec.replica) for spec in awaited if spec.node_id == home.id)
    return [key for key in (*with_companions(view, keys[0], home, target, ()), *claimed) if key not in keys]


def _choose_node(view: Tables, keys: list[VolumeKey], service: pb.Service | None = None) -> pb.Node:
    """Returns the volume's node if that can run its tasks, else the best of those that can.

    A task needs all its volumes on one node. So a node where its tasks are, or its other volumes, comes
    before the host that has replaced the lost one. And while their node is up and not drained, `keys` never
    leave the other volumes of their tasks unasked.
    """
    key = keys[0]
    users = [task for task in users_of(view, key) if is_desired(task)]
    claimed_id = (claim_of(view, key) or pb.VolumeClaim()).spec.node_id
    others = (claim_of(view, other) for task in users for other in claimed_keys(view, task))
    with_others = {claim.spec.node_id for claim in others if claim is not None}
    successors = {
        host.hostname for host in require_cluster(view).recovery.hosts if claimed_id in host.replaces
    }
    tasks = _tasks_to_run(view, key, service)
    user_ids = {task.id for task in users}
    best = max(
        candidates(view, key, service),
        key=lambda node: (
            node.id == claimed_id,
            any(task.node_id == node.id for task in users),
            node.id in with_others,
            node.description.hostname in successors,
            room_for(
                node, tasks, (task for task in view.tasks.find("node", node.id) if task.id not in user_ids)
            ),
            key.name in node.description.volumes.names,
            node.description.hostname,
        ),
    )
    home = present_node(view, key)
    if home is None or home.spec.availability == pb.NODE_AVAILABILITY_DRAIN:
        return best
    return home if _left_behind(view, keys, home, best) else best


def _source_service(view: Tables, snapshot: pb.BackupSnapshot) -> pb.Service | None:
    """Returns the service that has made the snapshot, or has inherited that dump."""
    others = (service for service in view.services if service.spec.name != snapshot.service)
    heirs = (service for service in others if is_dump_of(view, snapshot, service))
    return next(heirs, None) or view.services.by_name(snapshot.service)


def _filled_together(
    view: Tables, service: pb.Service, key: VolumeKey, snapshots: Sequence[pb.BackupSnapshot]
) -> list[VolumeKey]:
    """Returns the volumes that a dump replaces: `key`, and its others that only this service writes to."""
    shared = {
        volume for other in view.services if other.id != service.id for volume in written_keys(view, other)
    }
    dumped = keys_in_dump(view, service, snapshots) or written_keys(view, service)
    return [key, *(volume for volume in dumped if volume != key and volume not in shared)]


def _is_global(service: pb.Service | None) -> bool:
    return service is not None and service.spec.mode.HasField("global")


def _has_copies(
    view: Tables, service: pb.Service | None, key: VolumeKey, snapshot: pb.BackupSnapshot
) -> bool:
    """Whether the service's tasks have to keep a copy of the volume each, and must not be gathered on one.

    Replicas can share restored files, but the servers that a dump is for cannot share their directory.
    """
    if service is None or snapshot.kind != DUMP or _is_global(service):
        return _is_global(service)
    replicas = (task for task in users_of(view, key) if task.service_id == service.id and not task.one_off)
    return len({task.node_id for task in replicas if is_desired(task) and task.node_id}) > 1


def _is_for_several_replicas(service: pb.Service, key: VolumeKey) -> bool:
    """Whether a claim of the volume would bind several replicas, or may once a stopped service starts."""
    placement = service.spec.task_template.placement
    is_shared = all(key in volume_keys(model_task(service, (slot, "")), placement) for slot in (1, 2))
    return is_shared and service.spec.mode.replicated.replicas != 1


def _check_node_is_known(key: VolumeKey, node: pb.Node | None, *, is_claimed: bool) -> None:
    """Raises InvalidArgument if the volume exists per node and the user has chosen no node."""
    if node is None and not is_claimed:
        raise InvalidArgument(f"each node has its own volume {key.name}: choose one with --node")


def _target_key(view: Tables, name: str) -> VolumeKey:
    """Returns the volume of that name, which may be new. If only a service has the name, its volume."""
    # A request names no replica of its target, and scaling down may have removed the first.
    written = (key for writer in view.services for key in written_keys(view, writer) if key.name == name)
    key = min(written, default=key_of(name))
    service = view.services.by_name(name)
    if name.endswith(TEMPORARY_SUFFIXES):
        raise InvalidArgument(f"names that end like {name} are for the scratch volumes of restores")
    if service is not None and not (writers_of(view, key) or copies_of(view, name)):
        keys = written_keys(view, service)
        if not keys:
            raise FailedPrecondition(
                f"service {name} writes to no named local volume that could get the data"
            )
        if len(keys) > 1:
            names = ", ".join(volume.name for volume in keys)
            raise InvalidArgument(f"service {name} has several volumes: name one of {names}")
        return keys[0]
    return key


def _check_not_original(
    view: Tables, key: VolumeKey, snapshot: pb.BackupSnapshot, source_service: pb.Service | None
) -> None:
    """Raises InvalidArgument if the target is the original, which a user of `--into` expects to stay."""
    if snapshot.kind == DUMP:
        is_original = source_service is not None and key in written_keys(view, source_service)
    else:
        is_original = key.name == snapshot.volume
    if is_original:
        raise InvalidArgument(
            f"volume {key.name} is the one that was backed up: name another with --into. "
            f'To replace its data, run "swarmlet volume restore {key.name}"'
        )


def _loading_service(key: VolumeKey, writers: list[pb.Service]) -> pb.Service:
    """Returns the writer of the volume that loads the dump. Raises FailedPrecondition if ambiguous."""
    loaders = [service for service in writers if can_load(backup_policy(service.spec))] or writers
    if len(loaders) > 1:
        names = ", ".join(sorted(service.spec.name for service in loaders))
        raise FailedPrecondition(
            f"several services write to volume {key.name} ({names}): let only the database write to it"
        )
    return loaders[0]


def _loading_policy(
    request: pb.LoadVolumeRequest, service: pb.Service, source_service: pb.Service | None
) -> pb.BackupPolicy:
    """Returns how the dump is loaded: as the request says, or the target's service, or the original's."""
    requested_policy = pb.BackupPolicy(database=request.database, restore_command=request.restore_command)
    if requested_policy.database and (
        requested_policy.restore_command or requested_policy.database not in DATABASES
    ):
        raise InvalidArgument(f"give either --command, or --database with one of {', '.join(DATABASES)}")
    policies = (
        requested_policy,
        backup_policy(service.spec),
        backup_policy((source_service or pb.Service()).spec),
    )
    policy = next(filter(can_load, policies), None)
    if policy is None:
        raise FailedPrecondition(
            f"it is not known how service {service.spec.name} loads this dump: add --database with one of "
            f"{', '.join(DATABASES)}, or --command with a command that reads it"
        )
    return policy


def _dump_of_another_node(
    dump: pb.BackupSnapshot,
    key: VolumeKey,
    hostname: str,
    origin: str,
    snapshots: Sequence[pb.BackupSnapshot],
) -> list[str]:
    """Returns a warning unless the dump was made on `origin`, which by default is the restored node.

    The newest dump is right for every member of a cluster, so the node's own older one is only offered.
    """
    origin = origin or (hostname if dump.dumped_on else "")
    warnings = other_origin(dump, origin)
    origin_dump = newest((s for s in snapshots if (s.volume, s.dumped_on) == (dump.volume, origin)), None)
    if warnings and dump.dumped_on and origin_dump is not None:
        flags = f"--node {hostname} --at {format_time(origin_dump)}"
        warnings[0] += (
            f'. For the last dump of {origin}: "swarmlet volume restore {flags} {volume_argument(key)}"'
        )
    return warnings
