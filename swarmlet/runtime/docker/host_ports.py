"""Names the program that has a port which the engine could not publish for a task in host mode."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.rules.services.port_targets import in_use_by, is_ipv6_only
from swarmlet.runtime.base import TaskFailed
from swarmlet.util.listeners import own_inodes, program_of, sockets_at

_REFUSALS = ("address already in use", "port is already allocated")
"""The engine's errors for a port in use by a program, and by another container."""


@asynccontextmanager
async def naming_programs(task: pb.Task) -> AsyncIterator[None]:
    """Prefixes a TaskFailed about a port in use with that port and the program that holds it."""
    try:
        yield
    except TaskFailed as error:
        is_port_conflict = any(refusal in str(error) for refusal in _REFUSALS)
        if is_port_conflict and (conflict := await asyncio.to_thread(_conflict, task)):
            raise TaskFailed(f"{conflict}: {error}") from error
        raise


def _conflict(task: pb.Task) -> str:
    """Returns a message that names the program listening on one of the task's host ports; else empty."""
    addresses = {
        (word_of(pb.PortProtocol, port.protocol), port.published_port): port.host_ip or "0.0.0.0"
        for port in task.endpoint.ports or task.endpoint.spec.ports
        if port.publish_mode == pb.PUBLISH_MODE_HOST and not is_ipv6_only(port)
    }
    daemon_inodes = own_inodes()
    for socket in sockets_at(addresses):
        if (
            socket.is_listener
            and socket.inode not in daemon_inodes
            and socket.overlaps(addresses[socket.protocol, socket.number])
        ):
            return f"port {socket.number}/{socket.protocol} is {in_use_by(program_of(socket))}"
    return ""
