"""Warnings about what a service's spec may do to the data in its local volumes."""

from collections.abc import Iterable, Iterator

from swarmlet.api import pb
from swarmlet.rules.data.default_pins import accepts_default_pins, default_pins, has_pin_choice
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.service_data import makes_dump
from swarmlet.rules.data.storage import data_mounts
from swarmlet.rules.data.volumes import (
    VolumeKey,
    bound_path,
    describe_volumes,
    is_local,
    local_mounts,
    written_volumes,
)
from swarmlet.rules.data.writers import kept_apart, second_writer_warning
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import claim_of, ignores_claims, is_pinned


def data_warnings(view: Tables, spec: pb.ServiceSpec, before: pb.ServiceSpec | None) -> list[str]:
    """Returns warnings about volumes, only for what is new in the spec.

    `before` is None for a new service.
    """
    unpinned = _unpinned_warning(view, spec, before)
    warnings = [
        unpinned,
        # `unpinned` suggests --single-writer too. An existing service's second writer is reported as a loss.
        "" if unpinned or before is not None else second_writer_warning(spec, None, view.nodes),
        _idle_setting_warning(spec, before),
        _unnamed_warning(spec, before),
        _restore_warning(spec, before),
        *sharing_warnings(view, spec, before, (service.spec for service in view.services)),
    ]
    return list(filter(None, warnings))


def sharing_warnings(
    view: Tables, spec: pb.ServiceSpec, before: pb.ServiceSpec | None, others: Iterable[pb.ServiceSpec]
) -> Iterator[str]:
    """Yields a warning for each other service that newly shares a local volume, but may run elsewhere."""
    names = {name for name in _mounted(spec) - _mounted(before) if ".Service" not in name}
    for other in others if names else ():
        if other.name == spec.name or not _changes_nodes(spec) or not _changes_nodes(other):
            continue
        placements = [sharer.task_template.placement for sharer in (spec, other)]
        shared = [name for name in names & _mounted(other) if not _binds_all(view, name, [spec, other])]
        if shared and _may_use_different_nodes(view, placements):
            yield (
                f"services {other.name} and {spec.name} share the local {describe_volumes(shared)}, but may "
                "run on different nodes, and then do not see each other's data. To keep them on one node, "
                "use --pin-volumes (pin_volumes: true below x-swarmlet) for both"
            )


def _unpinned_warning(view: Tables, spec: pb.ServiceSpec, before: pb.ServiceSpec | None) -> str:
    """Returns a warning if the service begins to write to local volumes that its tasks may leave behind."""
    placement, mounted_names = spec.task_template.placement, _mounted(before)
    names = [
        name
        for name in written_volumes(spec.task_template)
        if name not in mounted_names and not claim_of(view, VolumeKey(name))
    ]
    is_decided = has_pin_choice(spec) or is_pinned(view, placement) or _default_pins(spec)
    if not names or is_decided or not _changes_nodes(spec) or not _may_use_different_nodes(view, [placement]):
        return ""
    is_guarded = placement.HasField("single_writer") or kept_apart(spec)
    single = "" if is_guarded else ". For a database, also use --single-writer"
    is_split = spec.mode.replicated.replicas > 1 and any(".Task." not in name for name in names)
    split = ". Otherwise, replicas on different nodes never see each other's files" if is_split else ""
    return (
        f"service {spec.name} writes to the local {describe_volumes(names)}: a task that starts on another "
        "node gets an empty one. To keep tasks with their data, use --pin-volumes (pin_volumes: true below "
        f'x-swarmlet), or "swarmlet swarm update --pin-volumes" for all services{split}{single}'
    )


def _idle_setting_warning(spec: pb.ServiceSpec, before: pb.ServiceSpec | None) -> str:
    """Returns a warning if --single-writer has no data to protect, unless that was so `before`."""

    def is_idle(task: pb.TaskSpec) -> bool:
        placement = task.placement
        # With pinning, the image may declare a volume that only its node knows of.
        return placement.single_writer and not placement.pin_volumes and not data_mounts(task)

    if not is_idle(spec.task_template) or (before is not None and is_idle(before.task_template)):
        return ""
    return f"--single-writer protects nothing: service {spec.name} writes to no named volume or path"


def _restore_warning(spec: pb.ServiceSpec, before: pb.ServiceSpec | None) -> str:
    names = _restorable_only_as_copy(spec) - _restorable_only_as_copy(before or pb.ServiceSpec())
    if not names:
        return ""
    return (
        f"the backups of {describe_volumes(names)} cannot be restored in place, because the driver options "
        'bind no folder: only "swarmlet volume restore --into NAME VOLUME" brings the data back'
    )


def _restorable_only_as_copy(spec: pb.ServiceSpec) -> set[str]:
    """Returns the volumes that the service backs up, and whose driver options allow no restore in place."""
    return {
        mount.source
        for mount in local_mounts(spec.task_template)
        if spec.HasField("backup") and not (mount.read_only and makes_dump(spec.backup))
        if (options := mount.volume_options.driver_config.options) and not bound_path(options)
    }


def _unnamed_warning(spec: pb.ServiceSpec, before: pb.ServiceSpec | None) -> str:
    """Returns a warning for new anonymous volumes whose data the next task will not get; else empty."""

    def targets(task: pb.TaskSpec) -> set[str]:
        is_inherited = task.placement.pin_volumes and spec.mode.WhichOneof("mode") == "replicated"
        if is_inherited or ignores_claims(task.placement):
            return set()
        return {
            mount.target
            for mount in task.container_spec.mounts
            if mount.type == pb.MOUNT_TYPE_VOLUME
            and not (mount.source or mount.read_only)
            and is_local(mount.volume_options.driver_config)
        }

    new = targets(spec.task_template) - (set() if before is None else targets(before.task_template))
    if not new:
        return ""
    return (
        f"service {spec.name} mounts an anonymous volume at {', '.join(sorted(new))}: each task starts "
        "with a new one. To keep using its data, give it a name and use --pin-volumes"
    )


def _mounted(spec: pb.ServiceSpec | None) -> set[str]:
    """Returns the names of the spec's local volumes, except project folders."""
    mounts = local_mounts(spec.task_template) if spec is not None else ()
    return {mount.source for mount in mounts if not is_folder(mount)}


def _changes_nodes(spec: pb.ServiceSpec) -> bool:
    """Whether the service is replicated, so that a task's replacement may run on another node."""
    return spec.mode.WhichOneof("mode") in ("replicated", "replicated_job")


def _default_pins(spec: pb.ServiceSpec) -> list[str]:
    return [mount.source for mount in default_pins(spec)]


def _binds_all(view: Tables, name: str, specs: list[pb.ServiceSpec]) -> bool:
    """Whether a claim of the volume keeps the tasks of these services on one node."""
    placements = [spec.task_template.placement for spec in specs]
    claim = claim_of(view, VolumeKey(name))
    if (claim is not None and not claim.database) or any(is_pinned(view, p) for p in placements):
        return not any(map(ignores_claims, placements))
    has_default_claim = claim is not None or any(name in _default_pins(spec) for spec in specs)
    is_constrained = placements[0].constraints != placements[1].constraints
    return has_default_claim and all(map(accepts_default_pins, specs)) and not is_constrained


def _may_use_different_nodes(view: Tables, placements: list[pb.Placement]) -> bool:
    """Whether the constraints of these placements together allow more than one node."""
    if not all(placement.constraints for placement in placements):
        return True
    return (
        sum(any(node_matches(placement.constraints, node) for placement in placements) for node in view.nodes)
        > 1
    )
