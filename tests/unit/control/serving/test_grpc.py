"""Control over a real gRPC connection, and what a daemon that is no manager answers."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from typing import Any

import grpc
import grpc.aio
import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.api.errors import (
    AlreadyExists,
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    NotLeader,
    SwarmletError,
    Unavailable,
    UnknownOutcome,
)
from swarmlet.api.v1 import control_pb2, control_pb2_grpc
from swarmlet.control.interface import OPERATIONS, ControlInterface, Handling, Operation
from swarmlet.control.serving.grpc import INTERNAL_ERROR, ConnectionLost, call, duplex, stream
from swarmlet.control.serving.not_manager import (
    LOCKED,
    MANAGER_NOT_READY,
    NOT_IN_SWARM,
    WORKER,
    NotManagerControl,
)
from tests.builders import a_node, a_service, a_task
from tests.unit.control.fakes import a_spec, make_fixture, serving

BOTH = pb.LogOptions(stdout=True, stderr=True)


@asynccontextmanager
async def connected(control: ControlInterface) -> AsyncIterator[control_pb2_grpc.ControlStub]:
    async with serving(control) as address, grpc.aio.insecure_channel(address) as channel:
        yield control_pb2_grpc.ControlStub(channel)


class Failing(ControlInterface):
    """Raises the given exception from everything."""

    def __init__(self, error: Exception) -> None:
        self._error = error

    def _handler[Q, A](self, operation: Operation[Q, A]) -> Callable[[Q], A]:
        def fail(_: Q) -> A:
            raise self._error

        return fail


def test_the_list_of_operations_matches_the_rpcs_of_the_grpc_service() -> None:
    service = control_pb2.DESCRIPTOR.services_by_name["Control"]

    assert {
        operation.rpc: (
            operation.request.DESCRIPTOR,
            operation.response.DESCRIPTOR,
            operation.handling is Handling.DUPLEX,
            operation.is_stream,
        )
        for operation in OPERATIONS
    } == {
        rpc.name: (rpc.input_type, rpc.output_type, rpc.client_streaming, rpc.server_streaming)
        for rpc in service.methods
    }


def test_the_control_class_implements_every_operation() -> None:
    control = make_fixture().control

    for operation in OPERATIONS:
        assert callable(operation.of(control))


async def test_every_unary_method_reaches_control() -> None:
    web = a_service("web", id="w")
    fixture = make_fixture(web, a_task(web, id="t1"), a_node("alpha", id="n1", state=pb.NODE_STATE_DOWN))

    async with connected(fixture.control) as stub:
        assert (await call(stub.ListServices, pb.ListServicesRequest())).services[0].id == "w"
        assert (await call(stub.GetService, pb.GetServiceRequest(reference="web"))).service.id == "w"
        assert (await call(stub.ListTasks, pb.ListTasksRequest())).tasks[0].id == "t1"
        assert (await call(stub.GetTask, pb.GetTaskRequest(reference="t1"))).task.id == "t1"
        assert (await call(stub.ListNodes, pb.ListNodesRequest())).nodes[0].id == "n1"
        node = (await call(stub.GetNode, pb.GetNodeRequest(reference="alpha"))).node
        request = pb.UpdateNodeRequest(node_id="n1", version=node.version.index, spec=node.spec)
        assert (await call(stub.UpdateNode, request)).node.id == "n1"
        await call(stub.RemoveNode, pb.RemoveNodeRequest(node_id="n1"))
        api = await call(stub.CreateService, pb.CreateServiceRequest(spec=a_spec("api")))
        got = (await call(stub.GetService, pb.GetServiceRequest(reference=api.service_id))).service
        update = pb.UpdateServiceRequest(service_id="api", version=got.version.index, spec=got.spec)
        assert (await call(stub.UpdateService, update)).service.id == api.service_id
        await call(stub.RemoveService, pb.RemoveServiceRequest(service_id="api"))
        with pytest.raises(Unavailable):
            await call(stub.GetCluster, pb.GetClusterRequest())
        with pytest.raises(InvalidArgument):
            await call(stub.UpdateCluster, pb.UpdateClusterRequest(spec=pb.ClusterSpec(name="x")))

    assert [s.spec.name for s in fixture.store.view.services] == ["web"]


async def test_streams_reach_control() -> None:
    fixture = make_fixture(a_service("web", id="w"))
    request = pb.ServiceLogsRequest(reference="web", options=BOTH)

    async with connected(fixture.control) as stub:
        async with aclosing(stream(stub.Watch, pb.WatchRequest())) as responses:
            first = await anext(responses)
        logs = [r async for r in stream(stub.ServiceLogs, request)]

    assert first.snapshot
    assert [line.data for r in logs for line in r.lines] == [b"first", b"second"]


class Endless(NotManagerControl):
    """A watch that notices when it is left."""

    def __init__(self) -> None:
        super().__init__("")
        self.left = asyncio.Event()

    async def watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse]:
        try:
            yield pb.WatchResponse(snapshot=True)
            await asyncio.Event().wait()
        finally:
            self.left.set()


async def test_a_stream_ends_on_the_server_when_its_client_disconnects() -> None:
    control = Endless()

    async with connected(control) as stub:
        async with aclosing(stream(stub.Watch, pb.WatchRequest())) as responses:
            await anext(responses)
        async with asyncio.timeout(10):
            await control.left.wait()


@pytest.mark.parametrize(
    "error",
    [
        InvalidArgument("bad"),
        NotFound("none"),
        AlreadyExists("taken"),
        Conflict("update out of sequence"),
        FailedPrecondition("not now"),
        Unavailable("later"),
        UnknownOutcome("perhaps"),
    ],
)
async def test_an_error_reaches_the_client_unchanged(error: SwarmletError) -> None:
    async with connected(Failing(error)) as stub:
        with pytest.raises(type(error)) as unary:
            await call(stub.GetCluster, pb.GetClusterRequest())
        with pytest.raises(type(error)) as streaming:
            await anext(stream(stub.Watch, pb.WatchRequest()))

    assert unary.value.message == streaming.value.message == error.message
    assert not isinstance(unary.value, ConnectionLost)


async def test_an_error_arrives_while_the_client_is_still_streaming_requests() -> None:
    async def requests() -> AsyncIterator[pb.ExecRequest]:
        while True:
            yield pb.ExecRequest(reference="web")

    async with connected(make_fixture().control) as stub:
        # Its type is that of stubs which block.
        method: Any = stub.Exec
        for _ in range(20):
            with pytest.raises(NotFound, match="web"):
                await anext(duplex(method, requests()))


@pytest.mark.parametrize("address", ["two:2377", ""])
async def test_a_not_leader_error_carries_the_leaders_address(address: str) -> None:
    async with connected(Failing(NotLeader(address))) as stub:
        with pytest.raises(NotLeader) as caught:
            await call(stub.GetCluster, pb.GetClusterRequest())

    assert caught.value.leader_address == address


async def test_an_unexpected_exception_is_logged_and_sent_as_an_internal_error() -> None:
    with capture_logs() as logs:
        async with connected(Failing(RuntimeError("secret detail"))) as stub:
            with pytest.raises(SwarmletError) as caught:
                await call(stub.GetCluster, pb.GetClusterRequest())

    assert caught.value.message == INTERNAL_ERROR
    assert [entry["event"] for entry in logs] == ["a call failed"]
    assert "secret detail" in str(logs[0]["exc_info"])


async def test_a_refused_connection_raises_unavailable_and_not_connection_lost() -> None:
    async with grpc.aio.insecure_channel("127.0.0.1:1") as channel:
        with pytest.raises(Unavailable) as caught:
            await call(control_pb2_grpc.ControlStub(channel).GetCluster, pb.GetClusterRequest())

    assert not isinstance(caught.value, ConnectionLost)


class Hanging(NotManagerControl):
    """Begins a call and never answers."""

    def __init__(self) -> None:
        super().__init__("")
        self.begun = asyncio.Event()

    async def get_cluster(self, request: pb.GetClusterRequest) -> pb.GetClusterResponse:
        self.begun.set()
        await asyncio.Event().wait()
        raise AssertionError("waited for ever, and no longer")


async def test_a_connection_that_breaks_during_a_call_raises_connection_lost() -> None:
    control = Hanging()

    async with serving(control) as address, grpc.aio.insecure_channel(address) as channel:
        stub = control_pb2_grpc.ControlStub(channel)
        requested = asyncio.create_task(call(stub.GetCluster, pb.GetClusterRequest()))
        await control.begun.wait()
        await serving.stop(address)
        with pytest.raises(ConnectionLost):
            await requested


async def test_a_call_whose_channel_is_closed_raises_connection_lost() -> None:
    control = Hanging()

    async with serving(control) as address, grpc.aio.insecure_channel(address) as channel:
        stub = control_pb2_grpc.ControlStub(channel)
        requested = asyncio.create_task(call(stub.GetCluster, pb.GetClusterRequest()))
        await control.begun.wait()

        await channel.close()
        await asyncio.wait([requested])

    assert not requested.cancelled()
    assert isinstance(requested.exception(), ConnectionLost)


async def test_a_stream_whose_channel_is_closed_raises_connection_lost() -> None:
    async with serving(make_fixture().control) as address, grpc.aio.insecure_channel(address) as channel:
        responses = stream(control_pb2_grpc.ControlStub(channel).Watch, pb.WatchRequest())
        await anext(responses)

        await channel.close()

        with pytest.raises(ConnectionLost):
            await anext(responses)


async def test_a_call_that_times_out_has_an_unknown_outcome() -> None:
    async with connected(Hanging()) as stub:
        with pytest.raises(UnknownOutcome):
            await call(stub.GetCluster, pb.GetClusterRequest(), timeout=0.05)


@pytest.mark.parametrize(
    ("reason", "error", "words"),
    [
        # Only where waiting helps may a client try again.
        (NOT_IN_SWARM, FailedPrecondition, 'This node is not a swarm manager. Use "swarmlet swarm init" or'),
        (WORKER, FailedPrecondition, "This node is not a swarm manager. Worker nodes can't be used to view"),
        (LOCKED, FailedPrecondition, "Swarm is encrypted and needs to be unlocked before it can be used. "),
        (MANAGER_NOT_READY, Unavailable, "This node is not a swarm manager. Manager is being prepared or"),
    ],
)
async def test_a_non_manager_refuses_every_operation_with_the_reason(
    reason: str, error: type[SwarmletError], words: str
) -> None:
    absent = NotManagerControl(reason)

    for operation in OPERATIONS:
        with pytest.raises(error) as caught:
            operation.of(absent)(None)
        assert caught.value.message.startswith(words)
