"""The resource usage of a service or node in the last hour: queries the nodes, and sums their series."""

import asyncio
import math
from collections.abc import AsyncGenerator, Iterable, MutableSequence
from contextlib import aclosing, suppress
from typing import Final

from swarmlet.api import pb
from swarmlet.api.defaults import USAGE_POINTS
from swarmlet.api.errors import SwarmletError
from swarmlet.api.taskstate import is_running
from swarmlet.control.agents import AgentCaller
from swarmlet.control.references import find_named, find_node
from swarmlet.store.routes import router_service
from swarmlet.store.tables import Tables

ALL_NODES_MAX: Final = 100
"""In larger swarms, only the nodes that still have a task of the service are asked, also an ended one;
for a service with routes, also those with a router."""
AT_ONCE_MAX: Final = 16
NODE_TIMEOUT_SECONDS: Final = 5.0
TIMEOUT_SECONDS: Final = 20.0


async def usage_history(
    view: Tables, agents: AgentCaller, request: pb.UsageHistoryRequest, *, own_id: str
) -> AsyncGenerator[pb.UsageHistoryResponse]:
    """Yields one response with a service's or node's usage, summed over the nodes. Raises NotFound."""
    if request.node:
        service_id, expected = "", {find_node(view, request.node, own_id=own_id).id}
    else:
        service = find_named(view.services, request.service)
        service_id = service.id
        tasks = view.tasks.find("service", service_id)
        expected = {task.node_id for task in tasks if view.nodes.get(task.node_id) is not None}
        if service.spec.endpoint_spec.routes and (router := router_service(view)) is not None:
            expected |= {task.node_id for task in view.tasks.find("service", router.id) if is_running(task)}
    queries_all = bool(service_id) and len(view.nodes) <= ALL_NODES_MAX
    waiting = [
        node.id
        for node in view.nodes
        if node.status.state == pb.NODE_STATE_READY and (queries_all or node.id in expected)
    ]
    call = pb.AgentCall(usage_history=pb.UsageHistoryCall(service_id=service_id))
    sums = {field.name: [math.nan] * USAGE_POINTS for field in pb.UsageSeries.DESCRIPTOR.fields}

    async def query_nodes() -> None:
        while waiting:
            node_id = waiting.pop()
            with suppress(SwarmletError, TimeoutError):
                async with (
                    asyncio.timeout(NODE_TIMEOUT_SECONDS),
                    aclosing(agents.call(node_id, call)) as responses,
                ):
                    series = (await anext(responses, pb.AgentAnswer())).usage_history
                for name, values in sums.items():
                    _add(values, getattr(series, name))
                expected.discard(node_id)

    with suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT_SECONDS), asyncio.TaskGroup() as group:
            for _ in range(min(AT_ONCE_MAX, len(waiting))):
                group.create_task(query_nodes())
    yield pb.UsageHistoryResponse(series=pb.UsageSeries(**sums), missing_nodes=len(expected))


def _add(sums: MutableSequence[float], values: Iterable[float]) -> None:
    """Adds `values` to `sums` point by point. Skips negative and non-finite values; NaN means no data."""
    for position, value in zip(range(len(sums)), values, strict=False):
        if 0 <= value < math.inf:
            sums[position] = value if math.isnan(sums[position]) else sums[position] + value
