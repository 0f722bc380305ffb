"""Waits for the requests that a stopping task has not answered yet.

The kernel knows no requests, but it knows which end of a connection has sent data last. If that is the
client, it probably waits for a response. A wrong conclusion only moves the stop signal within its time limit.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import ExitStack, closing
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

from swarmlet.api import pb
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.table import EndpointTable

if TYPE_CHECKING:
    from swarmlet.network.netlink.sockets import ServerConnection

POLL_SECONDS = 0.05
QUICK_RESPONSE_SECONDS = 0.1
"""Busy kept connections always have a request in flight. Those that get responses this often are awaited only
for this long, because no later moment would be better. It must exceed `sockets.SETTLE_SECONDS`."""
_TICK_SECONDS_MAX = 0.01
"""The kernel counts in ticks, so a response from just before the wait can seem to be younger than it."""
REQUEST_AGE_SECONDS_MAX = 60.0
"""Older data needed no response, like the acknowledgement of an HTTP/2 frame."""


async def wait_for_requests(
    task: pb.Task, location: Path | Collection[str], table: Callable[[], EndpointTable]
) -> None:
    """Returns when the task has no request in flight, or no other replica takes the new ones.

    `location` is the task's network namespace, or its addresses in that of this process. Raises NotFound
    and OSError.
    """
    replicas = _other_replicas(table(), task)
    if not _is_serving(replicas):
        return
    # The members of a cluster stream to each other for as long as they run.
    networks = (network for replica in replicas for network in replica.networks)
    peers = {address.partition("/")[0] for network in networks for address in network.addresses}
    loop = asyncio.get_running_loop()
    with ExitStack() as stack:
        namespace, addresses = None, None
        if isinstance(location, Path):
            namespace = stack.enter_context(closing(await asyncio.to_thread(Namespace, location)))
        else:
            addresses = location
        began = loop.time()
        while _is_serving(_other_replicas(table(), task)):
            silent_seconds = min(loop.time() - began, QUICK_RESPONSE_SECONDS) - _TICK_SECONDS_MAX
            check = partial(_has_requests, addresses, peers, silent_seconds)
            if not await (namespace.run(check) if namespace else asyncio.to_thread(check)):
                return
            await asyncio.sleep(POLL_SECONDS)


def has_request(connection: ServerConnection, silent_seconds: float = 0.0) -> bool:
    """Whether a response is being sent, or is due on a connection that has had none for `silent_seconds`."""
    if connection.has_unsent_data:
        return True
    is_recent = connection.received_seconds_ago < REQUEST_AGE_SECONDS_MAX
    return connection.has_received_last and is_recent and connection.sent_seconds_ago >= silent_seconds


def _other_replicas(table: EndpointTable, task: pb.Task) -> list[pb.TaskEndpoint]:
    """Returns the other endpoints of the task's service; none if the task itself is not draining."""
    services = (service for service in table.services if service.service_id == task.service_id)
    endpoints = {endpoint.task_id: endpoint for service in services for endpoint in service.endpoints}
    task_endpoint = endpoints.pop(task.id, pb.TaskEndpoint())
    return list(endpoints.values()) if task_endpoint.state == pb.ENDPOINT_STATE_DRAINING else []


def _is_serving(replicas: Collection[pb.TaskEndpoint]) -> bool:
    """Whether any of the replicas is active, and so takes new requests."""
    return any(replica.state == pb.ENDPOINT_STATE_ACTIVE for replica in replicas)


def _has_requests(addresses: Collection[str] | None, peers: Collection[str], silent_seconds: float) -> bool:
    """Whether a client other than `peers` has a request in flight in this thread's network namespace.

    Checks the local `addresses`, or all but loopback if that is None. Blocking.
    """
    # Imported in the thread: a node without overlay networks has not loaded pyroute2.
    from swarmlet.network.netlink.sockets import server_connections

    for connection in server_connections():
        if has_request(connection, silent_seconds):
            local_address, peer = ip_address(connection.ends.own), ip_address(connection.ends.peer)
            is_served = (
                not local_address.is_loopback if addresses is None else str(local_address) in addresses
            )
            if is_served and str(peer) not in peers:
                return True
    return False
