"""A swarm of fakes for control: consensus that tests steer, and a Control upon a real store."""

from __future__ import annotations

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
from swarmlet.store.tables import StoredObject, T
from tests.builders import NOW, an_id, make_store


def member(node_id: str) -> pb.RaftMember:
    return pb.RaftMember(node_id=node_id, address=f"{node_id}:2377")


class FakeConsensus:
    """One manager's view of the group, as the test says; a leader from the start."""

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

    def reachable(self) -> frozenset[str]:
        return frozenset(self.reached if self.is_leader else ())

    leaderless_seconds = 0.0
    missing_entries = 0

    def conditions(self) -> pb.RaftConditions:
        return pb.RaftConditions()

    def unreachable(self) -> Mapping[str, float]:
        return self.lost

    def elect(self, node_id: str | None) -> None:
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
    """Two lines of whatever is asked for, then the end."""

    def __init__(self) -> None:
        self.asked: list[LogSubject] = []
        self.closed = 0

    async def service_logs(
        self, subject: LogSubject, options: pb.LogOptions
    ) -> AsyncGenerator[pb.ServiceLogsResponse, None]:
        self.asked.append(subject)
        try:
            for text in (b"first", b"second"):
                yield pb.ServiceLogsResponse(lines=[pb.LogLine(data=text)])
        finally:
            self.closed += 1


class FakeReports:
    """What the nodes report, the same to everybody who asks."""

    def __init__(self) -> None:
        self.asked: list[tuple[tuple[str, ...], str]] = []
        self.reports: list[pb.NodeNetworkReport] = []

    async def network_reports(
        self, network_ids: tuple[str, ...], service_id: str
    ) -> AsyncGenerator[pb.NodeNetworkReport, None]:
        self.asked.append((network_ids, service_id))
        for report in self.reports:
            yield report


class FakeAgents:
    """Answers every call with what is set for its node; a node without anything is away."""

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
    ) -> AsyncGenerator[pb.AgentAnswer, None]:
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
    """A Control with everything that it stands on."""

    store: Store
    consensus: FakeConsensus
    control: Control
    logs: FakeLogs
    reports: FakeReports
    agents: FakeAgents


def make_fixture(*objects: StoredObject, consensus: FakeConsensus | None = None) -> ControlFixture:
    store = make_store(*objects)
    consensus = consensus or FakeConsensus()
    # Another sequence than the store's: equal operation ids would mean the same operation.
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
    """The stored service, after creating it through the door."""
    response = await fixture.control.create_service(
        pb.CreateServiceRequest(spec=spec, operation_id=operation_id or an_id("operation"))
    )
    service = fixture.store.view.services.get(response.service_id)
    assert service is not None
    return service


async def drop_one(fixture: ControlFixture, kind: type[T], object_id: str) -> None:
    await drop(fixture.store, kind, object_id)


async def drop(store: Store, kind: type[T], object_id: str) -> None:
    def change(transaction: Transaction) -> None:
        transaction.delete(kind, object_id)

    await store.update(change)


def with_port(
    name: str, published: int, mode: pb.PublishMode.ValueType = pb.PUBLISH_MODE_INGRESS
) -> pb.ServiceSpec:
    spec = a_spec(name)
    spec.endpoint_spec.ports.add(target_port=80, published_port=published, publish_mode=mode)
    return spec


async def updated(
    fixture: ControlFixture, service: pb.Service, spec: pb.ServiceSpec, **fields: Any
) -> pb.Service:
    """The service after an update from the version that is stored now."""
    current = fixture.store.view.services.get(service.id)
    assert current is not None
    response = await fixture.control.update_service(
        pb.UpdateServiceRequest(service_id=service.id, version=current.version.index, spec=spec, **fields)
    )
    return response.service


def scaled(service: pb.Service, replicas: int) -> pb.ServiceSpec:
    spec = pb.ServiceSpec()
    spec.CopyFrom(service.spec)
    spec.mode.replicated.replicas = replicas
    return spec


def with_image(service: pb.Service, image: str) -> pb.ServiceSpec:
    spec = pb.ServiceSpec()
    spec.CopyFrom(service.spec)
    spec.task_template.container_spec.image = image
    return spec


def under(control: ControlInterface, options: CallOptions) -> ControlInterface:
    return control.with_options(options) if isinstance(control, ForwardingControl) else control


class Servers:
    """In-process gRPC servers, by address."""

    def __init__(self) -> None:
        self._running: dict[str, grpc.aio.Server] = {}

    @asynccontextmanager
    async def __call__(self, control: ControlInterface) -> AsyncIterator[str]:
        """Serves on a free port of the loopback for as long as the block lasts, or until `stop`."""
        server = grpc.aio.server()
        add_control_to_server(lambda t: under(control, t), server)
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        self._running[address] = server
        try:
            yield address
        finally:
            await self.stop(address)

    async def stop(self, address: str) -> None:
        """As when the process dies: calls under way are cut off."""
        server = self._running.pop(address, None)
        if server is not None:
            await server.stop(grace=None)


serving = Servers()
