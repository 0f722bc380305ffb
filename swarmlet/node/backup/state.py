"""A manager's state as a backup holds it, for `system backup` and for scheduled backups."""

from __future__ import annotations

import asyncio
from datetime import datetime

from swarmlet import __version__
from swarmlet.api import pb
from swarmlet.raft.node import RaftNode
from swarmlet.store.store import Store

BACKUP_FORMAT = 1


async def current_state(store: Store, raft: RaftNode, now: datetime) -> tuple[pb.BackupHeader, bytes]:
    """The header and the encoded state, as of one raft index."""
    core = raft.core
    # There is no await between the index and the copy.
    header = pb.BackupHeader(
        format=BACKUP_FORMAT,
        cluster_id=(store.view.cluster() or pb.Cluster()).id,
        node_id=core.node_id,
        raft_index=core.applied_index,
        raft_term=core.term,
        generation=core.generation,
        version=__version__,
    )
    parts = store.snapshot()
    header.time.FromDatetime(now)
    state = await asyncio.to_thread(b"".join, parts)
    header.payload_bytes = len(state)
    return header, state
