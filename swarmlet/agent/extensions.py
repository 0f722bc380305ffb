"""The agent's extension points. `node` fills them with the router of `https` and the dumps of `backups`."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

from swarmlet.api import pb
from swarmlet.network.table import EndpointTable
from swarmlet.runtime.base import Execution, TaskController

type PipeOutput = Callable[[TaskController | None, pb.ExecSpec, Execution], Awaitable[None]]
"""Runs a command in a task (None if it is gone), and pipes its output into another execution."""


class Totals(NamedTuple):
    """Counts of HTTP requests, for the dashboard's plots."""

    requests: float = 0
    errors: float = 0
    timed_requests: float = 0
    seconds: float = 0


class TaskHooks(Protocol):
    """Manages proxy tasks, which forward requests to other tasks and so must follow the endpoint table."""

    def expect(self, task: pb.Task, life: asyncio.Task[None]) -> None:
        """Registers a new task machine, which `life` runs."""

    def running(self, task: pb.Task, controller: TaskController) -> AbstractAsyncContextManager[None]:
        """Starts any task, and keeps a proxy configured during the block."""

    def wait_reason(self, task: pb.Task) -> str:
        """Returns what a task waits for before the hook `running` lets it start; empty if nothing."""

    def redact(self, task: pb.Task, line: bytes) -> bytes:
        """Returns a line of the task's log as users may see it."""

    def take(self, assignments: pb.Assignments, table: EndpointTable) -> None:
        """Applies new assignments, and the endpoint table that results from them."""

    def reroute(self, table: EndpointTable) -> None:
        """Applies an endpoint table that has changed without new assignments."""

    async def applied(self) -> None:
        """Waits until all proxies use the current table."""

    async def drained(self) -> None:
        """Waits until all proxies use the current table, and their requests to draining tasks end."""

    async def measure_traffic(self) -> dict[str, Totals] | None:
        """Returns the requests since the last call by service id; None if no proxy has counted any route."""
