"""Thousands of nodes in one process that speak the agents' protocol, but run no tasks; for `scale`.

The leader cannot tell them from others: each has its certificate and connection, takes up what it
is told, and reports tasks as running and stopped. They know which tasks each of them would still
send requests to, and count those that are told to stop too early. A line on the standard input is
answered with the counts.
"""

import asyncio
import functools
import json
import logging
import random
import sys
from collections.abc import Iterable, Mapping

import structlog

from benchmarks.agents import CLUSTER, Credentials, node_names, now
from swarmlet import __version__
from swarmlet.agent import agent, manager_client
from swarmlet.api import pb, taskstate
from swarmlet.api.errors import SwarmletError, Unavailable
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.root import MANAGER_NAME, RootCA
from swarmlet.node.process.eventloop import run
from swarmlet.transport.bootstrap import AGENT_PROTOCOL
from swarmlet.transport.dialer import Dialer
from swarmlet.transport.framing import Frames, framed

STARTS_PER_SECOND = 100
TASK_SECONDS = 0.010
"""The simulated time of a task's start or stop."""
HEARTBEAT = framed(pb.AgentMessage(heartbeat=pb.Heartbeat()).SerializeToString())
ASSIGNMENTS_TAG = 0x12
"""The first byte of a ManagerMessage with assignments."""


class Balancers:
    """Which tasks get requests from a node, as far as it was told."""

    def __init__(self, services: Mapping[str, frozenset[str]]) -> None:
        self._services = services
        self.tasks = frozenset[str]().union(*services.values())

    def after(self, reported: pb.Assignments, *, is_complete: bool) -> Balancers:
        kept = reported.kept_service_ids if is_complete else self._services
        services = {service_id: self._services[service_id] for service_id in kept}
        for service_id in reported.removed_service_ids:
            services.pop(service_id, None)
        for service in reported.services:
            services[service.service_id] = _active(service.endpoints)
        for change in reported.changed_services:
            touched = {*change.removed_task_ids, *(endpoint.task_id for endpoint in change.endpoints)}
            services[change.service_id] = (services[change.service_id] - touched) | _active(change.endpoints)
        return Balancers(services)


@functools.lru_cache(maxsize=1_000)
def _parsed(news: bytes) -> pb.Assignments:
    """Parts of a ManagerMessage, mostly the same for many nodes."""
    return pb.ManagerMessage.FromString(news).assignments


def _active(endpoints: Iterable[pb.TaskEndpoint]) -> frozenset[str]:
    return frozenset(e.task_id for e in endpoints if e.state == pb.ENDPOINT_STATE_ACTIVE)


NOTHING = Balancers({})


class Node(asyncio.Protocol):
    def __init__(self, node_id: str, addresses: list[str], dial: Dialer, cluster: Cluster) -> None:
        self.balancers = NOTHING
        self._services_digest = self._nodes_digest = b""
        self._is_on_overlay = False
        self._addresses = addresses
        self._address = ""
        """Of the manager that it is connected to, or is to call next; empty: any."""
        self._dial = dial
        self._cluster = cluster
        self._loop = asyncio.get_running_loop()
        self._rng = random.Random(node_id)
        self._hello = _hello(node_id)
        self._transport: asyncio.Transport | None = None
        self._frames = Frames()
        self._answered: asyncio.Future[None] = self._loop.create_future()
        """The manager knows of the hello."""
        self._begun: asyncio.Future[None] = self._loop.create_future()
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._timeout_seconds = manager_client.HANDSHAKE_SECONDS
        self._period_seconds = 0.0
        self._heard_at = 0.0
        self._beating: asyncio.TimerHandle | None = None
        self._states: dict[str, pb.TaskState.ValueType] = {}
        self._sequence = 0

    async def run(self) -> None:
        pause_seconds = agent.BACKOFF_SECONDS_MIN
        while True:
            try:
                await self._hold_session()
                pause_seconds = agent.BACKOFF_SECONDS_MIN
            except OSError, TimeoutError, SwarmletError:
                pause_seconds = min(2 * pause_seconds, agent.BACKOFF_SECONDS_MAX)
            await asyncio.sleep(pause_seconds * self._rng.uniform(0.5, 1.0))

    async def _hold_session(self) -> None:
        """Connects with an agent's timeouts. Returns when an established session ends."""
        self._answered, self._begun, self._ended = (self._loop.create_future() for _ in range(3))
        if self._transport is None or self._transport.is_closing():
            self._address = self._address or self._rng.choice(self._addresses)
            timeout_seconds, self._timeout_seconds = self._timeout_seconds, 2 * self._timeout_seconds
            address, self._address = self._address, ""
            async with asyncio.timeout(timeout_seconds):
                await self._dial(MANAGER_NAME, address, lambda: self)
            self._address = address
            self._timeout_seconds = manager_client.HANDSHAKE_SECONDS
        self._hello.hello.services_digest = self._services_digest
        self._hello.hello.nodes_digest = self._nodes_digest
        self._write(framed(self._hello.SerializeToString()))
        try:
            async with asyncio.timeout(agent.HELLO_SECONDS):
                await self._answered
            async with asyncio.timeout(agent.BUSY_SECONDS):
                await self._begun
        except TimeoutError:
            self._abort()
            raise
        self._beat()
        try:
            await self._ended
        finally:
            self._cluster.lost_sessions += 1
            if self._beating is not None:
                self._beating.cancel()

    def _beat(self) -> None:
        if self._loop.time() - self._heard_at > agent.SILENT_PERIODS * self._period_seconds:
            self._abort()
            return
        self._write(HEARTBEAT)
        self._beating = self._loop.call_later(self._period_seconds, self._beat)

    def _write(self, frame: bytes) -> None:
        if self._transport is not None:
            self._transport.write(frame)

    def _abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    # ---- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]
        self._frames = Frames()

    def connection_lost(self, _error: Exception | None) -> None:
        self._transport = None
        self._end()

    def data_received(self, data: bytes) -> None:
        self._heard_at = self._loop.time()
        for frame in self._frames.feed(data):
            if frame[0] == ASSIGNMENTS_TAG:
                self._take_assignments(frame)
            else:
                self._take(pb.ManagerMessage.FromString(frame))

    def _take(self, message: pb.ManagerMessage) -> None:
        match message.WhichOneof("message"):
            case "heartbeat_ack":
                _set(self._answered)
            case "session":
                self._period_seconds = message.session.heartbeat_period_ns / 1e9
                _set(self._answered)
                _set(self._begun)
            case "end":
                self._end()
                if message.end.leader_address != self._address:
                    self._abort()
                    self._address = message.end.leader_address

    def _end(self) -> None:
        for waiting in (self._answered, self._begun):
            if not waiting.done():
                waiting.set_exception(Unavailable("no session"))
                # Nobody may wait for it at the moment.
                waiting.exception()
        _set(self._ended)

    def _take_assignments(self, frame: bytes) -> None:
        own_bytes, begin = _varint(frame, 1)
        own = pb.Assignments.FromString(frame[begin : begin + own_bytes])
        if own.complete:
            self._states.clear()
        self._is_on_overlay |= any(not network.spec.ingress for network in own.networks)
        if own.removed_service_ids:
            removed = pb.Assignments(removed_service_ids=own.removed_service_ids)
            self.balancers = self.balancers.after(removed, is_complete=False)
        reported = _parsed(frame[begin + own_bytes :])
        self._services_digest = reported.services_digest or self._services_digest
        self._nodes_digest = reported.nodes_digest or self._nodes_digest
        self.balancers = self._balancers_after(reported, is_complete=own.complete)
        self._write(_framed(applied=pb.AssignmentsApplied(version=own.version)))
        for task in own.tasks:
            self._take_task(task)

    def _balancers_after(self, reported: pb.Assignments, *, is_complete: bool) -> Balancers:
        if self._is_on_overlay:
            return self.balancers.after(reported, is_complete=is_complete)
        # All others with this digest were told the same.
        known = self._cluster.known
        if self._services_digest not in known:
            known[self._services_digest] = self.balancers.after(reported, is_complete=is_complete)
        return known[self._services_digest]

    def _take_task(self, task: pb.Task) -> None:
        if taskstate.is_terminal(task.status.state):
            return
        if taskstate.is_to_run(task.desired_state):
            if task.status.state < pb.TASK_STATE_RUNNING:
                self._report(task.id, pb.TASK_STATE_STARTING)
                self._loop.call_later(TASK_SECONDS, self._report, task.id, pb.TASK_STATE_RUNNING)
        else:
            self._cluster.note_stop(task.id)
            self._loop.call_later(TASK_SECONDS, self._report, task.id, pb.TASK_STATE_SHUTDOWN)

    def _report(self, task_id: str, state: pb.TaskState.ValueType) -> None:
        if self._states.get(task_id, pb.TASK_STATE_NEW) < state:
            self._states[task_id] = state
            self._sequence += 1
            report = pb.StatusReport(sequence=self._sequence)
            report.updates.add(task_id=task_id, status=pb.TaskStatus(state=state))
            report.updates[0].status.timestamp.FromDatetime(now())
            self._write(_framed(status_report=report))


class Cluster:
    def __init__(self, credentials: Credentials, names: list[str]) -> None:
        self.lost_sessions = 0
        self.known: dict[bytes, Balancers] = {}
        """By the digest of what all nodes are told."""
        self._stopped = self._stopped_early = 0
        self._names = names
        self._addresses = credentials.addresses
        self._root = RootCA(credentials.certificate_pem.encode(), credentials.private_key_pem.encode())
        self._key, self._csr = new_key_and_csr()
        self._nodes: list[Node] = []

    async def run(self) -> None:
        running = [asyncio.create_task(self._answer_questions())]
        for name in self._names:
            self._nodes.append(Node(name, self._addresses, self._dialer(name), self))
            running.append(asyncio.create_task(self._nodes[-1].run()))
            await asyncio.sleep(1 / STARTS_PER_SECOND)
        # The leader's process ends this one.
        await asyncio.gather(*running)

    def _dialer(self, node_id: str) -> Dialer:
        certificate = self._root.sign(
            self._csr, node_id=node_id, role=pb.NODE_ROLE_WORKER, cluster_id=CLUSTER, now=now()
        )
        identity = Identity.from_pem(
            certificate_pem=certificate, key_pem=self._key, root_pem=self._root.certificate_pem
        )
        return Dialer(lambda: identity, AGENT_PROTOCOL)

    def note_stop(self, task_id: str) -> None:
        """A node was told to stop a task."""
        self._stopped += 1
        self._stopped_early += any(task_id in known.tasks for known in {n.balancers for n in self._nodes})

    async def _answer_questions(self) -> None:
        reader = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
        )
        while await reader.readline():
            counts = {
                "stopped": self._stopped,
                "stopped early": self._stopped_early,
                "lost sessions": self.lost_sessions,
            }
            print(json.dumps(counts), flush=True)


def _set(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _hello(node_id: str) -> pb.AgentMessage:
    description = pb.NodeDescription(
        hostname=node_id,
        platform=pb.Platform(architecture="x86_64", os="linux"),
        resources=pb.Resources(nano_cpus=4 * 10**9, memory_bytes=8 << 30),
        engine=pb.EngineDescription(engine_version=__version__, runtime="docker"),
        swarmlet_version=__version__,
        feature_level=FEATURE_LEVEL,
    )
    hello = pb.Hello(description=description, address="127.0.0.1", boot_id=node_id)
    return pb.AgentMessage(hello=hello)


def _framed(**message: object) -> bytes:
    return framed(pb.AgentMessage(**message).SerializeToString())  # type: ignore[arg-type]


def _varint(data: bytes, position: int) -> tuple[int, int]:
    """Decodes the protobuf varint at `position`. Returns its value and the position after it."""
    value = shift = 0
    while True:
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return value, position


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    _, _count, _leader, _credentials = sys.argv
    run(Cluster(Credentials(**json.loads(_credentials)), [_leader, *node_names(int(_count))]).run())
