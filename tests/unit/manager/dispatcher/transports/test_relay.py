"""Sessions at a manager that does not lead: real agents, connections and certificates, two dispatchers."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from swarmlet.agent.stream_session import StreamSession
from swarmlet.api import pb
from swarmlet.api.errors import NotFound, NotLeader, PermissionDenied
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.session import MessageSink
from swarmlet.manager.dispatcher.transports import relay as relay_module
from swarmlet.manager.dispatcher.transports import relay_server as relayed_module
from swarmlet.manager.dispatcher.transports.relay import MESSAGE_BYTES_MAX, TAILS_KEPT, Relay
from swarmlet.manager.dispatcher.transports.relay_server import RelayedSessions
from swarmlet.store import time_slicer
from swarmlet.store.store import Store
from swarmlet.transport.authorization import Peer
from swarmlet.transport.bootstrap import RELAY_PROTOCOL
from swarmlet.transport.dialer import Dialer
from swarmlet.transport.framing import framed
from tests.builders import a_node, make_store
from tests.sim.harness.world.clock import VirtualLoop, run_virtually
from tests.unit.ca.bootstrapped import CLUSTER, SERVER
from tests.unit.manager.dispatcher.fakes import (
    TIMEOUT_SECONDS,
    a_published_service,
    a_serving_task,
    leading,
    stored,
)
from tests.unit.manager.dispatcher.session_ports import (
    LEADER_ADDRESS,
    NODE,
    a_link,
    an_agent,
    response_to,
    serving,
)


class _Wire(asyncio.Transport):
    """A connection on which nothing arrives."""

    def __init__(self) -> None:
        super().__init__()
        self.written: list[object] = []
        self._is_closing = False

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def write(self, data: object) -> None:
        self.written.append(data)

    def is_closing(self) -> bool:
        return self._is_closing

    def abort(self) -> None:
        self._is_closing = True


class Leadership:
    """What a manager knows of who leads."""

    def __init__(self, address: str) -> None:
        self.leader: pb.RaftMember | None = pb.RaftMember(node_id=SERVER.node_id, address=address)
        self.is_leader = False
        self.dispatcher: Dispatcher
        """Its own."""


@asynccontextmanager
async def relaying(
    store: Store, leadership: Leadership, *, nodes_min: int = 1, admitted: list[str] | None = None
) -> AsyncIterator[str]:
    """The port of a manager that does not lead."""
    async with leading(store, managers=()) as former:
        pass
    leadership.dispatcher = former
    follower = CLUSTER.manager("m2")
    relay = Relay(
        former,
        leadership,
        dial=Dialer(lambda: follower, RELAY_PROTOCOL),
        address="",
        nodes_min=nodes_min,
    )
    async with serving(former, leader_address=LEADER_ADDRESS, admitted=admitted, relay=relay) as address:
        relay.address = address
        try:
            yield address
        finally:
            await relay.close()


async def test_a_task_runs_and_drains_when_its_agent_is_relayed_by_a_follower(tmp_path: Path) -> None:
    service = a_published_service()
    task = a_serving_task(service, NODE.id)
    task.status.state = pb.TASK_STATE_ASSIGNED
    store = make_store(NODE, service, task)

    async with (
        leading(store, managers=()) as dispatcher,
        serving(dispatcher) as leader,
        relaying(store, Leadership(leader)) as address,
        an_agent(a_link(address), tmp_path),
    ):
        await stored(store, lambda: bool(store.view.tasks.find("state", pb.TASK_STATE_RUNNING)))
        assert len(dispatcher.sessions) == 1

        def give_up(transaction) -> None:
            with transaction.edit(transaction.get(pb.Task, task.id)) as changed:
                changed.desired_state = pb.TASK_STATE_SHUTDOWN

        # Its agent is told only after it has confirmed that it sends nothing more there.
        await store.update(give_up)
        await stored(store, lambda: bool(store.view.tasks.find("state", pb.TASK_STATE_SHUTDOWN)))
        node = store.view.nodes.get(NODE.id)
        assert node is not None and node.status.addr == "127.0.0.1"


async def test_an_agent_keeps_its_relay_connection_when_the_leader_changes(tmp_path: Path) -> None:
    store = make_store(NODE)
    admitted: list[str] = []
    former = leading(store, managers=())

    # The former leader ends first, so it begins last: its patches must be undone in order.
    async with (
        leading(store, managers=()) as next_dispatcher,
        serving(dispatcher := await former.__aenter__()) as first,
    ):
        leadership = Leadership(first)
        async with (
            relaying(store, leadership, admitted=admitted) as address,
            an_agent(a_link(address), tmp_path),
            serving(next_dispatcher) as second,
            asyncio.timeout(TIMEOUT_SECONDS),
        ):
            await dispatcher.sessions.connected(NODE.id, is_patient=True)
            leadership.leader = pb.RaftMember(node_id=SERVER.node_id, address=second)
            await former.__aexit__(None, None, None)
            await next_dispatcher.sessions.connected(NODE.id, is_patient=True)

    assert admitted == [NODE.id]


async def test_an_agent_keeps_its_connection_when_its_relay_becomes_the_leader(tmp_path: Path) -> None:
    store = make_store(NODE)
    admitted: list[str] = []
    former = leading(store, managers=())
    dispatcher = await former.__aenter__()
    async with serving(dispatcher) as leader:
        leadership = Leadership(leader)
        async with (
            relaying(store, leadership, admitted=admitted) as address,
            an_agent(a_link(address), tmp_path),
            asyncio.timeout(TIMEOUT_SECONDS),
        ):
            await dispatcher.sessions.connected(NODE.id, is_patient=True)
            leadership.is_leader = True
            await former.__aexit__(None, None, None)
            own = leadership.dispatcher
            beginning = asyncio.create_task(own.run())
            await own.sessions.connected(NODE.id, is_patient=True)
            beginning.cancel()
            await asyncio.gather(beginning, return_exceptions=True)

    assert admitted == [NODE.id]


async def test_the_leader_redirects_an_agent_to_another_manager(tmp_path: Path) -> None:
    store = make_store(NODE)
    async with (
        leading(store, managers=()) as dispatcher,
        serving(dispatcher) as leader,
        relaying(store, Leadership(leader)) as first,
        relaying(store, Leadership(leader)) as second,
        an_agent(a_link(first), tmp_path),
        asyncio.timeout(TIMEOUT_SECONDS),
    ):
        for address in (second, leader, first):
            await dispatcher.sessions.connected(NODE.id, is_patient=True)
            session = dispatcher.sessions.get(NODE.id)
            assert session is not None
            session.close(NotLeader(address))
            await dispatcher.sessions.connected(NODE.id, is_patient=True)


async def test_sessions_are_still_relayed_after_the_swarm_shrinks_below_the_threshold() -> None:
    other = a_node("other", id="w2")
    store = make_store(NODE, other)
    hello = pb.AgentMessage(hello=pb.Hello())
    async with (
        leading(store, managers=()) as dispatcher,
        serving(dispatcher) as leader,
        relaying(store, Leadership(leader), nodes_min=2) as address,
    ):
        assert (await response_to(a_link(address), hello)).HasField("session")
        await store.update(lambda transaction: transaction.delete(pb.Node, other.id))

        assert (await response_to(a_link(address), hello)).HasField("session")


async def test_a_session_that_was_abandoned_while_opening_does_not_close_a_newer_one() -> None:
    store = make_store(NODE)
    is_asked, is_sure = asyncio.Event(), asyncio.Event()

    async def barrier() -> None:
        if not is_asked.is_set():
            is_asked.set()
            await is_sure.wait()

    hello = pb.AgentMessage(hello=pb.Hello())
    async with (
        leading(store, managers=(), barrier=barrier) as dispatcher,
        serving(dispatcher) as leader,
        relaying(store, Leadership(leader)) as address,
        asyncio.timeout(TIMEOUT_SECONDS),
    ):
        async with a_link(address).session() as given_up:
            await given_up.send(hello)
            await is_asked.wait()
        async with a_link(leader).session() as session:
            await session.send(hello)
            await dispatcher.sessions.connected(NODE.id, is_patient=True)
            present = dispatcher.sessions.get(NODE.id)
            await asyncio.sleep(0.05)
            is_sure.set()
            await asyncio.sleep(0.05)

            assert present is not None and not present.closed.is_set()
            assert dispatcher.sessions.get(NODE.id) is present


async def test_a_lost_link_yields_to_the_event_loop_while_it_closes_its_sessions() -> None:
    link = relay_module._Link("m1", "10.0.0.2:2377")
    link.connection_made(_Wire())
    sink = Mock(MessageSink)
    sessions = [link.open(f"w{number}", "", pb.AgentMessage(), sink) for number in range(500)]

    link.connection_lost(None)
    ended = []
    while not ended or ended[-1] < len(sessions):
        ended.append(sum(session.closed.is_set() for session in sessions))
        await asyncio.sleep(0)

    assert len(ended) >= 10
    assert all(isinstance(session.error, NotLeader) for session in sessions)


async def test_a_new_link_yields_to_the_event_loop_while_it_opens_sessions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(time_slicer, "SHARED_SECONDS", 0.0)
    link = relay_module._Link("m1", "")
    first = pb.AgentMessage(hello=pb.Hello())
    store = make_store(NODE)
    store.time_slicer = time_slicer.TimeSlicer()
    async with leading(store, managers=()) as dispatcher:
        relay = Relay(dispatcher, cast(Any, Leadership("")), dial=cast(Any, None), address="", nodes_min=1)
        relay._linking = asyncio.get_running_loop().create_future()
        waiting = [asyncio.create_task(relay.open(f"w{n}", "", first, Mock(MessageSink))) for n in range(100)]
        await asyncio.sleep(0)

        link.connection_made(_Wire())
        relay._linking.set_result(link)
        begun = [0]
        while begun[-1] < len(waiting):
            await asyncio.sleep(0)
            begun.append(len(link._sessions))
        waiting[-1].cancel()
        await asyncio.wait(waiting)
        remain = len(link._sessions)
        link.connection_lost(None)

    assert max(after - before for before, after in pairwise(begun)) == 1
    assert remain == len(waiting) - 1


async def test_no_session_begins_on_a_link_that_was_lost() -> None:
    link = relay_module._Link("m1", "10.0.0.2:2377")
    link.connection_lost(None)

    with pytest.raises(NotLeader) as refused:
        link.open(NODE.id, "", pb.AgentMessage(), Mock(MessageSink))

    assert refused.value.leader_address == "10.0.0.2:2377"


async def test_the_leader_tracks_an_agents_backpressure_across_batched_changes() -> None:
    async with leading(make_store(NODE), managers=()) as dispatcher:
        manager = Peer("m2", pb.NODE_ROLE_MANAGER, "c1")
        link = relayed_module._Link(manager, RelayedSessions(dispatcher, address=""))
        link.connection_made(_Wire())
        link._sessions[1] = relayed = relayed_module._Relayed(1, link)
        states = []
        for full, free in ((1, 0), (1, 1), (0, 1), (1, 1), (1, 0)):
            link._take(pb.RelayReport(full=[1] * full, free=[1] * free))
            states.append(relayed.is_full)
        link.connection_lost(None)

    assert states == [True, True, False, False, True]


@pytest.mark.parametrize("side", ["the leader", "the other manager"])
def test_a_manager_does_not_close_the_link_because_of_its_own_stall(side: str) -> None:
    async def stand_still() -> list[bool]:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        wire = _Wire()
        async with leading(make_store(NODE), managers=()) as dispatcher:
            link: asyncio.Protocol = relay_module._Link("m1", "")
            if side == "the leader":
                manager = Peer("m2", pb.NODE_ROLE_MANAGER, "c1")
                link = relayed_module._Link(manager, RelayedSessions(dispatcher, address=""))
            link.connection_made(wire)
            await asyncio.sleep(0.1)
            loop.stand_still(5.0)
            # What was said meanwhile is read after what was due.
            loop.call_later(0.001, link.data_received, framed(b""))
            await asyncio.sleep(1.0)
            was_closed = wire.is_closing()
            await asyncio.sleep(5.0)
            link.connection_lost(None)
            return [was_closed, wire.is_closing()]

    assert run_virtually(stand_still) == [False, True]


@pytest.mark.integration
async def test_a_busy_leader_still_answers_relayed_heartbeats_and_keeps_nodes_ready() -> None:
    store = make_store(NODE)
    first = pb.AgentMessage(hello=pb.Hello()).SerializeToString()
    beat = framed(pb.RelayReport(heartbeats=[1], is_heartbeat=True).SerializeToString())
    wire = _Wire()
    async with leading(store, managers=(), heartbeat_seconds=0.1) as dispatcher:
        manager = Peer("m2", pb.NODE_ROLE_MANAGER, "c1")
        link = relayed_module._Link(manager, RelayedSessions(dispatcher, address=""))
        link.connection_made(wire)
        hello = pb.RelayedHello(session=1, node_id=NODE.id, first=first)
        link.data_received(framed(pb.RelayReport(hellos=[hello]).SerializeToString()))
        await dispatcher.sessions.connected(NODE.id, is_patient=True)
        await asyncio.sleep(0.05)
        wire.written.clear()
        for _ in range(200):
            dispatcher.store.time_slicer.soon(lambda: time.sleep(time_slicer.SHARED_SECONDS))
        for _ in range(10):
            link.data_received(beat)
            await asyncio.sleep(0.05)
        node = store.view.nodes.get(NODE.id)
        responses = wire.written.count(framed(b""))
        link.connection_lost(None)

    assert node is not None and node.status.state == pb.NODE_STATE_READY
    assert responses == 10


@pytest.mark.integration
async def test_a_relay_link_is_retried_after_an_unexpected_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_module, "LEADER_SECONDS", 1.0)
    dialled: list[str] = []

    async def dial(peer: str, *_: object) -> asyncio.BaseTransport:
        dialled.append(peer)
        raise RuntimeError("a defect")

    async with leading(make_store(NODE), managers=()) as dispatcher:
        relay = Relay(dispatcher, cast(Any, Leadership("10.0.0.1:2377")), dial=dial, address="", nodes_min=1)
        with pytest.raises(NotLeader):
            await relay._current_link(relay._find_leader)

    assert len(dialled) > 1


async def test_a_relayed_agent_is_told_that_its_node_was_removed() -> None:
    store = make_store(pb.Node(id="another"))
    async with (
        leading(store, managers=()) as dispatcher,
        serving(dispatcher) as leader,
        relaying(store, Leadership(leader), nodes_min=0) as address,
    ):
        with pytest.raises(NotFound):
            await response_to(a_link(address), pb.AgentMessage(hello=pb.Hello()))


async def test_a_refused_relay_link_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make_store(NODE)
    accept, refused = RelayedSessions.accept, []

    def accept_later(self: RelayedSessions, manager: Peer) -> asyncio.Protocol:
        if len(refused) < 2:
            refused.append(manager)
            raise PermissionDenied("not yet")
        return accept(self, manager)

    monkeypatch.setattr(RelayedSessions, "accept", accept_later)
    async with (
        leading(store, managers=()) as dispatcher,
        serving(dispatcher) as leader,
        relaying(store, Leadership(leader)) as address,
        an_agent(a_link(address), tmp_path),
        asyncio.timeout(TIMEOUT_SECONDS),
    ):
        await dispatcher.sessions.connected(NODE.id, is_patient=True)

    assert len(refused) == 2


@pytest.mark.integration
@pytest.mark.parametrize(
    "said",
    [
        pytest.param(b"\x22" + b"x" * MESSAGE_BYTES_MAX, id="too large"),
        pytest.param(b"\x1a\xff", id="no message"),
    ],
)
async def test_a_malformed_message_ends_only_its_senders_session(said: bytes) -> None:
    other = a_node("other", id="w2")
    store = make_store(NODE, other)
    async with (
        leading(store, managers=()) as dispatcher,
        serving(dispatcher) as leader,
        relaying(store, Leadership(leader)) as address,
        a_link(address, node_id=other.id).session() as kept,
        a_link(address).session() as session,
        asyncio.timeout(TIMEOUT_SECONDS),
    ):
        for each in (kept, session):
            await each.send(pb.AgentMessage(hello=pb.Hello()))
        await dispatcher.sessions.connected(NODE.id, is_patient=True)
        await dispatcher.sessions.connected(other.id, is_patient=True)
        assert isinstance(session._session, StreamSession)

        session._session._transport.write(framed(said))
        await dispatcher.sessions.disconnected(NODE.id)

        assert len(dispatcher.sessions) == 1


async def test_logs_and_call_responses_go_to_the_leader() -> None:
    store = make_store(NODE)
    async with (
        leading(store, managers=()) as dispatcher,
        serving(dispatcher) as leader,
        relaying(store, Leadership(leader)) as address,
    ):
        response = await response_to(a_link(address), pb.AgentMessage(hello=pb.Hello()))

    assert response.session.leader_address == LEADER_ADDRESS
    assert response.session.node.id == NODE.id


async def test_agents_are_redirected_to_the_leader_in_a_small_swarm() -> None:
    store = make_store(NODE)
    async with (
        leading(store, managers=()) as dispatcher,
        serving(dispatcher) as leader,
        relaying(store, Leadership(leader), nodes_min=2) as address,
    ):
        with pytest.raises(NotLeader) as refused:
            await response_to(a_link(address), pb.AgentMessage(hello=pb.Hello()))

    assert refused.value.leader_address == LEADER_ADDRESS


async def test_an_agent_finds_another_manager_when_its_own_is_lost(tmp_path: Path) -> None:
    store = make_store(NODE)
    async with (
        leading(store, managers=()) as dispatcher,
        serving(dispatcher) as leader,
        AsyncExitStack() as follower,
        asyncio.timeout(TIMEOUT_SECONDS),
    ):
        address = await follower.enter_async_context(relaying(store, Leadership(leader)))
        link = a_link(address)
        async with an_agent(link, tmp_path):
            await dispatcher.sessions.connected(NODE.id, is_patient=True)
            relayed = dispatcher.sessions.get(NODE.id)
            assert relayed is not None
            link._addresses = [address, leader]

            await follower.aclose()

            await relayed.closed.wait()
            await dispatcher.sessions.connected(NODE.id, is_patient=True)


def test_a_node_has_time_to_find_another_manager_when_its_own_is_lost() -> None:
    async def states() -> list[int]:
        store = make_store(NODE)
        first = pb.AgentMessage(hello=pb.Hello()).SerializeToString()
        hello = pb.RelayedHello(session=1, node_id=NODE.id, first=first)
        found = []
        async with leading(store, managers=(), heartbeat_seconds=1.0) as dispatcher:
            manager = Peer("m2", pb.NODE_ROLE_MANAGER, "c1")
            link = relayed_module._Link(manager, RelayedSessions(dispatcher, address=""))
            link.connection_made(_Wire())
            link.data_received(framed(pb.RelayReport(hellos=[hello]).SerializeToString()))
            await asyncio.sleep(1.5)
            link.connection_lost(None)
            # Three heartbeat periods from the loss, not from the node's last message.
            for seconds in (2.5, 1.0):
                await asyncio.sleep(seconds)
                found.extend(node.status.state for node in store.view.nodes)
        return found

    assert run_virtually(states) == [pb.NODE_STATE_READY, pb.NODE_STATE_DOWN]


@asynccontextmanager
async def linked() -> AsyncIterator[tuple[Any, Any]]:
    """The leader's end of a link and the other manager's. `carry` delivers what one of them has written."""
    async with leading(make_store(NODE), managers=()) as dispatcher:
        at_leader = RelayedSessions(dispatcher, address="").accept(Peer("m2", pb.NODE_ROLE_MANAGER, "c1"))
        ends = at_leader, relay_module._Link("m1", "")
        for end in ends:
            end.connection_made(_Wire())
        try:
            yield ends
        finally:
            for end in ends:
                end.connection_lost(None)


def carry(sender: Any, receiver: Any) -> int:
    """Returns the number of bytes."""
    sender._send()
    data = b"".join(sender._transport.written)
    sender._transport.written.clear()
    receiver.data_received(data)
    return len(data)


async def test_a_large_message_crosses_the_link_only_once_while_it_is_cached() -> None:
    tails = [bytes([number]) * relayed_module.TAIL_BYTES_KEPT_MIN for number in range(TAILS_KEPT + 1)]
    sent = [*tails, *reversed(tails[1:]), tails[0], tails[2], tails[1]]
    sink, has_crossed = Mock(MessageSink, is_full=False), []

    async with linked() as (at_leader, at_relay):
        at_relay.open(NODE.id, "", pb.AgentMessage(), sink)
        for tail in sent:
            at_leader.notify(1, None, tail)
            has_crossed.append(carry(at_leader, at_relay) > len(tail))

    assert [call.args[1] for call in sink.send.call_args_list] == sent
    assert has_crossed == [True] * len(tails) + [False] * TAILS_KEPT + [True, False, True]


async def test_sending_pauses_under_backpressure_from_agent_or_relay_and_then_resumes() -> None:
    sink, session = Mock(MessageSink, is_full=True), Mock()

    async with linked() as (at_leader, at_relay):
        at_agent = at_relay.open(NODE.id, "", pb.AgentMessage(), sink)
        at_relay.report.ClearField("hellos")
        at_leader._sessions[1] = relayed = relayed_module._Relayed(1, at_leader)
        relayed.session = session

        async def state() -> tuple[bool, int]:
            carry(at_relay, at_leader)
            for _ in range(10):
                await asyncio.sleep(0)
            return relayed.is_full, session.send_pending.call_count

        for _ in range(2):
            at_agent.notify(b"", b"")
            at_agent.send_pending()
        assert await state() == (True, 0)
        sink.is_full = False
        for _ in range(2):
            at_agent.send_pending()
        assert await state() == (False, 1)
        at_leader.pause_writing()
        assert await state() == (True, 1)
        at_leader.resume_writing()
        assert await state() == (False, 2)
        relayed.session = None


async def test_either_manager_closes_a_relay_link_that_receives_malformed_data() -> None:
    async with linked() as ends:
        for end in ends:
            end.data_received(framed(b"\xff"))

            assert not end.is_open


async def test_only_the_link_of_a_manager_that_was_demoted_is_closed() -> None:
    async with linked() as (at_leader, _):
        for demoted, is_open in (("m3", True), ("m2", False)):
            at_leader.links.end_of(lambda peer, demoted=demoted: peer.node_id == demoted)

            assert at_leader.is_open == is_open


async def test_a_session_awaiting_an_election_is_served_locally_if_this_manager_wins() -> None:
    session, leadership = Mock(), Leadership("")
    leadership.is_leader = True
    dispatcher = Mock(open=AsyncMock(side_effect=[NotLeader(), session]), begun=AsyncMock())
    dispatcher.store = make_store(NODE)
    relay = Relay(
        dispatcher,
        cast(Any, leadership),
        dial=(dial := AsyncMock(side_effect=OSError)),
        address="",
        nodes_min=1,
    )

    assert await relay.open(NODE.id, "", pb.AgentMessage(hello=pb.Hello()), Mock(MessageSink)) is session

    dispatcher.begun.assert_awaited_once()
    dial.assert_not_called()
