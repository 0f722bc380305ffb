"""Records for each node whose certificate has expired whether the swarm ran at that time.

An expiry keeps out a node that was lost, or stolen. It says nothing about a node if the whole swarm was off,
and no node could renew. So a leader that sees an expiry pass refuses the node, and one that finds an expiry
in the time before it began to lead grants a grace period. A step of the clock counts as time off: a host
without a battery boots with the time of its shutdown, and a suspended one wakes up with it.

The grace period is running time, not a date, so that neither a wrong clock nor more time off changes it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.ca.root import node_lifetime
from swarmlet.rules.nodes.departure import down_cause
from swarmlet.rules.nodes.renewal_grace import grace_left, has_expired, set_grace
from swarmlet.store.store import Store, Transaction

GRACE = timedelta(days=1)
"""Or the lifetime of certificates, if that is shorter."""
INTERVAL = timedelta(seconds=5)
GAP_MIN = timedelta(minutes=1)
"""More time than this between two checks was time off."""
SAVE_INTERVAL = timedelta(minutes=5)
"""How often the running time is taken off the grace periods."""
_ZERO = timedelta(0)


async def record_expiries(store: Store, now: Callable[[], datetime]) -> None:
    """Keeps the renewal grace periods of nodes with expired certificates up to date, until cancelled."""
    checked_at: datetime | None = None
    unsaved = _ZERO
    while True:
        at = now()
        cluster = store.view.cluster() or pb.Cluster()
        check = _ExpiryCheck(
            now=at,
            running_since=checked_at if checked_at and at - checked_at <= GAP_MIN else None,
            spent=unsaved if unsaved >= SAVE_INTERVAL else _ZERO,
            grace=min(GRACE, node_lifetime(cluster.spec.ca_config.node_cert_expiry_ns)),
        )
        changed = [node.id for node in store.view.nodes if check.grace_for(node) != grace_left(node)]
        with suppress(SwarmletError):
            await store.batch(partial(check.save, node_id) for node_id in changed)
            checked_at, unsaved = at, unsaved - check.spent
        await asyncio.sleep(INTERVAL.total_seconds())
        unsaved += INTERVAL


@dataclass(frozen=True, kw_only=True)
class _ExpiryCheck:
    now: datetime
    running_since: datetime | None
    """The time of the check before; None after time off."""
    spent: timedelta
    grace: timedelta

    def grace_for(self, node: pb.Node) -> timedelta | None:
        """Returns how much longer the node may renew an expired certificate; None if that is not decided."""
        remaining_grace = grace_left(node)
        if not has_expired(node, self.now):
            # A refusal stays: otherwise a boot in 1970 would lift it.
            return remaining_grace
        is_seen_passing = self.running_since is not None and not has_expired(node, self.running_since)
        if is_seen_passing or self._was_refused_by_older_leader(node):
            return _ZERO
        if remaining_grace is None:
            return self.grace if self.running_since is None else _ZERO
        return max(remaining_grace - self.spent, _ZERO)

    def _was_refused_by_older_leader(self, node: pb.Node) -> bool:
        """Whether a leader up to 0.6 has marked the node as expired, and no grace period remains.

        Such leaders mark every expired node, and one may have run between time off and an upgrade. If it
        marked the node Down only after the expiry, it had been off, and the grace period began then.
        """
        if down_cause(node) != pb.DOWN_CAUSE_CERTIFICATE_EXPIRED:
            return False
        down_since = node.status.down_since.ToDatetime(UTC)
        return not has_expired(node, down_since) or self.now - down_since > self.grace

    def save(self, node_id: str, transaction: Transaction) -> None:
        """Stores the node's remaining grace period, if it has changed."""
        node = transaction.get(pb.Node, node_id)
        remaining_grace = None if node is None else self.grace_for(node)
        if node is not None and remaining_grace is not None and remaining_grace != grace_left(node):
            with transaction.edit(node) as changed:
                set_grace(changed, remaining_grace)
