"""The volumes that restores and rehearsals fill: reserves their names, and removes them afterwards.

A restore removes its own. If its leader or its node was lost, the leader does so once the node reports them.
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.taskstate import is_occupying
from swarmlet.backups.restic.layout import TEMPORARY_SUFFIXES
from swarmlet.control.agents import AgentCaller
from swarmlet.control.operations.volume_calls import complete_call, inspect_volume
from swarmlet.store.store import Store
from swarmlet.store.watch import ObjectChange
from swarmlet.util.locks import Locks

UNUSED_TIMEOUT_SECONDS = 120.0
"""How long the tasks that have filled a volume may take to stop."""
RETRY_SECONDS = 5.0


class ScratchVolumes:
    def __init__(self, store: Store, agents: AgentCaller) -> None:
        self._store = store
        self._agents = agents
        self._locks = Locks()

    @asynccontextmanager
    async def reserved(self, names: Collection[str]) -> AsyncIterator[None]:
        """Locks the volume names for the block, so that nobody else fills or removes these volumes."""
        async with AsyncExitStack() as held:
            for name in sorted(set(names)):
                await held.enter_async_context(self._locks[name])
            yield

    async def until_unused(self, names: Collection[str]) -> None:
        """Waits until no task writes to the volumes any more. Raises FailedPrecondition."""
        try:
            async with asyncio.timeout(UNUSED_TIMEOUT_SECONDS):
                await self._store.until(lambda: not any(map(self._is_used, names)))
        except TimeoutError:
            raise FailedPrecondition(f"a task still uses volume {min(names)}: try again later") from None

    async def remove(self, names: Collection[str], node_id: str) -> None:
        """Removes the volumes from that node, and from all that report them. Raises FailedPrecondition."""
        await self.until_unused(names)
        for name in names:
            for holder in sorted({node_id, *self._holders(name)}):
                await self._remove_from(holder, name)

    async def remove_abandoned(self) -> None:
        """Removes the scratch volumes that nobody needs. A job of the leader: runs until it is cancelled."""
        view = self._store.view
        with self._store.watching(_reports_scratch) as watcher:
            while True:
                names = sorted(filter(_is_scratch, map(str, view.nodes.index_keys("volume"))))
                for name in names:
                    if not self._locks[name].locked():
                        await self._remove_if_abandoned(name)
                await watcher.changed(RETRY_SECONDS if any(map(self._holders, names)) else None)

    async def _remove_if_abandoned(self, name: str) -> None:
        view = self._store.view
        async with self.reserved([name]):
            # A move needs its filled volume under any leader.
            moving = view.volume_claims.find("moving", True)
            is_moved = any(claim.move.filled_volume == name for claim in moving)
            # Only its name says that this is a scratch volume. If a service mounts it, or it is claimed, it
            # is a user's volume that happens to have such a name.
            is_mounted = any(not task.one_off for task in view.tasks.find("local_volume", name))
            is_claimed = bool(view.volume_claims.find("name", name))
            if is_moved or is_mounted or is_claimed or self._is_used(name):
                return
            for node_id in self._holders(name):
                with suppress(SwarmletError):
                    await self._remove_from(node_id, name)

    async def _remove_from(self, node_id: str, name: str) -> None:
        view = self._store.view
        if (await inspect_volume(view, self._agents, node_id, name)).exists:
            await complete_call(view, self._agents, node_id, pb.VolumeCall(name=name, remove=True))

    def _holders(self, name: str) -> list[str]:
        """Returns the ids of the Ready nodes that report the volume."""
        nodes = self._store.view.nodes.find("volume", name)
        return [node.id for node in nodes if node.status.state == pb.NODE_STATE_READY]

    def _is_used(self, name: str) -> bool:
        """Whether a task on a node that is not Down still uses the volume."""
        view = self._store.view
        tasks = filter(is_occupying, view.tasks.find("local_volume", name))
        nodes = filter(None, (view.nodes.get(task.node_id) for task in tasks))
        return any(node.status.state != pb.NODE_STATE_DOWN for node in nodes)


def _is_scratch(name: str) -> bool:
    return name.endswith(TEMPORARY_SUFFIXES)


def _reports_scratch(change: ObjectChange) -> bool:
    """Whether the change is of a node that reports a scratch volume."""
    return isinstance(change.new, pb.Node) and any(map(_is_scratch, change.new.description.volumes.names))
