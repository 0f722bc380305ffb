"""Checks that a peer still has the role that its certificate states.

Judged by this manager's state, which may be outdated: a caller newer than that state is never
refused. `transport.authorization` refuses and ends calls; `PeerGuard` filters what managers send to raft.
"""

import asyncio
from dataclasses import dataclass, field

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.raft.node import RaftNode
from swarmlet.store.store import Store
from swarmlet.transport.addresses import host_of
from swarmlet.transport.authorization import Peer

log = structlog.get_logger(__name__)


@dataclass(eq=False)
class PeerRoles:
    store: Store
    raft: RaftNode

    def is_removed(self, peer: Peer) -> bool:
        """Whether the node was removed from the swarm."""
        return self.store.view.nodes.get(peer.node_id) is None and not self._is_behind(peer)

    def is_demoted(self, peer: Peer) -> bool:
        """Whether the node is to be a worker, and the others have removed it from the raft group."""
        if peer.node_id in self.raft.core.members:
            return False
        node = self.store.view.nodes.get(peer.node_id)
        is_manager = node is not None and node.spec.role == pb.NODE_ROLE_MANAGER
        return not is_manager and not self._is_behind(peer)

    def check_host(self, peer: Peer, host: str, *, connected_from: str) -> None:
        """Raises Unavailable if the manager that calls from `host` may be a copy of another one's server.

        `connected_from` is where that manager's present connection comes from. Keepalives end it within
        seconds if its host is gone.
        """
        if (address := self.raft.core.members.get(peer.node_id)) and host == host_of(address):
            return
        copies = (self.store.view.nodes.get(peer.node_id) or pb.Node()).copies
        is_known = any(host == (copy.source_addr or copy.addr) for copy in copies)
        if is_known or peer.node_id == self.raft.node_id or connected_from not in ("", host):
            raise Unavailable(f"manager {peer.node_id} runs elsewhere: the server at {host} may be a copy")

    def _is_behind(self, peer: Peer) -> bool:
        """Whether this manager's state may be older than the role in the caller's certificate.

        Such callers are accepted: otherwise, a new leader could never bring this manager up to date.
        """
        if self.store.view.cluster() is None:
            return True
        return not self.raft.is_leader and self.raft.core.applied_index < peer.role_version


@dataclass(eq=False)
class PeerGuard:
    """Filters the other managers' messages to raft."""

    raft: RaftNode
    roles: PeerRoles
    _callers: dict[str, Peer] = field(init=False, default_factory=dict)
    _logged_as_ignored: set[str] = field(init=False, default_factory=set)

    def register_caller(self, caller: Peer) -> None:
        """Records the caller's identity. Call it before passing on any of its messages."""
        self._callers[caller.node_id] = caller
        self._logged_as_ignored.discard(caller.node_id)

    def is_removed(self, node_id: str) -> bool:
        """Whether the node was removed from the swarm. `register_caller` must have seen it."""
        return self.roles.is_removed(self._callers[node_id])

    def on_message(self, peer: str, message: pb.RaftMessage) -> asyncio.Future[None] | None:
        """Passes a peer's message to Raft, but drops those of a demoted manager unless they are harmless."""
        if self.roles.is_demoted(self._callers[peer]) and not self._is_harmless(message):
            if peer not in self._logged_as_ignored:
                self._logged_as_ignored.add(peer)
                log.info("ignoring messages of a demoted manager", peer=peer)
            return None
        return self.raft.on_message(peer, message)

    def _is_harmless(self, message: pb.RaftMessage) -> bool:
        """Whether this message of a node without a vote changes nothing in raft.

        The answer tells a demoted manager that it is no longer one, and a manager that is demoted while it
        joins is brought up to date first.
        """
        if message.request_vote.pre_vote or message.generation < self.raft.core.generation:
            return True
        kind = message.WhichOneof("message")
        return kind in ("append_reply", "snapshot_reply") and message.term <= self.raft.core.term
