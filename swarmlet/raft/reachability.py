"""Tracks which other managers this one can reach, from its own connections, whether or not it leads.

`node` reports messages, connects and disconnects. In a network partition a connection lasts until the next
keepalive fails, and followers send each other nothing while there is a leader. But without one, each manager
keeps requesting votes from all others, and those that do not respond are unreachable. The responses say
whether their senders still have a leader.
"""

from collections.abc import Iterable, Mapping

from swarmlet.api import pb


class Reachability:
    """Tracks contact with each peer. Times are seconds on the caller's monotonic clock."""

    def __init__(self, *, silence_seconds: float) -> None:
        """`silence_seconds`: how long a reachable peer may be silent while there is no leader."""
        self.silence_seconds = silence_seconds
        self._since: float | None = None
        self._connected: set[str] = set()
        self._disconnected_at: dict[str, float] = {}
        self._heard_at: dict[str, float] = {}
        self._leaderless_since: float | None = None
        self._leaders: dict[str, tuple[str, float]] = {}
        """By peer: the leader that it named last, and when."""
        self._refusals: dict[str, pb.PeerRefusal] = {}

    def record_contact(self, peer: str, now: float) -> None:
        self._heard_at[peer] = now

    def record_leader_of(self, peer: str, leader: str, now: float) -> None:
        """Records which leader a peer follows; empty: none."""
        self._leaders[peer] = leader, now

    def leader_of_others(self, now: float) -> tuple[str, list[str]]:
        """Returns the leader that others follow while this manager has none, and those managers.

        Empty if there is none. What they said soon after the loss does not count: they may notice it later.
        """
        if self._leaderless_since is None:
            return "", []
        since = max(self._leaderless_since + self.silence_seconds / 2, now - self.silence_seconds)
        named = {
            peer: leader for peer, (leader, at) in self._leaders.items() if at > since and leader != peer
        }
        newest = max((peer for peer in named if named[peer]), key=lambda p: self._leaders[p][1], default=None)
        if newest is None:
            return "", []
        return named[newest], sorted(peer for peer in named if named[peer] == named[newest])

    def record_refusal(self, peer: str, refusal: pb.PeerRefusal | None) -> None:
        """Records how the last attempt to connect has ended; None: with a connection, or no answer."""
        self._refusals.pop(peer, None)
        if refusal is not None:
            self._refusals[peer] = refusal

    def refusals(self, peers: Iterable[str]) -> list[pb.PeerRefusal]:
        """Returns the refusal of each peer whose last connection attempt ended in one."""
        return [self._refusals[peer] for peer in sorted(peers) if peer in self._refusals]

    def connected(self, peer: str, now: float) -> None:
        """Records that a connection to the peer has opened."""
        self._connected.add(peer)
        self._heard_at[peer] = now

    def disconnected(self, peer: str, now: float) -> None:
        """Records that the connection to the peer has closed."""
        self._connected.discard(peer)
        self._disconnected_at[peer] = now

    def leader_is(self, leader: str | None, now: float) -> None:
        """Records whether there is a leader.

        Called in every round; the first call is when this manager began to take part.
        """
        if self._since is None:
            self._since = now
        if leader is not None:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = now

    def leaderless_seconds(self, now: float) -> float:
        return 0.0 if self._leaderless_since is None else now - self._leaderless_since

    def unreachable(self, peers: Iterable[str], now: float) -> Mapping[str, float]:
        """Returns the unreachable `peers`, each with the seconds since contact was lost."""
        since = {peer: self._unreachable_since(peer, now) for peer in peers}
        return {peer: max(0.0, now - at) for peer, at in since.items() if at is not None}

    def _unreachable_since(self, peer: str, now: float) -> float | None:
        began = now if self._since is None else self._since
        moments = []
        if peer not in self._connected and not self._is_reconnecting(peer, now):
            moments.append(self._disconnected_at.get(peer, began))
        if self._leaderless_since is not None:
            silent_since = max(self._heard_at.get(peer, began), self._leaderless_since)
            if now - silent_since > self.silence_seconds:
                moments.append(silent_since)
        return min(moments, default=None)

    def _is_reconnecting(self, peer: str, now: float) -> bool:
        """Whether the peer's connection has only just broken, and the peer has sent a message since."""
        broken_at = self._disconnected_at.get(peer, float("-inf"))
        return now - broken_at < self.silence_seconds and self._heard_at.get(peer, broken_at) > broken_at
