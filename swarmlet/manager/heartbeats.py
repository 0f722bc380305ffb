"""How often nodes send heartbeats, and how many of them may be missed."""

from swarmlet.api import pb

HEARTBEAT_SECONDS = 1.0
HEARTBEAT_SECONDS_MAX = 5.0
"""Docker's default period. Swarms of thousands of nodes use it, unless their spec sets another period."""
HEARTBEATS_PER_SECOND_MAX = 1_000
"""The total rate of all nodes' heartbeats, beyond which the default period grows up to its maximum."""
HEARTBEAT_JITTER = 0.1
"""Share by which each session's period differs, so that heartbeats do not come in step."""
MISSED_PERIODS = 3
"""Heartbeats that may be missing before a node is DOWN (SwarmKit's)."""


def heartbeat_period_seconds(cluster: pb.Cluster | None, node_count: int) -> float:
    """Returns the configured heartbeat period, or else a default that grows with the number of nodes."""
    stored_seconds = cluster.spec.dispatcher.heartbeat_period_ns / 1e9 if cluster is not None else 0
    # Every swarm begins with the default in its spec.
    if stored_seconds not in (0, HEARTBEAT_SECONDS):
        return stored_seconds
    # The period grows in whole seconds, because every agent is notified of each change.
    busy_seconds = node_count // HEARTBEATS_PER_SECOND_MAX
    return min(max(HEARTBEAT_SECONDS, busy_seconds), HEARTBEAT_SECONDS_MAX)
