"""Waits until the published ports of a lab that has just started answer.

Nodes are Ready before they have reported that their tasks are gone, so the stored states prove nothing. The
nodes therefore connect to their own ports, as for `network diagnose`.
"""

import asyncio
import contextlib
from collections.abc import Collection

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import is_ready
from swarmlet.control.diagnostics.port_findings import UNPUBLISHED, UNSERVED
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.view import ClusterView
from swarmlet.lab.vms import ports

TIMEOUT_SECONDS = 60.0
"""How long the wait continues after the last service has begun to answer."""
_CALL_SECONDS = 15.0
_POLL_SECONDS = 0.3
_FAULTS = (UNPUBLISHED, UNSERVED, "no-report")


async def wait_for_ports(lab: ClusterView, node_names: Collection[str]) -> list[str]:
    """Waits until the ports answer on these nodes. Returns the names of the services that were too late."""
    layout, loop = lab.layout, asyncio.get_running_loop()
    absent_ids = {node.node_id for node in layout.nodes if node.name not in node_names}
    seconds = TIMEOUT_SECONDS * layout.slowdown
    async with lab.connect(await lab.leader()) as client:
        pending = list(filter(_should_answer, await client.services(timeout=seconds)))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds) as timeout:
                while pending:
                    await asyncio.sleep(_POLL_SECONDS * layout.slowdown)
                    for service in list(pending):
                        if await _answers(lab, client, service, absent_ids):
                            pending.remove(service)
                            timeout.reschedule(loop.time() + seconds)
    return sorted(service.spec.name for service in pending)


def _should_answer(service: pb.Service) -> bool:
    """Whether the service publishes ports, and is neither a job nor scaled to zero."""
    mode = service.spec.mode
    is_stopped = mode.HasField("replicated") and not mode.replicated.replicas
    return bool(service.endpoint.ports) and not is_job(mode) and not is_stopped


async def _answers(lab: ClusterView, client: NodeClient, service: pb.Service, absent_ids: set[str]) -> bool:
    """Whether the service has ready tasks, and its published ports work on all nodes but `absent_ids`."""
    seconds = _CALL_SECONDS * lab.layout.slowdown

    async def ready_ids() -> set[str]:
        return {task.id for task in await client.tasks(timeout=seconds, service=service.id) if is_ready(task)}

    async def has_fault() -> bool:
        request = pb.DiagnoseNetworksRequest(reference=service.id, published_ports=True)
        responses = client.control.DiagnoseNetworks(request, timeout=seconds)
        findings = [finding async for response in responses for finding in response.diagnosis.findings]
        return any(finding.kind in _FAULTS and finding.node_id not in absent_ids for finding in findings)

    if lab.layout.vms:
        forwarded = await asyncio.to_thread(ports.load, lab.layout)
        if not any(port.service == service.spec.name and port.nodes for port in forwarded):
            return False
    try:
        before = await ready_ids()
        # A diagnosis skips a service that has no task, or changes meanwhile.
        return bool(before) and not await result_or_raise(has_fault()) and before == await ready_ids()
    except SwarmletError:
        return False
