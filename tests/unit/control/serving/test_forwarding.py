"""Forwarding writes, logs and execs to the leader. A write is retried, but applied only once."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable

import grpc.aio
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Conflict, NotFound, NotLeader, SwarmletError, Unavailable, UnknownOutcome
from swarmlet.api.v1 import control_pb2_grpc
from swarmlet.control.serving import forwarding as forward_module
from swarmlet.control.serving.grpc import ConnectionLost
from swarmlet.control.serving.not_manager import NotManagerControl
from swarmlet.control.serving.quorum_errors import NO_LEADER, OUTCOME_UNKNOWN
from tests.builders import a_node, a_service, a_task
from tests.unit.control.fakes import ControlFixture, FakeConsensus, a_spec, make_fixture, serving
from tests.unit.control.frontend_fixtures import (
    MEMBERS,
    InProcessStub,
    ManagerFixture,
    a_forwarding_manager,
    a_leader,
)

BOTH = pb.LogOptions(stdout=True, stderr=True)


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forward_module, "DEADLINE_SECONDS", 5.0)
    monkeypatch.setattr(forward_module, "PAUSE_SECONDS", 0.02)
    monkeypatch.setattr(forward_module, "APPLIED_SECONDS", 0.2)


class Scripted(NotManagerControl):
    """Does before each write what the script says next; then asks the control behind it."""

    def __init__(
        self, behind: ControlFixture, *steps: Callable[[], Awaitable[None]], after: bool = False
    ) -> None:
        super().__init__("")
        self._behind = behind
        self._steps = list(steps)
        self._after = after
        self.operations: list[str] = []

    async def create_service(self, request: pb.CreateServiceRequest) -> pb.CreateServiceResponse:
        self.operations.append(request.operation_id)
        step = self._steps.pop(0) if self._steps else None
        if step is not None and not self._after:
            await step()
        response = await self._behind.control.create_service(request)
        if step is not None and self._after:
            await step()
        return response


def failing(error: SwarmletError) -> Callable[[], Awaitable[None]]:
    async def fail() -> None:
        raise error

    return fail


async def hang() -> None:
    await asyncio.Event().wait()


def names(fixture: ControlFixture) -> list[str]:
    return [s.spec.name for s in fixture.store.view.services]


# ---- who does it


async def test_the_leader_handles_writes_locally() -> None:
    manager = a_forwarding_manager(leader="one")

    await manager.create()

    assert names(manager.own) == ["web"]


async def test_a_follower_forwards_a_write_and_waits_until_it_has_applied_it() -> None:
    manager = a_forwarding_manager()
    leader = a_leader(manager)

    response = await manager.create()

    assert names(leader) == ["web"]
    assert names(manager.own) == []
    assert manager.consensus.applied_waits == [response.index]


async def test_every_write_is_forwarded() -> None:
    manager = a_forwarding_manager()
    leader = make_fixture(
        a_service("web", id="w"),
        a_node("beta", id="n", state=pb.NODE_STATE_DOWN),
        pb.Cluster(id="c", spec=pb.ClusterSpec(name="default")),
        consensus=FakeConsensus("two", MEMBERS),
    )
    manager.others["two"] = InProcessStub(leader.control)

    await manager.forwarder.update_service(
        pb.UpdateServiceRequest(service_id="web", version=1, spec=a_spec(image="nginx:2"))
    )
    await manager.forwarder.remove_service(pb.RemoveServiceRequest(service_id="web"))
    await manager.forwarder.update_node(
        pb.UpdateNodeRequest(node_id="n", version=1, spec=pb.NodeSpec(labels={"a": "b"}))
    )
    await manager.forwarder.remove_node(pb.RemoveNodeRequest(node_id="n"))
    spec = pb.ClusterSpec(name="default", labels={"a": "b"})
    await manager.forwarder.update_cluster(pb.UpdateClusterRequest(version=1, spec=spec))

    assert not names(leader)
    assert not len(leader.store.view.nodes)
    cluster = leader.store.view.cluster()
    assert cluster is not None
    assert cluster.spec.labels == {"a": "b"}


@pytest.mark.parametrize("error", [NotFound("none"), Conflict("update out of sequence")])
async def test_a_leaders_refusal_is_not_retried(error: SwarmletError) -> None:
    manager = a_forwarding_manager()
    leader = a_leader(manager)
    script = Scripted(leader, failing(error))
    manager.others["two"] = InProcessStub(script)

    with pytest.raises(type(error), match=error.message):
        await manager.create()

    assert len(script.operations) == 1


# ---- when the leader changes


async def test_without_a_leader_a_write_waits_for_one() -> None:
    manager = a_forwarding_manager(leader=None)
    leader = a_leader(manager)
    writing = asyncio.create_task(manager.create())
    await asyncio.sleep(0)

    manager.consensus.elect("two")
    await writing

    assert names(leader) == ["web"]


async def test_a_manager_that_becomes_leader_handles_the_waiting_write_locally() -> None:
    manager = a_forwarding_manager(leader=None)
    writing = asyncio.create_task(manager.create())
    await asyncio.sleep(0)

    manager.consensus.elect("one")
    await writing

    assert names(manager.own) == ["web"]


@pytest.mark.parametrize(
    "error", [NotLeader("three:2377"), Unavailable("busy"), UnknownOutcome("the leader was lost")]
)
async def test_a_write_is_retried_with_the_same_operation_id_until_it_succeeds(error: SwarmletError) -> None:
    manager = a_forwarding_manager()
    leader = a_leader(manager)
    script = Scripted(leader, failing(error), failing(error))
    manager.others["two"] = InProcessStub(script)

    await manager.create()

    assert names(leader) == ["web"]
    assert len(script.operations) == 3
    assert len(set(script.operations)) == 1
    assert script.operations[0]


async def test_the_callers_own_operation_id_is_used() -> None:
    manager = a_forwarding_manager()
    leader = a_leader(manager)
    script = Scripted(leader, failing(UnknownOutcome("lost")))
    manager.others["two"] = InProcessStub(script)

    await manager.create(operation_id="mine")

    assert script.operations == ["mine", "mine"]


async def test_a_write_whose_response_was_lost_is_applied_once() -> None:
    manager = a_forwarding_manager()
    leader = a_leader(manager)
    manager.others["two"] = InProcessStub(
        Scripted(leader, failing(UnknownOutcome("answer lost")), after=True)
    )

    response = await manager.create()

    assert names(leader) == ["web"]
    service = leader.store.view.services.get(response.service_id)
    assert service is not None
    assert service.version.index == response.index


async def test_a_write_to_a_hanging_leader_is_retried_on_the_next_leader() -> None:
    manager = a_forwarding_manager()
    manager.others["two"] = InProcessStub(Scripted(a_leader(manager), hang))
    successor = a_leader(manager, "three")
    writing = asyncio.create_task(manager.create())
    await asyncio.sleep(0.01)

    manager.consensus.elect(None)
    manager.consensus.elect("three")
    await writing

    assert names(successor) == ["web"]


# ---- when it does not come to an end


async def test_a_write_without_a_leader_times_out_with_dockers_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(forward_module, "DEADLINE_SECONDS", 0.05)
    manager = a_forwarding_manager(leader=None)

    with pytest.raises(Unavailable) as caught:
        await manager.create()

    assert caught.value.message == NO_LEADER


async def test_an_unknown_outcome_is_still_reported_as_unknown_at_the_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(forward_module, "DEADLINE_SECONDS", 0.05)
    manager = a_forwarding_manager()
    leader = a_leader(manager)

    async def lose_the_leader() -> None:
        manager.consensus.elect(None)
        raise UnknownOutcome("lost")

    manager.others["two"] = InProcessStub(Scripted(leader, lose_the_leader))

    with pytest.raises(UnknownOutcome) as caught:
        await manager.create()

    assert caught.value.message == OUTCOME_UNKNOWN


@pytest.mark.integration
async def test_no_retry_starts_just_before_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forward_module, "DEADLINE_SECONDS", 0.5)
    monkeypatch.setattr(forward_module, "PAUSE_SECONDS", 1.0)
    manager = a_forwarding_manager()
    busy = failing(Unavailable("busy"))
    # After the first time there is news: that this one leads.
    script = Scripted(a_leader(manager), busy, busy, busy)
    manager.others["two"] = InProcessStub(script)

    with pytest.raises(Unavailable):
        await manager.create()

    assert len(script.operations) == 2


async def test_a_write_that_hangs_on_the_leader_has_an_unknown_outcome(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(forward_module, "DEADLINE_SECONDS", 0.05)
    manager = a_forwarding_manager(leader="one")

    class Stuck:
        async def propose(self, data: bytes) -> object:
            return await asyncio.Event().wait()

    manager.own.store.attach(Stuck())

    with pytest.raises(UnknownOutcome):
        await manager.create()


async def test_a_forwarded_write_returns_even_if_the_follower_never_applies_it() -> None:
    manager = a_forwarding_manager()
    a_leader(manager)

    async def never(index: int) -> None:
        await asyncio.Event().wait()

    manager.consensus.wait_applied = never  # type: ignore[method-assign]

    assert (await manager.create()).service_id


# ---- over gRPC


async def test_a_leader_that_dies_during_the_call_is_replaced_and_the_write_done_once() -> None:
    manager = a_forwarding_manager()
    successor = a_leader(manager, "three")
    dying = make_fixture(consensus=FakeConsensus("two", MEMBERS))
    is_asked = asyncio.Event()

    async def be_asked_and_hang() -> None:
        is_asked.set()
        await asyncio.Event().wait()

    script = Scripted(dying, be_asked_and_hang)
    async with serving(script) as two, serving(successor.control) as three:
        async with grpc.aio.insecure_channel(two) as to_two, grpc.aio.insecure_channel(three) as to_three:
            manager.others["two"] = control_pb2_grpc.ControlStub(to_two)
            manager.others["three"] = control_pb2_grpc.ControlStub(to_three)
            writing = asyncio.create_task(manager.create(operation_id="once"))
            await is_asked.wait()

            await serving.stop(two)
            manager.consensus.elect("three")
            response = await writing

    assert script.operations == ["once"]
    assert names(successor) == ["web"]
    assert response.index == successor.store.applied_index


async def test_a_response_lost_on_the_network_does_not_create_a_second_service() -> None:
    manager = a_forwarding_manager()
    leader = make_fixture(consensus=FakeConsensus("two", MEMBERS))
    script = Scripted(leader, failing(UnknownOutcome("lost")), after=True)
    async with serving(script) as two, grpc.aio.insecure_channel(two) as channel:
        manager.others["two"] = control_pb2_grpc.ControlStub(channel)

        await manager.create()

    assert names(leader) == ["web"]
    assert len(script.operations) == 2


async def test_a_write_to_a_dead_leader_fails_with_the_no_leader_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(forward_module, "DEADLINE_SECONDS", 0.3)
    manager = a_forwarding_manager()
    async with grpc.aio.insecure_channel("127.0.0.1:1") as channel:
        manager.others["two"] = control_pb2_grpc.ControlStub(channel)

        with pytest.raises(Unavailable) as caught:
            await manager.create()

    assert caught.value.message == NO_LEADER


# ---- logs


async def lines(manager: ManagerFixture) -> list[bytes]:
    request = pb.ServiceLogsRequest(reference="web", options=BOTH)
    return [line.data async for r in manager.forwarder.service_logs(request) for line in r.lines]


async def test_the_leader_collects_logs_itself() -> None:
    assert await lines(a_forwarding_manager(a_service("web"), leader="one")) == [b"first", b"second"]


async def test_a_follower_relays_the_leaders_log_stream() -> None:
    manager = a_forwarding_manager()
    leader = make_fixture(a_service("web"), consensus=FakeConsensus("two", MEMBERS))
    async with serving(leader.control) as two, grpc.aio.insecure_channel(two) as channel:
        manager.others["two"] = control_pb2_grpc.ControlStub(channel)

        assert await lines(manager) == [b"first", b"second"]


async def test_logs_wait_for_a_leader() -> None:
    manager = a_forwarding_manager(a_service("web"), leader=None)
    reading = asyncio.create_task(lines(manager))
    await asyncio.sleep(0)

    manager.consensus.elect("one")

    assert await reading == [b"first", b"second"]


async def test_logs_without_a_leader_fail_with_the_no_leader_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forward_module, "DEADLINE_SECONDS", 0.05)

    with pytest.raises(Unavailable) as caught:
        await lines(a_forwarding_manager(leader=None))

    assert caught.value.message == NO_LEADER


async def test_a_log_stream_that_breaks_midway_fails_and_is_not_restarted() -> None:
    manager = a_forwarding_manager()

    class Breaking(NotManagerControl):
        async def service_logs(
            self, request: pb.ServiceLogsRequest
        ) -> AsyncGenerator[pb.ServiceLogsResponse]:
            yield pb.ServiceLogsResponse(lines=[pb.LogLine(data=b"first")])
            raise Unavailable("gone")

    manager.others["two"] = InProcessStub(Breaking(""))

    with pytest.raises(Unavailable, match="the manager that collected the logs was lost"):
        await lines(manager)


@pytest.mark.parametrize(("first", "may_be_done"), [(ConnectionLost("gone"), True), (NotLeader(), False)])
async def test_a_refused_retry_says_if_the_first_attempt_may_have_been_carried_out(
    first, may_be_done
) -> None:
    manager = a_forwarding_manager()
    errors = [first, NotFound("no such volume")]

    class Failing(NotManagerControl):
        async def restore_volume(self, request):
            raise errors.pop(0)
            yield

    manager.others["two"] = InProcessStub(Failing(""))

    with pytest.raises(NotFound, match=r"^no such volume") as caught:
        await anext(manager.forwarder.restore_volume(pb.RestoreVolumeRequest()))

    assert ("may have carried" in caught.value.message) is may_be_done


async def test_logs_of_an_unknown_task_or_service_are_refused_immediately() -> None:
    with pytest.raises(NotFound, match=r"^no such task or service: web$"):
        await lines(a_forwarding_manager(leader="one"))


# ---- commands in tasks


async def test_a_follower_relays_the_input_and_output_of_an_exec() -> None:
    manager = a_forwarding_manager()
    web = a_service("web")
    leader = make_fixture(
        web, a_node(id="n"), a_task(web, node_id="n"), consensus=FakeConsensus("two", MEMBERS)
    )
    leader.agents.answers["n"] = [pb.AgentAnswer(exec=pb.ExecOutput(exit_code=3))]

    async def requests() -> AsyncIterator[pb.ExecRequest]:
        yield pb.ExecRequest(reference="web")
        yield pb.ExecRequest(input=pb.ExecInput(stdin=b"hello"))

    async with serving(leader.control) as two, grpc.aio.insecure_channel(two) as channel:
        manager.others["two"] = control_pb2_grpc.ControlStub(channel)
        outputs = [output async for output in manager.forwarder.exec(requests())]
        leader.consensus.elect("three")
        with pytest.raises(Unavailable, match="the swarm's leader has just changed"):
            await anext(manager.forwarder.exec(requests()))

    assert [output.exit_code for output in outputs] == [3]
    assert leader.agents.inputs == [pb.ExecInput(stdin=b"hello")]


async def test_self_in_a_forwarded_request_is_the_manager_that_forwards_it() -> None:
    manager = a_forwarding_manager()
    named = []

    class Leader(NotManagerControl):
        async def update_node(self, request):
            named.append(request.node_id)
            return pb.UpdateNodeResponse()

        async def remove_volume(self, request):
            named.append(request.node)
            yield pb.VolumeAnswer()

        async def import_volume(self, requests):
            named.extend([request.node async for request in requests])
            yield pb.VolumeAnswer()

    async def imports() -> AsyncIterator[pb.ImportVolumeRequest]:
        yield pb.ImportVolumeRequest(node="self")

    async with serving(Leader("")) as two, grpc.aio.insecure_channel(two) as channel:
        manager.others["two"] = control_pb2_grpc.ControlStub(channel)
        await manager.forwarder.update_node(pb.UpdateNodeRequest(node_id="self"))
        assert [
            answer async for answer in manager.forwarder.remove_volume(pb.RemoveVolumeRequest(node="self"))
        ]
        assert [answer async for answer in manager.forwarder.import_volume(imports())]

    assert named == ["one"] * 3
