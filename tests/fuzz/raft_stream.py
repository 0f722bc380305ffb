"""The raft stream: what a manager takes from another one that it has authenticated.

One real `RaftNode` on a simulated disk and a virtual clock, a follower or the leader of
three; its two peers say what the input says. Afterwards it must still serve a peer that
keeps to the protocol, its log must be in order, and it must start again from its disk.

The input: pieces, of which the first byte of the first says how the story begins, and of
the others who speaks or that time passes; a RaftMessage follows.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, cast

from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.raft.directory import LogDiverged, RaftFiles
from swarmlet.raft.node import RaftNode, RaftStopped
from swarmlet.raft.snapshot import Snapshot, encoded
from swarmlet.raft.state import DATA, LEADER, RaftSettings
from tests.fuzz.mutate import mutate_bytes, mutate_encoded, mutate_pieces, pack, unpack
from tests.fuzz.target import Defect, require
from tests.sim.harness.raft.scripted import Group, ListMachine, scripted
from tests.sim.harness.world.clock import run_virtually
from tests.sim.harness.world.disks import Disk, DiskFiles
from tests.sim.harness.world.threads import SimulatedThread

OWN, PEER, OTHER = "a", "b", "c"
MEMBERS = [OWN, PEER, OTHER]
LEADS, HAS_SNAPSHOT = 1, 2
FROM_OTHER, TIME_PASSES = 1, 2
SETTINGS = RaftSettings(
    heartbeat_seconds=0.1,
    election_seconds_min=1.5,
    election_seconds_max=3.0,
    snapshot_entries=20,
    snapshot_chunk_bytes=64,
    slow_follower_entries=0,
)
ROUNDS = 10


class _Ears:
    """A transport that keeps the last of what was said."""

    def __init__(self) -> None:
        self.said: deque[tuple[str, pb.RaftMessage]] = deque(maxlen=1000)

    def set_peers(self, peers: Mapping[str, str]) -> None:
        require(len(peers) < 100, f"{len(peers)} connections")

    def send(self, peer: str, message: pb.RaftMessage) -> None:
        copy = pb.RaftMessage()
        copy.CopyFrom(message)
        copy.SerializeToString()
        self.said.append((peer, copy))


async def _at_once(call: Callable[[], object]) -> object:
    return call()


class RaftStream:
    about = "messages of the raft stream from managers that are authenticated"

    def seeds(self) -> list[bytes]:
        talks = [*_real_conversations(), *_snapshots(), _replies()]
        return [pack([bytes([begin]), *pieces]) for begin in range(4) for pieces in talks]

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        return mutate_pieces(data, rng, _mutate_piece)

    def check(self, data: bytes) -> None:
        pieces = unpack(data)
        run_virtually(lambda: _story(pieces))

    def close(self) -> None:
        pass


def _mutate_piece(piece: bytes, rng: random.Random) -> bytes:
    if len(piece) < 2 or rng.random() < 0.03:
        return mutate_bytes(piece, rng)
    who = rng.randrange(4) if rng.random() < 0.1 else piece[0]
    return bytes([who]) + mutate_encoded(piece[1:], pb.RaftMessage, rng)


async def _story(pieces: list[bytes]) -> None:
    await _Story(pieces).run()


class _Story:
    def __init__(self, pieces: list[bytes]) -> None:
        self._begin = pieces[0][0] if pieces and pieces[0] else 0
        self._pieces = pieces[1:]
        self._disk = Disk()
        self._disk.found(MEMBERS)
        self._disk.entries += [(DATA + b"%d" % n, n + 5, 1) for n in range(10)]
        self._disk.commit = 12
        self._begin_life()

    def _begin_life(self) -> None:
        self.ears = _Ears()
        self.machine = ListMachine()
        self.node = RaftNode(
            node_id=OWN,
            files=cast(RaftFiles, DiskFiles(self._disk)),
            machine=self.machine,
            transport=self.ears,
            settings=SETTINGS,
            rng=random.Random(1),
            new_worker=lambda _: SimulatedThread(_at_once),
        )
        self.running = asyncio.create_task(self.node.run())

    async def run(self) -> None:
        try:
            await self._tell()
            await self._serve_real_peers()
            await self._start_again()
            await self._serve_real_peers()
        finally:
            self.running.cancel()
            await asyncio.gather(self.running, return_exceptions=True)

    async def _tell(self) -> None:
        for peer in (PEER, OTHER):
            self.node.on_connected(peer)
        await self._rounds()
        if self._begin & HAS_SNAPSHOT:
            self._append(PEER, [(DATA + b"more %d" % n) for n in range(30)])
            await self._rounds()
        if self._begin & LEADS:
            await self._lead()
        for piece in self._pieces:
            await self._say(piece)

    async def _lead(self) -> None:
        core = self.node.core
        core._start_election()
        self.node.on_message(PEER, pb.RaftMessage(term=core.term, vote_reply=pb.VoteReply(granted=True)))
        await self._rounds()
        require(core.state == LEADER, "the harness could not make it lead")
        # A caller waits: it must get its answer whatever comes.
        self.write = asyncio.create_task(self.node.propose(b"written"))
        self.write.add_done_callback(lambda task: task.cancelled() or task.exception())
        await self._rounds()

    async def _say(self, piece: bytes) -> None:
        if not piece:
            return
        if piece[0] & TIME_PASSES:
            await asyncio.sleep(piece[0] / 8)
        try:
            message = pb.RaftMessage.FromString(piece[1:])
        except DecodeError:
            # gRPC does not hand on what it cannot read.
            return
        self.node.on_message(OTHER if piece[0] & FROM_OTHER else PEER, message)
        await self._rounds()

    async def _rounds(self) -> None:
        for _ in range(ROUNDS):
            await asyncio.sleep(0)
        if self.running.done() and not self._has_ended_by_protocol:
            self._raise_end()

    @property
    def _has_ended_by_protocol(self) -> bool:
        error = self.running.exception() if self.running.done() else None
        return self.node.core.was_removed or isinstance(getattr(error, "__cause__", None), LogDiverged)

    def _raise_end(self) -> None:
        error = self.running.exception()
        if isinstance(error, RaftStopped) and error.__cause__ is not None:
            raise error.__cause__
        raise Defect(f"the driver ended: {error!r}")

    async def _start_again(self) -> None:
        self.running.cancel()
        await asyncio.gather(self.running, return_exceptions=True)
        self._begin_life()
        await self._rounds()

    # ---- what must hold

    async def _serve_real_peers(self) -> None:
        """A leader of a later term appends behind what is committed here: it must be taken."""
        if self._has_ended_by_protocol:
            # A message of the protocol, and its documented end.
            return
        self._check_log()
        self.ears.said.clear()
        index = self._append(PEER, [DATA + b"after all"])
        async with asyncio.timeout(60):
            while self.node.core.applied_index < index:
                before = self.node.core.applied_index
                await self._rounds()
                require(self.node.core.applied_index > before, "a real leader's entry is not taken up")
        replies = [m.append_reply for p, m in self.ears.said if p == PEER and m.HasField("append_reply")]
        require(any(r.success and r.next_index == index + 1 for r in replies), "a real leader gets no answer")
        require(self.machine.operations[-1] == b"after all", "another entry was applied")
        self._check_log()

    def _append(self, leader: str, commands: list[bytes]) -> int:
        core = self.node.core
        term, index = core.term + 1, core.commit_index
        previous = core._entry(index)
        assert previous is not None
        entries = [pb.LogEntry(index=index + n + 1, term=term, command=c) for n, c in enumerate(commands)]
        append = pb.AppendEntries(
            prev_index=index, prev_term=previous[2], entries=entries, commit_index=index + len(entries)
        )
        self.node.on_message(
            leader, pb.RaftMessage(term=term, append_entries=append, generation=core.generation)
        )
        return index + len(entries)

    def _check_log(self) -> None:
        core = self.node.core
        log = self._disk.entries
        require([e[1] for e in log] == list(range(log[0][1], log[0][1] + len(log))), "the log has gaps")
        terms = [e[2] for e in log]
        require(terms == sorted(terms), "terms in the log go back")
        require(core.applied_index <= core.commit_index <= core.last_index, "more is committed than there is")
        require(all(e[0] for e in log), "an entry without a command is in the log")
        require(core.term < 2**63, "the term leaves no room for elections")
        require(all(core.members), "a member has no id")


def snapshot_pieces(snapshot: Snapshot, state: bytes, *, last_index: int = 0) -> list[bytes]:
    """A leader's snapshot as an input has it; `last_index` is what the messages say, unless it is 0."""
    data = b"".join(encoded(snapshot, [state]))
    size = max(SETTINGS.snapshot_chunk_bytes, -(-len(data) // 20))
    pieces = []
    for start in range(0, len(data), size):
        chunk = pb.SnapshotChunk(
            last_index=last_index or snapshot.last_index,
            last_term=snapshot.last_term,
            offset=start,
            data=data[start : start + size],
            last=start + size >= len(data),
        )
        pieces.append(b"\x00" + pb.RaftMessage(term=9, snapshot_chunk=chunk).SerializeToString())
    return pieces


def _snapshots() -> list[list[bytes]]:
    members = [pb.RaftMember(node_id=name, address=name) for name in MEMBERS]
    nameless = [*members, pb.RaftMember(address="nobody:1")]
    return [
        snapshot_pieces(Snapshot(60, 3, members, generation=1), b"one\ntwo"),
        snapshot_pieces(Snapshot(13, 1, members), b"one\ntwo"),
        snapshot_pieces(Snapshot(2**64 - 1, 3, members), b"one", last_index=60),
        snapshot_pieces(Snapshot(60, 2**64 - 1, members), b"one"),
        snapshot_pieces(Snapshot(60, 3, nameless), b"one"),
        snapshot_pieces(Snapshot(60, 3, [], generation=2**64 - 1), b"one"),
    ]


def _replies() -> list[bytes]:
    contents: list[dict[str, Any]] = [
        {"append_reply": pb.AppendReply(reset=True, next_index=5)},
        {"append_reply": pb.AppendReply(reset=True, next_index=2)},
        {"snapshot_reply": pb.SnapshotReply(last_index=44, next_offset=64)},
        {"snapshot_reply": pb.SnapshotReply(last_index=14, next_offset=64)},
        {"append_reply": pb.AppendReply(success=True, next_index=17, round=9)},
    ]
    return [b"\x00" + pb.RaftMessage(term=2, **content).SerializeToString() for content in contents]


def _real_conversations() -> list[list[bytes]]:
    """What managers say to `a` in real runs, each with who says it."""
    return [_as_pieces(group_talk) for group_talk in (_elected, _written, _caught_up, _handed_over)]


def _as_pieces(talk: Callable[[Group], None]) -> list[bytes]:
    heard: list[bytes] = []
    with scripted("abcd", members="abc", settings=SETTINGS) as group:
        receive = group.receive

        def listen(a: str, b: str, data: bytes) -> None:
            if b == OWN:
                heard.append(bytes([FROM_OTHER if a == OTHER else 0]) + data)
            receive(a, b, data)

        group.receive = listen  # type: ignore[method-assign]
        talk(group)
    return heard[:20]


def _elected(group: Group) -> None:
    group.elect("a", "bc")
    group.propose("a", b"one")
    group.talk("abc")


def _written(group: Group) -> None:
    group.elect("b", "ac")
    for number in range(3):
        group.propose("b", b"%d" % number)
        group.talk("abc")


def _caught_up(group: Group) -> None:
    group.elect("b", "ac")
    for number in range(40):
        group.propose("b", b"operation %d" % number)
    group.talk("bc")
    group.players["b"].fold()
    group.talk("abc")


def _handed_over(group: Group) -> None:
    group.elect("b", "ac")
    group.change("b", pb.MembershipChange.ADD, "d")
    group.talk("abc")
    group.core("b").transfer_leadership("a")
    group.talk("abc")
