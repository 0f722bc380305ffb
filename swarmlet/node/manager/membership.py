"""How managers join and leave the raft group: the service, the caller's side, and the leader's loop."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence, Set
from datetime import datetime
from typing import Any, cast

import grpc
import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotLeader, SwarmletError, Unavailable, from_code
from swarmlet.api.v1 import raft_pb2_grpc
from swarmlet.api.wire import LEADER_TRAILER
from swarmlet.control.serving.grpc import RESPONSE_TRAILER, reporting_errors
from swarmlet.control.serving.quorum_errors import would_have_majority
from swarmlet.manager.grpc import host_of
from swarmlet.raft.membership import LOSS_OF_QUORUM, keeps_majority
from swarmlet.raft.node import RaftNode
from swarmlet.store.store import Store, Transaction
from swarmlet.store.watch import WatchOverflow
from swarmlet.transport.authorization import Peer, peer_of

REDIRECTS_MAX = 5
JOIN_TIMEOUT_SECONDS = 55.0
"""More than the leader allows a new manager to catch up, less than the command waits."""
DIAL_TIMEOUT_SECONDS = 5.0
LEAVE_TIMEOUT_SECONDS = 5.0
RETRY_SECONDS = 0.1
REACHABILITY_SECONDS = 0.5
"""How often the leader checks which managers answer: silence causes no event."""

log = structlog.get_logger(__name__)

type Channels = Callable[[str], grpc.aio.Channel]
"""From an address to a channel that accepts any manager of the swarm."""


class RefusedByLeader(FailedPrecondition):
    """A refusal by the leader itself, which no other manager would overrule. `NotLeader` does not count."""


class MembershipServicer(raft_pb2_grpc.RaftMembershipServicer):
    """The gRPC service that adds managers to the Raft group and removes them.

    Callers need a manager's certificate (the interceptor checks that), and must still be managers. A manager
    can only add itself.
    """

    def __init__(
        self,
        raft: RaftNode,
        *,
        is_demoted: Callable[[Peer], bool],
        check_host: Callable[[Peer, str], None],
        answers_at: Callable[[str, str], Awaitable[bool]],
    ) -> None:
        """`check_host` raises if the caller at that IP address may be a copy of a manager.

        `answers_at` says whether the manager with a node id can be reached at an address.
        """
        self._answers_at = answers_at
        self._raft = raft
        self._check_host = check_host
        self._is_demoted = is_demoted

    async def Join(  # noqa: N802 - the service's name
        self,
        request: pb.JoinMemberRequest,
        context: grpc.aio.ServicerContext[pb.JoinMemberRequest, pb.JoinMemberResponse],
    ) -> pb.JoinMemberResponse:
        peer = peer_of(context)
        if peer.node_id != request.member.node_id:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, "a manager can only add itself")
        async with reporting_errors(context):
            self._check_host(peer, host_of(context.peer()))
            await self._check_role(peer)
            await self._check_new_address(request.member)
            await self._raft.add_member(request.member)
        return pb.JoinMemberResponse(members=self._raft.members)

    async def Remove(  # noqa: N802 - the service's name
        self,
        request: pb.RemoveMemberRequest,
        context: grpc.aio.ServicerContext[pb.RemoveMemberRequest, pb.RemoveMemberResponse],
    ) -> pb.RemoveMemberResponse:
        peer = peer_of(context)
        async with reporting_errors(context):
            self._check_host(peer, host_of(context.peer()))
            if peer.node_id != request.node_id:
                # A manager that was demoted meanwhile may still leave.
                await self._check_role(peer)
            await self._raft.remove_member(request.node_id)
        return pb.RemoveMemberResponse()

    async def _check_new_address(self, member: pb.RaftMember) -> None:
        """Raises Unavailable if a member asks for an address at which the leader cannot reach it."""
        logged_address = self._raft.core.members.get(member.node_id, member.address)
        has_moved = logged_address != member.address and self._raft.is_leader
        if has_moved and not await self._answers_at(member.node_id, member.address):
            raise Unavailable(
                f"the swarm's leader cannot reach this manager at {member.address}, and keeps "
                f"{logged_address}: check "
                "--advertise-addr, and that its TCP port is open to the managers"
            )

    async def _check_role(self, peer: Peer) -> None:
        """Refuses a demoted manager.

        Raises NotLeader, Unavailable, or FailedPrecondition (a RefusedByLeader in `join_group`).
        """
        if self._is_demoted(peer):
            # A leader that was replaced without noticing may not know the node's newest role.
            await self._raft.barrier()
            if self._is_demoted(peer):
                raise FailedPrecondition(f"node {peer.node_id} is not a swarm manager any more")


async def join_group(addresses: Sequence[str], member: pb.RaftMember, channels: Channels) -> None:
    """Adds `member` to the group through any of its managers.

    Raises RefusedByLeader, after which the manager must give up its state, or each manager's error when
    none could add it, for instance because there is no leader.
    """

    async def join(stub: raft_pb2_grpc.RaftMembershipAsyncStub) -> None:
        await stub.Join(pb.JoinMemberRequest(member=member), timeout=JOIN_TIMEOUT_SECONDS)

    await _call_leader(addresses, channels, join)


async def leave_group(addresses: Sequence[str], raft: RaftNode, channels: Channels) -> None:
    """Removes this manager from the group, through any of the others; first hands over leadership.

    Raises FailedPrecondition when the others would have no majority without this one, Unavailable
    when they have had no leader for LEAVE_TIMEOUT_SECONDS.
    """

    async def remove(stub: raft_pb2_grpc.RaftMembershipAsyncStub) -> None:
        await stub.Remove(pb.RemoveMemberRequest(node_id=raft.node_id), timeout=LEAVE_TIMEOUT_SECONDS)

    try:
        async with asyncio.timeout(LEAVE_TIMEOUT_SECONDS):
            while raft.node_id in {member.node_id for member in raft.members} and not raft.core.was_removed:
                others = frozenset(member.node_id for member in raft.members) - {raft.node_id}
                try:
                    if raft.is_leader and not keeps_majority(others, raft.reachable()):
                        raise FailedPrecondition(LOSS_OF_QUORUM)
                    await hand_over(raft, others)
                    await _call_leader(addresses, channels, remove)
                    return
                except (NotLeader, Unavailable) as error:
                    # Electing a new leader takes a moment.
                    log.debug("cannot notify the managers yet", reason=error.message)
                await asyncio.sleep(RETRY_SECONDS)
    except TimeoutError:
        raise Unavailable("too few of the other managers answer") from None


def left_behind_warning(raft: RaftNode, reason: str) -> str:
    """The warning after a manager has left while the others still count it as a member."""
    force = ' or run "swarmlet swarm init --force-new-cluster" on one of them'
    return (
        f"this manager left without giving up its vote ({reason}): the others still count it as one of "
        f"{len(raft.members)}, permanently unreachable. If they have a leader, demote and remove this node "
        f"there; otherwise bring managers back{'' if would_have_majority(raft) else force}"
    )


async def hand_over(raft: RaftNode, candidates: Set[str]) -> bool:
    """Transfers leadership to a reachable candidate; False if none takes it, or this is not the leader."""
    for target in sorted(candidates & raft.reachable() - {raft.node_id}):
        if await raft.transfer_leadership(target):
            return True
    return False


class MembershipReconciler:
    """Keeps the node objects and the Raft group consistent, while this manager leads.

    Writes each manager's status (leader, reachable, address) into its node object, and removes
    demoted nodes from the raft group as soon as the remaining managers have a majority without them.
    """

    def __init__(self, store: Store, raft: RaftNode, now: Callable[[], datetime]) -> None:
        self._now = now
        self._store = store
        self._raft = raft
        self._postponed: set[str] = set()

    async def run(self) -> None:
        """Writes managers' statuses and removes demoted ones, until cancelled. Every step is idempotent."""
        with self._store.watching(lambda change: isinstance(change.current, pb.Node)) as watcher:
            while True:
                try:
                    await self._store.update(self._write_statuses)
                    await self._remove_demoted()
                except SwarmletError as error:
                    log.warning("managers' status not written", error=str(error))
                try:
                    async with asyncio.timeout(REACHABILITY_SECONDS):
                        await watcher.next()
                except TimeoutError, WatchOverflow:
                    continue

    def _write_statuses(self, transaction: Transaction) -> None:
        """Updates each node's `manager_status` from the Raft group's members and their reachability."""
        reachable = self._raft.reachable()
        if not reachable:
            return
        addresses = {member.node_id: member.address for member in self._raft.members}
        view = transaction.view
        nodes_by_id = {node.id: node for node in view.nodes.find("manager", True)}
        nodes_by_id.update(
            (node_id, node) for node_id in addresses if (node := view.nodes.get(node_id)) is not None
        )
        for node in nodes_by_id.values():
            desired = self._status_of(node.id, addresses, reachable)
            current = node.manager_status if node.HasField("manager_status") else None
            if desired == current:
                continue
            with transaction.edit(node) as changed:
                changed.ClearField("manager_status")
                if desired is not None:
                    changed.manager_status.CopyFrom(desired)
                if current is None:
                    changed.manager_since.FromDatetime(self._now())
        cluster = view.cluster()
        if cluster is not None and 0 < cluster.former_manager_count <= len(addresses):
            with transaction.edit(cluster) as restored:
                restored.former_manager_count = 0

    def _status_of(
        self, node_id: str, addresses: dict[str, str], reachable: frozenset[str]
    ) -> pb.ManagerStatus | None:
        if node_id not in addresses:
            return None
        return pb.ManagerStatus(
            leader=node_id == self._raft.node_id,
            reachability=pb.REACHABILITY_REACHABLE if node_id in reachable else pb.REACHABILITY_UNREACHABLE,
            addr=addresses[node_id],
        )

    async def _remove_demoted(self) -> None:
        """Removes demoted managers from the Raft group. If this one is demoted, transfers leadership."""
        others = {member.node_id for member in self._raft.members} - {self._raft.node_id}
        for node_id in sorted(others):
            # Decided for each in turn: it may have been promoted again while another was being removed.
            if not self._is_demoted(node_id):
                continue
            try:
                await self._raft.remove_member(node_id)
            except FailedPrecondition as error:
                self._log_postponed_removal(node_id, error.message)
            else:
                self._postponed.discard(node_id)
                log.info("removed a demoted manager from the group", node_id=node_id)
        if self._is_demoted(self._raft.node_id):
            staying = {node_id for node_id in others if not self._is_demoted(node_id)}
            if await hand_over(self._raft, staying):
                log.info("another manager leads now, because this one is being demoted")

    def _is_demoted(self, node_id: str) -> bool:
        node = self._store.view.nodes.get(node_id)
        return node is not None and node.spec.role != pb.NODE_ROLE_MANAGER

    def _log_postponed_removal(self, node_id: str, reason: str) -> None:
        """Warns once that a demoted manager keeps its vote. Its removal is retried until it is safe."""
        if node_id not in self._postponed:
            self._postponed.add(node_id)
            log.warning("a demoted manager keeps its vote for now", node_id=node_id, reason=reason)


async def _call_leader(
    addresses: Sequence[str],
    channels: Channels,
    call: Callable[[raft_pb2_grpc.RaftMembershipAsyncStub], Awaitable[None]],
) -> None:
    """Makes the call on the leader, trying each address in turn and following redirects."""
    last: SwarmletError = Unavailable("no manager of the swarm is known")
    failures: dict[str, str] = {}
    for address in addresses:
        target = address
        for _ in range(REDIRECTS_MAX):
            try:
                async with channels(target) as channel:
                    await call(raft_pb2_grpc.RaftMembershipStub(channel))
                    return
            except grpc.aio.AioRpcError as error:
                trailers: dict[str, Any] = dict(cast(Any, error.trailing_metadata() or ()))
                last = from_code(error.code(), error.details() or "")
                if RESPONSE_TRAILER in trailers:
                    # The leader itself has answered: another way to it would not change the answer.
                    raise (
                        RefusedByLeader(last.message) if isinstance(last, FailedPrecondition) else last
                    ) from error
                if LEADER_TRAILER not in trailers:
                    failures[target] = last.message
                    break
                leader = str(trailers[LEADER_TRAILER])
                last = NotLeader(leader)
                if leader in ("", target):
                    failures[target] = "it knows no leader"
                    break
                target = leader
    if not failures or not isinstance(last, (NotLeader, Unavailable)):
        raise last
    raise Unavailable("; ".join(f"manager at {address}: {reason}" for address, reason in failures.items()))
