"""Which peers are authorized as managers, given that the local store may be stale."""

import asyncio
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import grpc
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, PermissionDenied, Unavailable
from swarmlet.ca.identity import Identity
from swarmlet.manager.dispatcher.transports.relay_server import RelayedSessions
from swarmlet.node.manager import manager as manager_module
from swarmlet.node.manager import membership
from swarmlet.node.manager.manager import Manager
from swarmlet.node.manager.membership import MembershipServicer
from swarmlet.node.security.peer_roles import PeerGuard, PeerRoles
from swarmlet.raft.node import RaftNode
from swarmlet.raft.transport import PeerStreams
from swarmlet.store.store import Store
from swarmlet.transport.authorization import Peer
from tests.builders import make_store

MANAGER, WORKER = pb.NODE_ROLE_MANAGER, pb.NODE_ROLE_WORKER
APPLIED = 100
LEADER = "leader:2377"


class FakeRaft:
    """Raft as this manager has it; it keeps what it is told."""

    def __init__(self, *members: str, is_leader: bool = True) -> None:
        self.core = SimpleNamespace(
            members=dict.fromkeys(members, ""), applied_index=APPLIED, term=5, generation=1
        )
        self.members = [pb.RaftMember(node_id=m) for m in members]
        self.node_id = "m1"
        self.is_leader = is_leader
        self.heard: list[pb.RaftMessage] = []
        self.changes: list[tuple[str, str]] = []

    def on_message(self, _peer: str, message: pb.RaftMessage) -> asyncio.Future[None] | None:
        self.heard.append(message)
        return None

    async def barrier(self) -> None:
        if not self.is_leader:
            raise NotLeader(LEADER)

    async def add_member(self, member: pb.RaftMember) -> None:
        self.changes.append(("add", member.node_id))

    async def remove_member(self, node_id: str) -> None:
        self.changes.append(("remove", node_id))


def a_store(**roles: pb.NodeRole.ValueType) -> Store:
    nodes = [pb.Node(id=node_id, spec=pb.NodeSpec(role=role)) for node_id, role in roles.items()]
    return make_store(pb.Cluster(id="c1"), *nodes)


def standing(store: Store, raft: FakeRaft) -> PeerRoles:
    return PeerRoles(store, cast(RaftNode, raft))


def caller(node_id: str = "m2", role_version: int = 10) -> Peer:
    """By the certificate of a manager."""
    return Peer(node_id, MANAGER, "c1", role_version)


def test_a_caller_counts_as_demoted_if_the_store_lists_it_as_a_worker_or_not_at_all() -> None:
    store = a_store(m2=MANAGER, m3=WORKER)

    assert not standing(store, FakeRaft()).is_demoted(caller("m2"))
    assert standing(store, FakeRaft()).is_demoted(caller("m3"))
    assert standing(store, FakeRaft()).is_demoted(caller("gone"))


def test_a_manager_that_is_still_a_raft_voter_does_not_count_as_demoted() -> None:
    assert not standing(a_store(m2=WORKER), FakeRaft("m2")).is_demoted(caller())


@pytest.mark.parametrize("store", [a_store(m2=WORKER), a_store()], ids=["a worker here", "unknown here"])
def test_followers_but_not_the_leader_trust_a_role_version_newer_than_their_store(store: Store) -> None:
    newer = caller(role_version=APPLIED + 1)
    behind = standing(store, FakeRaft(is_leader=False))

    assert not behind.is_demoted(newer)
    assert not behind.is_removed(newer)
    assert behind.is_demoted(caller(role_version=APPLIED))
    assert standing(store, FakeRaft()).is_demoted(newer)


def test_a_manager_without_the_state_treats_no_caller_as_demoted_or_removed() -> None:
    new = standing(make_store(), FakeRaft(is_leader=False))

    assert not new.is_demoted(caller())
    assert not new.is_removed(caller())


def test_a_demoted_manager_relays_no_sessions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager_module, "admit", lambda *_, **__: caller("m2"))
    accepted: list[Peer] = []
    manager = Manager.__new__(Manager)
    manager._identity = lambda: cast(Identity, SimpleNamespace(cluster_id="c1"))
    manager._peer_roles = standing(a_store(m2=WORKER), FakeRaft())
    manager._streams = PeerStreams(lambda *_: None)
    manager._relayed = cast(RelayedSessions, SimpleNamespace(accept=accepted.append))

    with pytest.raises(PermissionDenied, match="is not a swarm manager any more"):
        manager._admit_relay(asyncio.Transport())

    manager._peer_roles = standing(a_store(m2=MANAGER), FakeRaft())
    manager._admit_relay(asyncio.Transport())
    assert accepted == [caller("m2")]


FORGED = [
    pb.RaftMessage(term=5, generation=1, append_entries=pb.AppendEntries()),
    pb.RaftMessage(term=5, generation=1, request_vote=pb.RequestVote(transfer=True)),
    pb.RaftMessage(term=6, generation=1, append_reply=pb.AppendReply()),
    pb.RaftMessage(term=5, generation=1, snapshot_chunk=pb.SnapshotChunk()),
    pb.RaftMessage(term=5, generation=1, timeout_now=pb.TimeoutNow()),
    pb.RaftMessage(term=5, generation=2, removed=pb.Removed()),
]
HARMLESS = [
    pb.RaftMessage(term=6, generation=1, request_vote=pb.RequestVote(pre_vote=True)),
    pb.RaftMessage(term=5, generation=1, append_reply=pb.AppendReply()),
    pb.RaftMessage(term=9, generation=0, append_entries=pb.AppendEntries()),
]


def test_only_harmless_raft_messages_of_a_demoted_manager_are_delivered() -> None:
    raft = FakeRaft()
    guard = PeerGuard(cast(RaftNode, raft), standing(a_store(m2=WORKER, m3=MANAGER), raft))
    guard.register_caller(caller("m2"))
    guard.register_caller(caller("m3"))

    for message in FORGED + HARMLESS:
        guard.on_message("m2", message)
    assert raft.heard == HARMLESS

    raft.heard.clear()
    for message in FORGED:
        guard.on_message("m3", message)
    assert raft.heard == FORGED


# ---- into the group


class Refused(Exception):
    pass


class FakeContext:
    def __init__(self) -> None:
        self.trailers: dict[str, str] = {}

    def peer(self) -> str:
        return "ipv4:10.0.0.9:4711"

    def set_trailing_metadata(self, trailers: tuple[tuple[str, str], ...]) -> None:
        self.trailers = dict(trailers)

    async def abort(self, code: grpc.StatusCode, text: str) -> None:
        raise Refused(code, text)


async def send_request(
    monkeypatch: pytest.MonkeyPatch,
    raft: FakeRaft,
    store: Store,
    request: Any,
    context: FakeContext,
    connected_from: str = "",
) -> None:
    monkeypatch.setattr(membership, "peer_of", lambda _: caller())
    roles = standing(store, raft)
    check_host = partial(roles.check_host, connected_from=connected_from)
    service = MembershipServicer(
        cast(RaftNode, raft),
        is_demoted=roles.is_demoted,
        check_host=check_host,
        answers_at=AsyncMock(),
    )
    is_join = isinstance(request, pb.JoinMemberRequest)
    await (service.Join if is_join else service.Remove)(request, cast(Any, context))


JOIN = pb.JoinMemberRequest(member=pb.RaftMember(node_id="m2", address="here:2377"))


async def test_a_demoted_manager_cannot_rejoin_the_raft_group(monkeypatch: pytest.MonkeyPatch) -> None:
    raft = FakeRaft()

    with pytest.raises(Refused) as refused:
        await send_request(monkeypatch, raft, a_store(m2=WORKER), JOIN, FakeContext())

    assert refused.value.args == (
        grpc.StatusCode.FAILED_PRECONDITION,
        "node m2 is not a swarm manager any more",
    )
    assert raft.changes == []


@pytest.mark.parametrize(("role", "members"), [(MANAGER, ()), (WORKER, ("m2",))], ids=["promoted", "voting"])
async def test_a_manager_or_current_voter_may_join_the_raft_group(
    monkeypatch: pytest.MonkeyPatch, role: pb.NodeRole.ValueType, members: tuple[str, ...]
) -> None:
    raft = FakeRaft(*members)

    await send_request(monkeypatch, raft, a_store(m2=role), JOIN, FakeContext())

    assert raft.changes == [("add", "m2")]


async def test_a_follower_redirects_the_join_of_a_demoted_manager_to_the_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    context = FakeContext()

    with pytest.raises(Refused) as refused:
        await send_request(monkeypatch, FakeRaft(is_leader=False), a_store(m2=WORKER), JOIN, context)

    assert refused.value.args[0] is NotLeader().code
    assert LEADER in context.trailers.values()


async def test_a_demoted_manager_can_remove_only_itself_from_the_raft_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    raft, store = FakeRaft(), a_store(m2=WORKER, m3=MANAGER)

    with pytest.raises(Refused, match="is not a swarm manager any more"):
        await send_request(monkeypatch, raft, store, pb.RemoveMemberRequest(node_id="m3"), FakeContext())
    await send_request(monkeypatch, raft, store, pb.RemoveMemberRequest(node_id="m2"), FakeContext())

    assert raft.changes == [("remove", "m2")]


@pytest.mark.parametrize("request_", [JOIN, pb.RemoveMemberRequest(node_id="m2")])
async def test_a_cloned_manager_cannot_readdress_or_remove_the_connected_original(
    monkeypatch, request_
) -> None:
    raft, store = FakeRaft("m1", "m2"), a_store(m2=MANAGER)

    with pytest.raises(Refused, match="may be a copy"):
        await send_request(monkeypatch, raft, store, request_, FakeContext(), connected_from="10.0.0.2")
    assert raft.changes == []

    await send_request(monkeypatch, raft, store, request_, FakeContext(), connected_from="")
    assert len(raft.changes) == 1


@pytest.mark.parametrize(
    ("node_id", "host", "connected_from", "is_refused"),
    [
        ("m2", "10.0.0.9", "10.0.0.2", True),
        ("m2", "10.0.0.9", "", False),
        ("m2", "10.0.0.9", "10.0.0.9", False),
        ("m2", "10.0.0.2", "10.0.0.9", False),
        ("m2", "10.0.0.7", "", True),
        ("m1", "10.0.0.9", "", True),
    ],
    ids=["original connected", "moved", "again", "original returns", "known copy", "copy of this one"],
)
def test_a_managers_identity_is_accepted_from_only_one_host(
    node_id, host, connected_from, is_refused
) -> None:
    raft = FakeRaft("m1")
    raft.core.members["m2"] = "10.0.0.2:2377"
    store = make_store(pb.Cluster(id="c1"), pb.Node(id="m2", copies=[pb.NodeCaller(addr="10.0.0.7")]))

    with pytest.raises(Unavailable) if is_refused else nullcontext():
        standing(store, raft).check_host(caller(node_id), host, connected_from=connected_from)
