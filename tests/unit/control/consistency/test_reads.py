"""Linearizable reads, stale reads on request, and the errors without a leader or a quorum."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any

import grpc
import grpc.aio
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable, UnknownOutcome
from swarmlet.api.v1 import control_pb2_grpc
from swarmlet.api.wire import MAJORITY_LOST_TRAILER, STALE_METADATA
from swarmlet.control.interface import OPERATIONS, CallOptions, Handling, Operation
from swarmlet.control.serving import forwarding as forward_module
from swarmlet.control.serving.not_manager import NotManagerControl
from swarmlet.control.serving.quorum_errors import NO_LEADER, OUTCOME_UNKNOWN, QuorumLost, QuorumLostMeanwhile
from tests.builders import a_node, a_service, a_task
from tests.unit.control.fakes import serving
from tests.unit.control.frontend_fixtures import InProcessStub, ManagerFixture, a_forwarding_manager, a_leader

STALE = CallOptions(may_be_stale=True)


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forward_module, "DEADLINE_SECONDS", 5.0)
    monkeypatch.setattr(forward_module, "PAUSE_SECONDS", 0.02)


class ScriptedLeader(NotManagerControl):
    """A leader that gives scripted responses to read index requests, and repeats the last one."""

    def __init__(self, *responses: int | SwarmletError | Callable[[], Awaitable[int]]) -> None:
        super().__init__("")
        self._answers = list(responses)
        self.asked = asyncio.Event()

    async def read_index(self, request: pb.ReadIndexRequest) -> pb.ReadIndexResponse:
        self.asked.set()
        response = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if isinstance(response, SwarmletError):
            raise response
        return pb.ReadIndexResponse(index=response if isinstance(response, int) else await response())


class Applying:
    """Replaces `wait_applied` of the consensus, and blocks until the test sets `may_go_on`."""

    def __init__(self, manager: ManagerFixture) -> None:
        self.waits: list[int] = []
        self.is_waited = asyncio.Event()
        self.may_go_on = asyncio.Event()
        manager.consensus.wait_applied = self.wait_applied  # type: ignore[method-assign]

    async def wait_applied(self, index: int) -> None:
        self.waits.append(index)
        self.is_waited.set()
        await self.may_go_on.wait()


def on_two(
    manager: ManagerFixture, *responses: int | SwarmletError | Callable[[], Awaitable[int]]
) -> ScriptedLeader:
    reported = ScriptedLeader(*responses)
    manager.others["two"] = InProcessStub(reported)
    return reported


async def hang() -> int:
    return await asyncio.Event().wait() or 0


async def ids(manager: ManagerFixture, options: CallOptions | None = None) -> list[str]:
    listener = manager.forwarder if options is None else manager.forwarder.with_options(options)
    return [s.id for s in (await listener.list_services(pb.ListServicesRequest())).services]


async def read_all(manager: ManagerFixture) -> None:
    web_id = (await manager.forwarder.list_services(pb.ListServicesRequest())).services[0].id
    assert web_id == "w"
    assert (await manager.forwarder.get_service(pb.GetServiceRequest(reference="web"))).service.id == "w"
    assert (await manager.forwarder.list_tasks(pb.ListTasksRequest())).tasks[0].id == "t"
    assert (await manager.forwarder.get_task(pb.GetTaskRequest(reference="t"))).task.id == "t"
    assert (await manager.forwarder.list_nodes(pb.ListNodesRequest())).nodes[0].id == "one"
    assert (await manager.forwarder.get_node(pb.GetNodeRequest(reference="self"))).node.id == "one"
    with pytest.raises(Unavailable, match="does not know the cluster yet"):
        await manager.forwarder.get_cluster(pb.GetClusterRequest())
    async with aclosing(manager.forwarder.watch(pb.WatchRequest(kinds=["service"]))) as responses:
        assert len((await anext(responses)).events) == 1


def full(leader: str | None) -> ManagerFixture:
    web = a_service("web", id="w")
    return a_forwarding_manager(web, a_task(web, id="t"), a_node("alpha", id="one"), leader=leader)


# ---- how new


async def test_the_leader_confirms_its_leadership_before_every_read() -> None:
    manager = full("one")

    await read_all(manager)

    assert manager.consensus.barriers == 8


async def test_a_follower_reads_locally_after_applying_the_leaders_read_index() -> None:
    manager = full("two")
    on_two(manager, 7)

    await read_all(manager)

    assert manager.consensus.applied_waits == [7] * 8
    assert manager.consensus.barriers == 0


async def test_a_followers_read_waits_until_it_has_applied_the_read_index() -> None:
    manager = full("two")
    on_two(manager, 7)
    applying = Applying(manager)
    reading = asyncio.create_task(ids(manager))
    await applying.is_waited.wait()

    assert not reading.done()
    await manager.own.store.update(lambda transaction: transaction.delete(pb.Service, "w"))
    applying.may_go_on.set()

    assert await reading == []
    assert applying.waits == [7]


async def test_a_watch_waits_for_the_read_index_before_its_snapshot() -> None:
    manager = full("two")
    on_two(manager, 7)
    applying = Applying(manager)
    async with aclosing(manager.forwarder.watch(pb.WatchRequest(kinds=["service"]))) as responses:
        first = asyncio.ensure_future(anext(responses))
        await applying.is_waited.wait()
        await manager.own.store.update(lambda transaction: transaction.delete(pb.Service, "w"))

        applying.may_go_on.set()

        assert not (await first).events


async def test_the_read_index_is_the_leaders_applied_index_after_a_barrier() -> None:
    manager = a_forwarding_manager(leader="two")
    leader = a_leader(manager)

    index = (await manager.forwarder.read_index(pb.ReadIndexRequest())).index

    assert index == leader.store.applied_index
    assert leader.consensus.barriers == 1


# ---- when the leader changes


@pytest.mark.parametrize(
    "error", [NotLeader("three:2377"), Unavailable("does not answer"), UnknownOutcome("no answer")]
)
async def test_a_read_is_retried_until_a_leader_returns_a_read_index(error: SwarmletError) -> None:
    manager = full("two")
    on_two(manager, error, error, 9)

    assert await ids(manager) == ["w"]
    assert manager.consensus.applied_waits == [9]


async def test_a_read_is_retried_on_the_next_leader_if_the_leader_is_lost() -> None:
    manager = full("two")
    reported = on_two(manager, hang)
    manager.others["three"] = InProcessStub(ScriptedLeader(12))
    reading = asyncio.create_task(ids(manager))
    await reported.asked.wait()

    manager.consensus.elect(None)
    manager.consensus.elect("three")

    assert await reading == ["w"]
    assert manager.consensus.applied_waits == [12]


async def test_a_partitioned_leader_fails_reads_with_the_no_leader_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(forward_module, "DEADLINE_SECONDS", 0.1)
    manager = full("one")

    async def cannot_be_sure() -> None:
        manager.consensus.elect(None)
        raise Unavailable("a majority of the managers does not answer")

    manager.consensus.barrier = cannot_be_sure  # type: ignore[method-assign]

    with pytest.raises(Unavailable) as caught:
        await ids(manager)

    assert caught.value.message == NO_LEADER


async def test_a_read_fails_on_a_manager_that_does_not_catch_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forward_module, "DEADLINE_SECONDS", 0.05)
    manager = full("two")
    on_two(manager, 7)
    Applying(manager)

    with pytest.raises(Unavailable, match="has not caught up"):
        await ids(manager)


# ---- stale on request


async def test_a_stale_read_needs_no_leader() -> None:
    manager = full(None)

    assert await ids(manager, STALE) == ["w"]
    assert (manager.consensus.barriers, manager.consensus.applied_waits) == (0, [])


async def test_a_stale_watch_begins_at_once() -> None:
    manager = full(None)

    async with aclosing(
        manager.forwarder.with_options(STALE).watch(pb.WatchRequest(kinds=["service"]))
    ) as responses:
        assert len((await anext(responses)).events) == 1


async def test_a_stale_node_list_shows_the_local_view_of_manager_reachability() -> None:
    manager = a_forwarding_manager(
        a_node("alpha", id="one"), a_node("beta", id="two"), a_node("gamma", id="three"), leader=None
    )
    manager.consensus.lost = {"two": 3.0}

    nodes = (await manager.forwarder.with_options(STALE).list_nodes(pb.ListNodesRequest())).nodes

    shown = {node.id: node.manager_status.reachability for node in nodes}
    assert shown == {
        "one": pb.REACHABILITY_REACHABLE,
        "two": pb.REACHABILITY_UNREACHABLE,
        "three": pb.REACHABILITY_REACHABLE,
    }


# ---- no majority


def without_majority(seconds: float) -> ManagerFixture:
    manager = a_forwarding_manager(a_node("alpha", id="one"), a_node("beta", id="two"), leader=None)
    manager.consensus.lost = {"two": seconds, "three": seconds + 1}
    return manager


LOST_TEXT = (
    f"{NO_LEADER} 2 of 3 managers are unreachable (beta at two:2377 for 35 s, three at three:2377 for 36 s); "
    'bring one of them back, or, if they are lost for good, run "swarmlet swarm init --force-new-cluster" '
    "on this manager; --stale shows its last known state"
)


async def test_a_long_lost_quorum_fails_calls_at_once_with_managers_durations_and_advice() -> None:
    manager = without_majority(35)

    with pytest.raises(QuorumLost) as read:
        await ids(manager)
    with pytest.raises(QuorumLost) as written:
        await manager.create()

    assert read.value.message == LOST_TEXT
    assert written.value.message == LOST_TEXT


@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda operation: operation.name)
async def test_every_method_reports_a_lost_quorum(operation: Operation[Any, Any]) -> None:
    request = one_request() if operation.handling is Handling.DUPLEX else operation.request()
    response = operation.of(without_majority(35).forwarder)(request)

    with pytest.raises(QuorumLost) as caught:
        await (anext(response) if isinstance(response, AsyncGenerator) else response)

    assert caught.value.message == LOST_TEXT


async def one_request() -> AsyncGenerator[pb.ExecRequest]:
    yield pb.ExecRequest()


async def test_a_read_waits_for_a_quorum_that_was_just_lost() -> None:
    manager = without_majority(2)
    reading = asyncio.create_task(ids(manager))
    await asyncio.sleep(0.05)

    assert not reading.done()
    manager.consensus.lost = {}
    manager.consensus.elect("one")

    assert await reading == []


async def test_the_wait_for_a_quorum_ends_at_the_callers_timeout() -> None:
    manager = without_majority(2)

    with pytest.raises(QuorumLost, match="2 of 3 managers are unreachable"):
        await ids(manager, CallOptions(timeout_seconds=0.05))


async def test_a_manager_that_knows_no_managers_yet_waits_and_then_reports_no_leader() -> None:
    manager = a_forwarding_manager(leader=None)
    manager.consensus.members = []

    with pytest.raises(Unavailable, match="does not have a leader"):
        await ids(manager, CallOptions(timeout_seconds=0.05))


async def test_a_write_during_quorum_loss_reports_its_unknown_outcome_first() -> None:
    manager = without_majority(35)
    manager.consensus.elect("two")

    class Losing(NotManagerControl):
        async def create_service(self, request: pb.CreateServiceRequest) -> pb.CreateServiceResponse:
            manager.consensus.elect(None)
            raise UnknownOutcome("lost")

    manager.others["two"] = InProcessStub(Losing(""))

    with pytest.raises(QuorumLostMeanwhile) as caught:
        await manager.create()

    assert caught.value.message == f"{OUTCOME_UNKNOWN} {LOST_TEXT}"


async def test_one_missing_manager_of_three_is_not_reported_as_a_lost_quorum() -> None:
    manager = a_forwarding_manager(leader=None)
    manager.consensus.lost = {"three": 200}

    with pytest.raises(Unavailable) as caught:
        await ids(manager, CallOptions(timeout_seconds=0.05))

    assert not isinstance(caught.value, QuorumLost)
    assert (
        "1 of 3 managers is unreachable (three at three:2377 for 3 min); the others" in caught.value.message
    )
    assert "force-new-cluster" not in caught.value.message


async def test_the_no_leader_error_names_missing_entries_and_advises_no_retry() -> None:
    manager = a_forwarding_manager(leader=None)
    manager.consensus.lost = {"three": 200}
    manager.consensus.leaderless_seconds, manager.consensus.missing_entries = 200, 7

    with pytest.raises(Unavailable) as caught:
        await ids(manager, CallOptions(timeout_seconds=0.05))

    assert "lacks 7 acknowledged entries" in caught.value.message
    assert "force-new-cluster" not in caught.value.message
    assert "try again" not in caught.value.message


@pytest.mark.parametrize(
    ("conditions", "cause"),
    [
        (pb.RaftConditions(slow_disks=[pb.SlowDisk(node_id="two", longest_seconds=2)]), "two (up to 2.0 s)"),
        (pb.RaftConditions(stall_seconds=1.5), "held up for 1.5 s"),
        (pb.RaftConditions(), "They keep trying"),
    ],
)
async def test_a_leaderless_majority_reports_the_cause_and_advises_no_new_cluster(
    conditions: pb.RaftConditions, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    manager = a_forwarding_manager(leader=None)
    manager.consensus.leaderless_seconds = 20
    monkeypatch.setattr(manager.consensus, "conditions", lambda: conditions)

    with pytest.raises(Unavailable) as caught:
        await ids(manager, CallOptions(timeout_seconds=0.05))

    assert cause in caught.value.message
    assert "force-new-cluster" not in caught.value.message


# ---- over gRPC


async def test_grpc_carries_the_stale_flag_and_the_lost_majority_trailer() -> None:
    manager = without_majority(35)
    async with serving(manager.forwarder) as address, grpc.aio.insecure_channel(address) as channel:
        stub = control_pb2_grpc.ControlStub(channel)

        response = await stub.ListNodes(pb.ListNodesRequest(), metadata=((STALE_METADATA, "1"),))
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.ListNodes(pb.ListNodesRequest(), timeout=5)

    assert len(response.nodes) == 2
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert caught.value.details() == LOST_TEXT
    trailers: Any = caught.value.trailing_metadata() or ()
    assert MAJORITY_LOST_TRAILER in dict(trailers)


@pytest.mark.integration
async def test_a_short_grpc_deadline_gets_the_quorum_error_before_it_expires() -> None:
    manager = without_majority(2)
    async with serving(manager.forwarder) as address, grpc.aio.insecure_channel(address) as channel:
        stub = control_pb2_grpc.ControlStub(channel)

        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.ListServices(pb.ListServicesRequest(), timeout=1)

    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert "2 of 3 managers are unreachable" in (caught.value.details() or "")
