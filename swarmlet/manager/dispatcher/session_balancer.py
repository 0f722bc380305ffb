"""Balances sessions: moves agents so that the managers have about the same number of connections.

If two or more followers relay sessions, the leader keeps none itself, since it has enough to do.
"""

import asyncio
import random
from collections.abc import Callable, Container, Mapping, Sequence

from swarmlet.api.errors import NotLeader
from swarmlet.manager.dispatcher.session import Session

POLL_SECONDS = 1.0
MOVED_SHARE = 0.02
"""The fraction of all agents that may be moved in one round. Each move costs a new connection."""
MOVED_MIN = 5
TOLERANCE = 1.2
"""Sessions are moved off a manager only if it has more than this multiple of its fair share."""

type Sessions = Mapping[str, Sequence[Session]]
"""Sessions by the address of the manager that relays them. The leader's own have the empty address."""
SENT_AGAIN_SECONDS = 300.0
"""An agent is not moved twice within this time: one that returns at once cannot reach the other manager."""


async def balance_sessions(sessions: Callable[[], Sessions], rng: random.Random) -> None:
    """Periodically redirects agents to managers with fewer sessions, until cancelled.

    Run it while this manager leads. `sessions` returns the sessions that can be moved.
    """
    loop = asyncio.get_running_loop()
    sent_at: dict[str, float] = {}
    while True:
        await asyncio.sleep(POLL_SECONDS)
        since = loop.time() - SENT_AGAIN_SECONDS
        sent_at = {node_id: at for node_id, at in sent_at.items() if at > since}
        for session, address in moves(sessions(), rng, staying=sent_at):
            sent_at[session.node_id] = loop.time()
            session.close(NotLeader(address))


def moves(
    sessions: Sessions, rng: random.Random, *, staying: Container[str] = ()
) -> list[tuple[Session, str]]:
    """Picks a few random sessions to move, each with its new manager's address. Skips nodes in `staying`."""
    total = sum(map(len, sessions.values()))
    targets = [address for address in sessions if address]
    if len(targets) == 1:
        targets.append("")
    share = total / max(1, len(targets))
    capacity = {address: int(share) - len(sessions[address]) for address in targets if address}
    moves_max = max(MOVED_MIN, int(total * MOVED_SHARE))
    planned: list[tuple[Session, str]] = []
    for address, held in sessions.items():
        keeps = 0.0 if address not in targets else share
        if len(held) <= keeps * TOLERANCE:
            continue
        unused = [session for session in held if not session.users and session.node_id not in staying]
        desired = min(len(held) - int(keeps), len(unused), moves_max - len(planned))
        for session in rng.sample(unused, desired):
            target = max(capacity, key=capacity.__getitem__, default="")
            if capacity.get(target, 0) <= 0:
                return planned
            capacity[target] -= 1
            planned.append((session, target))
    return planned
