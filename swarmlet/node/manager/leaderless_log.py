"""Logs why the swarm has no leader, in the words that commands get, for as long as it has none."""

import asyncio
from collections.abc import Callable
from typing import Final

import structlog

from swarmlet.api.errors import SwarmletError
from swarmlet.control.serving.quorum_errors import NO_LEADER, STALLED_SECONDS, is_cut_off
from swarmlet.raft.consensus import Consensus

REPEAT_SECONDS: Final = 60.0

log = structlog.get_logger(__name__)


async def log_leaderless(raft: Consensus, no_leader: Callable[[], SwarmletError]) -> None:
    """Logs the reason once a minute while there is no leader, except during an ordinary election."""
    change_count = 0
    while True:
        if raft.leader is not None or not raft.members:
            change_count = await raft.leadership(change_count)
        elif raft.leaderless_seconds < STALLED_SECONDS:
            await asyncio.sleep(1.0)
        else:
            event = "this manager cannot reach the leader" if is_cut_off(raft) else "the swarm has no leader"
            log.warning(event, reason=no_leader().message.removeprefix(NO_LEADER).strip())
            await asyncio.sleep(REPEAT_SECONDS)
