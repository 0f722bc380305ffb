"""The data of the plots of a service or node: its last hour, and the deployments in it."""

import asyncio
import math
import time
from contextlib import aclosing, suppress
from typing import Final

from swarmlet.api import pb
from swarmlet.api.defaults import USAGE_POINTS, USAGE_STEP_SECONDS
from swarmlet.api.errors import SwarmletError
from swarmlet.control.serving.frontend import Node
from swarmlet.monitoring.rows import Row, seconds
from swarmlet.util.task_set import cancel

SHARED_SECONDS: Final = USAGE_STEP_SECONDS / 2
"""How long a result is cached for all tabs: a service may be on a thousand nodes."""
_SHARED_MAX: Final = 64
_SERVICES_MAX: Final = 20
"""How many services' deployments a node's plots mark; the most recently changed come first."""


class Plots:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._shared: dict[tuple[str, str], tuple[float, asyncio.Task[Row]]] = {}

    async def of(self, kind: str, object_id: str) -> Row:
        """Returns the plots of a service or node.

        `kind` is "service" or "node". With `error` instead of the points if the swarm cannot answer.
        """
        now, key = time.monotonic(), (kind, object_id)
        self._shared = {
            other: (at, task)
            for other, (at, task) in self._shared.items()
            if not task.done() or (now - at < SHARED_SECONDS and not task.cancelled())
        }
        if key not in self._shared:
            if len(self._shared) >= _SHARED_MAX:
                return {"error": "too many plots are open on this manager"}
            self._shared[key] = now, asyncio.create_task(self._read(kind, object_id))
        # Other tabs may be waiting for it.
        return await asyncio.shield(self._shared[key][1])

    async def stop(self) -> None:
        await cancel(*(task for _, task in self._shared.values()))

    async def _read(self, kind: str, object_id: str) -> Row:
        """Fetches the usage history and deployments of a service or node; on failure, a row with `error`."""
        now = time.time()
        request = pb.UsageHistoryRequest(**{kind: object_id})
        try:
            async with aclosing(self._node.control().usage_history(request)) as responses:
                response = await anext(responses)
            deployments = await self._deployments(kind, object_id, now - USAGE_POINTS * USAGE_STEP_SECONDS)
        except SwarmletError as error:
            return {"error": error.message}
        return {
            "until": round(now, 1),
            "step": USAGE_STEP_SECONDS,
            "cpu": [None if math.isnan(value) else round(value, 2) for value in response.series.cpu_percent],
            "memory": [None if math.isnan(value) else round(value) for value in response.series.memory_bytes],
            **_traffic(response.series),
            "missing": response.missing_nodes,
            "deployments": deployments,
        }

    async def _deployments(self, kind: str, object_id: str, since: float) -> list[Row]:
        """Returns the revisions made after `since` of the service, or of those with new tasks on the node."""
        control, service_ids = self._node.control(), [object_id]
        if kind == "node":
            request = pb.ListTasksRequest(filters=[pb.Filter(key="node", values=[object_id])])
            tasks = sorted((await control.list_tasks(request)).tasks, key=lambda t: -seconds(t.created_at))
            recent = dict.fromkeys(task.service_id for task in tasks if seconds(task.created_at) >= since)
            service_ids = list(recent)[:_SERVICES_MAX]
        rows: list[Row] = []
        for service_id in service_ids:
            # It may have been removed, or the swarm has no history yet.
            with suppress(SwarmletError):
                response = await control.list_revisions(pb.ListRevisionsRequest(reference=service_id))
                rows += (
                    {
                        "at": seconds(revision.created_at),
                        "service": revision.spec.name,
                        "revision": revision.number,
                        "rollback": revision.is_rollback,
                        "image": revision.spec.task_template.container_spec.image,
                    }
                    for revision in response.revisions
                    if seconds(revision.created_at) >= since
                )
        return sorted(rows, key=lambda row: row["at"])


def _traffic(series: pb.UsageSeries) -> Row:
    """Returns requests and errors per second, and the mean response time in milliseconds, if any is known."""
    if all(map(math.isnan, series.requests)):
        return {}
    times = zip(series.response_seconds, series.timed_requests, strict=True)
    return {
        "requests": [None if math.isnan(value) else round(value, 3) for value in series.requests],
        "errors": [None if math.isnan(value) else round(value, 3) for value in series.errors],
        "latency": [round(1000 * total / count, 2) if count > 0 else None for total, count in times],
    }
