"""A fake agent that records a dispatcher's messages, a leading dispatcher, and builders for their tests."""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any
from unittest.mock import patch

from swarmlet.agent.worker import changed_entry
from swarmlet.api import pb
from swarmlet.api.pb import TaskState
from swarmlet.manager import heartbeats
from swarmlet.manager.dispatcher import draining, statuses
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.transports.grpc_session import hold_session
from swarmlet.node.manager.extensions import ASSIGNMENT_SOURCES
from swarmlet.store.store import Store
from swarmlet.util.task_set import cancel
from tests.builders import NOW, a_network, a_service, a_task

TIMEOUT_SECONDS = 10.0


class FakeAgent:
    """One node's side of a session.

    With `confirms`, it confirms each version of its assignments at once.
    """

    def __init__(self, dispatcher: Dispatcher, node_id: str, *, confirms: bool = True) -> None:
        self.node_id = node_id
        self.source_address = "10.0.0.9"
        self.tasks: dict[str, pb.Task] = {}
        self.services: dict[str, pb.ServiceEndpoints] = {}
        self.secrets: dict[str, pb.Secret] = {}
        self.for_router: list[pb.RouterAssignments] = []
        self.networks: dict[str, pb.Network] = {}
        self.nodes: dict[str, pb.NodeAddress] = {}
        self.nodes_without_overlays: dict[str, pb.NodeAddress] = {}
        self.info: pb.SessionInfo | None = None
        self.confirmations: list[int] = []
        self.subscriptions: list[pb.LogSubscription] = []
        self.examinations: list[pb.NetworkExamination] = []
        self.calls: list[pb.AgentCall] = []
        self.versions: list[int] = []
        self.parts: list[pb.Assignments] = []
        self._partial = pb.Assignments()
        self.complete_sets = 0
        self.heartbeat_acks = 0
        self.error: BaseException | None = None
        self.confirms = confirms
        self.changes: list[pb.ServiceEndpointsChange] = []
        self.services_digest = self.nodes_digest = b""
        self.services_received = 0
        """The number of whole service entries received, in all messages."""
        self._dispatcher = dispatcher
        self._outgoing: asyncio.Queue[pb.AgentMessage | None] = asyncio.Queue()
        self._received = asyncio.Condition()
        self._session: asyncio.Task[None] | None = None
        self._beating: asyncio.Task[None] | None = None

    async def connect(
        self, heartbeat_seconds: float = 0.05, address: str = "", runtime: str = ""
    ) -> FakeAgent:
        description = pb.NodeDescription(hostname="h", engine=pb.EngineDescription(runtime=runtime))
        hello = pb.Hello(
            address=address,
            description=description,
            services_digest=self.services_digest,
            nodes_digest=self.nodes_digest,
        )
        self.say(pb.AgentMessage(hello=hello))
        self._session = asyncio.create_task(self._listen())
        self._beating = asyncio.create_task(self._beat(heartbeat_seconds))
        await self.until(lambda: self.complete_sets > 0 or self.error is not None)
        return self

    def remember(self, former: FakeAgent) -> FakeAgent:
        """Copies the services, nodes and digests that `former` received in an earlier session."""
        self.services, self.nodes = dict(former.services), dict(former.nodes)
        self.services_digest, self.nodes_digest = former.services_digest, former.nodes_digest
        return self

    async def close(self) -> None:
        self.stop_heartbeats()
        if self._session is not None:
            self._session.cancel()
            await asyncio.gather(self._session, return_exceptions=True)

    def stop_heartbeats(self) -> None:
        if self._beating is not None:
            self._beating.cancel()

    def say(self, message: pb.AgentMessage) -> None:
        """Sends a message to the dispatcher."""
        self._outgoing.put_nowait(message)

    def confirm(self) -> None:
        self.say(pb.AgentMessage(applied=pb.AssignmentsApplied(version=self.versions[-1])))

    def report(self, task_id: str, state: TaskState.ValueType, sequence: int = 1, address: str = "") -> None:
        status = pb.TaskStatus(state=state)
        if address:
            status.endpoint_addresses.add(target_port=80, address=address, port=80)
        report = pb.StatusReport(sequence=sequence)
        report.updates.add(task_id=task_id, status=status)
        self.say(pb.AgentMessage(status_report=report))

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            async with self._received:
                await self._received.wait_for(condition)

    async def until_addresses_are_settled(self) -> None:
        """Waits for the address of this node's own hello, which the leader broadcasts a moment later."""
        await self.until(lambda: self.nodes_without_overlays[self.node_id].address == self.source_address)

    def desired(self, task_id: str) -> TaskState.ValueType:
        return self.tasks[task_id].desired_state

    def endpoint_states(self, service_id: str) -> dict[str, pb.EndpointState.ValueType]:
        entry = self.services.get(service_id)
        return {} if entry is None else {e.task_id: e.state for e in entry.endpoints}

    def absences(self, service_id: str) -> dict[str, pb.Absence.ValueType]:
        entry = self.services.get(service_id)
        return {} if entry is None else {e.task_id: e.absence for e in entry.endpoints if e.absence}

    async def _beat(self, seconds: float) -> None:
        while True:
            await asyncio.sleep(seconds)
            self.say(pb.AgentMessage(heartbeat=pb.Heartbeat()))

    async def _incoming(self) -> AsyncIterator[pb.AgentMessage]:
        while (message := await self._outgoing.get()) is not None:
            yield message

    async def _listen(self) -> None:
        try:
            session = hold_session(self._dispatcher, self.node_id, self.source_address, self._incoming())
            async with aclosing(session) as messages:
                async for message in messages:
                    copy = pb.ManagerMessage()
                    copy.CopyFrom(message)
                    async with self._received:
                        self._take(copy)
                        self._received.notify_all()
            error: BaseException | None = ConnectionError("ended")
        except Exception as raised:
            error = raised
        async with self._received:
            self.error = error
            self._received.notify_all()

    def _take(self, message: pb.ManagerMessage) -> None:
        match message.WhichOneof("message"):
            case "session":
                self.info = message.session
            case "assignments_part":
                self.parts.append(message.assignments_part)
                self._partial.MergeFrom(message.assignments_part)
            case "assignments":
                self._partial.MergeFrom(message.assignments)
                self._take_assignments(self._partial)
                self._partial = pb.Assignments()
            case "confirmation":
                self.confirmations.append(message.confirmation.sequence)
            case "heartbeat_ack":
                self.heartbeat_acks += 1
            case "log_subscription":
                self.subscriptions.append(message.log_subscription)
            case "network_examination":
                self.examinations.append(message.network_examination)
            case "call":
                self.calls.append(message.call)

    def _take_assignments(self, assignments: pb.Assignments) -> None:
        if assignments.complete:
            self.complete_sets += 1
            self.tasks.clear()
            self.services = {i: self.services[i] for i in assignments.kept_service_ids}
            self.secrets.clear()
            self.networks.clear()
            if not assignments.keeps_nodes:
                self.nodes.clear()
        self.for_router += [assignments.router] if assignments.HasField("router") else []
        self.services_received += len(assignments.services)
        self.services_digest = assignments.services_digest or self.services_digest
        self.nodes_digest = assignments.nodes_digest or self.nodes_digest
        for secret_id in assignments.removed_secret_ids:
            self.secrets.pop(secret_id, None)
        self.secrets.update({s.id: s for s in assignments.secrets})
        self.tasks.update({t.id: t for t in assignments.tasks})
        for task_id in assignments.removed_task_ids:
            self.tasks.pop(task_id)
        for service_id in assignments.removed_service_ids:
            self.services.pop(service_id, None)
        self.services.update({s.service_id: s for s in assignments.services})
        for change in assignments.changed_services:
            self.services[change.service_id] = changed_entry(self.services[change.service_id], change)
            self.changes.append(change)
        for network_id in assignments.removed_network_ids:
            self.networks.pop(network_id)
        self.networks.update({n.id: n for n in assignments.networks})
        for node_id in assignments.removed_node_ids:
            self.nodes.pop(node_id, None)
            self.nodes_without_overlays.pop(node_id, None)
        for node in assignments.nodes:
            self.nodes_without_overlays.pop(node.node_id, None)
        self.nodes_without_overlays.update({n.node_id: n for n in assignments.nodes_without_overlays})
        self.nodes.update({n.node_id: n for n in assignments.nodes})
        self.versions.append(assignments.version)
        if self.confirms:
            self.confirm()


@asynccontextmanager
async def leading(
    store: Store,
    *,
    heartbeat_seconds: float = 5.0,
    confirm_wait_seconds: float = 60.0,
    barrier: Callable[[], Awaitable[None]] | None = None,
    managers: Sequence[pb.ManagerAddress] = (pb.ManagerAddress(node_id="m1", address="10.0.0.1:2377"),),
) -> AsyncGenerator[Dispatcher]:
    """Runs a dispatcher as the leader inside the block. The default timeouts outlast a test.

    Pass `managers=()` with real agents, which would connect to those addresses.
    """

    async def no_barrier() -> None:
        return

    dispatcher = Dispatcher(
        store,
        sources=ASSIGNMENT_SOURCES,
        now=lambda: NOW,
        rng=random.Random(1),
        managers=lambda: managers,
        barrier=barrier or no_barrier,
    )
    with (
        patch.object(heartbeats, "HEARTBEAT_SECONDS", heartbeat_seconds),
        patch.object(draining, "NODE_SECONDS", confirm_wait_seconds),
        patch.object(statuses, "BATCH_SECONDS", 0.001),
    ):
        running = asyncio.create_task(dispatcher.run())
        await asyncio.sleep(0)
        try:
            yield dispatcher
        finally:
            await cancel(running)


def a_published_service(port: int = 8080) -> pb.Service:
    service = a_service("web", replicas=2)
    service.endpoint.ports.add(target_port=80, published_port=port, publish_mode=pb.PUBLISH_MODE_INGRESS)
    return service


def a_serving_task(service: pb.Service, node_id: str, slot: int = 1) -> pb.Task:
    task = a_task(service, slot=slot, node_id=node_id)
    task.endpoint.CopyFrom(service.endpoint)
    task.status.endpoint_addresses.add(target_port=80, address="10.9.0.1", port=80)
    return task


def an_overlay(name: str = "front", *, ingress: bool = False) -> pb.Network:
    """Builds an overlay network that is already allocated."""
    network = a_network(name, ingress=ingress, scope="swarm")
    network.spec.driver_configuration.name = network.driver_state.name = "overlay"
    network.ipam_options.configs.add(subnet="10.0.1.0/24", gateway="10.0.1.1")
    return network


def a_service_on(*attached: pb.Network, name: str = "web") -> pb.Service:
    service = a_service(name)
    for network in attached:
        service.spec.task_template.networks.add(target=network.id, aliases=[f"{name}-alias"])
        service.endpoint.virtual_ips.add(network_id=network.id, addr="10.0.1.2/24")
    return service


def an_attached_task(
    service: pb.Service, node_id: str, *attached: pb.Network, slot: int = 1, **fields: Any
) -> pb.Task:
    task = a_task(service, slot=slot, node_id=node_id, **fields)
    for network in attached:
        attachment = task.networks_attachments.add(addresses=[f"10.0.1.{10 + slot}/24"], aliases=["db"])
        attachment.network.CopyFrom(network)
    return task


async def change_task(store: Store, task_id: str, **fields: object) -> None:
    """Sets fields of a stored task; state is `status.state`."""

    def edit(transaction: object) -> None:
        task = pb.Task()
        task.CopyFrom(store.view.tasks.get(task_id) or pb.Task())
        state = fields.get("state")
        if state is not None:
            task.status.state = state  # type: ignore[assignment]
        desired = fields.get("desired")
        if desired is not None:
            task.desired_state = desired  # type: ignore[assignment]
        transaction.update(task)  # type: ignore[attr-defined]

    await store.update(edit)


async def stored(store: Store, condition: Callable[[], bool]) -> None:
    """Waits until `condition` holds, checking it after each change of the store."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        with store.watching() as watcher:
            while not condition():
                await watcher.next()
