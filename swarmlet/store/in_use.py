"""Finds the users of a secret, config, network or image, for removals, prunes and garbage collection.

`rules.services.in_use` has the definition.
"""

from collections.abc import Callable, Iterable

from swarmlet.api import pb
from swarmlet.api.taskstate import needs_no_service
from swarmlet.rules.services.in_use import Reference, references, rollback_specs
from swarmlet.rules.services.unpinned_images import may_be_local
from swarmlet.store.tables import Tables
from swarmlet.store.updates import is_update_due


def is_referenced(view: Tables, reference: Reference) -> bool:
    """Whether garbage collection must keep the object: it is in use, or a user could roll back to it."""
    has_users = view.services.count("reference", reference) or view.tasks.count("reference", reference)
    return bool(has_users) or view.history.refers_to(reference[1])


def is_in_use(view: Tables, reference: Reference) -> bool:
    """Whether a service's spec, a task or the rollback of an unfinished update needs the secret or config."""
    return bool(view.services.count(*reference) or describe_other_user(view, reference))


def local_images(view: Tables) -> list[str]:
    """Returns the images that new tasks may need on any node, and that no registry is known to have."""
    images = {
        spec.task_template.container_spec.image
        for service in view.services
        for spec in (service.spec, *rollback_specs(service))
    }
    return sorted(filter(may_be_local, images))


def describe_other_user(view: Tables, reference: Reference) -> str:
    """Names a rollback or a task that needs an object which no current spec has, and says how to free it.

    The text follows "is in use by". It is empty if there is no such user.
    """
    services = view.services.find("reference", reference)
    rollback = describe_rollback(view, services, lambda spec: reference in references(spec.task_template))
    tasks = (describe_task(view, task) for task in view.tasks.find("reference", reference))
    return rollback or next(filter(None, tasks), "")


def describe_rollback(
    view: Tables, services: Iterable[pb.Service], needs_it: Callable[[pb.ServiceSpec], bool]
) -> str:
    """Names the first of the services whose rollback needs the object, and the remedy; else empty."""
    for service in sorted(services, key=lambda service: service.spec.name):
        if any(map(needs_it, rollback_specs(service, is_update_due=is_update_due(view, service)))):
            name = service.spec.name
            remedies = {
                pb.UPDATE_STATE_PAUSED: "Its update is paused: deploy a release that works",
                pb.UPDATE_STATE_HELD: f'Continue its update with "swarmlet service promote {name}"',
            }
            remedy = remedies.get(service.update_status.state, "Wait for that")
            return (
                f"service {name}, which needs it for a rollback until an update has completed. "
                f"{remedy}, and try again"
            )
    return ""


def describe_task(view: Tables, task: pb.Task) -> str:
    """Describes a task that blocks a removal, with the remedy. Empty if its service was removed."""
    service = view.services.get(task.service_id)
    if service is None and not needs_no_service(task.service_id):
        return ""
    if service is None or task.one_off or task.HasField("job_iteration"):
        return f"task {name_of(view, task)}, which still runs: try again when it has ended"
    return (
        f"task {name_of(view, task)}, which has earlier settings: "
        f'"swarmlet service update --force {service.spec.name}" replaces it'
    )


def name_of(view: Tables, task: pb.Task) -> str:
    """Returns the task's name, with its node if it has one."""
    # The name of a global service's task has the id of its node.
    name = task.name if task.slot or task.one_off or not task.service_name else task.service_name
    return f"{name} on {view.hostname(task.node_id)}" if task.node_id else name
