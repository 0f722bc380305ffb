"""Two servers with one node's certificate, in virtual time."""

import asyncio
from contextlib import suppress
from functools import wraps

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, SwarmletError
from swarmlet.monitoring import rows
from swarmlet.monitoring.problems import detection as problems
from swarmlet.rules.nodes.copies import describe_copies
from swarmlet.util.task_set import cancel
from tests.builders import a_node, make_store
from tests.sim.harness.world.clock import run_virtually
from tests.unit.manager.dispatcher.fakes import leading

OLD, NEW = "10.0.0.2", "10.0.0.3"


class NodeAndLeader:
    """A node at OLD, and the daemons that call its leader."""

    def __init__(self):
        node = a_node("db")
        node.status.addr = OLD
        self.node_id, self.store = node.id, make_store(node)
        self.dispatcher = None
        self.states = set()

    @property
    def node(self):
        return self.store.view.nodes.get(self.node_id)

    async def lead(self, seconds):
        """Each call is a new leader."""
        async with leading(self.store, heartbeat_seconds=1.0) as self.dispatcher:
            for _ in range(seconds * 10):
                await asyncio.sleep(0.1)
                self.states.add(self.node.status.state)


class Daemon:
    """Calls as an agent does. Like an older one, it goes on after it was called a copy."""

    is_full = False

    def __init__(self, site, address, *, source="", says="hello", pause=0.5, after=0.0, is_relayed=False):
        self.sessions, self.refusal = 0, ""
        self.pause = pause
        self._site, self._source, self._is_relayed = site, source or address, is_relayed
        self._first = pb.AgentMessage(**{says: {"address": address, "boot_id": str(id(self))}})
        if says == "not_ready":
            self._first.not_ready.reason = "no engine"
        self._running = asyncio.create_task(self._run(after))

    def power_off(self, after=0.0):
        """Its session stays open."""
        asyncio.get_running_loop().call_later(after, self._running.cancel)

    def send(self, *_):
        pass

    end = send

    async def _run(self, after):
        await asyncio.sleep(after)
        while True:
            await asyncio.sleep(self.pause)
            with suppress(SwarmletError):
                try:
                    await self._hold(self._site.dispatcher)
                except AlreadyExists as error:
                    self.refusal = error.message

    async def _hold(self, dispatcher):
        session = await dispatcher.open(self._site.node_id, self._source, self._first, self)
        self.sessions += session is not None
        while session is not None and not session.closed.is_set():
            if self._is_relayed:
                dispatcher.receive_heartbeat(session)
            else:
                dispatcher.receive(session, pb.AgentMessage(heartbeat=pb.Heartbeat()))
            await asyncio.sleep(1)


def virtually(test):
    async def run(arguments):
        try:
            await test(**arguments)
        finally:
            await cancel(*(asyncio.all_tasks() - {asyncio.current_task()}))

    return wraps(test)(lambda **arguments: run_virtually(lambda *_: run(arguments)))


@pytest.mark.parametrize("is_relayed", [False, True])
@pytest.mark.parametrize("says", ["hello", "not_ready"])
@pytest.mark.parametrize("advertised", [NEW, OLD])
@virtually
async def test_a_cloned_node_is_refused_and_reported_while_the_original_is_connected(
    advertised, says, is_relayed
):
    site = NodeAndLeader()
    original = Daemon(site, OLD, is_relayed=is_relayed)
    copy = Daemon(site, advertised, source=NEW, says=says, after=5)

    await site.lead(12)

    assert (original.sessions, copy.sessions, site.states) == (1, 0, {pb.NODE_STATE_READY})
    assert f"the server at {NEW} is a copy of node" in copy.refusal and copy.refusal.endswith(OLD)
    assert copy.refusal in problems.copy_problem(rows.node_row(site.node)).reason


@pytest.mark.parametrize("seconds_before", [2, 10], ids=["undecided", "known"])
@virtually
async def test_a_cloned_node_is_refused_even_if_it_reaches_a_new_leader_before_the_original(seconds_before):
    site = NodeAndLeader()
    original, copy = Daemon(site, OLD), Daemon(site, NEW, pause=0.1, after=1)
    await site.lead(seconds_before)

    original.pause = 1.5
    await site.lead(10)

    assert (original.sessions, copy.sessions, site.node.status.addr) == (2, 0, OLD)
    assert len(describe_copies(site.node)) == 1


@pytest.mark.parametrize("says", ["hello", "copy"])
@virtually
async def test_a_known_clone_stays_refused_while_the_original_is_off_and_is_forgotten_once_it_stops(says):
    site = NodeAndLeader()
    Daemon(site, OLD).power_off(after=10)
    copy = Daemon(site, NEW, says=says, after=1)

    await site.lead(20)
    await site.lead(70)
    assert (copy.sessions, site.node.status.state, len(site.node.copies)) == (0, pb.NODE_STATE_DOWN, 1)

    copy.power_off()
    await site.lead(61)
    assert not site.node.copies


@virtually
async def test_a_cloned_node_is_refused_even_if_the_original_is_not_ready():
    site = NodeAndLeader()
    Daemon(site, OLD, says="not_ready", pause=10)
    copy = Daemon(site, NEW, after=11)

    await site.lead(40)

    assert (copy.sessions, site.node.status.addr) == (0, OLD) and copy.refusal


@virtually
async def test_a_node_returns_at_a_new_address_after_a_power_loss_without_going_down():
    site = NodeAndLeader()
    Daemon(site, OLD).power_off(after=5)
    moved = Daemon(site, NEW, after=5)

    await site.lead(10)

    assert (moved.sessions, moved.refusal, site.node.status.addr) == (1, "", NEW)
    assert site.states == {pb.NODE_STATE_READY}


@virtually
async def test_a_node_behind_a_router_returns_at_once_after_a_restart():
    site = NodeAndLeader()
    Daemon(site, OLD, source="192.0.2.9").power_off(after=6)
    restarted = Daemon(site, OLD, source="192.0.2.9", after=6)

    await site.lead(7)

    assert restarted.sessions == 1
