"""Chooses the transport of the swarm's sessions, and moves agents when that changes.

Sessions are gRPC streams. In a large swarm those would keep the leader busy, so there they use the lighter
`transports.stream`, which other managers can relay.
"""

import asyncio
from collections.abc import Iterable
from itertools import islice
from typing import Protocol

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader
from swarmlet.manager.dispatcher.session import Session

LARGE_NODES_MIN = 100
"""From this size on, a swarm uses the stream and relays."""
SMALL_NODES_MAX = 89
"""At this size a swarm returns to gRPC. Without hysteresis, each join or leave could move all agents."""
INTERVAL_SECONDS = 0.5
MOVES_MAX = 5
"""How many sessions are moved per interval. Every move costs the leader a handshake."""


class Leader(Protocol):
    """What the transport switch needs from the leader's `dispatcher.Dispatcher`."""

    transport: pb.SessionTransport.ValueType

    @property
    def sessions(self) -> Iterable[Session]:
        """The sessions of all connected agents."""

    def expect_back(self, session: Session) -> None:
        """Gives the session's node the full grace period to reconnect before it is marked DOWN."""


def transport_for(nodes: int, current: pb.SessionTransport.ValueType) -> pb.SessionTransport.ValueType:
    """Returns the framed stream transport for a large swarm, gRPC for a small one, `current` in between."""
    if nodes >= LARGE_NODES_MIN:
        return pb.SESSION_TRANSPORT_STREAM
    return pb.SESSION_TRANSPORT_GRPC if nodes <= SMALL_NODES_MAX else current


async def migrate_sessions(leader: Leader, address: str) -> None:
    """Makes agents that do not use `leader.transport` reconnect to the leader's `address`, until cancelled.

    A session that carries logs or a command in a task is left alone until these have ended.
    """
    while True:
        await asyncio.sleep(INTERVAL_SECONDS)
        staying = (leader.transport, pb.SESSION_TRANSPORT_UNSPECIFIED)
        movable = (
            candidate
            for candidate in leader.sessions
            if candidate.transport not in staying and not candidate.users
        )
        for session in islice(movable, MOVES_MAX):
            leader.expect_back(session)
            session.close(NotLeader(address))
