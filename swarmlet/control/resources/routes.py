"""Routes, listed with their certificates. They are changed as a part of their service's spec."""

from __future__ import annotations

from swarmlet.api import pb, taskstate
from swarmlet.api.constraints import node_matches
from swarmlet.api.routes.router import why_no_routes
from swarmlet.api.routes.spec import target_in_task
from swarmlet.control.base import ControlBase, in_turns
from swarmlet.control.resources.clusters import the_cluster
from swarmlet.store.certificates import certificate_for, hide_keys
from swarmlet.store.routes import all_routes, router_service
from swarmlet.store.tables import Tables

_WARNINGS_MAX = 10


class Routes(ControlBase):
    async def list_routes(self, request: pb.ListRoutesRequest) -> pb.ListRoutesResponse:
        view = self.store.view
        response = _router_status(view)
        async for route, service in in_turns(all_routes(view)):
            response.routes.append(route_status(view, route, service))
        return response


def route_status(view: Tables, route: pb.Route, service: pb.Service) -> pb.RouteStatus:
    running = filter(taskstate.is_running, view.tasks.find("service", service.id))
    status = pb.RouteStatus(
        route=route,
        service_id=service.id,
        service_name=service.spec.name,
        running_tasks=sum(target_in_task(route, task.endpoint.spec.routes) is not None for task in running),
        certificate=certificate_for(view, route.host),
    )
    hide_keys(status.certificate)
    if status.certificate.HasField("issued"):
        status.certificate.issued.ClearField("chain_pem")
    return status


def _router_status(view: Tables) -> pb.ListRoutesResponse:
    """Without routes."""
    status = pb.ListRoutesResponse()
    if not view.services.count("routed", True):
        return status
    router, constraints = router_service(view), the_cluster(view).spec.router.constraints
    ready = (node for node in view.nodes if node.status.state == pb.NODE_STATE_READY)
    nodes = [node for node in ready if not why_no_routes(node) and node_matches(constraints, node)]
    if not nodes:
        status.warnings.append(
            "no node can run the router: it needs one with containers and overlay networks"
            + (f" that satisfies {', '.join(constraints)}" if constraints else "")
        )
    for node in nodes:
        tasks = view.tasks.find("slot", (router.id, 0, node.id)) if router is not None else []
        if any(map(taskstate.is_running, tasks)):
            continue
        # The newest may be waiting to replace one that has failed.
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
