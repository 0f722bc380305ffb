"""Finds the published UDP ports on which a task of this node does not listen, from its socket table."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from swarmlet.agent.ports.sockets import open_sockets
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound
from swarmlet.runtime.base import TaskController


async def mark_closed_udp_ports(
    task: pb.Task, controller: TaskController, probes: Iterable[pb.PortProbe]
) -> None:
    """Marks the probes of the running task's UDP ports as refused where it has no socket."""
    targets = {port.target_port for port in task.endpoint.spec.ports if port.protocol == pb.PORT_PROTOCOL_UDP}
    if not targets:
        return
    task_probes = [
        probe
        for probe in probes
        if probe.service_id == task.service_id
        and probe.port.protocol == pb.PORT_PROTOCOL_UDP
        and (probe.answered or probe.is_elsewhere)
    ]
    if not task_probes:
        return
    # The task may end meanwhile, or be out of sight.
    with suppress(NotFound, FailedPrecondition, OSError):
        async with open_sockets(task, controller) as sockets:
            closed = set() if sockets is None else targets - await sockets.udp_listeners(targets)
        for probe in task_probes:
            if probe.port.target_port in closed:
                probe.answered, probe.refused_by_tasks, probe.error = False, True, "nothing listens"
