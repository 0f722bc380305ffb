"""The chapter of both demos in which a second manager dies, and then a replica crashes."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from time import monotonic

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.taskstate import is_desired, is_ready
from swarmlet.lab.loadgen import LoadGenerator
from swarmlet.lab.show import Show, run_swarmlet
from swarmlet.lab.view import ClusterView

AVOIDED_SECONDS = 3.0
"""How long requests may fail after a crash, according to the manual."""
_TIMEOUT_SECONDS = 60.0
_REQUEST_TIMEOUT_SECONDS = 5.0
_POLL_SECONDS = 0.05
_SAMPLE_REQUESTS = 6


@dataclass
class LostMajority:
    """Needs three managers of which one is dead, and a service with at least three replicas."""

    show: Show
    lab: ClusterView
    dir_flags: Sequence[str]
    service: str
    requests_per_second: float
    slowdown: float = 1.0
    _tasks: list[pb.Task] = field(init=False, default_factory=list)
    """The service's desired tasks, as a leader has last listed them."""

    async def choose_nodes(self, dead: str) -> tuple[str, str]:
        """Returns the manager to kill, and the one to keep, which has more replicas."""
        await self._until(self._are_all_ready, "all replicas to be ready")
        alive = (node.name for node in self.lab.layout.nodes if node.name != dead)
        second, survivor = sorted(alive, key=lambda name: len(self._tasks_on(name)))
        return second, survivor

    async def play(
        self, second: str, survivor: str, url: str, crash: Callable[[pb.Task], Awaitable[None]]
    ) -> None:
        """Kills `second`, crashes a task on `survivor`, which `url` leads to, and starts `second` again."""
        task, lost_ids = self._tasks_on(survivor)[0], {task.id for task in self._tasks_on(second)}
        self.show.chapter(f"{second} dies too: {survivor} has no leader, and one of its replicas crashes")
        await run_swarmlet(self.show, self.lab, "lab", "kill", second, *self.dir_flags)
        await self._until(partial(self._serves_alone, survivor, url), f"{survivor} to serve without a leader")
        await crash(task)
        await self._count_requests(task, url)
        await run_swarmlet(self.show, self.lab, "lab", "start", second, *self.dir_flags)

        async def has_recovered() -> bool:
            return await self._are_all_ready() and lost_ids.isdisjoint(task.id for task in self._tasks)

        count = len(self._tasks)
        await self._until(has_recovered, "the lost replicas to be replaced")
        is_kept = len(self._tasks) == count and any(other.id == task.id for other in self._tasks)
        self.show.holds(
            f"with a leader again, {count} tasks run, and the restarted one is among them", is_kept
        )

    def _tasks_on(self, name: str) -> list[pb.Task]:
        return [task for task in self._tasks if task.node_id == self.lab.layout.node(name).node_id]

    async def _are_all_ready(self) -> bool:
        """Lists the tasks anew. Returns False without a leader, or while a slot has no ready task."""
        with suppress(SwarmletError):
            async with self.lab.connect(await self.lab.leader()) as client:
                timeout = _REQUEST_TIMEOUT_SECONDS * self.slowdown
                tasks = await client.tasks(timeout=timeout, service=self.service)
            self._tasks = list(filter(is_desired, tasks))
            return sorted(task.slot for task in self._tasks if is_ready(task)) == sorted(
                {t.slot for t in tasks}
            )
        return False

    async def _serves_alone(self, name: str, url: str) -> bool:
        info = await self.lab.info_of(self.lab.layout.node(name))
        if info is None or info.session_transport:
            return False
        return not (await self._load([url] * _SAMPLE_REQUESTS).once()).failed

    async def _count_requests(self, task: pb.Task, url: str) -> None:
        """Sends requests until the crashed task answers again, and checks that the others serve meanwhile."""
        # A program of the demo answers with its slot, and a container with its hostname.
        marks = (f"task {task.slot} on", task.status.container_status.container_id[:12])

        async def is_back() -> bool:
            return any(mark in body for body in load.outcome.bodies for mark in marks)

        began = monotonic()
        async with self._load([url]) as load:
            await self._until(is_back, f"{self.service}.{task.slot} to answer again")
        seconds, outcome = monotonic() - began, load.outcome
        self.show.time("no leader: crashed replica answers again", seconds)
        self.show.figure("requests after the crash / failed", f"{outcome.total} / {outcome.failed}")
        self.show.holds(
            f"its node has restarted it after {seconds:.1f} s; {outcome.failed} of {outcome.total} "
            "requests failed meanwhile",
            # It would have got at most every second request.
            outcome.failed <= self.requests_per_second * AVOIDED_SECONDS * self.slowdown / 2,
            outcome.reasons(),
        )

    def _load(self, urls: Sequence[str]) -> LoadGenerator:
        timeout = _REQUEST_TIMEOUT_SECONDS * self.slowdown
        return LoadGenerator(urls, rate=self.requests_per_second, timeout=timeout)

    async def _until(self, holds: Callable[[], Awaitable[bool]], what: str) -> None:
        timeout = _TIMEOUT_SECONDS * self.slowdown
        deadline = monotonic() + timeout
        while not await holds():
            if monotonic() > deadline:
                raise FailedPrecondition(f"waited {timeout:.0f} s for {what}")
            await asyncio.sleep(_POLL_SECONDS * self.slowdown)
