"""A live view of a lab's tasks, nodes and services, for waiting without polling."""

import asyncio
import contextlib
from collections.abc import Callable
from time import monotonic

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.lab.client import NodeClient
from swarmlet.lab.cluster import Lab
from swarmlet.transport.ttrpc.blocking import CallFailed
from tests.clusters.control import RETRY_SECONDS


class Board:
    """The cluster's tasks and nodes as one manager tells them, kept current by its watch.

    Follows another manager of the lab when the one it listens to goes.
    """

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.tasks: dict[str, pb.Task] = {}
        self.nodes: dict[str, pb.Node] = {}
        self.services: dict[str, pb.Service] = {}
        self._changed = asyncio.Condition()
        self._listener: asyncio.Task[None] | None = None
        self.avoid = ""
        """A node about to be killed: listen to another."""

    async def __aenter__(self) -> Board:
        self._listener = asyncio.create_task(self._listen())
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._listener is not None
        self._listener.cancel()
        await asyncio.gather(self._listener, return_exceptions=True)

    async def listen_without(self, name: str) -> None:
        """Listens to another manager than `name` from now on."""
        self.avoid = name
        await self.__aexit__()
        await self.__aenter__()

    async def until(self, true: Callable[[], bool], *, timeout: float = 60.0) -> float:
        """Waits for `true` to hold of what is known; returns when it did, by the monotonic clock."""
        async with asyncio.timeout(timeout), self._changed:
            await self._changed.wait_for(true)
        return monotonic()

    def running(self, service_id: str) -> list[pb.Task]:
        return [task for task in self.tasks.values() if task.service_id == service_id and is_running(task)]

    async def _listen(self) -> None:
        request = pb.WatchRequest(kinds=["task", "node", "service"])
        while True:
            for node in self.lab.live_managers():
                if node.name == self.avoid:
                    continue
                with contextlib.suppress(CallFailed):
                    async with NodeClient(node.socket) as client:
                        async for response in client.control.Watch(request):
                            await self._take(response)
            await asyncio.sleep(RETRY_SECONDS)

    async def _take(self, response: pb.WatchResponse) -> None:
        async with self._changed:
            if response.snapshot:
                for table in (self.tasks, self.nodes, self.services):
                    table.clear()
            for event in response.events:
                gone = event.kind == pb.CHANGE_KIND_DELETE
                match event.object.WhichOneof("object"):
                    case "task":
                        _put(self.tasks, event.object.task.id, event.object.task, gone)
                    case "node":
                        _put(self.nodes, event.object.node.id, event.object.node, gone)
                    case "service":
                        _put(self.services, event.object.service.id, event.object.service, gone)
            self._changed.notify_all()


def _put[Object](table: dict[str, Object], key: str, item: Object, gone: bool) -> None:
    if gone:
        table.pop(key, None)
    else:
        table[key] = item
