"""Managers' cores driven by hand: the script decides on every message, round, sync and second."""

import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import permutations
from typing import Any
from unittest import mock

from swarmlet.api import pb
from swarmlet.raft.core import Core
from swarmlet.raft.directory import LogDiverged
from swarmlet.raft.snapshot import SnapshotCorrupt
from swarmlet.raft.snapshot_transfer import restore_at_once
from swarmlet.raft.state import (
    DATA,
    LEADER,
    MEMBERSHIP,
    EngineState,
    IncomingSnapshot,
    Outcome,
    RaftSettings,
    SnapshotTransfer,
)
from tests.restoring import Whole
from tests.sim.harness.world.disks import Disk, DiskFiles, DiskSnapshotReader

CERTAINLY_NOT = (Outcome.NOT_LEADER, Outcome.DISCARDED, Outcome.REFUSED)


class ListMachine:
    """An append-only list; "boom" fails, as a defect in a state machine would."""

    def __init__(self) -> None:
        self.operations: list[bytes] = []

    def apply(self, index: int, data: bytes) -> int:
        if data == b"boom":
            raise KeyError("boom")
        self.operations.append(data)
        return len(self.operations)

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"\n".join(self.operations)])

    def begin_restore(self, index: int) -> Whole:
        return Whole(self._install)

    def _install(self, data: bytes) -> None:
        self.operations = data.split(b"\n") if data else []


@dataclass
class Told:
    """The response that a caller has received for its proposal."""

    data: bytes
    times: int = 0
    result: object = None
    outcome: Outcome | None = None

    @property
    def position(self) -> int:
        return self.result if isinstance(self.result, int) else 0

    @property
    def acknowledged(self) -> bool:
        return self.times > 0 and self.outcome is None and not isinstance(self.result, Exception)

    def answer(self, result: object, outcome: Outcome | None) -> None:
        self.times += 1
        self.result, self.outcome = result, outcome


class Player:
    """One manager: its core, and the disk that survives it."""

    def __init__(self, name: str, disk: Disk, group: Group) -> None:
        self.name = name
        self.disk = disk
        self.files = DiskFiles(disk)
        self.machine = ListMachine()
        self.proposals: deque[tuple[bytes, Callable[[object, Outcome | None], None]]] = deque()
        self._held: list[tuple[str, bytes]] = []
        self._group = group
        self._parts: dict[IncomingSnapshot, bytes] = {}
        if (source := self.files.snapshot_file.open()) is not None:
            restore_at_once(self.machine, source)
        self.core = Core(
            node_id=name,
            journal=self.files.journal,
            snapshot=self.files.snapshot,
            machine=self.machine,
            settings=group.settings,
            rng=random.Random(name),
            send=self._send,
            carrier=self,
        )

    def _send(self, peer: str, message: pb.RaftMessage, after_sync: bool) -> None:
        if after_sync:
            self._held.append((peer, message.SerializeToString()))
        else:
            self._group.post(self.name, peer, message.SerializeToString())

    def round(self) -> None:
        """Runs one round of the driver: takes proposals, replicates, syncs and applies."""
        self.core.take_proposals(self.proposals)
        self.files.journal.note_commit()
        self.core.replicate()
        self.files.journal.sync()
        self.release()
        self.core.advance()
        if not self.files.journal.dirty:
            self.release()
        self._group.note_leader(self)
        for command, index, term in self.files.journal[:]:
            if self.core._snapshot_index < index <= self.core.applied_index:
                self._group.note_applied(self.name, index, b"%d " % term + command)

    def read_part(self, peer: str, transfer: SnapshotTransfer) -> None:
        """Reads the next snapshot chunk and passes it to the core synchronously."""
        if transfer.source is None:
            transfer.source = self.files.snapshot_file.open()
        assert transfer.source is not None
        offset = transfer.acknowledged
        data = transfer.source.read(offset, self._group.settings.snapshot_chunk_bytes)
        self.core.part_read(peer, transfer, offset, data)

    def write_part(self, incoming: IncomingSnapshot, chunk: pb.SnapshotChunk) -> None:
        self._parts[incoming] = self._parts.get(incoming, b"") + chunk.data
        self.core.part_written(incoming, chunk)
        if chunk.last:
            self._install(incoming)

    def _install(self, incoming: IncomingSnapshot) -> None:
        data = self._parts.pop(incoming)
        try:
            reader = DiskSnapshotReader(data, incoming.sender)
            state = b"".join(reader.state())
        except SnapshotCorrupt:
            self.core.refuse_snapshot(incoming)
            return
        restoring = self.machine.begin_restore(reader.snapshot.last_index)
        restoring.feed(state)
        self.disk.snapshot = data
        self.core.install(incoming.sender, reader.snapshot, restoring.finish)

    def release(self) -> None:
        held, self._held = self._held, []
        for peer, data in held:
            self._group.post(self.name, peer, data)

    def fold(self) -> None:
        """Takes a snapshot of what is applied and forgets the log before it."""
        covered, state = self.core.begin_snapshot()
        self.files.snapshot_file.write(covered, state)
        self.core.finish_snapshot(covered.last_index)
        # Scenarios want a leader that really lacks the entries, not one kind to slow followers.
        journal = self.files.journal
        journal.forget_before(covered.last_index)
        journal.sync()

    def log(self) -> list[bytes]:
        return [e[0][1:] for e in self.files.journal[:] if e[0][:1] == DATA]


class Group:
    """Managers, the messages between them that nobody has delivered yet, and one clock."""

    def __init__(self, names: str, *, members: str = "", settings: RaftSettings | None = None) -> None:
        """One letter a manager; `members` begin with votes (all do when it is empty)."""
        self.settings = settings or RaftSettings()
        self.now = 1000.0
        self.posted: dict[tuple[str, str], deque[bytes]] = {p: deque() for p in permutations(names, 2)}
        self.told: list[Told] = []
        self._applied: dict[int, tuple[str, bytes]] = {}
        self._leaders: dict[int, str] = {}
        self._seen: list[str] = []
        self.disks = {name: Disk() for name in names}
        self.players: dict[str, Player] = {}
        for name in members or names:
            self.disks[name].found(list(members or names))
        for name in names:
            self.start(name)

    def start(self, name: str) -> None:
        self.players[name] = Player(name, self.disks[name], self)
        for other in self.players:
            if other != name:
                self.players[name].core.peer_connected(other)
                self.players[other].core.peer_connected(name)

    def crash(self, name: str) -> None:
        """Everything unsynced is lost, and everything on its way to and from it."""
        del self.players[name]
        for (a, b), queue in self.posted.items():
            if name in (a, b):
                queue.clear()
        for player in self.players.values():
            player.core.peer_disconnected(name)

    def core(self, name: str) -> Core:
        return self.players[name].core

    # ---- messages

    def post(self, a: str, b: str, data: bytes) -> None:
        self.posted[a, b].append(data)

    def receive(self, a: str, b: str, data: bytes) -> None:
        if b in self.players:
            # Nothing has changed then, and the scenario finds the logs that differ.
            with suppress(LogDiverged):
                self.players[b].core.receive(a, pb.RaftMessage.FromString(data))

    def deliver(self, a: str, b: str, count: int | None = None) -> None:
        """Delivers the first `count` messages (None: all) from `a` to `b`, then runs a round of `b`."""
        queue = self.posted[a, b]
        for _ in range(len(queue) if count is None else count):
            self.receive(a, b, queue.popleft())
        if b in self.players:
            self.players[b].round()

    def lose(self, *keep: tuple[str, str]) -> None:
        """Drops all messages in flight, except in the directions of `keep`."""
        for direction, queue in self.posted.items():
            if direction not in keep:
                queue.clear()

    def talk(self, names: str, rounds: int = 12) -> None:
        """Lets these managers speak with each other, and nobody else, for a while."""
        for _ in range(rounds):
            self.pass_time(0.03)
            for name in names:
                self.players[name].round()
            for a, b in permutations(names, 2):
                self.deliver(a, b)

    # ---- time and roles

    def pass_time(self, seconds: float) -> None:
        self.now += seconds

    def elect(self, name: str, voters: str, *, until_committed: bool = True) -> None:
        """Makes `name` the leader by the votes of `voters`, and nobody hears anything else."""
        assert self.try_to_elect(name, voters, until_committed), f"{name} was not elected"

    def try_to_elect(self, name: str, voters: str, until_committed: bool = True) -> bool:
        """Returns whether `name` wins an election. Tries three times, since its term may be stale."""
        return any(self._campaign(name, voters, until_committed) for _ in range(3))

    def _campaign(self, name: str, voters: str, until_committed: bool) -> bool:
        self.pass_time(self.settings.election_seconds_max * 2)
        for voter in voters:
            # Who led so far hears nobody and gives up; nobody else tries.
            self.core(voter)._postpone_election()
            self.players[voter].round()
            self.core(voter)._postpone_election()
        self.lose_between(name, voters)
        self.core(name).election_deadline = self.now
        self.players[name].round()
        for _ in range(3):
            for voter in voters:
                if self.core(name).state == LEADER and not until_committed:
                    return True
                self.deliver(name, voter)
                self.deliver(voter, name)
        return self.core(name).state == LEADER

    def lose_between(self, name: str, others: str) -> None:
        for other in others:
            self.posted[name, other].clear()
            self.posted[other, name].clear()

    def propose(self, name: str, data: bytes) -> Told:
        reported = Told(data)
        self.told.append(reported)
        self.players[name].proposals.append((DATA + data, reported.answer))
        return reported

    def change(self, name: str, action: pb.MembershipChange.Action.ValueType, member: str) -> Told:
        change = pb.MembershipChange(action=action, member=pb.RaftMember(node_id=member, address=member))
        reported = Told(change.SerializeToString())
        self.players[name].proposals.append((MEMBERSHIP + reported.data, reported.answer))
        return reported

    # ---- what must hold

    def note_applied(self, name: str, index: int, data: bytes) -> None:
        by, first = self._applied.setdefault(index, (name, data))
        if first != data and len(self._seen) < 10:
            self._seen.append(f"{by} applied {first!r} at {index}, {name} {data!r}")

    def note_leader(self, player: Player) -> None:
        if player.core.state == LEADER:
            first = self._leaders.setdefault(player.core.term, player.name)
            if first != player.name:
                self._seen.append(f"{first} and {player.name} both led term {player.core.term}")

    def violations(self) -> list[str]:
        """Compares what callers were told with what the managers have applied."""
        found = list(self._seen)
        applied = {name: player.machine.operations for name, player in self.players.items()}
        longest = max(applied.values(), key=len)
        for name, operations in applied.items():
            if operations != longest[: len(operations)]:
                found.append(f"{name} applied {operations}, another {longest}")
        for reported in self.told:
            if reported.acknowledged and reported.data not in longest:
                found.append(f"acknowledged {reported.data!r} is lost")
            if reported.outcome in CERTAINLY_NOT and reported.data in longest:
                found.append(f"{reported.data!r} was refused and is there")
            if reported.times > 1:
                found.append(f"{reported.data!r} was answered {reported.times} times")
            if reported.acknowledged and longest[reported.position - 1 : reported.position] != [
                reported.data
            ]:
                found.append(f"{reported.data!r} was told {reported.result!r}, which is another's result")
        return found


@contextmanager
def scripted(names: str, *, members: str = "", settings: RaftSettings | None = None) -> Iterator[Group]:
    """A group on a clock of its own."""
    group: Group | None = None
    with mock.patch.object(EngineState, "now", lambda _: group.now if group is not None else 1000.0):
        group = Group(names, members=members, settings=settings)
        yield group


@contextmanager
def led_by_a(names: str, **options: Any) -> Iterator[Group]:
    """A group whose first member has been elected by all, and has told them so."""
    with scripted(names, **options) as group:
        group.elect("a", names[1:])
        group.talk(names)
        yield group
