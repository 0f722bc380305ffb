"""Whether a node whose certificate has expired may renew it without a join token.

`manager.security.expired_certificates` decides and stores that, and `control.membership.certificates` acts on
it.
"""

from datetime import UTC, datetime, timedelta

from swarmlet.api import pb


def reported_expiry(node: pb.Node) -> datetime | None:
    """When the last certificate that the node has reported expires; None if it has reported none."""
    expiry = node.description.certificate_expires_at
    return expiry.ToDatetime(UTC) if expiry.seconds > 0 else None


def has_expired(node: pb.Node, now: datetime) -> bool:
    """Whether the last certificate that the node has reported has expired; False if it has reported none."""
    expiry = reported_expiry(node)
    return expiry is not None and expiry < now


def grace_left(node: pb.Node) -> timedelta | None:
    """Returns how much longer the node may renew its expired certificate; None until a leader has decided.

    Only the time in which the swarm runs counts.
    """
    grace = node.renewal_grace
    if not node.HasField("renewal_grace") or grace.expired_at != node.description.certificate_expires_at:
        return None
    return timedelta(microseconds=grace.left_ns // 1000)


def set_grace(node: pb.Node, remaining_grace: timedelta) -> None:
    """Stores in the node how much longer it may renew its expired certificate."""
    node.renewal_grace.expired_at.CopyFrom(node.description.certificate_expires_at)
    node.renewal_grace.left_ns = max(remaining_grace // timedelta(microseconds=1), 0) * 1000
