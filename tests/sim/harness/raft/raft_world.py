"""A group of managers' raft in one process: real `RaftNode`s, simulated disks, links and faults.

One seed is one schedule. A disk keeps what was synced; a crash loses the rest, before
or after a sync that is under way. Each direction between two managers is a connection
of its own, FIFO; when it breaks, what is in flight is lost. Everything acknowledged,
everything refused for certain and everything read is remembered and compared with
what all managers hold in the end.
"""

import asyncio
import errno
import random
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import cast

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, UnknownOutcome
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import RaftNode, RaftStopped
from swarmlet.raft.state import LEADER, RaftSettings
from swarmlet.transport.dialer import SILENT_SECONDS
from tests.restoring import Whole
from tests.sim.harness.world.disks import Disk, DiskFiles
from tests.sim.harness.world.leaderships import report_elections
from tests.sim.harness.world.threads import SimulatedThread

RETRY_SECONDS_MAX = 0.5
RETRANSMIT_SECONDS = 0.2
"""What TCP waits beyond the round trip before it first repeats a packet."""


class ListMachine:
    """An append-only list without repetitions: the result of an append is its position.

    As in the store, an operation that comes again (its caller did not know whether it was
    done) is not done again.
    """

    def __init__(self, world: World, name: str) -> None:
        self.operations: list[bytes] = []
        self._positions: dict[bytes, int] = {}
        self._world = world
        self._name = name

    def apply(self, index: int, data: bytes) -> int:
        self._world.applied(self._name, index, data)
        if data not in self._positions:
            self.operations.append(data)
            self._positions[data] = len(self.operations)
        return self._positions[data]

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"\n".join(self.operations)])

    def begin_restore(self, index: int) -> Whole:
        return Whole(self._install)

    def _install(self, data: bytes) -> None:
        self.operations = data.split(b"\n") if data else []
        self._positions = {o: number + 1 for number, o in enumerate(self.operations)}


class SimTransport:
    def __init__(self, world: World, name: str) -> None:
        self._world = world
        self._name = name
        self.peers: set[str] = set()

    def set_peers(self, peers: Mapping[str, str]) -> None:
        gone, self.peers = self.peers - peers.keys(), set(peers)
        for peer in sorted(gone):
            self._world.set_connected(self._name, peer, False)
        for peer in sorted(self.peers):
            self._world.connect(self._name, peer)

    def send(self, peer: str, message: pb.RaftMessage) -> None:
        self._world.send(self._name, peer, message.SerializeToString())


@dataclass
class Link:
    """One direction between two managers."""

    in_flight: deque[tuple[float, bytes]] = field(default_factory=deque)
    stalled_until: float = 0.0
    connected: bool = False
    epoch: int = 0


@dataclass
class Manager:
    name: str
    disk: Disk
    node: RaftNode
    machine: ListMachine
    transport: SimTransport
    task: asyncio.Task[None]
    paused_until: float = 0.0


@dataclass
class Seen:
    """A read: how many operations there were."""

    count: int
    began: float
    ended: float


@dataclass
class Acknowledged:
    position: int
    began: float
    ended: float


class World:
    """Managers n0, n1, ... on the running (virtual) loop. The first `size` begin as members."""

    def __init__(
        self, rng: random.Random, *, size: int = 3, spare: int = 0, settings: RaftSettings | None = None
    ) -> None:
        self.rng = rng
        self.names = [f"n{i}" for i in range(size + spare)]
        self.founders = self.names[:size]
        self.settings = settings or RaftSettings()
        self.delay_seconds = 0.005
        self.sync_seconds = dict.fromkeys(self.names, 0.002)
        self.round_trip_seconds = self.loss = 0.0
        self._least_sync_seconds = dict.fromkeys(self.names, 0.0)
        self._disks_hang_until = dict.fromkeys(self.names, 0.0)
        self.failing_syncs: dict[str, tuple[list[str], bool]] = {}
        """Whose next write loses the power of whom, and whether after it was done."""
        self.failing_disks: dict[str, bool] = {}
        """Disks that are full or broken for a while, and whether they keep what they fail to confirm."""
        self.failed_disks: set[str] = set()
        """Whose disk has failed in a way that stops its manager."""
        self.disks = {name: Disk() for name in self.names}
        self.managers: dict[str, Manager] = {}
        self.links = {(a, b): Link() for a in self.names for b in self.names if a != b}
        self.separated: set[frozenset[str]] = set()
        self.violations: list[str] = []
        self.lasted_seconds = 0.0
        self.acknowledged: dict[bytes, Acknowledged] = {}
        self.refused: set[bytes] = set()
        self.reads: list[Seen] = []
        self.leaders: dict[int, str] = {}
        self.clients: set[asyncio.Task[None]] = set()
        self.asked_to_change: set[str] = set()
        self._applied: dict[int, tuple[str, bytes]] = {}

    # ---- life and death

    def found(self) -> None:
        """Writes the same initial log, which lists all founders, to each founder's disk."""
        for name in self.founders:
            self.disks[name].found(self.founders)

    def start(self, name: str) -> None:
        """Starts or restarts a manager from its disk."""
        if name in self.managers:
            return
        disk = self.disks[name]
        machine = ListMachine(self, name)
        transport = SimTransport(self, name)
        node = RaftNode(
            node_id=name,
            files=cast(RaftFiles, DiskFiles(disk)),
            machine=machine,
            transport=transport,
            settings=self.settings,
            rng=random.Random(self.rng.random()),
            new_worker=lambda _: SimulatedThread(lambda call: self._in_thread(name, call)),
        )
        report_elections(node.core, lambda term: self.led(name, term))
        task = asyncio.create_task(self._run(name, node), name=name)
        self.managers[name] = Manager(name, disk, node, machine, transport, task)
        self._let_pause(self.managers[name])

    def _let_pause(self, manager: Manager) -> None:
        """A paused process does nothing, and does what is overdue when it goes on."""
        begin = manager.node._begin_round

        def begin_unless_paused() -> None:
            remaining = manager.paused_until - self.time()
            if remaining > 0:
                asyncio.get_running_loop().call_later(remaining, begin_unless_paused)
            else:
                begin()

        manager.node._begin_round = begin_unless_paused  # type: ignore[method-assign]
        tick = manager.node._sync_watch._tick

        def tick_unless_paused(number: int, seconds: float) -> None:
            if self.time() >= manager.paused_until:
                tick(number, seconds)

        manager.node._sync_watch._tick = tick_unless_paused

    async def _run(self, name: str, node: RaftNode) -> None:
        try:
            await node.run()
        except RaftStopped as error:
            if name not in self.failed_disks:
                self.violations.append(f"{name} stopped: {error}")
                return
            # It told nobody what it could not write; its operator makes room and starts it again.
            self.failed_disks.discard(name)
            self.lose_power(name)
            return
        # It was voted out; its owner throws its state away.
        self._judge_removal(name, node.term)
        self.crash(name)
        self.disks[name] = Disk()

    def _judge_removal(self, name: str, term: int) -> None:
        # Also one whose joining never came to be agreed on may have begun to take itself for a member.
        if name not in self.asked_to_change:
            self.violations.append(f"{name} was told that it is removed, and nobody asked for it")
        for other in self.alive():
            core = other.node.core
            is_settled = core._configurations[-1][0] <= core.commit_index
            if core.leads and core.term >= term and is_settled and name in core.members:
                self.violations.append(f"{name} was told that it is removed, and has its vote")

    async def _in_thread(self, name: str, call: Callable[[], object]) -> object:
        """Runs a disk write with latency. Power may fail just before or just after the write."""
        least_seconds = max(self._least_sync_seconds[name], self._disks_hang_until[name] - self.time())
        await asyncio.sleep(least_seconds + self.rng.uniform(0, self.sync_seconds[name]))
        await self._maybe_lose_power(name, written=False)
        if name in self.failing_disks:
            self._fail_write(name, call)
        result = call()
        await asyncio.sleep(self.rng.uniform(0, self.sync_seconds[name]))
        await self._maybe_lose_power(name, written=True)
        return result

    def _fail_write(self, name: str, call: Callable[[], object]) -> None:
        self.failed_disks.add(name)
        if self.failing_disks[name]:
            # As after a failed fsync: whether it is on disk is not known.
            call()
            raise OSError(errno.EIO, "simulated input/output error")
        raise OSError(errno.ENOSPC, "simulated disk is full")

    async def _maybe_lose_power(self, name: str, *, written: bool) -> None:
        if name in self.failing_syncs and self.failing_syncs[name][1] == written:
            for other in self.failing_syncs.pop(name)[0]:
                self.lose_power(other)
            await asyncio.sleep(1.0)

    def fail_sync(self, name: str, lost: list[str], *, written: bool) -> None:
        """When `name` writes the next time, the power of all `lost` fails just before or after it is done."""
        self.failing_syncs[name] = (lost, written)

    def fail_disk(self, name: str, seconds: float, *, kept: bool) -> None:
        self.failing_disks[name] = kept
        self._later(seconds, self._repair_disk, name)

    def slow_disks(self, names: list[str], sync_seconds: float) -> None:
        """From now on, every sync of these managers takes at least so long."""
        self._least_sync_seconds.update(dict.fromkeys(names, sync_seconds))

    def hang_disk(self, name: str, seconds: float) -> None:
        self._disks_hang_until[name] = self.time() + seconds

    def _repair_disk(self, name: str) -> None:
        self.failing_disks.pop(name, None)

    def lose_power(self, name: str) -> None:
        """A crash, and a start some time later."""
        if name in self.managers:
            self.crash(name)
            self._later(self.rng.uniform(0.1, 2.5), self.come_back, name)

    def come_back(self, name: str) -> None:
        if self.disks[name].entries:
            self.failed_disks.discard(name)
            self.start(name)

    def crash(self, name: str) -> None:
        """Power loss: what is not synced is gone, and some of what was just sent."""
        manager = self.managers.pop(name, None)
        if manager is None:
            return
        manager.task.cancel()
        for other in self.names:
            if other == name:
                continue
            outgoing = self.links[name, other]
            for _ in range(self.rng.randint(0, len(outgoing.in_flight))):
                outgoing.in_flight.pop()
            outgoing.connected = False
            self.links[other, name].in_flight.clear()
            self._later(self.delay_seconds * 3, self._notice_death, other, name)

    def _notice_death(self, survivor: str, dead: str) -> None:
        if dead not in self.managers:
            self.set_connected(survivor, dead, False)

    def alive(self) -> list[Manager]:
        return list(self.managers.values())

    # ---- connections

    def connect(self, a: str, b: str) -> None:
        """Connects `a` to `b`, and retries later while that is impossible."""
        manager = self.managers.get(a)
        if manager is None or b not in manager.transport.peers or self.links[a, b].connected:
            return
        if b in self.managers and frozenset((a, b)) not in self.separated:
            self.set_connected(a, b, True)
        else:
            self._later(self.rng.uniform(0.05, RETRY_SECONDS_MAX), self._connect_again, a, b, manager)

    def _connect_again(self, a: str, b: str, caller: Manager) -> None:
        if self.managers.get(a) is caller:
            self.connect(a, b)

    def set_connected(self, a: str, b: str, up: bool, *, timed_out: bool = False) -> None:
        link = self.links[a, b]
        if link.connected == up:
            return
        link.connected = up
        link.in_flight.clear()
        link.epoch += 1
        manager = self.managers.get(a)
        if manager is None:
            return
        if up:
            manager.node.on_connected(b)
        else:
            manager.node.on_disconnected(b, timed_out=timed_out)
            self._later(self.rng.uniform(0.05, RETRY_SECONDS_MAX), self._connect_again, a, b, manager)

    def break_connection(self, a: str, b: str) -> None:
        """Breaks the connection from `a` to `b`. The sender notices after a delay."""
        self.links[a, b].in_flight.clear()
        self._later(self.rng.uniform(0, 0.5), self.set_connected, a, b, False)

    def separate(self, a: str, b: str) -> None:
        self.separated.add(frozenset((a, b)))
        self.break_connection(a, b)
        self.break_connection(b, a)

    def reconnect(self, a: str, b: str) -> None:
        self.separated.discard(frozenset((a, b)))
        for x, y in ((a, b), (b, a)):
            self.links[x, y].stalled_until = 0.0
            self.set_connected(x, y, False)
            self.connect(x, y)

    def stall(self, a: str, b: str, seconds: float) -> None:
        link = self.links[a, b]
        link.stalled_until = max(link.stalled_until, self.time() + seconds)

    def slow_links(self, round_trip_seconds: float, loss: float = 0.0) -> None:
        """`loss` is the share of packets that are lost, on all links."""
        self.round_trip_seconds, self.loss = round_trip_seconds, loss

    def pause(self, name: str, seconds: float) -> None:
        if name in self.managers:
            self.managers[name].paused_until = self.time() + seconds

    # ---- messages

    def send(self, a: str, b: str, data: bytes) -> None:
        link = self.links[a, b]
        if not link.connected:
            return
        held_seconds = self._retransmission_seconds()
        if held_seconds > SILENT_SECONDS:
            self._later(SILENT_SECONDS, self._time_out, a, b, link.epoch)
        delay = held_seconds + self.round_trip_seconds / 2 + self.rng.uniform(0, self.delay_seconds)
        link.in_flight.append((self.time() + delay, data))
        if len(link.in_flight) == 1:
            self._later(0, self._pump, a, b, link.epoch)

    def _retransmission_seconds(self) -> float:
        """How long TCP takes to get a packet through, with a wait that doubles after each loss."""
        seconds, wait = 0.0, self.round_trip_seconds + RETRANSMIT_SECONDS
        while self.loss and self.rng.random() < self.loss:
            seconds, wait = seconds + wait, 2 * wait
        return seconds

    def _time_out(self, a: str, b: str, epoch: int) -> None:
        if self.links[a, b].epoch == epoch:
            self.set_connected(a, b, False, timed_out=True)

    def _pump(self, a: str, b: str, epoch: int) -> None:
        link = self.links[a, b]
        if link.epoch != epoch or not link.in_flight:
            return
        receiver = self.managers.get(b)
        if receiver is None:
            link.in_flight.clear()
            return
        due = max(link.in_flight[0][0], link.stalled_until, receiver.paused_until)
        if due > self.time():
            self._later(due - self.time(), self._pump, a, b, epoch)
            return
        _, data = link.in_flight.popleft()
        receiver.node.on_message(a, pb.RaftMessage.FromString(data))
        if link.in_flight:
            self._later(0, self._pump, a, b, epoch)

    # ---- clients

    def spawn(self, client: object) -> None:
        task: asyncio.Task[None] = asyncio.create_task(client)  # type: ignore[arg-type]
        self.clients.add(task)
        task.add_done_callback(self.clients.discard)

    def submit(self, name: str, operation: bytes, *, retries: int = 0) -> None:
        self.spawn(self._write(name, operation, retries))

    async def _write(self, name: str, operation: bytes, retries: int) -> None:
        """Proposes an operation, and retries at random managers while its outcome is unknown."""
        began = self.time()
        may_be_done = False
        for _ in range(retries + 1):
            manager = self.managers.get(name)
            name = self.rng.choice(self.names)
            if manager is None:
                await asyncio.sleep(self.rng.uniform(0.05, 0.5))
                continue
            try:
                position = await manager.node.propose(operation)
            except UnknownOutcome:
                may_be_done = True
                continue
            except SwarmletError:
                if not may_be_done:
                    self.refused.add(operation)
                    return
                await asyncio.sleep(self.rng.uniform(0.05, 0.5))
                continue
            assert isinstance(position, int)
            self.acknowledged[operation] = Acknowledged(position, began, self.time())
            return

    def read(self, name: str) -> None:
        self.spawn(self._read(name))

    async def _read(self, name: str) -> None:
        manager = self.managers.get(name)
        if manager is None:
            return
        began = self.time()
        newest = max((reported.position for reported in self.acknowledged.values()), default=0)
        try:
            await manager.node.barrier()
        except SwarmletError:
            return
        self.reads.append(Seen(len(manager.machine.operations), began, self.time()))
        if len(manager.machine.operations) < newest:
            self.violations.append(
                f"{name} read {len(manager.machine.operations)} operations, {newest} were acknowledged before"
            )

    # ---- membership

    async def join(self, name: str, seconds: float = 20.0) -> None:
        """Starts a manager and requests its membership until that succeeds or times out."""
        end = self.time() + seconds
        self.asked_to_change.add(name)
        target = ""
        while self.time() < end:
            self.start(name)
            at = self.managers.get(target) or self.rng.choice(self.alive())
            target = ""
            try:
                async with asyncio.timeout(end - self.time()):
                    await at.node.add_member(pb.RaftMember(node_id=name, address=name))
                return
            except NotLeader as error:
                target = error.leader_address
            except SwarmletError, TimeoutError:
                target = ""
            await asyncio.sleep(self.rng.uniform(0.05, 0.3))

    async def remove(self, name: str) -> None:
        leader = self.leader()
        if leader is None or leader.name == name or len(leader.node.members) < 3:
            return
        self.asked_to_change.add(name)
        try:
            await leader.node.remove_member(name)
        except SwarmletError:
            return

    async def hand_over(self, target: str) -> None:
        leader = self.leader()
        if leader is None:
            return
        try:
            await leader.node.transfer_leadership(target)
        except SwarmletError:
            return

    # ---- watching

    def time(self) -> float:
        return asyncio.get_running_loop().time()

    def _later(self, seconds: float, call: Callable[..., None], *args: object) -> None:
        asyncio.get_running_loop().call_later(seconds, call, *args)

    def applied(self, name: str, index: int, data: bytes) -> None:
        by, first = self._applied.setdefault(index, (name, data))
        if first != data:
            self.violations.append(f"{by} and {name} applied different entries at {index}")

    def led(self, name: str, term: int) -> None:
        first = self.leaders.setdefault(term, name)
        if first != name:
            self.violations.append(f"{first} and {name} both led term {term}")

    def observe(self) -> None:
        """Records leaders whose term has changed without an election. Elections call `led` directly."""
        for manager in self.alive():
            core = manager.node.core
            if core.state == LEADER:
                self.led(manager.name, core.term)

    def leader(self) -> Manager | None:
        leading = [m for m in self.alive() if m.node.is_leader]
        return max(leading, key=lambda m: m.node.term, default=None)

    async def until(self, what: Callable[[], bool], seconds: float) -> bool:
        end = self.time() + seconds
        while not what():
            if self.time() >= end:
                return False
            await asyncio.sleep(0.02)
            self.observe()
        return True
