"""The interfaces between one manager's Raft and whatever carries its messages."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Protocol

from swarmlet.api import pb


class PeerTransport(Protocol):
    """Carries messages between managers: in order, without duplicates, nothing across a reconnect."""

    def set_peers(self, peers: Mapping[str, str]) -> None:
        """Sets the node ids and addresses to keep connections to.

        Tells PeerEvents when these open and close.
        """

    def send(self, peer: str, message: pb.RaftMessage) -> None:
        """Queues a message; it is lost, with everything behind it, when the connection breaks."""


class PeerEvents(Protocol):
    def on_message(self, peer: str, message: pb.RaftMessage) -> asyncio.Future[None] | None:
        """Returns a future if too many messages are waiting: read from no peer until it is done."""

    def on_connected(self, peer: str) -> None: ...

    def on_attempt(self, peer: str, refusal: pb.PeerRefusal | None) -> None:
        """An attempt to connect has an outcome. `refusal`: the peer has answered, but it has failed."""

    def on_disconnected(self, peer: str, *, timed_out: bool = False) -> None:
        """`timed_out`: the connection was given up because nothing got through, not closed by the peer."""
