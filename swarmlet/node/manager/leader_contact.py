"""Remembers when this manager last knew of a leader, so that a new leader can report the time without one.

The time is a file's modification time, which survives a restart. The new leader's own is enough: had it been
down while the others led, they would have recorded that, and with an outdated log it would not be elected.
"""

import asyncio
import os
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from swarmlet.control.serving.quorum_errors import CERTAIN_SECONDS
from swarmlet.monitoring.notify.notifier import Outage
from swarmlet.raft.node import RaftNode
from swarmlet.store.store import Store

INTERVAL_SECONDS: Final = 2.0
OUTAGE_MIN: Final = timedelta(seconds=CERTAIN_SECONDS)
"""Anything shorter is an election."""


async def record_outages(
    path: Path, raft: RaftNode, store: Store, now: Callable[[], datetime], outages: deque[Outage]
) -> None:
    """Adds to `outages` each leaderless period after which this manager leads, if notifications are on."""
    seen_at = await asyncio.to_thread(_read_mtime, path)
    seen_term, changes = None, 0
    loop = asyncio.get_running_loop()
    saved_at = loop.time()
    while True:
        cluster = store.view.cluster()
        if cluster is not None and _has_leader(raft):
            at, is_wanted = now(), bool(cluster.notifications.url)
            is_outage = seen_at is not None and at - seen_at >= OUTAGE_MIN
            if is_outage and raft.term == seen_term:
                # The clock was set, or this process was suspended and its leader may be gone by now. A
                # suspended leader keeps its term only if the other managers had no majority to replace it.
                is_outage = loop.time() - saved_at >= OUTAGE_MIN.total_seconds()
                await asyncio.sleep(INTERVAL_SECONDS)
                if not _has_leader(raft) or raft.term != seen_term:
                    continue
                at = now()
            if seen_at is not None and is_outage and is_wanted and raft.is_leader:
                outages.append(Outage(seen_at, at))
            seen_at, seen_term = at, raft.term
            await asyncio.to_thread(_write_mtime, path, at if is_wanted else None)
            saved_at = loop.time()
        with suppress(TimeoutError):
            async with asyncio.timeout(INTERVAL_SECONDS):
                changes = await raft.leadership(changes)


def _has_leader(raft: RaftNode) -> bool:
    """Whether a leader is known. This manager counts only once it has committed an entry of its term."""
    leader = raft.leader
    return raft.is_leader or (leader is not None and leader.node_id != raft.node_id)


def _read_mtime(path: Path) -> datetime | None:
    try:
        return datetime.fromtimestamp(path.stat().st_mtime, UTC)
    except OSError:
        return None


def _write_mtime(path: Path, at: datetime | None) -> None:
    """Sets the file's modification time, or removes the file for None. Raft reports disk errors, not this."""
    with suppress(OSError):
        if at is None:
            path.unlink()
        else:
            path.touch(0o600)
            os.utime(path, (at.timestamp(), at.timestamp()))
