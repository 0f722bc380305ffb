"""The resource usage of tasks, requested from the nodes once for all tabs that show it."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import aclosing
from typing import Any, Final

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.control.serving.frontend import Node
from swarmlet.monitoring.shared_poller import SharedPoller

_RETRY_SECONDS: Final = 2.0
_STALE_SECONDS: Final = 10.0
"""Nodes that have not answered for this long are left out."""
_LINGER_SECONDS: Final = 5.0

log = structlog.get_logger(__name__)


class UsagePoller(SharedPoller):
    """Follows the resource usage of all tasks while any tab is inside `wanted`."""

    def __init__(self, node: Node) -> None:
        super().__init__(_LINGER_SECONDS)
        self._node = node
        self._reports: dict[str, tuple[float, list[pb.TaskStats]]] = {}

    def sums(self) -> dict[str, Any]:
        """Returns the usage by service and node: percent of one processor, and bytes of memory."""
        services: dict[str, list[float]] = defaultdict(lambda: [0, 0])
        nodes: dict[str, list[float]] = {}
        for node_id, tasks in self._fresh():
            whole = nodes[node_id] = [0, 0]
            for task in tasks:
                for sums in (whole, services[task.service_id]):
                    sums[0] = round(sums[0] + task.cpu_percent, 1)
                    sums[1] += task.memory_bytes
        return {"services": services, "nodes": nodes}

    def tasks_of(self, object_id: str) -> dict[str, list[float]]:
        """Returns CPU percent, memory, its limit, and bytes in and out for each task of a service or node."""
        return {
            task.task_id: [
                round(task.cpu_percent, 1),
                task.memory_bytes,
                task.memory_limit_bytes,
                task.received_bytes,
                task.sent_bytes,
            ]
            for node_id, tasks in self._fresh()
            for task in tasks
            if object_id in (node_id, task.service_id)
        }

    def _fresh(self) -> Iterator[tuple[str, list[pb.TaskStats]]]:
        """Drops stale reports, and returns each remaining node's id with its task statistics."""
        now = time.monotonic()
        self._reports = {
            node: report for node, report in self._reports.items() if now - report[0] < _STALE_SECONDS
        }
        return ((node, tasks) for node, (_, tasks) in self._reports.items())

    def _forget(self) -> None:
        """Clears the cached statistics."""
        self._reports.clear()

    async def _run(self) -> None:
        """Streams task statistics into the cache, and reconnects after errors."""
        while True:
            try:
                request = pb.ServiceStatsRequest(follow=True)
                async with aclosing(self._node.control().service_stats(request)) as responses:
                    async for response in responses:
                        if response.stats.node_id:
                            self._reports[response.stats.node_id] = (
                                time.monotonic(),
                                list(response.stats.tasks),
                            )
            except SwarmletError as error:
                log.debug("cannot read the resource usage of tasks", reason=error.message)
            await asyncio.sleep(_RETRY_SECONDS)
