"""The dispatcher: agents' sessions on one side, the store on the other.

The node runs `Dispatcher.run` while this manager leads; `open` begins one agent's session,
however its messages come (`transports.stream`, `transports.grpc_session`, `transports.relay_server`). One
watch of the store marks what changed in the sessions concerned, so the cost of a change does not
depend on how many nodes or tasks there are.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from datetime import datetime
from functools import partial

import structlog

from swarmlet.api import networks, pb, taskstate
from swarmlet.api.errors import InvalidArgument, NotFound, NotLeader, SwarmletError, Unavailable
from swarmlet.api.pb import TaskState
from swarmlet.api.releases import is_too_old
from swarmlet.ca import rotation
from swarmlet.manager.dispatcher import transport_switch, validation
from swarmlet.manager.dispatcher.assignments import change_filters, standalone_containers
from swarmlet.manager.dispatcher.assignments.endpoint_table import ClusterEndpointTable
from swarmlet.manager.dispatcher.assignments.endpoints import endpoint_facts, takes_connections
from swarmlet.manager.dispatcher.assignments.networks import ShownNetworks
from swarmlet.manager.dispatcher.assignments.node_addresses import NodeAddresses
from swarmlet.manager.dispatcher.assignments.restart_permits import permit_facts
from swarmlet.manager.dispatcher.assignments.sources import AssignmentSource
from swarmlet.manager.dispatcher.copies import Copies, caller_of
from swarmlet.manager.dispatcher.draining import DrainingTasks
from swarmlet.manager.dispatcher.liveness import Liveness, unknown_node
from swarmlet.manager.dispatcher.metrics import TaskMetrics
from swarmlet.manager.dispatcher.node_clocks import NodeClocks
from swarmlet.manager.dispatcher.session import MessageSink, Session, begun
from swarmlet.manager.dispatcher.session_registry import Sessions
from swarmlet.manager.dispatcher.statuses import Descriptions, Report, StatusWriter
from swarmlet.manager.heartbeats import HEARTBEAT_JITTER, heartbeat_period_seconds
from swarmlet.manager.usage import INTERVAL_MAX, UsageCache, interval_of
from swarmlet.rules.data.created_paths import created_paths, one_off_paths
from swarmlet.store.created_paths import watched_paths
from swarmlet.store.store import Store
from swarmlet.store.watch import ObjectChange, WatchOverflow
from swarmlet.util.histogram import Histogram

NODES_AT_A_TIME = 100
TASKS_AT_A_TIME = 1_000
SERVICES_AT_A_TIME = 5
"""Batch sizes per event loop iteration, for building the tables when this manager begins to lead."""
OPENED_AT_A_TIME = 64
"""How many sessions begin at the same time: under a new leader, all nodes wait for the same barrier."""


log = structlog.get_logger(__name__)


class Dispatcher:
    def __init__(
        self,
        store: Store,
        *,
        sources: Iterable[Callable[[Store], AssignmentSource]],
        now: Callable[[], datetime],
        rng: random.Random,
        managers: Callable[[], Sequence[pb.ManagerAddress]],
        barrier: Callable[[], Awaitable[None]],
        generation: Callable[[], int] = lambda: 0,
    ) -> None:
        """`managers` returns the managers for agents to connect to, `generation` the Raft group's generation.

        `barrier` is `Consensus.barrier`: no session begins before it has returned.
        """
        self.tasks = TaskMetrics()
        self.heartbeat_delay_seconds = Histogram()
        self.usage = UsageCache()
        """The use of CPU and memory, as agents report it."""
        self.store = store
        self.sessions = Sessions(store)
        self.networks = ShownNetworks(store)
        self.sources = [create(store) for create in sources]
        self.table = ClusterEndpointTable()
        self.addresses = NodeAddresses()
        self.transport = pb.SESSION_TRANSPORT_GRPC
        """The transport that agents should use while this manager leads."""
        self._now = now
        self._rng = rng
        self._managers = managers
        self._barrier = barrier
        self._generation = generation
        self._leads = asyncio.Event()
        self._opening = asyncio.Semaphore(OPENED_AT_A_TIME)
        self._terms_sent: object = None
        self.draining = DrainingTasks(store, self.sessions)
        self.statuses = StatusWriter(store, now=now)
        self._liveness = Liveness(store, now=now, period_seconds=self._period_seconds)
        self._copies = Copies(store, self._liveness, managers)
        self._descriptions = Descriptions(store)
        self._clocks = NodeClocks(store, now=now)

    async def run(self) -> None:
        """Runs the dispatcher's background loops: start it on leadership, cancel it when that ends.

        After that every session is ended with NotLeader.
        """
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._watch())
                group.create_task(self.statuses.run())
                group.create_task(self._liveness.run())
                group.create_task(self._copies.run())
                group.create_task(self._clocks.run())
        finally:
            self._leads.clear()
            self.draining.clear()
            self.statuses.clear()
            self.usage.memory.clear()
            for session in self.sessions:
                # Time-sliced, so that they end before this manager computes anything as a leader again.
                self.store.time_slicer.soon(partial(session.close, NotLeader()))

    @property
    def leads(self) -> bool:
        """Whether this manager is the leader and its dispatcher accepts sessions."""
        return self._leads.is_set()

    @property
    def is_large(self) -> bool:
        """Whether the swarm is large enough for relays. Valid on followers too."""
        return len(self.store.view.nodes) >= transport_switch.LARGE_NODES_MIN

    def has_reported(self, node_id: str, since: datetime | None = None) -> bool:
        """Whether the stored states of the node's tasks are up to date.

        With `since`, the node must have sent a message after that time, and is asked for one if it has not.
        """
        if since is None or not self._liveness.has_reported(node_id):
            return self._liveness.has_reported(node_id)
        session = self.sessions.get(node_id)
        return session is not None and session.is_heard_within((self._now() - since).total_seconds())

    async def begun(self) -> None:
        """Waits until this manager is the leader and accepts sessions."""
        await self._leads.wait()

    async def _watch(self) -> None:
        """Builds the tables, and then passes the store's changes on to sessions, until cancelled."""
        with self.store.watching(change_filters.concerns_agents) as watcher:
            await self._begin()
            while True:
                try:
                    self._process(await watcher.next())
                except WatchOverflow:
                    log.info("too many changes at once, reading the current state of the store")
                    self._read_everything()

    async def _begin(self) -> None:
        """Builds the endpoint and address tables for a new leader, and starts to accept sessions.

        What the previous leader sent is unknown, so running tasks that are not active drain again from now.
        """
        self.table = ClusterEndpointTable()
        self.addresses = NodeAddresses()
        for source in self.sources:
            source.invalidate()
        self._liveness.begin()
        view = self.store.view
        await self._for_each([node.id for node in view.nodes], NODES_AT_A_TIME, self._refresh_address)
        refresh = partial(self.table.refresh, view)
        await self._for_each(list(self._known_services()), SERVICES_AT_A_TIME, refresh)
        stopping: list[str] = []

        def note_if_stopping(task: pb.Task) -> None:
            if takes_connections(task) and not self.table.is_active(task):
                stopping.append(task.id)

        running = view.tasks.find("state", pb.TASK_STATE_RUNNING)
        await self._for_each(running, TASKS_AT_A_TIME, note_if_stopping)
        self.transport = transport_switch.transport_for(len(view.nodes), pb.SESSION_TRANSPORT_GRPC)
        self._terms_sent = self._period_seconds(), self._trust(), self.transport
        self._leads.set()
        self.draining.begin(stopping, self.table.revision)

    async def _for_each[T](self, values: Sequence[T], at_a_time: int, call: Callable[[T], object]) -> None:
        """Calls `call` for each value, in time-sliced batches that do not block the event loop."""

        def call_some(first: int) -> None:
            for value in values[first : first + at_a_time]:
                call(value)

        for first in range(0, len(values), at_a_time):
            await self.store.time_slicer.run(partial(call_some, first))

    def _read_everything(self) -> None:
        """Resynchronises all tables and sessions from the store, after the watch has overflowed."""
        for source in self.sources:
            source.invalidate()
        self._send_session_settings()
        self._send_info()
        departed_tasks = self._refresh_services(
            dict.fromkeys({*self._known_services(), *self.table.service_ids})
        )
        for node_id in {*self.addresses.node_ids, *(node.id for node in self.store.view.nodes)}:
            self._refresh_address(node_id)
        for node_id in {*self._liveness.node_ids, *self.sessions.awaited}:
            self._end_if_gone(node_id)
        for session in self.sessions:
            session.everything_changed()
        self.draining.begin(departed_tasks, self.table.revision)

    def _known_services(self) -> set[str]:
        """Returns the ids of all possible entries of the endpoint table.

        They include standalone containers, and services that were removed while tasks of theirs still run.
        """
        view = self.store.view
        service_ids = {*(service.id for service in view.services), *view.tasks.index_keys("service")}
        service_ids.update(view.tasks.index_keys("one_off"))
        for network_id in view.nodes.index_keys("guest_network"):
            service_ids.update(
                *map(standalone_containers.entry_ids, view.nodes.find("guest_network", network_id))
            )
        return service_ids

    def _process(self, changes: Iterable[ObjectChange]) -> None:
        """Updates the tables from the store's changes, and marks what each session must send."""
        services: dict[str, set[str] | None] = {}
        tasks: defaultdict[str, dict[str, None]] = defaultdict(dict)
        is_source_affected = False
        for change in changes:
            self.tasks.note(change)
            for source in self.sources:
                if source.is_affected_by(change):
                    source.invalidate()
                    is_source_affected = True
            match change.current:
                case pb.Task() as task:
                    if task.node_id and change.differs(change_filters.agent_facts):
                        tasks[task.node_id][task.id] = None
                    if one_off_paths(task) and change.old is None:
                        self._send_info()
                    if change.differs(endpoint_facts):
                        changed = services.setdefault(task.service_id, set())
                        if changed is not None:
                            changed.add(task.id)
                case pb.Service() as service:
                    services[service.id] = None
                    if change.differs(permit_facts):
                        for task in self.store.view.tasks.find("service", service.id):
                            tasks[task.node_id][task.id] = None
                    if change.differs(change_filters.measured_every):
                        self._send_info()
                    if created_paths(service.spec) and change.differs(lambda s: created_paths(s.spec)):
                        self._send_info()
                case pb.VolumeClaim():
                    # Restart permits depend on claims.
                    for claim in (change.old, change.new):
                        if isinstance(claim, pb.VolumeClaim):
                            for task in self.store.view.tasks.find("node", claim.spec.node_id):
                                tasks[task.node_id][task.id] = None
                case pb.Cluster():
                    self._send_session_settings()
                    if change.differs(lambda cluster: cluster.spec.image_cleanup):
                        self._send_info()
                    if change.differs(change_filters.network_settings):
                        for open_session in self.sessions:
                            open_session.everything_changed()
                    if change.differs(lambda cluster: cluster.overlay_keys):
                        # Nodes are told of the keys with the networks that need them.
                        encrypted = [
                            overlay.id
                            for overlay in self.store.view.networks
                            if networks.is_encrypted(overlay)
                        ]
                        for open_session in self.sessions:
                            open_session.networks_changed(encrypted)
                case pb.Network() as network:
                    services.update(dict.fromkeys(self._network_changed(network, change)))
                case pb.Node() as node:
                    services.update(dict.fromkeys(self._node_changed(node, change)))
        if is_source_affected:
            for open_session in self.sessions:
                open_session.sources_changed()
        departed_tasks = self._refresh_services(services)
        for node_id, task_ids in tasks.items():
            session = self.sessions.get(node_id)
            if session is not None:
                session.tasks_changed(task_ids)
        # Sessions send later, so a task that leaves the table is draining before its shutdown could be sent.
        self.draining.begin(departed_tasks, self.table.revision)

    def _node_changed(self, node: pb.Node, change: ObjectChange) -> list[str]:
        """Notifies sessions of a node's change; returns the services whose endpoints may differ."""
        if change.old is None or change.new is None:
            self._send_session_settings()
        self._end_if_gone(node.id)
        session = self.sessions.get(node.id)
        if session is not None and change.differs(change_filters.role_facts):
            session.info_changed()
        if change.differs(change_filters.manager_address):
            self._send_info()
        if self._refresh_address(node.id):
            self.sessions.addresses_changed()
        entries: list[str] = []
        if change.differs(change_filters.endpoint_facts):
            entries.extend(task.service_id for task in self.store.view.tasks.find("node", node.id))
            entries.extend(standalone_containers.entry_ids(node))
        if change.differs(standalone_containers.facts_of):
            entries.extend(standalone_containers.changed_entry_ids(change.old, change.new))
            if session is not None:
                touched = (
                    *standalone_containers.networks_with(change.old),
                    *standalone_containers.networks_with(change.new),
                )
                session.networks_changed(touched)
        return entries

    def _refresh_address(self, node_id: str) -> bool:
        """Updates the node's entry in the address table, and returns whether it has changed."""
        return self.addresses.refresh(node_id, self.store.view.nodes.get(node_id))

    def _end_if_gone(self, node_id: str) -> None:
        """Ends the session of a node that is now DOWN or removed: the store may be ahead of the watch."""
        self.sessions.wake_waiting(node_id)
        node = self.store.view.nodes.get(node_id)
        if node is not None and node.status.state != pb.NODE_STATE_DOWN:
            return
        self.draining.gone(node_id)
        # Another leader may have marked the node DOWN unnoticed. A new session makes it READY again.
        if node is None:
            self._liveness.removed(node_id)
            self.usage.note(node_id, (), self._now())
            self.usage.memory.forget(node_id)
            reason: SwarmletError = NotFound(f"node {node_id} was removed from the swarm")
        else:
            reason = Unavailable(f"node {node_id} has been marked Down: {node.status.message}")
        session = self.sessions.get(node_id)
        if session is not None:
            session.close(reason)

    def _network_changed(self, network: pb.Network, change: ObjectChange) -> list[str]:
        """Notifies sessions of a network's change; returns the services whose endpoints may differ."""
        if not change.differs(change_filters.shown_network):
            return []
        for session in self.sessions:
            session.networks_changed([network.id])
        if not change.differs(change_filters.network_facts):
            return []
        view = self.store.view
        holders = view.nodes.find("guest_network", network.id)
        entries = [entry for node in holders for entry in standalone_containers.entry_ids(node)]
        return [*entries, *(service.id for service in view.services.find("network", network.id))]

    def _refresh_services(self, services: Mapping[str, Collection[str] | None]) -> list[str]:
        """Recomputes the services' endpoints and notifies sessions. Returns the tasks to drain.

        `services` names the changed tasks of each service; None: any part of the service may have changed.
        """
        table = self.table
        first_revision = table.revision + 1
        is_for_all = False
        all_left: list[str] = []
        near: defaultdict[Session, list[str]] = defaultdict(list)
        for service_id, task_ids in services.items():
            was_for_all, before = table.is_for_all(service_id), table.networks_of(service_id)
            departed_tasks = table.refresh(self.store.view, service_id, task_ids)
            if departed_tasks is None:
                continue
            is_for_all = is_for_all or was_for_all or table.is_for_all(service_id)
            for session in self.sessions.near({*before, *table.networks_of(service_id)}):
                near[session].append(service_id)
            all_left.extend(departed_tasks)
        for session in self.sessions if is_for_all else near:
            near_by = near.get(session, ())
            session.table_changed(first_revision, near_by, is_urgent=bool(all_left or near_by))
        return all_left

    def _period_seconds(self) -> float:
        """Returns the heartbeat period for the cluster's settings and size."""
        return heartbeat_period_seconds(self.store.view.cluster(), len(self.store.view.nodes))

    def _trust(self) -> tuple[bytes, bytes]:
        """Returns the root certificates for nodes to trust, and the key that should have signed theirs."""
        cluster = self.store.view.cluster()
        if cluster is None or not cluster.root_ca.certificate_pem:
            return b"", b""
        return rotation.trusted_roots_pem(cluster.root_ca), rotation.issuer_public_key(cluster.root_ca)

    def _send_session_settings(self) -> None:
        """Notifies the agents if the heartbeat period, transport, trusted roots or issuer has changed."""
        period_seconds = self._period_seconds()
        self.transport = transport_switch.transport_for(len(self.store.view.nodes), self.transport)
        terms = period_seconds, self._trust(), self.transport
        if terms != self._terms_sent:
            self._terms_sent = terms
            for session in self.sessions:
                session.period_seconds = self._jittered(period_seconds)
                session.info_changed()

    def _send_info(self) -> None:
        """Schedules sending a new SessionInfo to every agent."""
        for session in self.sessions:
            session.info_changed()

    def _jittered(self, period_seconds: float) -> float:
        """Returns the period, randomly lengthened or shortened by up to the fraction HEARTBEAT_JITTER."""
        return period_seconds * self._rng.uniform(1 - HEARTBEAT_JITTER, 1 + HEARTBEAT_JITTER)

    def caught_up(self, session: Session) -> None:
        """Records the endpoint table revision that the agent has applied, so that drained tasks may stop."""
        self.draining.confirmed(session.node_id, session.confirmed_revision)

    def sent_desired_state(self, task: pb.Task) -> TaskState.ValueType:
        """Returns the desired state for the agent: RUNNING while the task must still leave the balancers.

        A task that is still active in the table is one whose change this dispatcher has not processed yet:
        the store may be ahead of the watch. An evicted task is to end as FAILED.
        """
        is_wanted = taskstate.is_to_run(task.desired_state)
        if is_wanted and not task.evicted:
            return task.desired_state
        if task.may_return and not taskstate.is_terminal(task.status.state):
            # A started task continues. Others must not start before `manager.returning_tasks` has decided.
            has_started = task.status.state >= pb.TASK_STATE_STARTING
            return pb.TASK_STATE_RUNNING if has_started else pb.TASK_STATE_READY
        if task.id in self.draining or self.table.is_active(task):
            return pb.TASK_STATE_RUNNING
        return pb.TASK_STATE_FAILED if is_wanted else task.desired_state

    def session_info(self, node_id: str, period_seconds: float) -> pb.SessionInfo:
        """Builds an agent's session settings: its node, the managers, trusted roots and what to measure.

        `period_seconds` is the agent's heartbeat period.
        """
        trusted_roots_pem, issuer_public_key = self._trust()
        measured = list(self.store.view.services.find("autoscaled", True))
        intervals = [interval_of(service.spec.mode.replicated.autoscale) for service in measured]
        return pb.SessionInfo(
            node=self.store.view.nodes.get(node_id),
            managers=self._managers(),
            heartbeat_period_ns=int(period_seconds * 1e9),
            generation=self._generation(),
            transport=self.transport,
            image_cleanup=(self.store.view.cluster() or pb.Cluster()).spec.image_cleanup,
            trusted_roots_pem=trusted_roots_pem,
            issuer_public_key=issuer_public_key,
            watched_paths=watched_paths(self.store.view),
            measured_service_ids=sorted(service.id for service in measured),
            measure_interval_ns=int(min(intervals, default=INTERVAL_MAX).total_seconds() * 1e9),
        )

    async def open(
        self, node_id: str, peer_address: str, first: pb.AgentMessage, sink: MessageSink
    ) -> Session | None:
        """Begins one agent's session, which the caller closes.

        `peer_address` is the agent's host as this manager sees it, `first` the agent's first message. If that
        says that the node is not ready, or is an indirect heartbeat, records this and returns None. Raises
        NotLeader, NotFound for a node that is not part of this swarm, InvalidArgument for any other first
        message than a hello, Unavailable when the node could not be stored, and what `Copies.admit` raises.
        """
        if not self._leads.is_set():
            raise NotLeader
        if first.WhichOneof("message") not in validation.FIRST_MESSAGES:
            raise InvalidArgument("a session begins with a hello message")
        if first.HasField("indirect_heartbeat"):
            self._liveness.extend(node_id)
            return None
        caller = caller_of(first, peer_address)
        validation.check_hello(pb.Hello(address=caller.addr, boot_id=caller.boot_id))
        validation.check_description(first.hello.description)
        # Check this first: a copy's connection attempts must not keep a dead node from going Down.
        await self._copies.refuse_known(node_id, caller, is_copy=first.HasField("copy"))
        with self._liveness.answering(node_id):
            # A deposed leader has stale state, and may not know it. Without the barrier, it might reject the
            # node as unknown, or make the node remove tasks that a newer leader has assigned.
            await self._barrier()
            if not self.store.view.nodes:
                # The first manager's agent can call while the write that creates its swarm is being synced.
                raise Unavailable("the swarm is still being created")
            if first.HasField("copy"):
                raise unknown_node(node_id)
            async with self._opening:
                if caller.boot_id or first.HasField("not_ready"):
                    await self._copies.admit(node_id, caller)
                return await self._open(node_id, caller, first, sink)

    async def _open(
        self, node_id: str, caller: pb.NodeCaller, first: pb.AgentMessage, sink: MessageSink
    ) -> Session | None:
        """Stores the node as READY, and returns its new session.

        If the agent's `first` message says that it is not ready, stores the node as DOWN and returns None.
        Raises FailedPrecondition if its version is too old.
        """
        if first.HasField("not_ready"):
            await self._liveness.not_ready(node_id, first.not_ready.reason)
            return None
        hello = first.hello
        if is_too_old(hello.description.swarmlet_version):
            await self._liveness.refuse(node_id, hello.description.swarmlet_version)
        period_seconds = self._jittered(self._period_seconds())
        if hello.HasField("clock"):
            self._clocks.note(node_id, hello.clock)
        await self._liveness.register(node_id, hello, caller, period_seconds)
        begin = partial(self._begin_session, node_id, sink, hello, period_seconds)
        return await begun(self.store.time_slicer, begin)

    def _begin_session(
        self, node_id: str, sink: MessageSink, hello: pb.Hello, period_seconds: float
    ) -> Session:
        """Creates and registers the node's session, and answers its hello. Raises NotLeader or NotFound."""
        if not self._leads.is_set():
            raise NotLeader
        if self.store.view.nodes.get(node_id) is None:
            raise unknown_node(node_id)
        session = Session(node_id, self, self.sessions, sink, hello=hello, period_seconds=period_seconds)
        self.sessions.add(session)
        self.draining.connected(node_id)
        session.begin()
        return session

    def receive(self, session: Session, message: pb.AgentMessage) -> None:
        """Handles a message from the agent; an invalid one ends its session."""
        if session.closed.is_set() or not self.leads:
            return
        session.note_message()
        self._liveness.record_heartbeat(session.node_id, session.period_seconds)
        self._copies.heard(session.node_id)
        try:
            self._receive(session, message)
        except SwarmletError as error:
            session.close(error)

    def receive_heartbeat(self, session: Session) -> None:
        """Handles a heartbeat that another manager has already answered."""
        session.note_message()
        self._liveness.record_heartbeat(session.node_id, session.period_seconds)
        self._copies.heard(session.node_id)
        self.heartbeat_delay_seconds.observe(session.note_heartbeat())

    def expect_back(self, session: Session) -> None:
        """Gives the node a full grace period to reconnect, after a disconnection that it did not cause."""
        self._liveness.record_heartbeat(session.node_id, session.period_seconds)

    def _receive(self, session: Session, message: pb.AgentMessage) -> None:
        """Validates an agent's message and passes it to the handler for its kind; ignores unknown kinds.

        Raises InvalidArgument for invalid content, or a message that may only begin a session.
        """
        match message.WhichOneof("message"):
            case "heartbeat":
                session.acknowledge_heartbeat()
                self.heartbeat_delay_seconds.observe(session.note_heartbeat())
            case "status_report":
                report = message.status_report
                updates = validation.valid_updates(report, self.store.view.tasks)
                self.statuses.add(Report(session.node_id, updates, lambda: session.confirm(report.sequence)))
            case "applied":
                session.applied(message.applied.version)
            case "usage":
                self.usage.note(session.node_id, validation.valid_usage(message.usage), self._now())
            case "memory":
                validation.check_memory_report(message.memory)
                self.usage.memory.note(session.node_id, message.memory)
            case "description":
                validation.check_description(message.description)
                self._descriptions.take(session, message.description)
            case "clock":
                self._clocks.note(session.node_id, message.clock)
            case "hello" | "not_ready" | "copy" | "indirect_heartbeat":
                raise InvalidArgument("a session has one hello message, at its beginning")
            case None:
                # The agent has a newer version, and must not lose its session for that.
                log.debug("ignoring an unknown message from an agent", node=session.node_id)
