"""The manager's half of a daemon: raft, store, the services on the mutual-TLS port, the leader's loops.

Made when the node is a manager, stopped when it no longer is. Everything in here
runs on every manager except what `_lead` starts, which runs on the leader only.
"""

import asyncio
import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any

import grpc
import structlog

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.errors import PermissionDenied, SwarmletError, Unavailable
from swarmlet.api.v1 import ca_pb2_grpc, control_pb2_grpc, dispatcher_pb2_grpc, raft_pb2_grpc
from swarmlet.backups.scheduled.history import recall_backups
from swarmlet.backups.scheduled.runner import BackupRunner
from swarmlet.ca.identity import Identity
from swarmlet.ca.root import join_certificates, split_certificates
from swarmlet.ca.rotation import trusted_roots_pem
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.control.membership.certificates import CertificateAuthority
from swarmlet.control.resources.webhooks import call_as_hook
from swarmlet.control.serving.forwarding import ForwardingControl
from swarmlet.control.serving.grpc import add_control_to_server, forwarded_author
from swarmlet.control.serving.quorum_errors import no_leader
from swarmlet.https.certificates.issuer import default_dependencies, keep_certificates
from swarmlet.manager.calls.agent_rpc import AgentRpc
from swarmlet.manager.calls.forwarded_calls import CallsToLeader
from swarmlet.manager.calls.logbroker import LogBroker
from swarmlet.manager.calls.reports import ReportCollector
from swarmlet.manager.controllers import all_controllers
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.session import Session
from swarmlet.manager.dispatcher.session_balancer import balance_sessions
from swarmlet.manager.dispatcher.transport_switch import migrate_sessions
from swarmlet.manager.dispatcher.transports.relay import Relay
from swarmlet.manager.dispatcher.transports.relay_server import RelayedSessions
from swarmlet.manager.dispatcher.transports.stream import AgentStreams
from swarmlet.manager.features import raise_before_writing
from swarmlet.manager.grpc import DispatcherService, ForwardedCallsService
from swarmlet.manager.images.follower import CheckTag, ImageFollower
from swarmlet.manager.images.replicator import ImageReplicator
from swarmlet.manager.leader_clock import LeaderClock
from swarmlet.manager.preview import find_losses
from swarmlet.manager.reconcile import ReconcileLoop
from swarmlet.manager.scheduler.trial import try_placement
from swarmlet.manager.security.expired_certificates import record_expiries
from swarmlet.manager.supervisor import Job, supervise
from swarmlet.manager.volumes.marks import reconcile_marks
from swarmlet.manager.volumes.mover import run_moves
from swarmlet.monitoring.notify.notifier import Outage, run_notifier
from swarmlet.node.backup.state import sealed_state
from swarmlet.node.config import DaemonConfig
from swarmlet.node.manager.certificate_service import CertificateService
from swarmlet.node.manager.extensions import ASSIGNMENT_SOURCES, CONTROLLERS, FullControl
from swarmlet.node.manager.leader_contact import record_outages
from swarmlet.node.manager.leaderless_log import log_leaderless
from swarmlet.node.manager.membership import (
    DIAL_TIMEOUT_SECONDS,
    MembershipReconciler,
    MembershipServicer,
)
from swarmlet.node.manager.own_certificate import sign_own
from swarmlet.node.manager.own_tasks import OwnLogs, ReadLogs
from swarmlet.node.role import ManagerPortTaken
from swarmlet.node.security.autolock import KeyReconciler
from swarmlet.node.security.copies import answers_at, check_original
from swarmlet.node.security.peer_roles import PeerGuard, PeerRoles
from swarmlet.node.state.directory import StateDir
from swarmlet.node.state.keystore import KeyStore
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import RaftNode
from swarmlet.raft.state import RaftSettings
from swarmlet.raft.transport import PeerStreams, StreamTransport
from swarmlet.registry.tags import check_tag
from swarmlet.store.authors import NODE
from swarmlet.store.store import Store
from swarmlet.store.watch import ObjectChange, WatchOverflow
from swarmlet.transport.addresses import host_of, is_unspecified, join_address, split_address, tls_ports
from swarmlet.transport.authorization import Peer, RoleInterceptor, peer_of
from swarmlet.transport.bootstrap import AGENT_PROTOCOL, PEER_PROTOCOL, RELAY_PROTOCOL, BootstrapServer
from swarmlet.transport.dialer import Dialer, admit, admit_agent
from swarmlet.transport.grpc_credentials import SERVER_OPTIONS, channel, server_credentials
from swarmlet.transport.tls import caller_host
from swarmlet.util.task_set import TaskSet, cancel, run_to_completion

FORWARD_SECONDS = 10.0
_PORT_ADVICE = "free the port, or choose another with --listen-addr, and give --advertise-addr the same port"

log = structlog.get_logger(__name__)


class Manager:
    """A node's manager components. Call `start`, then `run` until it ends, then `stop`."""

    def __init__(
        self,
        *,
        config: DaemonConfig,
        state: StateDir,
        keystore: KeyStore,
        just_locked: Callable[[], None],
        identity: Callable[[], Identity],
        advertise_addr: str,
        read_own_logs: ReadLogs,
        now: Callable[[], datetime],
        rng: random.Random,
    ) -> None:
        """Opens the Raft files and builds the components. See `KeyReconciler` for `just_locked`.

        Raises JournalCorrupt, SnapshotCorrupt, SealBroken or OSError for a state that cannot be used.
        """
        self._config = config
        self._identity = identity
        self._rng = rng
        node_id = identity().node_id
        self.address = advertise_addr
        self._clock = LeaderClock(now, lambda: self.raft.core.now())
        self.store = Store(now=self._clock.now, rng=rng)
        self._files = RaftFiles(state.raft, keystore.keys.ring)
        self._transport = StreamTransport(Dialer(identity), rng=rng)
        self.raft = RaftNode(
            node_id=node_id,
            files=self._files,
            machine=self.store,
            transport=self._transport,
            settings=config.raft or RaftSettings(),
            rng=rng,
            address=advertise_addr,
        )
        self._transport.attach(self.raft)
        self._peer_roles = PeerRoles(self.store, self.raft)
        self._guard = PeerGuard(self.raft, self._peer_roles)
        self._streams = PeerStreams(self._guard.on_message)
        self.store.attach(self.raft)
        self.store.raise_level = partial(raise_before_writing, node_id)
        self.dispatcher = Dispatcher(
            self.store,
            sources=ASSIGNMENT_SOURCES,
            now=self._clock.now,
            rng=rng,
            managers=self.manager_addresses,
            barrier=self.raft.barrier,
            generation=lambda: self.raft.core.generation,
        )
        self._relay = Relay(
            self.dispatcher, self.raft, dial=Dialer(identity, RELAY_PROTOCOL), address=advertise_addr
        )
        self._relayed = RelayedSessions(self.dispatcher, address=advertise_addr)
        self._agents = AgentStreams(self._relay, leader_address=self.raft.other_leader_address)
        self._broker = LogBroker(self.store, self.dispatcher.sessions, now=now, rng=rng)
        self._reports = ReportCollector(self.store, self.dispatcher.sessions, now=now, rng=rng)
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
            cert_expiry_min=config.cert_expiry_min,
        )
        self._to_leader: tuple[tuple[str, str, Identity], grpc.aio.Channel] | None = None
        self.control = ForwardingControl(
            self._control,
            consensus=self.raft,
            connect=self._leader_control,
            rng=rng,
            own_logs=OwnLogs(self.store, node_id, read_own_logs),
        )
        self._certificates = CertificateAuthority(
            self.store, now=now, consensus=self.raft, managers=self.manager_addresses
        )
        self._now = now
        self._authority = default_dependencies(config.acme_directory)
        self._check_tag: CheckTag = check_tag
        self._membership_reconciler = MembershipReconciler(self.store, self.raft, self._clock.now)
        self._interceptor = RoleInterceptor(
            cluster_id=identity().cluster_id,
            is_removed=self._peer_roles.is_removed,
            is_demoted=self._peer_roles.is_demoted,
        )
        self._keys = KeyReconciler(
            keystore=keystore,
            store=self.store,
            read_barrier=self.control.read_barrier,
            reseal=self.raft.reseal,
            just_locked=just_locked,
        )
        self._leader_contact = state.leader_contact
        self._outages: deque[Outage] = deque()
        self._ports = AsyncExitStack()
        self.warnings: list[str] = []
        """For `system info`."""
        self.controllers: Sequence[ReconcileLoop] = ()
        """Empty unless this manager leads."""
        self._dismissed = asyncio.Event()
        self._tasks: list[asyncio.Task[Any]] = []
        self._closing = TaskSet()

    @property
    def is_member(self) -> bool:
        """Whether the Raft group lists this manager at its current address."""
        return self.raft.core.members.get(self.raft.node_id) == self.address

    async def start(self) -> None:
        """Opens the ports, and starts Raft and the background tasks.

        Raises ManagerPortTaken, or OriginalAnswers if this server is a copy of a running manager's.
        """
        node_id, dial = self.raft.node_id, Dialer(self._identity, AGENT_PROTOCOL)
        logged = self.raft.core.members.get(node_id, "")
        await check_original(dial, node_id, logged=logged, advertised=self.address)
        await self._open_ports()
        outages = record_outages(self._leader_contact, self.raft, self.store, self._now, self._outages)
        self._tasks = [
            asyncio.create_task(self.raft.run(), name="raft"),
            asyncio.create_task(self._follow_leadership(), name="leadership"),
            asyncio.create_task(self._follow_cluster(), name="cluster"),
            asyncio.create_task(outages, name="outages"),
            asyncio.create_task(log_leaderless(self.raft, self.no_leader), name="leaderless"),
            asyncio.create_task(self._keys.run(), name="keys"),
            asyncio.create_task(self._relay.run(), name="relay"),
            asyncio.create_task(self._dismissed.wait(), name="dismissal"),
        ]

    async def run(self) -> None:
        """Returns when this manager was voted out or dismissed; raises any other error that stopped it."""
        done, _ = await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in filter(done.__contains__, self._tasks):
            await task

    def stop_rejected(self) -> None:
        """Ends `run` of a manager that the leader does not let into the raft group."""
        self._dismissed.set()

    async def stop(self) -> None:
        for task in reversed(self._tasks):
            await cancel(task)
        await self.raft.close()
        await self._ports.aclose()
        self._streams.close()
        self._relayed.close()
        await self._agents.close()
        await self._relay.close()
        await self._transport.close()
        if self._to_leader is not None:
            await self._to_leader[1].close(None)
        await self._closing.cancel()

    async def wait_until_leading(self, seconds: float) -> None:
        """Returns once this manager leads. Raises Unavailable after `seconds`."""
        change_count = 0
        try:
            async with asyncio.timeout(seconds):
                while not self.raft.is_leader:
                    change_count = await self.raft.leadership(change_count)
        except TimeoutError:
            raise Unavailable("this manager could not take the lead of its swarm") from None

    async def _open_ports(self) -> None:
        host, port = split_address(self._config.listen_addr)
        server = grpc.aio.server(interceptors=[self._interceptor], options=list(SERVER_OPTIONS))
        raft_pb2_grpc.add_RaftMembershipServicer_to_server(
            MembershipServicer(
                self.raft,
                is_demoted=self._peer_roles.is_demoted,
                check_host=self._check_host,
                answers_at=partial(
                    answers_at, Dialer(self._identity, AGENT_PROTOCOL), seconds=DIAL_TIMEOUT_SECONDS
                ),
            ),
            server,
        )
        for_agents = DispatcherService(
            self.dispatcher,
            self._broker,
            self._reports,
            self._calls,
            leader_address=self.raft.other_leader_address,
            call_hook=partial(call_as_hook, self._control_for),
            relay=self._relay,
            to_leader=self._calls_to_leader,
        )
        dispatcher_pb2_grpc.add_DispatcherServicer_to_server(for_agents, server)
        dispatcher_pb2_grpc.add_ForwardedCallsServicer_to_server(
            ForwardedCallsService(for_agents, self._certificates.renew, self._peer_roles.is_removed), server
        )
        add_control_to_server(self._control_for, server, self._author_of)
        certificates = CertificateService(
            self._certificates,
            self.raft,
            to_leader=self._calls_to_leader,
            leader_channel=self._leader_channel,
            no_leader=partial(self.no_leader, is_told_elsewhere=True),
        )
        ca_pb2_grpc.add_CertificatesServicer_to_server(certificates, server)
        self._ports.push_async_callback(server.stop, grace=0.2)
        try:
            server.add_secure_port(join_address(host, port), server_credentials(self._identity))
            # A server whose start was cancelled may keep its port, and cannot be stopped.
            await run_to_completion(server.start())
        except RuntimeError as error:
            # gRPC does not say why.
            raise ManagerPortTaken(
                f"cannot listen on {join_address(host, port)}: it is in use, or not an address of this host; "
                f"{_PORT_ADVICE}"
            ) from error
        bootstrap_server = BootstrapServer(
            self._identity,
            certificates.issue_to_joining,
            roots=self._roots,
            admit={
                PEER_PROTOCOL: self._admit_peer,
                AGENT_PROTOCOL: self._admit_agent,
                RELAY_PROTOCOL: self._admit_relay,
            },
        )
        self._ports.push_async_callback(bootstrap_server.stop)
        if is_unspecified(host) and ":" in host_of(self.address):
            # As gRPC's port does, these must answer at an advertised IPv6 address.
            host = "::"
        main_port, *alternates = tls_ports(port)
        try:
            await bootstrap_server.start(host, main_port)
        except Unavailable as error:
            raise ManagerPortTaken(f"{error.message}; {_PORT_ADVICE}") from error
        for alternate in alternates:
            try:
                await bootstrap_server.start(host, alternate)
            except Unavailable as error:
                self.warnings.append(
                    f"This manager {error.message}. Firewalls must let TCP {main_port} through to it, "
                    "or free "
                    f"port {alternate} and restart the daemon."
                )
                log.warning("the alternate port is taken", remedy=self.warnings[-1])

    def _control_for(self, options: CallOptions) -> ControlInterface:
        """Returns the local control API, without forwarding, acting as the call's author."""
        return self._control if options.author is None else self._control.by(options.author)

    async def _author_of(self, context: grpc.aio.ServicerContext[Any, Any]) -> pb.Author:
        """Returns the author for whom another manager forwards a call, or else that manager itself."""
        return await forwarded_author(context) or pb.Author(
            kind=NODE, name=self.store.view.hostname(peer_of(context).node_id)
        )

    def _admit_peer(self, transport: asyncio.BaseTransport) -> asyncio.Protocol:
        """Authorizes another manager's Raft connection, and returns the protocol that serves it."""
        caller = self._admit_manager(transport)
        self._guard.register_caller(caller)
        return self._streams.accept(caller.node_id)

    def _admit_relay(self, transport: asyncio.BaseTransport) -> asyncio.Protocol:
        """Authorizes a manager's connection for relayed agent sessions, and returns its protocol."""
        caller = self._admit_manager(transport)
        if self._may_not_relay(caller):
            raise PermissionDenied(f"node {caller.node_id} is not a swarm manager any more")
        return self._relayed.accept(caller)

    def _admit_manager(self, transport: asyncio.BaseTransport) -> Peer:
        """Returns the connection's peer. Raises unless that is a manager of this swarm."""
        cluster_id = self._identity().cluster_id
        caller = admit(transport, cluster_id=cluster_id, is_removed=self._peer_roles.is_removed)
        self._check_host(caller, caller_host(transport))
        return caller

    def _check_host(self, caller: Peer, host: str) -> None:
        """Raises Unavailable if the caller at `host` may be a copy of a manager's server."""
        self._peer_roles.check_host(caller, host, connected_from=self._streams.host_of(caller.node_id))

    def _admit_agent(self, transport: asyncio.BaseTransport) -> asyncio.Protocol:
        """Authorizes an agent's connection, and returns the protocol that serves it."""
        caller, host = admit_agent(transport, cluster_id=self._identity().cluster_id)
        return self._agents.accept(caller, host)

    def _may_not_relay(self, manager: Peer) -> bool:
        return self._peer_roles.is_removed(manager) or self._peer_roles.is_demoted(manager)

    def _roots(self) -> bytes:
        """All roots that join tokens may name: this manager may be a step behind in a root rotation."""
        cluster = self.store.view.cluster()
        stored_roots = trusted_roots_pem(cluster.root_ca) if cluster is not None else b""
        certificates = split_certificates(stored_roots + self._identity().root_pem)
        return join_certificates(list(dict.fromkeys(certificates)))

    async def _follow_cluster(self) -> None:
        """Watches the store: disconnects removed and demoted nodes, and applies the spec's Raft settings."""
        while True:
            with self.store.watching(_concerns_rights_or_cluster) as watcher, suppress(WatchOverflow):
                while True:
                    self._interceptor.end_forbidden_calls()
                    self._streams.end_of(self._guard.is_removed)
                    self._agents.end_of(self._peer_roles.is_removed)
                    self._relayed.end_of(self._may_not_relay)
                    cluster = self.store.view.cluster()
                    if cluster is not None:
                        self.raft.configure(cluster.spec.raft)
                    await watcher.next()

    def manager_addresses(self) -> Sequence[pb.ManagerAddress]:
        return [
            pb.ManagerAddress(node_id=member.node_id, address=member.address) for member in self.raft.members
        ]

    @property
    def certificate_authority(self) -> CertificateAuthority | None:
        """The authority that signs nodes' certificates; None unless this manager leads."""
        return self._certificates if self.raft.is_leader else None

    async def sign_own_certificate(self) -> Identity | None:
        """Renews this manager's certificate with its own replica of the CA: see `own_certificate.sign_own`.

        Needs no leader, and may be called before `start`.
        """
        unapplied = [entry for entry in self._files.journal[:] if entry[1] > self.store.applied_index]
        cluster = self.store.view.cluster()
        return await asyncio.to_thread(sign_own, self._identity(), cluster, unapplied, self._now())

    def _leader_channel(self, leader: pb.RaftMember) -> grpc.aio.Channel:
        """Returns the channel to the leader; opens a new one after a leader change or certificate renewal."""
        desired = (leader.node_id, leader.address, self._identity())
        if self._to_leader is None or self._to_leader[0] != desired:
            if self._to_leader is not None:
                # Calls in progress get time to finish. Streams to the same leader have no reason to end.
                is_same_leader = self._to_leader[0][:2] == desired[:2]
                self._closing.spawn(self._to_leader[1].close(math.inf if is_same_leader else FORWARD_SECONDS))
            self._to_leader = (desired, channel(leader.address, self._identity(), target=leader.node_id))
        return self._to_leader[1]

    def _leader_control(self, leader: pb.RaftMember) -> control_pb2_grpc.ControlAsyncStub:
        return control_pb2_grpc.ControlStub(self._leader_channel(leader))

    def _calls_to_leader(self, node_id: str) -> CallsToLeader | None:
        """Returns a client that forwards a node's calls to the leader; None unless another manager leads."""
        leader = self.raft.leader
        if leader is None or leader.node_id == self.raft.node_id:
            return None
        return CallsToLeader(self._leader_channel(leader), node_id)

    def no_leader(self, *, is_told_elsewhere: bool = False) -> SwarmletError:
        """The error for callers that need a leader while there is none."""
        return no_leader(self.raft, self.store.view, is_uncertain=False, is_told_elsewhere=is_told_elsewhere)

    def _movable_sessions(self) -> dict[str, Sequence[Session]]:
        """Returns the agent sessions that may be rebalanced, by their relay's address ("" if direct)."""
        if not self._relay.is_large and self.dispatcher.transport == pb.SESSION_TRANSPORT_GRPC:
            # In a small swarm, a session is relayed only if it has no other route to the leader.
            return {}
        members = self.raft.core.members
        relayed = {members.get(node_id, ""): sessions for node_id, sessions in self._relayed.sessions.items()}
        return {**relayed, "": self._agents.sessions}

    async def _follow_leadership(self) -> None:
        """Runs `_lead` during each term in which this manager leads."""
        change_count = term = 0
        leading: asyncio.Task[None] | None = None
        has_followed = False
        try:
            while True:
                # Another manager may have led in between: what was started in one term ends with it.
                if leading is not None and not (self.raft.is_leader and self.raft.term == term):
                    log.info("this manager no longer leads", term=term)
                    await cancel(leading)
                    leading = None
                if self.raft.is_leader and leading is None:
                    term = self.raft.term
                    log.info("this manager leads", term=term)
                    leading = asyncio.create_task(
                        self._lead(self._clock_offset(has_followed)), name="leading"
                    )
                if self.raft.leader is not None:
                    has_followed = not self.raft.is_leader
                change_count = await self.raft.leadership(change_count)
        finally:
            await cancel(leading)

    async def _sealed_state(self, passphrase: str) -> bytes:
        """Returns the store's state as an encrypted backup file."""
        return await sealed_state(self.store, self.raft, self._now(), passphrase)

    def _clock_offset(self, has_followed: bool) -> timedelta:
        """Returns how far this clock is ahead of the former leader's; known only if `has_followed`."""
        local_node = self.store.view.nodes.get(self.raft.node_id) if has_followed else None
        return timedelta(seconds=local_node.status.clock_offset_seconds if local_node is not None else 0)

    def _plan_again(self) -> None:
        """Makes every controller reconcile all of its objects again."""
        for loop in self.controllers:
            loop.overflow()

    async def _lead(self, clock_offset: timedelta) -> None:
        """Runs the leader's controllers and background jobs until cancelled."""
        store, now = self.store, self._now
        self.controllers = [
            ReconcileLoop(store, controller, now=self._clock.now)
            for controller in all_controllers(
                CONTROLLERS, self.dispatcher.usage, self.dispatcher.has_reported
            )
        ]
        jobs: dict[str, Job] = {
            "clock": self._clock.run,
            "dispatcher": self.dispatcher.run,
            "managers": self._membership_reconciler.run,
            "expired-certificates": lambda: record_expiries(store, now),
            "session-balancer": lambda: balance_sessions(self._movable_sessions, self._rng),
            "transport-switch": lambda: migrate_sessions(self.dispatcher, self.address),
            "volume-move": lambda: run_moves(store, self._calls, now),
            "volume-marks": lambda: reconcile_marks(store, self._calls),
            "pushed-images": lambda: ImageReplicator(store, self._control.image_transfers, now).run(),
            "notifications": lambda: run_notifier(self._control, now, self._outages),
            "follow-image": lambda: ImageFollower(store, self._control, self._check_tag, now).run(),
            "certificates": lambda: keep_certificates(store, self._authority, now),
            "backups": BackupRunner(
                store, self._control.restic, self._control.restores, self._sealed_state, now
            ).run,
            "backup-history": lambda: recall_backups(store, self._control.restic),
            "scratch-volumes": self._control.restores.scratch.remove_abandoned,
            "one-off-tasks": self._control.runs.remove_abandoned,
        }
        try:
            with self._clock.leading(store, ahead=clock_offset, on_step=self._plan_again):
                await supervise(jobs | {f"controller:{loop.name}": loop.run for loop in self.controllers})
        finally:
            self.controllers = ()


def _concerns_rights_or_cluster(change: ObjectChange) -> bool:
    old, new = change.old, change.new
    if isinstance(old, pb.Node):
        return not isinstance(new, pb.Node) or _manager_rights(old) != _manager_rights(new)
    return isinstance(change.current, pb.Cluster)


def _manager_rights(node: pb.Node) -> tuple[object, ...]:
    """Returns the fields on which a manager's rights depend.

    `manager_status` is removed once the vote is, which completes a demotion.
    """
    return node.spec.role, node.HasField("manager_status")
