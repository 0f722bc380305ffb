"""Regression tests for the inputs with which fuzzing has found bugs."""

import pytest

from swarmlet.api import pb
from swarmlet.raft.snapshot import Snapshot
from swarmlet.raft.state import DATA, MEMBERSHIP
from swarmlet.transport.ttrpc import frames
from tests.fuzz.local_socket import LocalSocket
from tests.fuzz.mutate import pack
from tests.fuzz.raft_stream import LEADS, MEMBERS, RaftStream, snapshot_pieces

GROUP = [pb.RaftMember(node_id=name, address=name) for name in MEMBERS]
BEHIND = 15
"""The first index behind the log that the story begins with."""


def append(*entries: tuple[int, int, bytes], term: int = 2, prev_index: int = BEHIND - 1) -> pb.RaftMessage:
    return pb.RaftMessage(
        term=term,
        append_entries=pb.AppendEntries(
            prev_index=prev_index,
            prev_term=1,
            entries=[pb.LogEntry(index=i, term=t, command=c) for i, t, c in entries],
        ),
    )


def change(member: pb.RaftMember, action: int = pb.MembershipChange.ADD) -> bytes:
    encoded = pb.MembershipChange(member=member)
    encoded.action = action  # type: ignore[assignment]
    return MEMBERSHIP + encoded.SerializeToString()


@pytest.mark.parametrize(
    "message",
    [
        append((BEHIND + 4, 2, DATA)),
        append((2**64 - 1, 2, DATA)),
        append((BEHIND, 2, DATA), (BEHIND, 2, DATA)),
        append((BEHIND, 2, DATA), (BEHIND + 1, 1, DATA)),
        append((BEHIND, 9, DATA)),
        append((BEHIND, 2, b"")),
        append((BEHIND, 2, MEMBERSHIP + b"\xff")),
        append((BEHIND, 2, change(pb.RaftMember(address="nobody:1")))),
        append((BEHIND, 2, change(pb.RaftMember(node_id="d", address="d:1"), action=77))),
        append((4, 9, DATA), prev_index=3, term=9),
        append((0, 2, DATA), prev_index=2**64 - 1),
        pb.RaftMessage(term=2**64 - 1, append_entries=pb.AppendEntries()),
        pb.RaftMessage(term=2**64 - 1, vote_reply=pb.VoteReply()),
        pb.RaftMessage(term=2**64 - 1, request_vote=pb.RequestVote(transfer=True)),
        pb.RaftMessage(term=2, snapshot_chunk=pb.SnapshotChunk(last_index=2**64 - 1, last=True)),
    ],
    ids=lambda message: message.WhichOneof("message"),
)
def test_a_manager_survives_an_invalid_raft_message(message: pb.RaftMessage) -> None:
    RaftStream().check(pack([b"\x00", b"\x00" + message.SerializeToString()]))


@pytest.mark.parametrize(
    "pieces",
    [
        snapshot_pieces(Snapshot(2**64 - 1, 3, GROUP), b"state", last_index=60),
        snapshot_pieces(Snapshot(60, 3, [*GROUP, pb.RaftMember(address="nobody:1")]), b"state"),
        snapshot_pieces(Snapshot(60, 3, []), b"state"),
        snapshot_pieces(Snapshot(60, 3, GROUP, generation=2**64 - 1), b"state"),
    ],
    ids=[
        "its last index is out of reach",
        "a member has no id",
        "nobody is a member",
        "no group can be so late",
    ],
)
def test_a_manager_survives_an_invalid_raft_snapshot(pieces: list[bytes]) -> None:
    RaftStream().check(pack([b"\x00", *pieces]))


@pytest.mark.parametrize(
    "message",
    [
        pb.RaftMessage(term=2, append_reply=pb.AppendReply(reset=True, next_index=0)),
        pb.RaftMessage(term=2, append_reply=pb.AppendReply(reset=True, next_index=1)),
        pb.RaftMessage(term=2, append_reply=pb.AppendReply(success=True, next_index=2**64 - 1)),
        pb.RaftMessage(term=2, snapshot_reply=pb.SnapshotReply(last_index=2**64 - 1)),
    ],
    ids=lambda message: message.WhichOneof("message"),
)
def test_a_leader_survives_an_invalid_raft_reply(message: pb.RaftMessage) -> None:
    RaftStream().check(pack([bytes([LEADS]), b"\x00" + message.SerializeToString()]))


@pytest.mark.parametrize(
    "piece",
    [
        frames.encode(1, frames.REQUEST, b"\xff\xff\xff"),
        frames.request_frame(1, "/fuzz.Service/Echo", b"", timeout=1, metadata=(("", "\x00"),))
        + b"\xff" * 20,
    ],
)
def test_the_local_socket_still_serves_after_a_malformed_frame(piece: bytes) -> None:
    LocalSocket().check(pack([piece]))
