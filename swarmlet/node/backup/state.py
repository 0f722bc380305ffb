"""A manager's state as a backup holds it, for `system backup` and for scheduled backups."""

import asyncio
from datetime import datetime

from swarmlet import __version__
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.node.backup import file_format
from swarmlet.raft.node import RaftNode
from swarmlet.store.store import Store

BACKUP_FORMAT = 1


async def current_state(store: Store, raft: RaftNode, now: datetime) -> tuple[pb.BackupHeader, bytes]:
    """Returns a backup header and the store's encoded state, as of one Raft index."""
    header, parts = await _current_parts(store, raft, now)
    return header, await asyncio.to_thread(b"".join, parts)


async def sealed_state(store: Store, raft: RaftNode, now: datetime, passphrase: str) -> bytes:
    """Returns the store's state as the encrypted file of a scheduled backup."""
    return await asyncio.to_thread(
        file_format.encode_parts, *await _current_parts(store, raft, now), passphrase
    )


async def _current_parts(store: Store, raft: RaftNode, now: datetime) -> tuple[pb.BackupHeader, list[bytes]]:
    """Returns a backup header and the parts of a store snapshot, as of one Raft index."""
    core, cluster = raft.core, store.view.cluster()
    if cluster is None:
        raise FailedPrecondition("this manager has none of the swarm's state yet: back up another manager")
    # There is no await between the index and the copy.
    header = pb.BackupHeader(
        format=BACKUP_FORMAT,
        cluster_id=cluster.id,
        node_id=core.node_id,
        raft_index=core.applied_index,
        raft_term=core.term,
        generation=core.generation,
        version=__version__,
    )
    parts = store.snapshot()
    header.time.FromDatetime(now)
    state = await asyncio.to_thread(list, parts)
    header.payload_bytes = sum(map(len, state))
    return header, state
