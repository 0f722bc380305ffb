"""Prints the URLs of a deployment's routes, and warns of those that are not ready."""

from collections.abc import Collection
from datetime import UTC, datetime

import click

from swarmlet.api import pb
from swarmlet.ca.certificate_state import lacks_dns, state_of
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.rules.routes.spec import route_name


def show_urls(client: Client, service_ids: Collection[str], *, quiet: bool) -> None:
    """Prints a line for each route of the services, and the routers' warnings. `quiet` leaves only warnings.

    Call it after the command's last change: until then, a route may still be moving between two services.
    """
    if not service_ids:
        return
    response = client.read(client.control.ListRoutes, pb.ListRoutesRequest())
    attention.warn(f"Warning: {text}" for text in response.warnings)
    for route in (status for status in response.routes if status.service_id in service_ids):
        url, lacking = f"https://{route_name(route.route)}", "; ".join(_route_problems(route))
        if lacking:
            attention.warn([f"Warning: {url} is not ready: {lacking}"])
        elif not quiet and route.route.options.redirect_to:
            click.echo(f"{url} redirects to {route.route.options.redirect_to}")
        elif not quiet:
            click.echo(f"{route.service_name} is at {url}")


def expects_certificate(route: pb.RouteStatus) -> bool:
    """Whether the route's first certificate may come within seconds. A new router fails the first checks."""
    state = state_of(route.certificate, datetime.now(UTC))
    return state.word == "pending" and not lacks_dns(route.certificate)


def _route_problems(route: pb.RouteStatus) -> list[str]:
    is_served = route.running_tasks or route.route.options.redirect_to
    problems = [] if is_served else [route.problem or "no task serves it"]
    state = state_of(route.certificate, datetime.now(UTC))
    if state.word == "expired":
        problems.append(f"its certificate is {state}")
    elif state.word in ("pending", "failed"):
        problems.append(f"it has no certificate yet ({state.error or 'see `swarmlet route ls`'})")
    return problems
