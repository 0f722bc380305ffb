"""The Raft node of manager n2 on a clock that the test moves. The test plays the other managers."""

import asyncio
import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

from swarmlet.api import pb
from swarmlet.raft import node as node_module
from swarmlet.raft.node import RaftNode
from swarmlet.raft.state import EngineState, RaftSettings
from tests.sim.harness.raft.scripted import ListMachine
from tests.sim.harness.world.clock import VirtualLoop
from tests.sim.harness.world.disks import Disk, DiskFiles
from tests.sim.harness.world.threads import SimulatedThread

SETTINGS = RaftSettings(heartbeat_seconds=0.25, election_seconds_min=0.75, election_seconds_max=1.5)
"""The times are binary fractions, so that their sums have no rounding error."""


class SteppedLoop(VirtualLoop):
    """An event loop whose clock moves only in `wait`, so that a test can stop exactly at a deadline."""

    def __init__(self) -> None:
        super().__init__()
        self._now = self._until = 1.0
        self._turns = 0

    def wait(self, seconds: float = 0.0) -> None:
        """Advances the clock by `seconds`, and runs all callbacks due up to and including that time."""
        self._until, self._turns = self._now + seconds, 0
        self.run_forever()

    def build(self, constructor):
        """Returns what `constructor` makes while this loop is the running one."""

        async def call():
            return constructor()

        return self.run_until_complete(call())

    def _advance(self, seconds: float | None) -> None:
        if seconds == 0:
            self._turns += 1
            assert self._turns < 2000, "the loop never comes to rest"
        elif seconds is None or self._now + seconds > self._until:
            self._now = max(self._now, self._until)
            self.stop()
        else:
            self._now, self._turns = self._now + seconds, 0


@contextmanager
def stepped_loop() -> Iterator[SteppedLoop]:
    """Yields a stepped loop that is also Raft's clock. Fails at the end if a callback has raised."""
    loop, reports = SteppedLoop(), []
    loop.set_exception_handler(lambda _, report: reports.append(report))
    clock = SimpleNamespace(perf_counter=loop.time)
    with (
        mock.patch.object(EngineState, "now", lambda _: loop.time()),
        mock.patch.object(node_module, "time", clock),
    ):
        try:
            yield loop
        finally:
            for task in asyncio.all_tasks(loop):
                task.cancel()
            loop.wait()
            loop.close()
    assert not [report for report in reports if "handle" in report]


class _LongestTimeouts(random.Random):
    def random(self) -> float:
        return 1.0


class _FinishingThread(SimulatedThread):
    async def stop(self) -> None:
        await asyncio.gather(*self._tasks, return_exceptions=True)


class DrivenNode:
    """A Raft node on a simulated disk. This object is also its transport, and records what it sends."""

    def __init__(self, loop: SteppedLoop, disk: Disk, settings: RaftSettings, address: str) -> None:
        self.loop, self.wait, self.begin = loop, loop.wait, loop.create_task
        self.disk, self.files, self.machine = disk, DiskFiles(disk), ListMachine()
        self.sync_seconds = 0.0
        self.peer_changes: list[Mapping[str, str]] = []
        self.sent: list[tuple[str, pb.RaftMessage]] = []
        self.answers: dict[str, Callable[[pb.AppendEntries], pb.AppendReply]] = {}
        """How each peer answers entries and heartbeats. These peers grant every vote; others are silent."""
        self.node = RaftNode(
            # As in a daemon, it is equal to the id in messages and in the log, but not the same object.
            node_id=member("n2").node_id,
            files=self.files,
            machine=self.machine,
            transport=self,
            settings=settings,
            rng=_LongestTimeouts(),
            address=address,
            new_worker=lambda _: _FinishingThread(self._on_disk),
        )
        self.core = self.node.core

    async def _on_disk(self, call):
        await asyncio.sleep(self.sync_seconds)
        return call()

    def set_peers(self, peers: Mapping[str, str]) -> None:
        self.peer_changes.append(peers)

    def send(self, peer: str, message: pb.RaftMessage) -> None:
        self.sent.append((peer, message))
        if peer not in self.answers:
            return
        reply = pb.RaftMessage(term=message.term)
        if message.HasField("request_vote"):
            reply.vote_reply.granted, reply.vote_reply.pre_vote = True, message.request_vote.pre_vote
        elif message.HasField("append_entries"):
            reply.append_reply.CopyFrom(self.answers[peer](message.append_entries))
        else:
            return
        self.loop.call_soon(self.node.on_message, peer, reply)

    def run(self) -> None:
        for peer in self.core.peers:
            self.node.on_connected(peer)
        self.running = self.begin(self.node.run())
        self.wait()

    def call(self, coroutine) -> asyncio.Task:
        """Starts a coroutine as a task, and runs the loop without advancing the clock."""
        task = self.begin(coroutine)
        self.wait()
        return task

    def hear(self, peer: str, **content):
        """Delivers a message, of the node's term unless `content` has one."""
        full = self.node.on_message(peer, pb.RaftMessage(**{"term": self.node.term, **content}))
        self.wait()
        return full

    def hear_leader(self, leader: str, *commands: bytes, commit: int = 0, round_: int = 0, **content) -> None:
        """Delivers entries that continue the node's log, or a heartbeat."""
        _, last, last_term = self.files.journal[-1]
        append = pb.AppendEntries(prev_index=last, prev_term=last_term, commit_index=commit, round=round_)
        for index, command in enumerate(commands, last + 1):
            append.entries.add(index=index, term=content.get("term", self.node.term), command=command)
        self.hear(leader, append_entries=append, **content)

    def take(self, kind: str, peer: str = "n1") -> list:
        """Returns the contents of the messages of a kind to a peer, and forgets all that was sent."""
        sent, self.sent = self.sent, []
        return [getattr(message, kind) for to, message in sent if to == peer and message.HasField(kind)]

    def ends_after(self, task: asyncio.Task, seconds: float) -> bool:
        """Advances the clock by `seconds`, and returns whether the task ended in the last 1/64 s."""
        self.wait(seconds - 1 / 64)
        was_waiting = not task.done()
        self.wait(1 / 64)
        return was_waiting and task.done()


def confirms(append: pb.AppendEntries) -> pb.AppendReply:
    """Replies as a follower that acknowledges the entries and the heartbeat round."""
    next_index = append.prev_index + len(append.entries) + 1
    return pb.AppendReply(success=True, next_index=next_index, round=append.round)


def confirms_no_entry(append: pb.AppendEntries) -> pb.AppendReply:
    """Replies as a follower that acknowledges only the heartbeat round."""
    return pb.AppendReply(round=append.round)


def confirms_nothing(append: pb.AppendEntries) -> pb.AppendReply:
    """Replies as a follower that acknowledges neither the entries nor the round."""
    return pb.AppendReply()


def member(name: str, address: str = "") -> pb.RaftMember:
    return pb.RaftMember(node_id=name, address=address or name)


def founded(members: str = "n1 n2 n3") -> Disk:
    """Returns the disk of a new group. With three members, the log ends at entry 4 of term 1."""
    disk = Disk()
    disk.found(members.split())
    return disk


@contextmanager
def built(
    disk: Disk | None = None, settings: RaftSettings = SETTINGS, address: str = ""
) -> Iterator[DrivenNode]:
    """A node that does not run yet."""
    with stepped_loop() as loop:
        yield loop.build(lambda: DrivenNode(loop, disk or founded(), settings, address))


@contextmanager
def started(disk: Disk | None = None, **options) -> Iterator[DrivenNode]:
    """A node that is connected to all members and has heard nothing yet. It campaigns after 1.5 s."""
    with built(disk, **options) as n2:
        n2.run()
        yield n2


@contextmanager
def leading(disk: Disk | None = None, **options) -> Iterator[DrivenNode]:
    """A leader that all members confirm, right after a heartbeat. With three, it opened term 2 at entry 5."""
    with started(disk, **options) as n2:
        n2.answers = dict.fromkeys(n2.core.peers, confirms)
        n2.wait(2.5)
        assert n2.node.is_leader
        n2.sent.clear()
        yield n2
