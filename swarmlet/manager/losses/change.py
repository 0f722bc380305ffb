"""A requested change, and which services it removes, renames or leaves as orphans."""

from __future__ import annotations

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.pushed_images import is_pushed
from swarmlet.store.tables import Tables


class Change:
    def __init__(self, view: Tables, request: pb.PreviewLossesRequest) -> None:
        self.view = view
        self.request = request
        self.specs = {spec.name: spec for spec in request.specs}
        self.removed = {s.spec.name: s for s in map(view.services.get, request.removed_service_ids) if s}
        self.removed_nodes = {node.id: node for node in map(view.nodes.get, request.removed_node_ids) if node}
        self.nodes = {node.id: node for node in request.nodes if view.nodes.get(node.id) is not None}
        """The changed ones, as they would be."""
        own = self.specs.keys() - request.foreign_service_names
        known = own | set(request.other_service_names)
        self.project = known if request.is_project else set()
        """The names of the services in the files, if these are a Compose project."""
        self.orphans = {
            service.spec.name: service
            for service in (view.services if request.stack else ())
            if service.spec.labels.get(STACK_LABEL) == request.stack and service.spec.name not in known
        }
        """Services of the stack that its files no longer have, whether they are removed or not."""
        # A file does not say that a service was renamed: one name goes, and another comes. If both have the
        # same image, the new service is taken for the old one's successor, and is expected to have its data.
        by_image = {key: service for service in self.orphans.values() for key in _image_keys(service.spec)}
        self.renamed = {
            spec.name: by_image[key]
            for spec in request.specs
            for key in _image_keys(spec)
            if key in by_image and view.services.by_name(spec.name) is None
        }
        """By the name of a new service, the orphan whose place it takes."""

    def specs_after(self) -> list[pb.ServiceSpec]:
        """The specs of all services of the swarm, after the change."""
        stored = {s.spec.name: s.spec for s in self.view.services if s.spec.name not in self.removed}
        return list((stored | self.specs).values())


def is_stopped(spec: pb.ServiceSpec) -> bool:
    return spec.mode.replicated.HasField("replicas") and not spec.mode.replicated.replicas


def is_same_program(one: pb.ServiceSpec, other: pb.ServiceSpec) -> bool:
    """Whether both run the same command in some version of the same image."""
    first = one.task_template.container_spec
    second = other.task_template.container_spec
    has_same_image = not set(_image_keys(one)).isdisjoint(_image_keys(other))
    return has_same_image and first.command == second.command and first.args == second.args


def _image_keys(spec: pb.ServiceSpec) -> list[str]:
    """The image's repository; and the hash of a built image, whose repository is named after its service."""
    image = spec.task_template.container_spec.image
    folder, _, last = image.partition("@")[0].rpartition("/")
    name, _, tag = last.partition(":")
    return [f"{folder}/{name}", *([tag] if is_pushed(image) else [])]
