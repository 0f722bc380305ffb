"""Why a node is unavailable: it announced a departure (`NodeDescription.departure`), or missed heartbeats."""

from datetime import UTC, datetime, timedelta

from swarmlet.api import pb
from swarmlet.util.quantities import format_duration

REPORT_DELAY = timedelta(seconds=3)
"""How long an agent whose node was Down is given to report which of its tasks have ended meanwhile."""
RESTART_GRACE_TIMEOUT_SECONDS = 3600
EVACUATE_SECONDS = 90.0
"""How long a host's shutdown waits for its tasks to leave. The daemon's unit needs a longer stop timeout."""
HEARTBEAT_FAILURE = "heartbeat failure"
NOT_RESTARTED = "its daemon was stopped and has not come back"
CERTIFICATE_EXPIRED = (
    'its certificate has expired, so the managers refuse it: run "swarmlet node add USER@HOST", or '
    '"swarmlet swarm join" with a token on that node'
)


def down_cause(node: pb.Node) -> pb.DownCause.ValueType:
    """Returns why the node was marked Down, whichever release has stored that."""
    if not node.status.message:
        return pb.DOWN_CAUSE_NONE
    return node.status.down_cause or _cause_in_released_text(node.status.message)


def _cause_in_released_text(message: str) -> pb.DownCause.ValueType:
    """Derives why a node is Down from the status message of releases up to 0.5, which store no cause.

    The texts are those releases' wording, and must not follow today's.
    """
    if message == "heartbeat failure":
        return pb.DOWN_CAUSE_HEARTBEAT_FAILURE
    if message == "its daemon was stopped and has not come back":
        return pb.DOWN_CAUSE_NOT_RESTARTED
    if message.startswith("its certificate has expired, so the managers refuse it"):
        return pb.DOWN_CAUSE_CERTIFICATE_EXPIRED
    return pb.DOWN_CAUSE_NOT_READY


def is_silent(node: pb.Node) -> bool:
    """Whether a node is Down for lack of heartbeats, and not for a reason that its daemon has reported."""
    return down_cause(node) != pb.DOWN_CAUSE_NOT_READY


def describe_gap(duration_ns: int) -> str:
    """Formats a duration to a tenth of a second, such as "3.4s"."""
    return format_duration(round(duration_ns, -8))


def describe_silence(node: pb.Node, since: datetime, now: datetime) -> str:
    """Says for how long the node missed heartbeats in the outage that includes `since`; empty if unknown."""
    status = node.status
    if status.HasField("silent_since"):
        silence = now - status.silent_since.ToDatetime(UTC)
        return f"node was silent for over {describe_gap(max(int(silence.total_seconds()), 0) * 10**9)}"
    gap = next((gap for gap in status.gaps if gap.ended_at.ToDatetime(UTC) >= since), None)
    return f"node was silent for {describe_gap(gap.duration_ns)}" if gap is not None else ""


def is_shutting_down(node: pb.Node) -> bool:
    """Whether the node's host is being shut down, so that its tasks have to leave it."""
    return node.description.departure.is_shutdown


def takes_tasks(node: pb.Node) -> bool:
    """Whether the node is up and active, can write to its disk, and its host is not being shut down."""
    is_active = node.spec.availability == pb.NODE_AVAILABILITY_ACTIVE and not is_shutting_down(node)
    return node.status.state == pb.NODE_STATE_READY and is_active and not node.description.disk.fault


def restart_grace_seconds(node: pb.Node) -> float:
    """How long the node may miss heartbeats while its daemon restarts; 0 if it has announced no restart."""
    return min(max(node.description.departure.restart_grace_ns / 1e9, 0), RESTART_GRACE_TIMEOUT_SECONDS)


def describe_departure(node: pb.Node) -> str:
    """Returns "shutting down" or "restarting" if a Ready node has announced that; else empty."""
    if node.status.state != pb.NODE_STATE_READY:
        return ""
    if is_shutting_down(node):
        return "shutting down"
    return "restarting" if restart_grace_seconds(node) else ""
