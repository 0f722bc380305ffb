"""Routes, listed with their certificates. They are changed as a part of their service's spec."""

from swarmlet.api import pb, taskstate
from swarmlet.control.base import ControlBase, cooperatively
from swarmlet.control.resources.clusters import require_cluster
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.routes.router import why_no_routes
from swarmlet.rules.routes.spec import target_in_task
from swarmlet.rules.services.revision import Revision
from swarmlet.rules.tasks.closed_ports import describe_closed
from swarmlet.store.certificates import certificate_for, hide_keys
from swarmlet.store.routes import all_routes, login_problem, router_service, routes_of_task
from swarmlet.store.tables import Tables

_WARNINGS_MAX = 10


class Routes(ControlBase):
    async def list_routes(self, request: pb.ListRoutesRequest) -> pb.ListRoutesResponse:
        view = self.store.view
        response = _router_status(view)
        response.warnings.extend(_moving_routes(view))
        async for route, service in cooperatively(all_routes(view)):
            response.routes.append(route_status(view, route, service))
        return response


def route_status(view: Tables, route: pb.Route, service: pb.Service) -> pb.RouteStatus:
    """Returns the route with its number of serving tasks, any problem, and its certificate without keys."""
    serving, closed = [], []
    for task in view.tasks.find("service", service.id):
        port = target_in_task(route, routes_of_task(service, task))
        if port in task.status.closed_ports.ports:
            closed.append(task)
        elif port is not None and taskstate.is_running(task):
            serving.append(task)
    refusal = _guard_problem(view, route, service)
    status = pb.RouteStatus(
        route=route,
        service_id=service.id,
        service_name=service.spec.name,
        running_tasks=0 if refusal else len(serving),
        problem=refusal or _port_problem(view, service, closed, serving),
        certificate=certificate_for(view, route.host),
    )
    hide_keys(status.certificate)
    if status.certificate.HasField("issued"):
        status.certificate.issued.ClearField("chain_pem")
    return status


def _guard_problem(view: Tables, route: pb.Route, service: pb.Service) -> str:
    """Says why routers refuse all requests for the route; empty if they do not."""
    secret = route.options.basic_auth
    is_missing = secret and view.secrets.by_name(secret) is None
    reason = f"its secret {secret} does not exist" if is_missing else login_problem(view, route, service.spec)
    return reason and f"it responds 503, because {reason}"


def _port_problem(view: Tables, service: pb.Service, closed: list[pb.Task], serving: list[pb.Task]) -> str:
    """Returns a message naming the newest relevant task in `closed` and the ports it does not listen on.

    A task is relevant if it is still desired, or is up to date and has no up-to-date successor in `serving`.
    The message is empty if no task is relevant.
    """
    if not closed:
        return ""
    revision = Revision(service, view.nodes.get)
    replaced = {taskstate.place_of(task) for task in serving if not revision.is_outdated(task)}

    def is_relevant(task: pb.Task) -> bool:
        is_kept = task.desired_state != pb.TASK_STATE_REMOVE and not revision.is_outdated(task)
        return taskstate.is_desired(task) or (is_kept and taskstate.place_of(task) not in replaced)

    task = max(filter(is_relevant, closed), key=lambda task: task.created_at.ToNanoseconds(), default=None)
    if task is None:
        return ""
    name = task.name if task.slot else f"{service.spec.name} on {view.hostname(task.node_id)}"
    return f"{name}: {describe_closed(task.status.closed_ports)}"


def _moving_routes(view: Tables) -> list[str]:
    """Warns of routes that two services have, as they do during a deployment or after an interrupted one."""
    warnings = []
    for name in sorted(view.services.index_keys("route")):
        if len(holders := view.services.find("route", name)) > 1:
            names = " and ".join(sorted(service.spec.name for service in holders))
            warnings.append(
                f"{name} is moving between {names}: if no deployment runs, deploy the stack again"
            )
    return warnings[:_WARNINGS_MAX]


def _paused_router(view: Tables, router: pb.Service) -> str:
    """Returns the warning for a paused update of the router, with the newest task error."""
    failed = (task for task in view.tasks.find("service", router.id) if task.status.err)
    task = max(failed, key=lambda task: task.created_at.ToNanoseconds(), default=None)
    return (
        f"the routers keep their earlier image and settings: "
        f"{router.update_status.message if task is None else task.status.err}. "
        'A private image needs "swarmlet swarm update --router-image IMAGE --with-registry-auth"'
    )


def _router_status(view: Tables) -> pb.ListRoutesResponse:
    """Returns a response with the state of the routers, but without routes."""
    status = pb.ListRoutesResponse()
    if not view.services.count("routed", True):
        return status
    router, constraints = router_service(view), require_cluster(view).spec.router.constraints
    ready = (node for node in view.nodes if node.status.state == pb.NODE_STATE_READY)
    nodes = [node for node in ready if not why_no_routes(node) and node_matches(constraints, node)]
    if not nodes:
        status.warnings.append(
            "no node can run the router: it needs one with containers and overlay networks"
            + (f" that satisfies {', '.join(constraints)}" if constraints else "")
        )
    if router is not None and router.update_status.state == pb.UPDATE_STATE_PAUSED:
        status.warnings.append(_paused_router(view, router))
    for node in nodes:
        tasks = view.tasks.find("slot", (router.id, 0, node.id)) if router is not None else []
        if any(map(taskstate.is_running, tasks)):
            continue
        # Check two tasks, because the newest may be waiting to replace a failed task.
        latest = sorted(tasks, key=lambda task: -task.created_at.ToNanoseconds())[:2]
        error = next((task.status.err for task in latest if task.status.err), "")
        status.is_starting |= not error
        if len(status.warnings) < _WARNINGS_MAX:
            name = view.hostname(node.id)
            status.warnings.append(
                f"the router does not run on {name}: {error}"
                if error
                else f"the router is starting on {name}"
            )
    return status
