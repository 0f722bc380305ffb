"""The control API on a real store, with fake consensus and agents, and builders for its requests."""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import grpc.aio

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, Unavailable
from swarmlet.control.control import Control
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.control.serving.forwarding import ForwardingControl
from swarmlet.control.serving.grpc import add_control_to_server
from swarmlet.control.streams.logs import LogSubject
from swarmlet.manager.preview import find_losses
from swarmlet.manager.scheduler.trial import try_placement
from swarmlet.node.manager.extensions import FullControl
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import StoredObject
from tests.builders import NOW, an_id, make_store


def member(node_id: str) -> pb.RaftMember:
    return pb.RaftMember(node_id=node_id, address=f"{node_id}:2377")


class FakeConsensus:
    """One manager's Raft state, which the test sets. The manager starts as the leader."""

    def __init__(self, node_id: str = "one", members: Sequence[str] = ()) -> None:
        self._node_id = node_id
        self.members: list[pb.RaftMember] = [member(m) for m in members or [node_id]]
        self.leader: pb.RaftMember | None = member(node_id)
        self.is_leader = True
        self.term = 1
        self.reached = {m.node_id for m in self.members}
        self.lost: dict[str, float] = {}
        self.barriers = 0
        self.applied = 0
        self.applied_waits: list[int] = []
        self._changes = 0
        self._changed = asyncio.Event()

    @property
    def node_id(self) -> str:
        return self._node_id

    def may_vote(self, node_id: str) -> bool:
        return any(member.node_id == node_id for member in self.members)

    def reachable(self) -> frozenset[str]:
        return frozenset(self.reached if self.is_leader else ())

    async def probe(self, managers: frozenset[str]) -> frozenset[str]:
        return managers & self.reachable()

    leaderless_seconds = 0.0
    missing_entries = 0

    def conditions(self) -> pb.RaftConditions:
        return pb.RaftConditions()

    def unreachable(self) -> Mapping[str, float]:
        return self.lost

    def elect(self, node_id: str | None) -> None:
        """Sets the leader, or none, and wakes the callers that wait for a leadership change."""
        self.leader = None if node_id is None else member(node_id)
        self.is_leader = node_id == self._node_id
        self._changes += 1
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def propose(self, data: bytes) -> object:
        raise AssertionError("control writes through the store")

    async def barrier(self) -> None:
        self.barriers += 1
        if not self.is_leader:
            raise NotLeader(self.leader.address if self.leader is not None else "")

    async def leadership(self, seen: int) -> int:
        while self._changes <= seen:
            await self._changed.wait()
        return self._changes

    async def wait_applied(self, index: int) -> None:
        self.applied_waits.append(index)


class FakeLogs:
    """A log source that yields the same two lines for every subject, and records requests in `asked`."""

    def __init__(self) -> None:
        self.asked: list[LogSubject] = []
        self.closed = 0

    async def service_logs(
        self, subject: LogSubject, options: pb.LogOptions
    ) -> AsyncGenerator[pb.ServiceLogsResponse]:
        self.asked.append(subject)
        try:
            for text in (b"first", b"second"):
                yield pb.ServiceLogsResponse(lines=[pb.LogLine(data=text)])
        finally:
            self.closed += 1


class FakeReports:
    """A source of network reports that yields `reports`, and records requests in `asked`."""

    def __init__(self) -> None:
        self.asked: list[tuple[tuple[str, ...], str]] = []
        self.reports: list[pb.NodeNetworkReport] = []

    async def network_reports(
        self, network_ids: tuple[str, ...], service_id: str
    ) -> AsyncGenerator[pb.NodeNetworkReport]:
        self.asked.append((network_ids, service_id))
        for report in self.reports:
            yield report


class FakeAgents:
    """Yields `answers[node_id]` for every agent call, and records the calls in `asked`.

    A node without an entry is unreachable. With `stays_open`, a stream does not end after its responses.
    """

    def __init__(self) -> None:
        self.asked: list[tuple[str, pb.AgentCall]] = []
        self.inputs: list[pb.ExecInput] = []
        self.answers: dict[str, list[pb.AgentAnswer]] = {}
        self.stays_open = False

    async def call(
        self,
        node_id: str,
        request: pb.AgentCall,
        inputs: AsyncIterator[pb.ExecInput] | None = None,
        *,
        seconds: float = 0,
    ) -> AsyncGenerator[pb.AgentAnswer]:
        self.asked.append((node_id, request))
        if node_id not in self.answers:
            raise Unavailable("it is not available")
        if inputs is not None:
            self.inputs.extend([message async for message in inputs])
        for response in self.answers[node_id]:
            yield response
        if self.stays_open:
            await asyncio.Event().wait()

    async def connected(self, node_id: str, *, is_patient: bool = False) -> bool:
        return node_id in self.answers


@dataclass
class ControlFixture:
    """The control API with its store and its fake dependencies."""

    store: Store
    consensus: FakeConsensus
    control: Control
    logs: FakeLogs
    reports: FakeReports
    agents: FakeAgents


def make_fixture(*objects: StoredObject, consensus: FakeConsensus | None = None) -> ControlFixture:
    """Returns a control fixture whose store holds `objects` and whose clock is fixed at `NOW`."""
    store = make_store(*objects)
    consensus = consensus or FakeConsensus()
    # The seed below differs from the store's, because equal operation ids would be deduplicated.
    logs, reports, agents = FakeLogs(), FakeReports(), FakeAgents()
    control = FullControl(
        store,
        checks=CHECKS,
        now=lambda: NOW,
        rng=random.Random("control"),
        consensus=consensus,
        log_source=logs,
        report_source=reports,
        agents=agents,
        try_placement=try_placement,
        find_losses=find_losses,
    )
    return ControlFixture(store, consensus, control, logs, reports, agents)


def a_spec(name: str = "web", image: str = "nginx:1", **fields: object) -> pb.ServiceSpec:
    spec = pb.ServiceSpec(name=name)
    spec.task_template.container_spec.image = image
    spec.MergeFrom(pb.ServiceSpec(**fields))  # type: ignore[arg-type]
    return spec


async def created(fixture: ControlFixture, spec: pb.ServiceSpec, operation_id: str = "") -> pb.Service:
    """Creates a service through the control API, and returns the stored object."""
    response = await fixture.control.create_service(
        pb.CreateServiceRequest(spec=spec, operation_id=operation_id or an_id("operation"))
    )
    service = fixture.store.view.services.get(response.service_id)
    assert service is not None
    return service


async def drop_one[T: StoredObject](fixture: ControlFixture, kind: type[T], object_id: str) -> None:
    """Deletes an object directly from the fixture's store, without the control API's checks."""
    await drop(fixture.store, kind, object_id)


async def drop[T: StoredObject](store: Store, kind: type[T], object_id: str) -> None:
    def change(transaction: Transaction) -> None:
        transaction.delete(kind, object_id)

    await store.update(change)


def with_port(
    name: str, published: int, mode: pb.PublishMode.ValueType = pb.PUBLISH_MODE_INGRESS
) -> pb.ServiceSpec:
    """Returns the spec of a service that publishes its port 80 as `published`."""
    spec = a_spec(name)
    spec.endpoint_spec.ports.add(target_port=80, published_port=published, publish_mode=mode)
    return spec


async def updated(
    fixture: ControlFixture, service: pb.Service, spec: pb.ServiceSpec, **fields: Any
) -> pb.Service:
    """Updates a service from its currently stored version, and returns the service in the response."""
    current = fixture.store.view.services.get(service.id)
    assert current is not None
    response = await fixture.control.update_service(
        pb.UpdateServiceRequest(service_id=service.id, version=current.version.index, spec=spec, **fields)
    )
    return response.service


def scaled(service: pb.Service, replicas: int) -> pb.ServiceSpec:
    """Returns a copy of the service's spec with another replica count."""
    spec = pb.ServiceSpec()
    spec.CopyFrom(service.spec)
    spec.mode.replicated.replicas = replicas
    return spec


def with_image(service: pb.Service, image: str) -> pb.ServiceSpec:
    """Returns a copy of the service's spec with another image."""
    spec = pb.ServiceSpec()
    spec.CopyFrom(service.spec)
    spec.task_template.container_spec.image = image
    return spec


def with_call_options(control: ControlInterface, options: CallOptions) -> ControlInterface:
    """Applies call options to a forwarding control API. Returns any other unchanged."""
    return control.with_options(options) if isinstance(control, ForwardingControl) else control


class Servers:
    """In-process gRPC servers, by address."""

    def __init__(self) -> None:
        self._running: dict[str, grpc.aio.Server] = {}

    @asynccontextmanager
    async def __call__(self, control: ControlInterface) -> AsyncIterator[str]:
        """Serves `control` on a free loopback port until the block ends or `stop`. Yields the address."""
        server = grpc.aio.server()
        add_control_to_server(lambda options: with_call_options(control, options), server)
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        self._running[address] = server
        try:
            yield address
        finally:
            await self.stop(address)

    async def stop(self, address: str) -> None:
        """Stops a server as a crash would, aborting its running calls."""
        server = self._running.pop(address, None)
        if server is not None:
            await server.stop(grace=None)


serving = Servers()
