"""Distinguishes a node with a new address from a copy of its server, such as one booted from a snapshot.

Both have the node's certificate, and connect from an address other than the stored one. Such a caller has to
wait. If the node misses its heartbeats meanwhile, the caller is accepted as the node. If the heartbeats
continue, the caller is a copy. It is stored in `Node.copies`, so that every leader refuses it, even while the
original is off.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, SwarmletError, Unavailable
from swarmlet.manager.dispatcher.liveness import Liveness
from swarmlet.rules.nodes.copies import REPORT_SECONDS, describe_copy
from swarmlet.rules.nodes.departure import is_silent, restart_grace_seconds
from swarmlet.store.store import Store, Transaction
from swarmlet.transport.addresses import host_of

COPIES_MAX = 8
"""The most copies that are stored for one node."""
FORGET_SECONDS = 4 * REPORT_SECONDS
"""How long a caller is remembered after its last connection attempt."""
ABSENT_SECONDS = 15.0
"""A caller's minimum wait if the node is restarting, or is not ready and so reports only every 10 s."""
_LOOPBACK = ("127.0.0.1", "::1")

log = structlog.get_logger(__name__)


def caller_of(first: pb.AgentMessage, peer_address: str) -> pb.NodeCaller:
    """Returns the address and boot id of a first message's sender.

    `source_addr` is empty if the peer's address is `addr` or a loopback address.
    """
    sender = getattr(first, str(first.WhichOneof("message")))
    address = sender.address or peer_address
    is_plain = peer_address in (address, *_LOOPBACK)
    return pb.NodeCaller(addr=address, source_addr="" if is_plain else peer_address, boot_id=sender.boot_id)


@dataclass
class _Wait:
    since: float
    called_at: float
    node_heard_at: float


@dataclass(eq=False)
class Copies:
    store: Store
    liveness: Liveness
    managers: Callable[[], Sequence[pb.ManagerAddress]]
    _waits: dict[str, dict[str, _Wait]] = field(init=False, default_factory=dict)
    """By node id and boot id: the callers that wait, and the known copies."""

    def heard(self, node_id: str) -> None:
        """Records a heartbeat of the node, as evidence that others waiting to connect as it are clones."""
        for wait in self._waits.get(node_id, {}).values():
            wait.node_heard_at = self.liveness.time()

    async def refuse_known(self, node_id: str, caller: pb.NodeCaller, *, is_copy: bool) -> None:
        """Raises AlreadyExists if the caller is a known clone of the node, or reports being one (`is_copy`).

        A newly reported clone is first stored in `Node.copies`.
        """
        node = self.store.view.nodes.get(node_id)
        if node is not None and (is_copy or any(copy.boot_id == caller.boot_id for copy in node.copies)):
            self._wait_of(node_id, caller)
            await self._refuse(node, caller)

    async def admit(self, node_id: str, caller: pb.NodeCaller) -> None:
        """Checks that the caller is the node itself, and not a copy of its server.

        Raises Unavailable while that is undecided, and AlreadyExists for a copy.
        """
        node = self.store.view.nodes.get(node_id)
        if node is not None and not self._is_in_place(node, caller):
            wait = self._wait_of(node_id, caller)
            is_absent = restart_grace_seconds(node) or not is_silent(node)
            seconds = max(self.liveness.grace_seconds, ABSENT_SECONDS if is_absent else 0)
            # Earlier heartbeats prove nothing: a stopped daemon's last messages may still be in flight.
            if wait.node_heard_at > wait.since + seconds and caller.boot_id:
                await self._refuse(node, caller)
            if wait.called_at < max(wait.node_heard_at + seconds, self.liveness.first_deadline):
                raise Unavailable(f"the leader waits whether this node still answers at {node.status.addr}")
        self._waits.get(node_id, {}).pop(caller.boot_id, None)
        self.heard(node_id)

    async def run(self) -> None:
        """Periodically forgets known and suspected node clones that no longer connect, until cancelled."""
        self._waits.clear()
        while True:
            await asyncio.sleep(FORGET_SECONDS / 2)
            oldest = self.liveness.time() - FORGET_SECONDS
            self._waits = {
                node_id: recent
                for node_id, waits in self._waits.items()
                if (recent := {boot: wait for boot, wait in waits.items() if wait.called_at > oldest})
            }
            with suppress(SwarmletError):
                await self.store.batch(
                    [partial(self._forget, node.id) for node in self.store.view.nodes if node.copies]
                )

    def _is_in_place(self, node: pb.Node, caller: pb.NodeCaller) -> bool:
        """Whether the caller matches the node's known address, and so is admitted without a wait."""
        status = node.status
        if not status.addr or status.state == pb.NODE_STATE_UNKNOWN:
            return True
        if not caller.boot_id and caller.addr in (status.caller.source_addr, *_LOOPBACK):
            # An older agent that is not ready names no address.
            return True
        # If the node is a manager, the managers have already verified its new address.
        voting = (host_of(manager.address) for manager in self.managers() if manager.node_id == node.id)
        # A copy may advertise the original's address, if a user has configured that address explicitly.
        is_same_host = caller.source_addr in ("", status.caller.source_addr)
        is_same_daemon = bool(caller.boot_id) and caller.boot_id == status.caller.boot_id
        return (caller.addr == status.addr or caller.addr in voting) and (is_same_host or is_same_daemon)

    def _wait_of(self, node_id: str, caller: pb.NodeCaller) -> _Wait:
        """Records a connection attempt by a possible clone of the node, and returns the caller's record.

        The record holds the times of its first and latest attempts, and of the node's last heartbeat.
        """
        waits, time = self._waits.setdefault(node_id, {}), self.liveness.time()
        wait = waits[caller.boot_id] = waits.pop(caller.boot_id, _Wait(time, time, time))
        wait.called_at = time
        if len(waits) > 4 * COPIES_MAX:
            del waits[next(iter(waits))]
        return wait

    async def _refuse(self, node: pb.Node, caller: pb.NodeCaller) -> None:
        """Stores the caller as a clone of the node's server, up to COPIES_MAX, and raises AlreadyExists."""

        def add(transaction: Transaction) -> None:
            if (stored := transaction.get(pb.Node, node.id)) is not None:
                with transaction.edit(stored) as changed:
                    others = [copy for copy in stored.copies if copy.boot_id != caller.boot_id]
                    del changed.copies[:]
                    changed.copies.extend([*others, caller][:COPIES_MAX])

        reason = describe_copy(node, caller)
        if len(node.copies) < COPIES_MAX and all(copy.boot_id != caller.boot_id for copy in node.copies):
            await self.store.update(add)
            log.warning("refused a copy of a node", node=node.id, reason=reason)
        raise AlreadyExists(reason)

    def _forget(self, node_id: str, transaction: Transaction) -> None:
        """Removes from `Node.copies` the clones of the node's server that no longer try to connect."""
        node = transaction.get(pb.Node, node_id) or pb.Node()
        kept_copies = [copy for copy in node.copies if copy.boot_id in self._waits.get(node_id, ())]
        if len(kept_copies) < len(node.copies):
            with transaction.edit(node) as changed:
                del changed.copies[:]
                changed.copies.extend(kept_copies)
