"""The secrets, configs, networks and pushed images that tasks and earlier revisions refer to. Pure.

Such an object is *in use* while a service's spec, a task that is meant to run, or the rollback of an
unfinished update needs it. The store indexes these references, and `store.in_use` answers from them.
"""

from swarmlet.api import pb
from swarmlet.api.pushed_images import is_pushed, pushed_images_of
from swarmlet.api.updatestate import UNFINISHED
from swarmlet.rules.services.revision import is_held_back
from swarmlet.rules.services.updates import last_good_spec, stored_templates

type Reference = tuple[str, str]
"""A kind of object, with an object's id or a pushed image's name."""
REMOVED = "removed"
"""The `replaced_by` of a secret or config that a user has removed while it was in use."""


def is_removed(value: object) -> bool:
    """Whether the object is a secret or config that is only kept until it is no longer in use."""
    return isinstance(value, (pb.Secret, pb.Config)) and value.replaced_by == REMOVED


def references(template: pb.TaskSpec) -> list[Reference]:
    """Returns the objects that a task of this spec needs."""
    container = template.container_spec
    needed_objects = [("network", attachment.target) for attachment in template.networks]
    needed_objects += [("secret", secret.secret_id) for secret in container.secrets]
    needed_objects += [("config", config.config_id) for config in container.configs]
    return (
        [*needed_objects, ("pushed_image", container.image)] if is_pushed(container.image) else needed_objects
    )


def stored_references(service: pb.Service) -> set[Reference]:
    """Returns the objects that the service's current, previous, last good and stable revisions refer to."""
    specs = (service.spec, service.previous_spec, service.last_good.spec)
    images = {("pushed_image", image) for spec in specs for image in pushed_images_of(spec)}
    return images.union(*map(references, stored_templates(service)))


def rollback_specs(service: pb.Service, *, is_update_due: bool = False) -> list[pb.ServiceSpec]:
    """Returns the earlier revisions that may get new tasks, because the service's update is unfinished."""
    if not (is_update_due or service.update_status.state in UNFINISHED or is_held_back(service)):
        return []
    stable = service.gate.stable
    return [
        last_good_spec(service),
        pb.ServiceSpec(task_template=stable.spec, endpoint_spec=stable.endpoint.spec),
    ]
