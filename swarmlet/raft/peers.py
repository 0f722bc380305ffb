"""The interfaces between one manager's Raft and whatever carries its messages."""

import asyncio
from collections.abc import Mapping
from typing import Protocol

from swarmlet.api import pb


class PeerTransport(Protocol):
    """Carries messages between managers: in order, without duplicates, nothing across a reconnect."""

    def set_peers(self, peers: Mapping[str, str]) -> None:
        """Sets the node ids and addresses to keep connections to.

        Notifies PeerEvents when these open and close.
        """

    def send(self, peer: str, message: pb.RaftMessage) -> None:
        """Queues a message; it is lost, with everything behind it, when the connection breaks."""


class PeerEvents(Protocol):
    def on_message(self, peer: str, message: pb.RaftMessage) -> asyncio.Future[None] | None:
        """Delivers a message. Returns a future if too many are queued: read from no peer until it is done."""

    def on_connected(self, peer: str) -> None: ...

    def on_attempt(self, peer: str, refusal: pb.PeerRefusal | None) -> None:
        """Reports the outcome of a connection attempt. `refusal` is set if it failed at a responding peer."""

    def on_disconnected(self, peer: str, *, timed_out: bool = False) -> None:
        """Reports a lost connection. `timed_out`: it was abandoned as silent, not closed by the peer."""
