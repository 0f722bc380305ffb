"""Follows the swarm's autolock settings on a manager; the `KeyStore` has the keys."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.node.state.keystore import KeyStore
from swarmlet.store.store import Store
from swarmlet.store.watch import WatchOverflow

RETRY_SECONDS = 1.0

log = structlog.get_logger(__name__)


@dataclass(eq=False, kw_only=True)
class KeyReconciler:
    """Keeps a manager's keys in step with the cluster's settings while the manager runs.

    When the unlock key changes, or autolock is turned on or off, the keys are sealed again, a new key
    replaces the one that seals the manager's files, and the files are sealed with it: the old unlock key
    and an old copy of the keys cannot open anything that is written afterwards.
    """

    keystore: KeyStore
    store: Store
    read_barrier: Callable[[], Awaitable[None]]
    """Returns once the store has all that the leader had committed at the call."""
    reseal: Callable[[], Awaitable[None]]
    """Returns once all of raft's files are sealed with the current key."""
    just_locked: Callable[[], None]
    """Called when the keys were stored unsealed until now.

    Whatever they sealed may have been read, including the private key of the certificate.
    """

    async def run(self) -> None:
        """Reconciles the keys after each change of the cluster, until cancelled. Retries after errors."""
        with self.store.watching(lambda change: isinstance(change.current, pb.Cluster)) as watcher:
            while True:
                try:
                    await self._reconcile()
                except (SwarmletError, OSError) as error:
                    log.warning("cannot update the keys of this manager's files", error=str(error))
                    await asyncio.sleep(RETRY_SECONDS)
                    continue
                try:
                    await watcher.next()
                except WatchOverflow:
                    continue

    async def _reconcile(self) -> None:
        """Rotates the manager's keys if the unlock key has changed, and reseals what older keys sealed."""
        keys = self.keystore.keys
        cluster = await self._cluster_to_follow()
        if cluster is not None and not keys.has_unlock_key(cluster.unlock_key):
            was_locked = keys.locks
            await asyncio.to_thread(keys.follow, cluster.unlock_key, cluster.version.index)
            log.info("the keys of this manager's files were sealed again", locks=keys.locks)
            if keys.locks and not was_locked:
                self.just_locked()
        # Also finishes a change that a crash interrupted.
        if keys.ring.older:
            await self.reseal()
            await asyncio.to_thread(self.keystore.reseal_identity)
            await asyncio.to_thread(keys.forget_older)

    async def _cluster_to_follow(self) -> pb.Cluster | None:
        """Returns the cluster, but no outdated one with another unlock key. Raises SwarmletError.

        A cluster that is older than the keys is usually a state that this manager passes while it catches up.
        But after a repair, the keys may come from log entries that the swarm has lost. Only the leader can
        tell the two apart.
        """
        keys, cluster = self.keystore.keys, self.store.view.cluster()
        if cluster is None or keys.has_unlock_key(cluster.unlock_key):
            return cluster
        if keys.is_followed(cluster.unlock_key, cluster.version.index):
            await self.read_barrier()
        return self.store.view.cluster()
