"""Finds the other managers' dashboards, where a page can continue when this manager is lost.

They are expected at this one's port, and by name if the page uses this manager's name.
"""

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.dashboard.request_context import PARTS
from swarmlet.monitoring.quorum_status import managers_of
from swarmlet.monitoring.rows import Row, node_row
from swarmlet.transport.addresses import is_loopback, join_address, split_address


async def other_pages(request: web.Request) -> list[Row]:
    """The names of the other managers, each with an origin such as https://192.0.2.7:8377."""
    transport, node = request.transport, request.app[PARTS].node
    if transport is None:
        return []
    port = transport.get_extra_info("sockname")[1]
    pages = []
    for manager in await managers_of(node):
        if manager.id == node.info().node_id:
            continue
        host = _host_of(manager, node.hostname.lower(), (request.url.host or "").lower())
        # Without TLS, dashboards listen only on loopback.
        if host and (request.secure or is_loopback(host)):
            scheme = "https" if request.secure else "http"
            pages.append({"name": node_row(manager)["name"], "url": f"{scheme}://{join_address(host, port)}"})
    return pages


def _host_of(manager: pb.Node, own_name: str, requested: str) -> str:
    """Returns the host at which a browser reaches that manager's dashboard.

    If the page of manager "one" was opened as one.example.com, that of "two" is at two.example.com.
    """
    name, _, domain = requested.partition(".")
    address = manager.manager_status.addr
    if name == own_name and manager.description.hostname:
        address = ".".join(filter(None, (manager.description.hostname.lower(), domain)))
    try:
        return split_address(address)[0]
    except InvalidArgument:
        return ""
