"""The volumes and paths that get a second writer, which can destroy a database.

The services of a volume always meet on its node. For a path, only the trial tells whether they do.
"""

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import has_run, is_desired, is_running
from swarmlet.manager.preview.change import ProposedChange, is_same_program, is_stopped
from swarmlet.manager.preview.outcome import LossTrial, Outcome
from swarmlet.manager.preview.slots import filled_at
from swarmlet.placement.node_set import host_ports
from swarmlet.placement.overlap import Act, exclude_each_other, why_no_overlap
from swarmlet.rules.data.data_directories import data_directory, is_known_database
from swarmlet.rules.data.database_programs import starts_server
from swarmlet.rules.data.storage import Storage, is_shared, storages, written_paths
from swarmlet.rules.data.volumes import written_volumes
from swarmlet.rules.data.writers import (
    allows_writers,
    guarded_mounts,
    kept_apart,
    rollout_configs,
    second_writer_refusal,
    second_writer_warning,
    several_writers_setting,
    stop_first_flags,
    writable_paths,
)
from swarmlet.rules.tasks.slot_tasks import slot_of
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import data_storages

_RISK = "which can destroy a database"


def volume_writers(change: ProposedChange) -> Iterator[pb.Loss]:
    """Yields the volumes that get a second writer: another task of one service, or another service.

    Only what this change adds is reported. Writers that share a volume already must stay deployable.
    """
    view = change.view
    writers: dict[str, list[pb.ServiceSpec]] = {}
    for spec in change.specs.values():
        current = view.services.by_name(spec.name)
        if current is not None and (warning := second_writer_warning(spec, current.spec, view.nodes)):
            has_data = any(_has_data(change, name) for name in written_volumes(current.spec.task_template))
            # `compose up` refuses where other commands only ask, so a guess is not enough for it.
            is_loss = has_data and (spec.name not in change.project or is_known_database(spec))
            yield _loss(spec, warning, "", has_data=is_loss)
        current_volumes = _volumes(change, current.spec) if current is not None else {}
        new = [storage for name, storage in _volumes(change, spec).items() if name not in current_volumes]
        if new and not writers:
            # This reads all services of the swarm, so it is done at most once.
            writers = _writers_by_volume(change)
        for storage in new:
            if ".Service" in storage.source:
                # The template gives each service a volume of its own.
                continue
            for other in writers[storage.source]:
                if other.name != spec.name and _excludes(change, spec, other, storage):
                    has_data = _has_data(change, storage.source)
                    yield _two_services(change, spec, other, storage, has_data=has_data)


def path_writers(trial: LossTrial, outcome: Outcome) -> Iterator[pb.Loss | None]:
    """Yields the paths on which a task of the service would begin to write beside another."""
    spec = outcome.spec
    change = trial.change
    if allows_writers(spec) or spec.name not in change.specs:
        return
    # Also while it is stopped: once it starts, this would no longer be new.
    yield from _overlapping(trial, outcome)
    if outcome.is_idle:
        return
    current = trial.before.services.by_name(spec.name)
    present = trial.before.tasks.find("service", current.id) if current is not None else []
    used = {(task.node_id, path) for task in filter(is_desired, present) for path in written_paths(task)}
    was_alone = current is None or current.spec.mode.replicated.replicas <= 1
    is_refused = second_writer_refusal(spec, None if current is None else current.spec, trial.before.nodes)
    guarded_paths = kept_apart(spec)
    visited_paths: set[tuple[str, str]] = set()
    for slot in outcome.successor_ids:
        task = trial.successor(outcome, slot) or pb.Task()
        for path in written_paths(task) if task.status.state == pb.TASK_STATE_ASSIGNED else ():
            if (task.node_id, path) in visited_paths:
                continue
            visited_paths.add((task.node_id, path))
            storage = Storage(pb.MOUNT_TYPE_BIND, path, "")
            has_data = filled_at(trial.before, path, task.node_id) is not None
            is_new = (task.node_id, path) not in used
            for other in _other_writers(trial, task, path):
                if other.name == spec.name and was_alone and not (is_refused or path in guarded_paths):
                    text = f"several tasks of service {spec.name} would write to {storage}, {_RISK}"
                    yield _loss(
                        spec, text, f"use one replica, or {_how_to_allow_writers(spec)}", has_data=has_data
                    )
                elif other.name != spec.name and is_new and _excludes(change, spec, other, storage):
                    yield _two_services(change, spec, other, storage, has_data=has_data)
        yield None


def _writers_by_volume(change: ProposedChange) -> dict[str, list[pb.ServiceSpec]]:
    writers: dict[str, list[pb.ServiceSpec]] = {}
    for spec in change.specs_after():
        for name in _volumes(change, spec):
            writers.setdefault(name, []).append(spec)
    return writers


def _other_writers(trial: LossTrial, task: pb.Task, path: str) -> list[pb.ServiceSpec]:
    """The services whose tasks in other slots write to the path on the task's node, after the change."""
    specs_by_name = {}
    for other in trial.view.tasks.find("local_volume", path):
        service = trial.view.services.get(other.service_id)
        is_own = (other.service_id, slot_of(other)) == (task.service_id, slot_of(task))
        is_beside = other.node_id == task.node_id and is_desired(other) and not (is_own or other.one_off)
        if is_beside and service is not None and path in written_paths(other):
            name = service.spec.name
            # A stopped or removed service has a task in the trial only to see where it would go.
            spec = trial.change.specs.get(name) or (trial.before.services.by_name(name) or service).spec
            if not (is_stopped(spec) or name in trial.change.removed):
                specs_by_name[name] = spec
    return list(specs_by_name.values())


def _overlapping(trial: LossTrial, outcome: Outcome) -> Iterator[pb.Loss]:
    """Yields the paths that an old and a new task would write to at once, in a start-first rollout.

    The order of rollbacks counts as soon as it is set, because an automatic rollback can ask nobody. A
    service that has been overlapping is warned whenever its tasks are replaced, but stays deployable.
    """
    spec = outcome.spec
    view = trial.before
    is_rollback = trial.change.request.is_rollback
    if is_job(spec.mode):
        return
    current = view.services.by_name(spec.name)
    old = spec if current is None else current.spec
    added: dict[str, list[str]] = {}
    for kind in () if is_rollback else rollout_configs(spec):
        shared_paths = set() if current is None or allows_writers(old) else _shared_in(kind, view, old, old)
        for path in (_shared_in(kind, view, spec, spec) | _shared_in(kind, view, old, spec)) - shared_paths:
            added.setdefault(path, []).append(kind)
    # Under another name, or on a new path, the tasks first meet in a later update.
    used = {data.name for slot in outcome.slots for data in slot.data} if current is not None else set()
    for path, kinds in sorted(added.items()):
        yield _overlap(spec, path, kinds, has_data=path in used)
    replaced = (slot.task for slot in outcome.slots if slot.slot in outcome.successor_ids)
    if not outcome.is_idle and any(map(is_running, replaced)):
        shared = {kind: _shared_in(kind, view, old, spec) for kind in rollout_configs(spec)}
        for path in sorted(shared["rollback" if is_rollback else "update"] - added.keys()):
            yield _overlap(spec, path, [kind for kind in shared if path in shared[kind]], has_data=False)


def _overlap(spec: pb.ServiceSpec, path: str, kinds: list[str], *, has_data: bool) -> pb.Loss:
    """Builds the loss for a path that two tasks write to during a start-first update or rollback."""
    during = " or ".join("an update" if kind == "update" else "a rollback" for kind in kinds)
    keys = " and ".join(f"deploy.{kind}_config.order" for kind in kinds)
    text = f"with start-first, two tasks of service {spec.name} write to path {path} during {during}, {_RISK}"
    remedy = f"use {stop_first_flags(kinds)} (in a stack: {keys}), or {_how_to_allow_writers(spec)}"
    return _loss(spec, text, remedy, has_data=has_data)


def _shared_in(kind: str, view: Tables, old: pb.ServiceSpec, new: pb.ServiceSpec) -> set[str]:
    """The paths that tasks of the two specs write to at the same time, in an update or a rollback."""
    if why_no_overlap(
        view, new, pb.Task(spec=old.task_template), Act.UPDATE, rollout_configs(new)[kind].order
    ):
        return set()
    paths = writable_paths(old) & writable_paths(new)
    if not paths or _may_share_a_node(old, new):
        return paths
    # The successor may still start first on another node, which has the same files from a file server.
    return {path for path in paths if any(is_shared(node, path) for node in view.nodes)}


def _may_share_a_node(old: pb.ServiceSpec, new: pb.ServiceSpec) -> bool:
    one, other = (
        pb.Task(spec=spec.task_template, endpoint=pb.Endpoint(ports=spec.endpoint_spec.ports))
        for spec in (old, new)
    )
    is_limited = new.mode.HasField("replicated") and other.spec.placement.max_replicas == 1
    has_same_port = not set(host_ports(one)).isdisjoint(host_ports(other))
    return not (is_limited or has_same_port or exclude_each_other(one, other))


def _volumes(change: ProposedChange, spec: pb.ServiceSpec) -> dict[str, Storage]:
    """The volumes with data that the service's tasks write to, by name. A stopped one has no tasks."""
    written = () if is_stopped(spec) else data_storages(change.view, spec.task_template)
    return {storage.source: storage for storage in written if not storage.is_path}


def _has_data(change: ProposedChange, name: str) -> bool:
    """Whether a node has the volume, or a task has run with it."""
    view = change.view
    return bool(view.nodes.count("volume", name)) or any(map(has_run, view.tasks.find("local_volume", name)))


def _excludes(change: ProposedChange, spec: pb.ServiceSpec, other: pb.ServiceSpec, storage: Storage) -> bool:
    """Whether two services that write to one place must not run at the same time."""
    if allows_writers(spec) or allows_writers(other):
        return False
    if other.name in change.orphans:
        # Most likely the service was renamed, and would run beside its former self.
        return True
    if storage.is_path:
        # Different programs often share a path on purpose, as a server and its backup do.
        return is_same_program(spec, other)
    if storage not in storages(spec.task_template):
        # A project's folder, which is meant to be shared.
        return False
    # The services of a project are single writers unasked, and share their volumes on purpose.
    if {spec.name, other.name} <= change.project and not is_same_program(spec, other):
        return False
    return _is_exclusive(spec, storage) or _is_exclusive(other, storage)


def _is_exclusive(spec: pb.ServiceSpec, storage: Storage) -> bool:
    """Whether the service is a single writer, or keeps a database in the storage."""
    guarded = {Storage.of(mount).source for mount in guarded_mounts(spec, spec.task_template)}
    return spec.task_template.placement.single_writer or storage.source in guarded


def _two_services(
    change: ProposedChange, spec: pb.ServiceSpec, other: pb.ServiceSpec, storage: Storage, *, has_data: bool
) -> pb.Loss:
    """Builds the loss for two services that would write to the same volume or path."""
    first, second = sorted((spec.name, other.name))
    remedy = f"mount it read-only in one of them, or {_how_to_allow_writers(spec)}"
    if other.name in change.orphans:
        flag = "--remove-orphans" if change.project else "--prune"
        remedy = f"the files no longer have {other.name}, and {flag} removes it first"
    # An orphan is most likely the same server under its former name.
    is_separate = other.name not in change.orphans and _are_separate_databases(spec, other)
    text = f"services {first} and {second} would both write to {storage}, {_RISK}"
    return _loss(spec, text, remedy, has_data=has_data and not is_separate)


def _are_separate_databases(spec: pb.ServiceSpec, other: pb.ServiceSpec) -> bool:
    """Whether both services are database servers, and not known to have the same data directory."""
    first = data_directory(spec.task_template)
    second = data_directory(other.task_template)
    if first and second:
        return (first.location, first.instance) != (second.location, second.instance)
    containers = spec.task_template.container_spec, other.task_template.container_spec
    return all(starts_server([*container.command, *container.args]) for container in containers)


def _how_to_allow_writers(spec: pb.ServiceSpec) -> str:
    return f"say that this is intended, with {several_writers_setting(spec)}"


def _loss(spec: pb.ServiceSpec, text: str, remedy: str, *, has_data: bool) -> pb.Loss:
    """Builds a loss about a second writer."""
    # Where no data exists yet, a second writer destroys nothing, and gets only a warning.
    kind = pb.LOSS_KIND_SECOND_WRITER if has_data else pb.LOSS_KIND_RISK
    return pb.Loss(kind=kind, service=spec.name, text=text, remedy=remedy)
