"""Reads what a node has announced about the end of its daemon: `NodeDescription.departure`."""

from __future__ import annotations

from swarmlet.api import pb

RESTART_GRACE_TIMEOUT_SECONDS = 3600
HEARTBEAT_FAILURE = "heartbeat failure"
NOT_RESTARTED = "its daemon was stopped and has not come back"
CERTIFICATE_EXPIRED = (
    'its certificate has expired, so the managers refuse it: run "swarmlet swarm leave --force" on it, and '
    'then "swarmlet node add USER@HOST"'
)


def is_silent(node: pb.Node) -> bool:
    """Whether a node is Down for lack of heartbeats, and not for a reason that its daemon has reported."""
    return node.status.message in ("", HEARTBEAT_FAILURE, NOT_RESTARTED, CERTIFICATE_EXPIRED)


def is_shutting_down(node: pb.Node) -> bool:
    """Whether the node's host is being shut down, so that its tasks have to leave it."""
    return node.description.departure.is_shutdown


def restart_grace_seconds(node: pb.Node) -> float:
    """How long the node may be silent because its daemon restarts; 0 if it has announced no restart."""
    return min(max(node.description.departure.restart_grace_ns / 1e9, 0), RESTART_GRACE_TIMEOUT_SECONDS)


def describe_departure(node: pb.Node) -> str:
    """Returns "shutting down" or "restarting" if a Ready node has announced that; else empty."""
    if node.status.state != pb.NODE_STATE_READY:
        return ""
    if is_shutting_down(node):
        return "shutting down"
    return "restarting" if restart_grace_seconds(node) else ""
