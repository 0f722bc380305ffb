"""A requested change, and which services it removes, renames or leaves as orphans."""

from functools import cached_property
from itertools import product

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.rules.data.database_programs import image_keys
from swarmlet.rules.data.storage import Storage
from swarmlet.store.tables import Tables
from swarmlet.store.updates import with_unused_restart_counter


class ProposedChange:
    def __init__(self, view: Tables, request: pb.PreviewLossesRequest) -> None:
        self.view = view
        self.request = request
        self.specs = {
            spec.name: with_unused_restart_counter(
                view, view.services.by_name(spec.name) or pb.Service(), spec
            )
            for spec in request.specs
        }
        self.removed = {s.spec.name: s for s in map(view.services.get, request.removed_service_ids) if s}
        self.removed_nodes = {node.id: node for node in map(view.nodes.get, request.removed_node_ids) if node}
        self.nodes = {node.id: node for node in request.nodes if view.nodes.get(node.id) is not None}
        """The changed ones, as they would be."""
        own_names = self.specs.keys() - request.foreign_service_names
        project_names = own_names | set(request.other_service_names)
        self.project = project_names if request.is_project else set()
        """The names of the services in the files, if these are a Compose project."""
        self.orphans = {
            service.spec.name: service
            for service in (view.services if request.stack else ())
            if service.spec.labels.get(STACK_LABEL) == request.stack
            and service.spec.name not in project_names
        }
        """Services of the stack that its files no longer have, whether they are removed or not."""
        self.renamed = {
            spec.name: predecessor
            for spec in request.specs
            if view.services.by_name(spec.name) is None and (predecessor := self._predecessor(spec))
        }
        """By the name of a new service, the orphan whose place it takes."""

    def specs_after(self) -> list[pb.ServiceSpec]:
        """The specs of all services of the swarm, after the change."""
        stored = {s.spec.name: s.spec for s in self.view.services if s.spec.name not in self.removed}
        return list((stored | self.specs).values())

    def _predecessor(self, spec: pb.ServiceSpec) -> pb.Service | None:
        """Returns the orphan whose data the new service is expected to have.

        A file does not say that a service was renamed: one name goes, and another comes with the same image.
        But the services of an application often share their image, so their mounts and commands count too.
        """
        candidates = [orphan for orphan in self.orphans.values() if self._may_replace(spec, orphan.spec)]
        return max(
            candidates,
            key=lambda orphan: (_has_common_mount(spec, orphan.spec), is_same_program(spec, orphan.spec)),
            default=None,
        )

    def _may_replace(self, spec: pb.ServiceSpec, orphan: pb.ServiceSpec) -> bool:
        """Whether the new service may be the orphan under another name, by image, mounts and command."""
        if not _has_same_image(spec, orphan):
            return False
        places = {storage.place for storage in _writable_storages(orphan)}
        new = (other for other in self.specs.values() if self.view.services.by_name(other.name) is None)
        if heirs := {other.name for other in new if _takes_over_data(other, orphan)}:
            return spec.name in heirs
        # Without mounts, the orphan may still have data in the volumes that its image declares.
        if not places or _has_common_mount(spec, orphan):
            return True
        if places <= self._places_in_use:
            return False
        return is_same_program(spec, orphan) or bool(_writable_storages(spec))

    @cached_property
    def _places_in_use(self) -> set[tuple[int, str]]:
        """Returns the volumes and paths that services other than orphans write to after the change."""
        staying = (spec for spec in self.specs_after() if spec.name not in self.orphans)
        return {storage.place for spec in staying for storage in _writable_storages(spec) if storage.source}


def is_stopped(spec: pb.ServiceSpec) -> bool:
    return spec.mode.replicated.HasField("replicas") and not spec.mode.replicated.replicas


def is_same_program(one: pb.ServiceSpec, other: pb.ServiceSpec) -> bool:
    """Whether two services run the same command in the same image, ignoring the image's version."""
    first = one.task_template.container_spec
    second = other.task_template.container_spec
    return _has_same_image(one, other) and first.command == second.command and first.args == second.args


def _writable_storages(spec: pb.ServiceSpec) -> list[Storage]:
    mounts = spec.task_template.container_spec.mounts
    return [
        Storage.of(mount) for mount in mounts if not mount.read_only and mount.type != pb.MOUNT_TYPE_TMPFS
    ]


def _has_common_mount(one: pb.ServiceSpec, other: pb.ServiceSpec) -> bool:
    """Whether two services write to the same volume or path, or to the same mount target."""
    pairs = product(_writable_storages(one), _writable_storages(other))
    return any(a.target == b.target or (a.source and a.place == b.place) for a, b in pairs)


def _takes_over_data(spec: pb.ServiceSpec, orphan: pb.ServiceSpec) -> bool:
    """Whether the service runs the orphan's program on one of its volumes or paths, at the same target."""
    storages = {storage for storage in _writable_storages(orphan) if storage.source}
    return is_same_program(spec, orphan) and not storages.isdisjoint(_writable_storages(spec))


def _has_same_image(one: pb.ServiceSpec, other: pb.ServiceSpec) -> bool:
    first, second = (image_keys(spec.task_template.container_spec.image) for spec in (one, other))
    return not set(first).isdisjoint(second)
