"""Finds the updates that stop all replicas of a published service before a new one serves."""

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import is_desired_up, is_running, is_server
from swarmlet.manager.preview.change import is_stopped
from swarmlet.placement.overlap import why_never_overlaps
from swarmlet.rules.data.writers import allows_writers, writable_paths
from swarmlet.rules.routes.spec import route_name
from swarmlet.rules.services.revision import Revision
from swarmlet.rules.services.spec_changes import Change, classify, update_config_of
from swarmlet.rules.tasks.slot_tasks import slot_of
from swarmlet.store.tables import Tables, volumes_of


def downtimes(view: Tables, request: pb.PreviewLossesRequest) -> Iterator[pb.Loss]:
    """Yields a loss for each service of the request whose ports or routes its update would interrupt."""
    kind = "rollback" if request.is_rollback else "update"
    for spec in request.specs:
        address = _public_address(spec.endpoint_spec)
        replaced = _replaced_servers(view, spec) if address else []
        # Surplus replicas are removed first.
        replaced = replaced[: spec.mode.replicated.replicas or None]
        config = update_config_of(spec, f"{kind}_config")
        batch_size = config.parallelism or len(replaced)
        if spec.canary.tasks and not request.is_rollback:
            batch_size = min(batch_size, spec.canary.tasks)
        if spec.HasField("disruption_budget"):
            batch_size = min(batch_size, spec.disruption_budget.max_unavailable)
        if not replaced or batch_size < len(replaced):
            continue
        obstacle = why_never_overlaps(view, spec, replaced[0])
        if config.order == pb.UPDATE_ORDER_START_FIRST and not obstacle:
            continue
        if len(replaced) > 1:
            cause = "all its tasks stop at once"
            hint = (
                f". To avoid that, use --{kind}-parallelism 1 (in a stack: deploy.{kind}_config.parallelism)"
            )
        else:
            cause = "its only task stops before the new one starts"
            hint = f", because {obstacle}" if obstacle else _start_first_advice(spec, kind)
        text = f"the {kind} of {spec.name} interrupts {address}: {cause}{hint}"
        yield pb.Loss(kind=pb.LOSS_KIND_DOWNTIME, service=spec.name, text=text)


def _public_address(endpoint: pb.EndpointSpec) -> str:
    """Names the service's first route, or else its first published port; empty if it has neither."""
    if route := next((route for route in endpoint.routes if route.target_port), None):
        return f"https://{route_name(route)}"
    if not endpoint.ports:
        return ""
    number = endpoint.ports[0].published_port
    return f"port {number}" if number else "its published port"


def _replaced_servers(view: Tables, spec: pb.ServiceSpec) -> list[pb.Task]:
    """Returns the service's running tasks with ports or routes, if the spec replaces all of them."""
    service = view.services.by_name(spec.name)
    if service is None or is_job(spec.mode) or is_stopped(spec):
        return []
    if classify(service.spec, spec) in (Change.SCALING, Change.METADATA):
        return []
    tasks = view.tasks.find("service", service.id)
    servers = [task for task in tasks if is_running(task) and is_server(task)]
    placed = {slot_of(task) for task in tasks if is_desired_up(task) and task.node_id}
    if placed - set(map(slot_of, servers)):
        # The update begins with the replicas that do not run, and waits for them.
        return []
    revision = Revision.after(service.spec, spec, view.nodes.get)
    return servers if all(map(revision.is_outdated, servers)) else []


def _start_first_advice(spec: pb.ServiceSpec, kind: str) -> str:
    """Returns a sentence that suggests start-first; empty if a second task could harm the service's data."""
    if volumes_of(pb.Task(spec=spec.task_template)) or (writable_paths(spec) and not allows_writers(spec)):
        return ""
    return (
        f". If the program may run twice, use --{kind}-order start-first "
        f"(in a stack: deploy.{kind}_config.order)"
    )
