"""Routes, listed with their certificates. They are changed as a part of their service's spec."""

from __future__ import annotations

from swarmlet.api import pb, taskstate
from swarmlet.api.routes.router import ROUTER_NAME
from swarmlet.api.routes.spec import target_in_task
from swarmlet.control.base import ControlBase, in_turns
from swarmlet.store.certificates import certificate_for, hide_keys
from swarmlet.store.routes import all_routes, router_service
from swarmlet.store.tables import Tables

_WARNINGS_MAX = 10


class Routes(ControlBase):
    async def list_routes(self, request: pb.ListRoutesRequest) -> pb.ListRoutesResponse:
        view = self.store.view
        response = pb.ListRoutesResponse(warnings=_router_warnings(view))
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


def _router_warnings(view: Tables) -> list[str]:
    router = router_service(view)
    if router is None:
        return []
    by_node: dict[str, list[pb.Task]] = {}
    for task in sorted(view.tasks.find("service", router.id), key=lambda task: -task.created_at.seconds):
        by_node.setdefault(task.node_id, []).append(task)
    warnings = [
        f"the router does not run on {view.hostname(node_id)}: "
        + next((task.status.err for task in tasks if task.status.err), "it is starting")
        for node_id, tasks in by_node.items()
        if any(map(taskstate.is_desired_up, tasks)) and not any(map(taskstate.is_running, tasks))
    ]
    if not any(taskstate.is_desired_up(task) for tasks in by_node.values() for task in tasks):
        return [f"no node runs {ROUTER_NAME}: it needs one with containers that meets its constraints"]
    return sorted(warnings)[:_WARNINGS_MAX]
