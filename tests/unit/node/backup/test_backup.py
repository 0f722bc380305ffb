"""Backups on the daemon's side: the state of one moment, with a warning when it may be old."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmlet.control.interface import CallOptions
from swarmlet.node.backup import recovery as backups
from swarmlet.store.store import Store
from tests.builders import a_cluster, a_service, make_store
from tests.unit.node.state_directories import NOW


@dataclass
class FakeCore:
    node_id: str = "one"
    applied_index: int = 7
    term: int = 3
    generation: int = 1


@dataclass
class FakeRaft:
    core: FakeCore = field(default_factory=FakeCore)


class FakeControl:
    def __init__(self) -> None:
        self.has_leader = True
        self.recorded = []

    def with_options(self, options: CallOptions) -> FakeControl:
        self.author = options.author
        return self

    async def record_backup(self, _request):
        self.recorded.append(self.author.name)

    async def read_barrier(self) -> None:
        if not self.has_leader:
            raise Unavailable("there is no leader")


class FakeManager:
    def __init__(self, store: Store) -> None:
        self.store = store
        self.raft = FakeRaft()
        self.control = FakeControl()


@pytest.fixture
def manager() -> FakeManager:
    return FakeManager(make_store(a_cluster(id="cluster"), a_service("web")))


async def saved(manager: FakeManager) -> list[pb.BackupResponse]:
    messages = backups.backup(
        manager.control,
        manager.store,
        manager.raft,
        author=pb.Author(name="ann"),
        now=lambda: NOW,
    )
    return [message async for message in messages]


async def sent(*requests: pb.RestoreRequest) -> AsyncIterator[pb.RestoreRequest]:
    for request in requests:
        yield request


async def test_a_backup_stream_sends_the_header_first_and_then_the_state_in_chunks(
    manager: FakeManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backups, "CHUNK_BYTES", 10)

    first, *pieces = await saved(manager)

    assert (first.header.cluster_id, first.header.raft_index, first.header.generation) == ("cluster", 7, 1)
    assert first.header.time.ToDatetime(NOW.tzinfo) == NOW
    assert not first.warnings
    assert manager.control.recorded == ["ann"]
    state = b"".join(piece.state for piece in pieces)
    assert len(state) == first.header.payload_bytes
    assert state == b"".join(manager.store.snapshot())


async def test_a_backup_taken_without_a_leader_is_marked_as_possibly_stale(manager: FakeManager) -> None:
    manager.control.has_leader = False

    first, *pieces = await saved(manager)

    assert len(first.warnings) == 1 and "there is no leader" in first.warnings[0]
    assert pieces


async def test_a_restore_stream_reassembles_the_saved_header_and_state(manager: FakeManager) -> None:
    first, *pieces = await saved(manager)
    requests = [pb.RestoreRequest(state=piece.state) for piece in pieces]

    header, state = await backups.received(sent(pb.RestoreRequest(header=first.header), *requests))

    assert header.header == first.header
    assert state == b"".join(manager.store.snapshot())


@pytest.mark.parametrize(
    "requests",
    [
        [],
        [pb.RestoreRequest(state=b"x")],
        [pb.RestoreRequest(header=pb.BackupHeader(payload_bytes=3)), pb.RestoreRequest(state=b"ab")],
        [pb.RestoreRequest(header=pb.BackupHeader(payload_bytes=1)), pb.RestoreRequest(state=b"ab")],
        [pb.RestoreRequest(header=pb.BackupHeader(payload_bytes=1 << 40))],
    ],
)
async def test_an_incomplete_backup_stream_is_refused(requests: list[pb.RestoreRequest]) -> None:
    with pytest.raises(InvalidArgument):
        await backups.received(sent(*requests))


async def test_a_manager_without_state_makes_no_backup() -> None:
    empty = FakeManager(make_store())
    empty.control.has_leader = False

    with pytest.raises(FailedPrecondition, match="none of the swarm's state"):
        await saved(empty)
