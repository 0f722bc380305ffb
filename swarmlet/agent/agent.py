"""The agent: keeps a session with the leader, and runs the node's tasks through the worker.

The node makes one and runs it for as long as the node is in a swarm. It never writes the cluster's state: it
reports, and the dispatcher writes.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import datetime

import structlog

from swarmlet import __version__
from swarmlet.agent.clock_reports import ClockReports
from swarmlet.agent.crash_notices import CrashNotices, NoticeChannel
from swarmlet.agent.diagnostics import NetworkDiagnostics
from swarmlet.agent.extensions import PipeOutput, TaskHooks
from swarmlet.agent.link import LinkSession, ManagerLink
from swarmlet.agent.logs import LogPublisher
from swarmlet.agent.memory import MeasureMemory, MemoryMonitor
from swarmlet.agent.readiness import AWAY_SECONDS, NotReady, Readiness
from swarmlet.agent.reporter import Reporter
from swarmlet.agent.request_handler import RequestHandler
from swarmlet.agent.stats import UsageMeter, usages
from swarmlet.agent.task_store import EndpointTableStore, TaskStore
from swarmlet.agent.usage_history import UsageHistory
from swarmlet.agent.worker import Worker
from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, NotFound, NotLeader, SwarmletError, Unavailable
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.network.reachability import Probe, Reachability
from swarmlet.network.table import EndpointTable, ServiceProxy
from swarmlet.rules.data.inventories import fit_inventory
from swarmlet.runtime.base import Runtime, Usage
from swarmlet.transport.grpc_streams import raise_if_cancelled
from swarmlet.util.backoff import Backoff
from swarmlet.util.task_set import TaskSet, cancel, first_of, run_to_completion

BACKOFF_SECONDS_MIN = 0.05
BACKOFF_SECONDS_MAX = 1.0
HELLO_SECONDS = 3.0
"""How long a manager may take to answer the hello: it commits before it answers."""
BUSY_SECONDS = 10.0
"""How long a manager may take that has acknowledged the hello, but must serve other nodes first."""
SILENT_PERIODS = 2.5
"""After this many heartbeat periods without a message, a manager counts as hung."""
TRANSFER_SILENT_SECONDS = 5.0
"""The minimum timeout for a manager's messages during a transfer: they may queue behind its data."""
DESCRIBE_SECONDS = 30.0
RECONNECT_DESCRIBE_SECONDS = 0.1
"""How long a node that has lost its session waits for its runtime, before it uses its last description."""
RUNTIME_RETRY_SECONDS = 1.0
TAKE_UP_AGAIN_SECONDS = 1.0
"""The delay before a retry, after the kernel has refused part of an endpoint table."""
REMEMBER_SECONDS = 1.0
"""The minimum time between two saves of the endpoint table, which may be large and change often."""

log = structlog.get_logger(__name__)


class Agent:
    def __init__(
        self,
        *,
        node_id: str,
        runtime: Runtime,
        link: ManagerLink,
        network: ServiceProxy,
        now: Callable[[], datetime],
        rng: random.Random,
        boot_id: str,
        address: str,
        journal: TaskStore,
        hooks: TaskHooks,
        pipe_output: PipeOutput,
        tables: EndpointTableStore | None = None,
        on_session: Callable[[pb.SessionInfo], None] | None = None,
        tls_info: Callable[[], pb.TLSInfo] = pb.TLSInfo,
        standalone_containers: Callable[[], Awaitable[Sequence[pb.Guest]]] | None = None,
        describe_network: Callable[[pb.NodeDescription], None] = lambda _: None,
        probe_paths: Probe | None = None,
        notice_channel: NoticeChannel | None = None,
        measure_memory: MeasureMemory | None = None,
        is_reboot_required: Callable[[], bool] = lambda: False,
        certificate_dates: Callable[[], tuple[datetime, datetime]] | None = None,
    ) -> None:
        """`address` is where others reach this node; empty: the address that the manager sees.

        `on_session` is called with the node object and the managers whenever they change. `tls_info` returns
        what to report of the node's certificate, `standalone_containers` the containers on the cluster's
        networks that do not belong to a task; `describe_network` adds the rest of the network's part to a
        description. Call `describe_again` when any of them changes. Without `tables` the endpoint table is
        not saved, and without `probe_paths` and `notice_channel` only the leader takes tasks out of it. The
        caller closes `runtime`, `link` and `network`.
        """
        self._node_id = node_id
        self._runtime = runtime
        self._link = link
        self._network = network
        self._rng = rng
        self._boot_id = boot_id
        self._address = address
        self._known_address = address
        """The node's address as the managers know it."""
        self._now = now
        self._clock = ClockReports(now)
        self._on_session = on_session
        self._tls_info = tls_info
        self._certificate_dates = certificate_dates
        self._guests = standalone_containers
        self._describe_network = describe_network
        self._is_reboot_required = is_reboot_required
        self._reporter = Reporter()
        self._worker = Worker(
            runtime=runtime, network=network, journal=journal, reporter=self._reporter, hooks=hooks, now=now
        )
        self.machines = self._worker.machines
        self.read_logs = LogPublisher(node_id, link, self._worker, runtime).reading
        self._pipe_output = pipe_output
        self._readiness = Readiness(runtime, link, address=address, boot_id=boot_id)
        self.report_copy = self._readiness.report_copy
        self._meter = UsageMeter(self._worker)
        self._history = UsageHistory(self._worker)
        self._memory = MemoryMonitor(self._worker, self.describe_again)
        self._measure_memory = measure_memory
        self._ending_calls = TaskSet()
        self._description = pb.NodeDescription()
        self._describe_again = asyncio.Event()
        self._tables = self._tables_to_load = tables
        self._assigned: EndpointTable | None = None
        """The newest table from a leader."""
        self._reachability = Reachability(node_id)
        self._probe_paths = probe_paths
        self._notice_channel = notice_channel
        self._table_changed = asyncio.Event()
        self._running: asyncio.Task[None] | None = None
        self._watched_paths: list[str] = []
        self._period_seconds = 0.0
        self._heartbeat_due = asyncio.Event()
        self._departure: pb.Departure | None = None
        self.is_announced = False
        """Whether the managers have stored what `announce` was called with."""
        self.cut_off_since: float | None = None
        """The loop's time since when there has been no session; None while there is one, or before `run`."""

    async def run(self) -> None:
        """Runs the node's tasks and its session until `stop` or cancellation; the tasks keep running.

        Raises NotFound if this node is not, or no longer, part of the swarm, and AlreadyExists if this
        server is a copy of the node's; its tasks run until `remove_all_tasks`.
        """
        self._running = asyncio.current_task()
        self.cut_off_since = asyncio.get_running_loop().time()
        self._worker.absence.presume()
        background = TaskSet()
        background.spawn(self._save_tables())
        try:
            await self._start_worker()
            self._worker.absence.begin()
            background.spawn(self._history.run())
            if self._measure_memory is not None:
                background.spawn(self._memory.run(self._measure_memory))
            if self._probe_paths is not None:
                probing = self._reachability.run(
                    self._probe_paths,
                    is_cut_off=lambda: not self.is_connected,
                    reroute=self._reroute,
                    report=self.describe_again,
                )
                background.spawn(probing)
            if self._notice_channel is not None:
                notices = CrashNotices(
                    self._node_id,
                    self._notice_channel,
                    self._reachability,
                    machines=self._worker.machines,
                    reroute=self._reroute,
                )
                background.spawn(notices.run(self._worker.absence))
            await self._keep_session()
        except NotFound as error:
            log.error("this node is no longer part of the swarm, stopping its agent", reason=str(error))
            raise
        finally:
            self._running = None
            await background.cancel()
            await asyncio.gather(*self._ending_calls.tasks, return_exceptions=True)
            await self._readiness.close()
            await self._worker.stop()

    @property
    def is_connected(self) -> bool:
        """Whether a session with the leader is open at the moment."""
        return self._running is not None and self.cut_off_since is None

    @property
    def cut_off_seconds(self) -> float:
        """Seconds since there was last a session; 0 while there is one."""
        return 0.0 if self.cut_off_since is None else asyncio.get_running_loop().time() - self.cut_off_since

    @property
    def unreachable_nodes(self) -> frozenset[str]:
        """The ids of the nodes whose tasks this one avoids, although no leader has marked them as down."""
        return self._reachability.unreachable

    @property
    def is_idle(self) -> bool:
        """Whether all of this node's tasks have ended, and the managers have stored that."""
        machines = self._worker.machines()
        return self._reporter.is_confirmed and all(
            machine.has_ended and not machine.is_stopping for machine in machines
        )

    def announce(self, departure: pb.Departure) -> None:
        """Tells the managers why this agent is about to stop, in this session and all later ones."""
        self._departure = departure
        self.describe_again()

    async def report_down(self, reason: str) -> None:
        """Asks the leader to mark the node down, if it can be reached.

        Call it only while there is no session. Raises NotFound.
        """
        self._readiness.reason = reason
        await self._readiness.report_reason()

    async def stop(self) -> None:
        """Ends `run`. The tasks keep running, and the next agent adopts them."""
        await cancel(self._running)
        await self._worker.stop()

    async def remove_all_tasks(self, stall_seconds: float | None = None) -> int:
        """Stops and removes every task, as `Worker.remove_all` does. Call it after `stop`."""
        return await self._worker.remove_all(stall_seconds)

    @property
    def why_not_ready(self) -> str:
        """Why this node can run no tasks now; empty when it can."""
        return self._readiness.reason

    def set_unavailable_reason(self, reason: str) -> None:
        """Sets a reason, other than its runtime, why this node can run no tasks; empty clears it."""
        if reason != self._readiness.obstacle:
            self._readiness.obstacle = reason
            if reason:
                log.warning("this node is not ready", reason=reason)
            self.describe_again()

    def describe_again(self) -> None:
        """Tells the managers at once what has changed about this node."""
        self._describe_again.set()

    async def usages(self) -> list[tuple[pb.Task, Usage]]:
        """All tasks that run here, with what each has used so far."""
        return await usages(self._worker)

    async def _start_worker(self) -> None:
        """Starts the worker, which adopts earlier tasks. Retries until the runtime responds."""
        failures = 0
        while True:
            try:
                description = await self._readiness.describe()
                if description is not None:
                    self._description = description
                    await self._worker.start(description)
                    return
            except NotReady:
                await self._readiness.report_reason()
            except Exception as error:
                log.error("cannot adopt this node's earlier tasks, trying again", error=str(error))
                failures += 1
                if failures * RUNTIME_RETRY_SECONDS >= AWAY_SECONDS:
                    failures = 0
                    await self.report_down(f"cannot list its containers: {error}")
            await asyncio.sleep(RUNTIME_RETRY_SECONDS)

    async def _keep_session(self) -> None:
        """Holds a session with the leader, and reconnects with backoff whenever it ends."""
        backoff = Backoff(BACKOFF_SECONDS_MIN, BACKOFF_SECONDS_MAX)
        was_redirected = False
        while True:
            redirected = False
            try:
                await self._hold_session()
            except NotFound, AlreadyExists:
                raise
            except NotLeader as error:
                redirected = bool(error.leader_address) and not was_redirected
            except SwarmletError as error:
                log.info("no session with the leader", error=str(error), may_repeat=True)
            except (Exception, asyncio.CancelledError) as error:
                if isinstance(error, asyncio.CancelledError):
                    raise_if_cancelled()
                # A defect must not cost the cluster a node.
                log.exception("the session with the leader failed")
            finally:
                if self.is_connected:
                    backoff.reset()
                    self.cut_off_since = asyncio.get_running_loop().time()
                self._worker.absence.begin()
            if self._assigned is None and not redirected:
                await self._apply_saved_table()
            if not redirected:
                await asyncio.sleep(backoff.next_seconds() * self._rng.uniform(0.5, 1.0))
            was_redirected = redirected

    async def _hold_session(self) -> None:
        """Holds one session until it ends. Raises the reason."""
        # A node that was not ready has no heartbeats to miss, and its last description is old.
        is_urgent = self._worker.has_had_session.is_set() and not self._readiness.reason
        try:
            await self._describe(RECONNECT_DESCRIBE_SECONDS if is_urgent else None)
        except NotReady:
            await self._readiness.report_reason()
            raise
        async with self._link.session() as session:
            hello = pb.Hello(
                description=self._description,
                address=self._address,
                boot_id=self._boot_id,
                clock=self._clock.report(),
                services_digest=self._worker.services_digest,
                nodes_digest=self._worker.nodes_digest,
                transport=session.transport,
                has_reported_all=self._has_reported_all(),
            )
            await session.send(pb.AgentMessage(hello=hello))
            messages = aiter(session)
            first = await _next_message(messages, HELLO_SECONDS)
            if first.HasField("heartbeat_ack"):
                first = await _next_message(messages, BUSY_SECONDS)
            if not first.HasField("session"):
                raise Unavailable("the manager's first message did not describe the session")
            self.cut_off_since = None
            self._take_session_info(first.session)
            log.info("session with the leader", heartbeat_seconds=round(self._period_seconds, 3))
            self._reporter.restart()
            finished_tasks = await first_of(
                self._receive(session, messages),
                self._send_heartbeats(session),
                self._send_reports(session),
                self._send_descriptions(session),
                self._send_usage(session),
                self._send_memory(session),
            )
            for work in finished_tasks:
                work.result()

    def _has_reported_all(self) -> bool:
        """Whether the managers have stored the present state of all of this node's tasks."""
        has_crashes = any(machine.unreported_crash for machine in self._worker.machines())
        return self._worker.has_had_session.is_set() and self._reporter.is_confirmed and not has_crashes

    async def _receive(self, session: LinkSession, messages: AsyncIterator[pb.ManagerMessage]) -> None:
        """Dispatches the manager's messages. Raises Unavailable when they end or time out."""
        publisher = LogPublisher(self._node_id, self._link, self._worker, self._runtime)
        examinations = NetworkDiagnostics(
            self._link, self._network, self._worker, now=self._now, address=self._known_address
        )
        earlier = tuple(self._ending_calls.tasks)
        calls = RequestHandler(
            self._node_id, self._link, self._runtime, self._worker, self._history, self._pipe_output, earlier
        )
        confirming = TaskSet()
        parts = pb.Assignments()
        try:
            while True:
                least_seconds = TRANSFER_SILENT_SECONDS if calls.transfers else 0.0
                silent_seconds = max(SILENT_PERIODS * self._period_seconds, least_seconds)
                message = await _next_message(messages, silent_seconds)
                match message.WhichOneof("message"):
                    case "assignments_part":
                        parts.MergeFrom(message.assignments_part)
                    case "assignments":
                        parts.MergeFrom(message.assignments)
                        assignments, parts = parts, pb.Assignments()
                        table = self._assigned = self._worker.apply(assignments)
                        self._worker.hooks.take(assignments, self._reachability.update(table))
                        self._table_changed.set()
                        self._worker.absence.end()
                        confirming.spawn(self._apply_and_confirm(session, table, assignments.version))
                    case "confirmation":
                        self._reporter.confirmed(message.confirmation.sequence)
                    case "log_subscription":
                        publisher.subscribe(message.log_subscription)
                    case "network_examination":
                        examinations.begin(message.network_examination)
                    case "call":
                        calls.begin(message.call)
                    case "heartbeat_request":
                        self._heartbeat_due.set()
                    case "session":
                        self._take_session_info(message.session)
        finally:
            # Not awaited: removing a partial copy of a volume may outlast the node's heartbeat timeout.
            self._ending_calls.spawn(calls.close())
            await confirming.cancel()
            await publisher.close()
            await examinations.close()

    async def _save_tables(self) -> None:
        """Saves new endpoint tables, and the last one also when it is cancelled."""
        tables = self._tables
        if tables is None:
            return
        try:
            while True:
                await self._table_changed.wait()
                await self._remember(tables)
                await asyncio.sleep(REMEMBER_SECONDS)
        finally:
            if self._table_changed.is_set():
                await self._remember(tables)

    async def _remember(self, tables: EndpointTableStore) -> None:
        """Saves the newest endpoint table to disk."""
        self._table_changed.clear()
        table = self._reachability.table
        if table is None:
            return
        # Wait even if cancelled: a late write must not overwrite the next daemon's first save.
        await run_to_completion(asyncio.to_thread(tables.save, table))

    async def _apply_saved_table(self) -> None:
        """Without a manager, applies the endpoint table that an earlier daemon saved."""
        tables, self._tables_to_load = self._tables_to_load, None
        table = await asyncio.to_thread(tables.load) if tables is not None else None
        if table is None:
            return
        log.info("no manager answers, using the last known published ports and networks")
        try:
            await self._network.apply(self._reachability.restore(table))
        except (SwarmletError, OSError) as error:
            log.warning("cannot apply the last known endpoint table", error=str(error))

    async def _reroute(self, table: EndpointTable) -> None:
        """Updates routers and networks after the unreachable nodes or the crashed tasks have changed."""
        self._worker.hooks.reroute(table)
        self._table_changed.set()
        # No retry is needed here: the service proxy retries the changes that the kernel refuses.
        await self._apply_newest()

    async def _apply_and_confirm(self, session: LinkSession, table: EndpointTable, version: int) -> None:
        """Applies a table, if need be in several attempts, and then confirms its version to the manager.

        Stops retrying when a newer table arrives, whose confirmation covers both versions.
        """
        try:
            while not await self._apply_newest():
                await asyncio.sleep(TAKE_UP_AGAIN_SECONDS)
                if self._assigned is not table:
                    return
            await self._worker.hooks.drained()
            await session.send(pb.AgentMessage(applied=pb.AssignmentsApplied(version=version)))
        except SwarmletError as error:
            log.debug("version not confirmed", version=version, error=str(error))
        except Exception:
            log.exception("cannot apply the endpoint table", version=version)

    async def _apply_newest(self) -> bool:
        """Applies the newest table to the node's networks. Returns whether that has succeeded."""
        try:
            await self._network.apply(self._reachability.table or EndpointTable())
        except (SwarmletError, OSError) as error:
            log.debug("cannot apply the endpoint table yet", error=str(error))
            return False
        return True

    async def _send_heartbeats(self, session: LinkSession) -> None:
        """Sends a heartbeat every period, and the node's clock time when that is due, until cancelled."""
        while True:
            await session.send(pb.AgentMessage(heartbeat=pb.Heartbeat()))
            if self._clock.is_due():
                await session.send(pb.AgentMessage(clock=self._clock.report()))
            self._heartbeat_due.clear()
            try:
                # A new period applies at once: the manager already expects heartbeats at the new rate.
                async with asyncio.timeout(self._period_seconds):
                    await self._heartbeat_due.wait()
            except TimeoutError:
                continue

    async def _send_reports(self, session: LinkSession) -> None:
        """Sends batches of changed task statuses to the manager, until cancelled."""
        while True:
            await session.send(pb.AgentMessage(status_report=await self._reporter.next()))

    async def _send_usage(self, session: LinkSession) -> None:
        """Sends each CPU measurement of autoscaled tasks to the manager, until cancelled."""
        while True:
            await session.send(pb.AgentMessage(usage=await self._meter.next()))

    async def _send_memory(self, session: LinkSession) -> None:
        """Sends the manager the current and each later report of the tasks' memory use, until cancelled."""
        await self._memory.send_reports(lambda report: session.send(pb.AgentMessage(memory=report)))

    async def _send_descriptions(self, session: LinkSession) -> None:
        """Rebuilds the node's description periodically or on demand, and sends it if it changed."""
        while True:
            interval_seconds = RUNTIME_RETRY_SECONDS if self._readiness.is_in_doubt else DESCRIBE_SECONDS
            with suppress(TimeoutError):
                async with asyncio.timeout(interval_seconds):
                    await self._describe_again.wait()
            before = self._description
            await self._describe()
            if self._description != before:
                await session.send(pb.AgentMessage(description=self._description))

    async def _describe(self, timeout_seconds: float | None = None) -> None:
        """Rebuilds the node's description; parts that take too long follow later. Raises NotReady."""
        self._describe_again.clear()
        description = pb.NodeDescription()
        description.CopyFrom(await self._readiness.describe(timeout_seconds) or self._description)
        tls_info = self._tls_info()
        if tls_info != pb.TLSInfo():
            description.tls_info.CopyFrom(tls_info)
        if self._certificate_dates is not None:
            not_before, not_after = self._certificate_dates()
            description.certificate_starts_at.FromDatetime(not_before)
            description.certificate_expires_at.FromDatetime(not_after)
        if self._guests is not None:
            try:
                async with asyncio.timeout(timeout_seconds):
                    guests = await self._guests()
            except TimeoutError:
                guests = self._description.guests
                self.describe_again()
            del description.guests[:]
            description.guests.extend(guests)
        self._describe_network(description)
        self._memory.describe(description)
        del description.broken_paths[:]
        description.broken_paths.extend(self._reachability.broken_paths)
        description.reboot_required = self._is_reboot_required()
        description.swarmlet_version = __version__
        description.feature_level = FEATURE_LEVEL
        if self._departure is not None:
            description.departure.CopyFrom(self._departure)
        fit_inventory(description, self._worker.used_volumes())
        self._description = self._worker.description = description

    def _take_session_info(self, info: pb.SessionInfo) -> None:
        """Applies the leader's settings, such as the heartbeat period, and calls `on_session`."""
        self._known_address = info.node.status.addr
        if info.node.status.returned_at != self._worker.returned_at:
            self._reachability.note_own_return()
        self._worker.returned_at = info.node.status.returned_at
        self.is_announced = info.node.description.departure == self._departure
        self._period_seconds = info.heartbeat_period_ns / 1e9
        self._heartbeat_due.set()
        self._meter.measure(info.measured_service_ids, info.measure_interval_ns / 1e9)
        if info.watched_paths != self._watched_paths:
            self._watched_paths = list(info.watched_paths)
            self._runtime.watch_paths(self._watched_paths)
            self.describe_again()
        if self._on_session is not None:
            self._on_session(info)


async def _next_message(messages: AsyncIterator[pb.ManagerMessage], seconds: float) -> pb.ManagerMessage:
    """Returns the next message. Raises Unavailable when the stream has ended or nothing comes in time."""
    try:
        async with asyncio.timeout(seconds):
            message = await anext(messages, None)
    except TimeoutError:
        raise Unavailable(f"the manager sent nothing for {seconds:.1f} s") from None
    if message is None:
        raise Unavailable("the manager ended the session")
    return message
