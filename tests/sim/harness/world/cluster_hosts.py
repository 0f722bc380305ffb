"""The hosts of a simulated cluster, which run the real manager and the real agent.

A `Host` (disk, engine, clock) survives a crash of its daemon, and a `Daemon` does not. Raft, control calls
and sessions use the simulated network.
"""

import asyncio
import errno
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Protocol, cast

import grpc.aio

from swarmlet.admission import CHECKS
from swarmlet.agent.agent import Agent
from swarmlet.api import pb
from swarmlet.api.errors import NotFound, NotLeader, SwarmletError
from swarmlet.backups.dump_pipe import pipe_dump
from swarmlet.control.serving.forwarding import ForwardingControl
from swarmlet.https.agent.routers import Routers
from swarmlet.manager.calls.agent_rpc import AgentRpc
from swarmlet.manager.calls.logbroker import LogBroker
from swarmlet.manager.calls.reports import ReportCollector
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.transports.relay import Relay
from swarmlet.manager.dispatcher.transports.relay_server import RelayedSessions
from swarmlet.manager.dispatcher.transports.stream import AgentStreams
from swarmlet.manager.leader_clock import LeaderClock
from swarmlet.manager.preview import find_losses
from swarmlet.manager.scheduler.trial import try_placement
from swarmlet.node.manager.extensions import ASSIGNMENT_SOURCES, FullControl
from swarmlet.node.manager.manager import Manager
from swarmlet.node.manager.membership import MembershipReconciler
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import RaftNode, RaftStopped
from swarmlet.raft.state import RaftSettings
from swarmlet.store.store import Store
from swarmlet.transport.authorization import Peer
from swarmlet.transport.bootstrap import AGENT_PROTOCOL, RELAY_PROTOCOL
from tests.sim.harness.world.authority import Authority
from tests.sim.harness.world.calls import AgentLink, CallsToLeader, Channel, ControlStub
from tests.sim.harness.world.disks import Disk, DiskFiles
from tests.sim.harness.world.engine import Engine, RecordingProxy
from tests.sim.harness.world.leaderships import report_elections
from tests.sim.harness.world.network import Network
from tests.sim.harness.world.overlay_paths import OverlayPaths, SimulatedChannel
from tests.sim.harness.world.processes import Process
from tests.sim.harness.world.raft_links import RaftLinks
from tests.sim.harness.world.registry import Registry
from tests.sim.harness.world.threads import SimulatedThread
from tests.sim.harness.world.transports import Listener, dial
from tests.simulated import MemoryJournal

EPOCH = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
HANG_SECONDS = 0.5
"""How long a write still hangs at most when its disk is fast again."""


class HostEnvironment(Protocol):
    """The parts of `ClusterWorld` that hosts use."""

    network: Network
    overlay_paths: OverlayPaths
    probes_paths: bool
    registry: Registry
    authority: Authority
    raft_settings: RaftSettings
    manager_names: list[str]
    sync_seconds: float
    hosts: dict[str, Host]
    is_formed: bool
    relay_nodes_min: int

    def applied(self, name: str, index: int, data: bytes) -> None: ...

    def led(self, name: str, term: int) -> None: ...

    def stopped(self, name: str) -> None: ...


@dataclass
class Host:
    """A machine; its node has its name."""

    name: str
    is_manager: bool
    engine: Engine
    rng: random.Random
    disk: Disk = field(default_factory=Disk)
    journal: MemoryJournal = field(default_factory=MemoryJournal)
    clock_offset: timedelta = timedelta(0)
    daemon: Daemon | None = None
    boots: int = 0
    sync_seconds: float = 0.0
    """What writing takes here beyond what it takes everywhere."""
    sync_share_min: float = 0.0
    """Each write takes a random share of that time, and at least this one."""
    disk_fails: str = ""
    """"full" while nothing can be written, "kept" while what is written is there but not confirmed."""
    disk_has_failed: bool = False

    def now(self) -> datetime:
        """The wall clock of this host."""
        seconds = self.engine.loop.time()
        return EPOCH + timedelta(seconds=seconds) + self.clock_offset


class Daemon:
    """One run of the daemon on a host."""

    def __init__(self, ground: HostEnvironment, host: Host, process: Process) -> None:
        self.ground = ground
        self.host = host
        self.process = process
        self.proxy = RecordingProxy(host.rng)
        self.manager: SimManager | None = None
        self.agent: Agent | None = None

    def start(self) -> None:
        if self.host.is_manager:
            self.process.spawn(self._manage, "manager")
        if self.ground.is_formed:
            self.start_agent()

    def start_agent(self) -> None:
        self.process.spawn(self._work, "agent")

    async def _manage(self) -> None:
        self.host.disk_has_failed = False
        self.manager = SimManager(self.ground, self.host, self.process)
        try:
            await self.manager.take_part()
        except RaftStopped:
            if not self.host.disk_has_failed:
                raise
            self.ground.stopped(self.host.name)

    async def _work(self) -> None:
        host = self.host
        self.agent = Agent(
            node_id=host.name,
            runtime=host.engine,
            link=_LinkWithoutLogs(
                host.name,
                _channel(self.ground, self.process),
                self.ground.manager_names,
                channel=_no_channel,
                rng=random.Random(host.rng.random()),
                dial=partial(dialled, self.ground, self.process, AGENT_PROTOCOL),
                prefers_stream=True,
            ),
            network=self.proxy,
            now=host.now,
            rng=random.Random(host.rng.random()),
            boot_id=f"{host.name}-{host.boots}",
            address=host.name,
            hooks=Routers(now=host.now),
            pipe_output=pipe_dump,
            journal=host.journal,
            measure_memory=host.engine.measure_memory,
            probe_paths=partial(self.ground.overlay_paths.probe, host.name)
            if self.ground.probes_paths
            else None,
            notice_channel=SimulatedChannel(self.ground.overlay_paths, self.process),
        )
        host.engine.changed = self.agent.describe_again
        try:
            await self.agent.run()
        except NotFound:
            # As node.swarm does when the node was removed.
            await self.agent.remove_all_tasks()


# ---- the manager


class WatchedStore(Store):
    """Tells the world of every entry that it applies."""

    def __init__(
        self, ground: HostEnvironment, host: Host, now: Callable[[], datetime], rng: random.Random
    ) -> None:
        super().__init__(now=now, rng=rng)
        self._ground = ground
        self._host = host

    def apply(self, index: int, data: bytes) -> SwarmletError | None:
        self._ground.applied(self._host.name, index, data)
        return super().apply(index, data)


class SimManager(Manager):
    """The real `Manager` with a simulated disk and network. Its behaviour as a leader is inherited."""

    def __init__(self, ground: HostEnvironment, host: Host, process: Process) -> None:
        self._ground = ground
        self._host = host
        self._process = process
        self._rng = rng = random.Random(host.rng.random())
        self.address = host.name
        self._now = host.now
        self._authority = ground.authority.outside()
        self._check_tag = ground.registry.check_tag
        self._clock = LeaderClock(host.now, lambda: self.raft.core.now())
        self.store = WatchedStore(ground, host, self._clock.now, rng)
        self.links = RaftLinks(ground.network, process, self._peer_links)
        self.raft = RaftNode(
            node_id=host.name,
            files=cast(RaftFiles, DiskFiles(host.disk)),
            machine=self.store,
            transport=self.links,
            settings=ground.raft_settings,
            rng=rng,
            new_worker=lambda _: SimulatedThread(self._in_thread),
        )
        report_elections(self.raft.core, lambda term: ground.led(host.name, term))
        self.links.attach(self.raft)
        self.store.attach(self.raft)
        self.dispatcher = Dispatcher(
            self.store,
            sources=ASSIGNMENT_SOURCES,
            now=self._clock.now,
            rng=rng,
            managers=self.manager_addresses,
            barrier=self.raft.barrier,
        )
        self._relay = Relay(
            self.dispatcher,
            self.raft,
            dial=partial(dialled, ground, process, RELAY_PROTOCOL),
            address=host.name,
            nodes_min=ground.relay_nodes_min,
        )
        self._relayed = RelayedSessions(self.dispatcher, address=host.name)
        self._agents = AgentStreams(self._relay, leader_address=self.raft.other_leader_address)
        self.listener = Listener(
            process,
            {
                AGENT_PROTOCOL: lambda caller: self._agents.accept(_peer(caller), caller),
                RELAY_PROTOCOL: lambda caller: self._relayed.accept(_peer(caller)),
            },
        )
        self._broker = LogBroker(self.store, self.dispatcher.sessions, now=host.now, rng=rng)
        self._reports = ReportCollector(self.store, self.dispatcher.sessions, now=host.now, rng=rng)
        self._calls = AgentRpc(self.dispatcher.sessions, rng=rng, bulk_transfer=self.raft.bulk_transfer)
        self._control = FullControl(
            self.store,
            checks=CHECKS,
            now=self._clock.now,
            rng=rng,
            consensus=self.raft,
            log_source=self._broker,
            report_source=self._reports,
            agents=self._calls,
            try_placement=try_placement,
            find_losses=find_losses,
            token_rng=rng,
        )
        self.control = ForwardingControl(self._control, consensus=self.raft, connect=self._stub_of, rng=rng)
        self._outages = deque()
        self._membership_reconciler = MembershipReconciler(self.store, self.raft, self._clock.now)

    async def take_part(self) -> None:
        await asyncio.gather(self.raft.run(), self._relay.run(), self._follow_leadership())

    async def _in_thread(self, work: Callable[[], object]) -> object:
        # A crash may come in here, before the disk has it.
        host = self._host
        share, waited = self._rng.uniform(host.sync_share_min, 1.0), 0.0
        # What hangs goes on when the disk does.
        while waited < (needed := share * (self._ground.sync_seconds + host.sync_seconds)):
            await asyncio.sleep(min(needed - waited, HANG_SECONDS))
            waited += HANG_SECONDS
        if not host.disk_fails:
            return work()
        host.disk_has_failed = True
        if host.disk_fails == "kept":
            work()
            raise OSError(errno.EIO, "simulated input/output error")
        raise OSError(errno.ENOSPC, "simulated disk is full")

    def _peer_links(self, name: str) -> RaftLinks | None:
        daemon = self._ground.hosts[name].daemon
        return None if daemon is None or daemon.manager is None else daemon.manager.links

    def _calls_to_leader(self, node_id: str) -> Any:
        address = self.raft.other_leader_address()
        return CallsToLeader(_channel(self._ground, self._process), address, node_id) if address else None

    def _stub_of(self, leader: pb.RaftMember) -> Any:
        return ControlStub(_channel(self._ground, self._process), leader.address)


def _channel(ground: HostEnvironment, process: Process) -> Channel:
    return Channel(ground.network, process, partial(manager_on, ground))


def manager_on(ground: HostEnvironment, name: str) -> SimManager:
    """The manager that runs on a host. Raises Unavailable-like errors as a starting one would."""
    daemon = ground.hosts[name].daemon
    if daemon is None or daemon.manager is None:
        raise NotLeader
    return daemon.manager


async def dialled(
    ground: HostEnvironment,
    client: Process,
    desired: str,
    _peer: str,
    address: str,
    protocol: Callable[[], asyncio.Protocol],
) -> asyncio.BaseTransport:
    """As `transport.dialer.Dialer`, for a host's process."""
    return await dial(
        ground.network, client, address, desired, protocol, lambda host: manager_on(ground, host).listener
    )


def _peer(node_id: str) -> Peer:
    return Peer(node_id, pb.NODE_ROLE_MANAGER, "simulated")


class _LinkWithoutLogs(AgentLink):
    """Logs need gRPC, so a command that asks for them runs into its timeout."""

    async def publish_logs(self, batches: object) -> None: ...


def _no_channel(address: str) -> grpc.aio.Channel:
    raise AssertionError(f"no gRPC in a simulation: {address}")
