"""Which connections of a namespace are destroyed or tickled when a table loses a task or gets it back."""

import asyncio
import socket
from dataclasses import replace
from ipaddress import ip_address

import pytest

from swarmlet.api.errors import NotFound
from swarmlet.network.connections import resets
from swarmlet.network.connections.resets import REPEAT_SECONDS, Holder, Resets
from swarmlet.network.netlink.conntrack import Connection
from swarmlet.network.netlink.sockets import Ends, TcpSocket
from swarmlet.network.table import Verdicts
from tests.sim.harness.world.clock import run_virtually
from tests.unit.network.connections.tables import HERE, REMOTE_NODE, TABLE, THERE

VIP, OTHER, CLIENT, PUBLIC = (
    ip_address(a).packed for a in ("10.0.1.2", "10.0.1.9", "192.0.2.7", "192.0.2.1")
)
LOST_SERVER = replace(TABLE, verdicts=Verdicts(lost_servers=frozenset({"t2"})))
LOST_CALLERS = replace(TABLE, verdicts=Verdicts(lost_callers=frozenset({"t2", "there"})))
RETURNED = replace(TABLE, verdicts=Verdicts(returns={"there": 1}))


class Namespace:
    def __init__(self):
        self.sockets, self.connections = [], []
        self.can_destroy = True
        self.destroyed, self.tickled, self.tickled_clients = [], [], []

    def socket(self, peer, *, is_server=False, is_connecting=False, task=None, node=b""):
        """Adds a socket; `task` is behind its peer, and `node` has passed its client on."""
        ends = Ends(HERE, 1000 + len(self.sockets), peer, 80)
        self.sockets.append(TcpSocket(ends, is_server, is_connecting, socket.AF_INET, b""))
        if task:
            self.connections.append(Connection(ends, Ends(task, 80, HERE, ends.own_port), b"", True))
        if node:
            self.connections.append(Connection(Ends(peer, 80, HERE, ends.own_port), ends, node, True))
        return ends

    def forward(self, task, *, is_established=True):
        ends = Ends(CLIENT, 1000 + len(self.connections), PUBLIC, 80)
        self.connections.append(Connection(ends, Ends(task, 8000, HERE, ends.own_port), b"", is_established))
        return ends

    def destroy(self, sockets):
        self.destroyed += [each.ends for each in sockets if self.can_destroy]
        return self.can_destroy

    async def run(self, work):
        return work()


@pytest.fixture
def namespace(monkeypatch):
    async def at_once(function, *arguments):
        return function(*arguments)

    namespace = Namespace()
    # Virtual time would not wait for a thread.
    monkeypatch.setattr(asyncio, "to_thread", at_once)
    monkeypatch.setattr(resets.conntrack, "connections_with", lambda _: namespace.connections)
    monkeypatch.setattr(resets, "waiting_sockets", lambda: namespace.sockets)
    monkeypatch.setattr(resets, "destroy", namespace.destroy)
    monkeypatch.setattr(resets, "tickle_sockets", namespace.tickled.extend)
    monkeypatch.setattr(resets, "tickle_clients", namespace.tickled_clients.extend)
    return namespace


def follow(*steps, holders, seconds=0, **options):
    """Gives a node the tables among `steps`, and calls the others."""

    async def story():
        node = Resets("here")
        for step in (TABLE, *steps):
            if callable(step):
                step()
            else:
                await node.end(await node.find(step, [Holder(run, ["n1"], **options) for run in holders]))
        await asyncio.sleep(seconds)
        await node.close()
        await asyncio.sleep(60)

    run_virtually(story)


def test_only_callers_of_a_lost_server_are_reset_also_behind_a_virtual_ip(namespace):
    lost = [
        namespace.socket(THERE),
        namespace.socket(THERE, is_connecting=True),
        namespace.socket(VIP, task=THERE),
    ]
    namespace.socket(VIP, task=OTHER)
    namespace.socket(VIP, task=THERE, is_connecting=True)
    namespace.socket(THERE, is_server=True)

    follow(LOST_SERVER, holders=[namespace.run])

    assert (namespace.destroyed, namespace.tickled, namespace.tickled_clients) == (lost, [], [])


def test_a_servers_connections_from_a_lost_caller_or_through_a_lost_node_are_reset(namespace):
    lost = [
        namespace.socket(THERE, is_server=True),
        namespace.socket(CLIENT, is_server=True, node=REMOTE_NODE),
    ]
    namespace.socket(CLIENT, is_server=True, node=OTHER)
    namespace.socket(THERE)

    follow(LOST_CALLERS, holders=[namespace.run])

    assert namespace.destroyed == lost


def test_tickle_acks_are_sent_if_the_kernel_cannot_destroy_sockets(namespace):
    namespace.can_destroy = False
    lost = namespace.socket(THERE)

    follow(LOST_SERVER, holders=[namespace.run])

    assert namespace.tickled == [lost]


def test_after_a_peer_returns_open_connections_get_repeated_tickle_acks_and_no_reset(namespace):
    stays, ends = namespace.socket(THERE, is_server=True), namespace.socket(THERE)
    namespace.socket(OTHER)
    namespace.socket(THERE, is_connecting=True)

    follow(RETURNED, lambda: namespace.sockets.pop(1), holders=[namespace.run], seconds=60)

    assert namespace.tickled == [stays, ends] + [stays] * len(REPEAT_SECONDS)
    assert namespace.destroyed == []


@pytest.mark.parametrize("table", [LOST_SERVER, RETURNED])
def test_tickle_acks_to_clients_of_a_published_port_are_paced(namespace, table):
    client = namespace.forward(THERE)
    namespace.forward(THERE, is_established=False)
    namespace.forward(OTHER)

    follow(table, holders=[namespace.run], seconds=REPEAT_SECONDS[0] + 0.1)

    assert namespace.tickled_clients == [client, client]


def test_clients_missing_from_conntrack_get_another_tickle_ack_when_their_task_returns(namespace):
    client = namespace.forward(THERE)
    again = replace(TABLE, verdicts=Verdicts(returns={"there": 2}))

    follow(LOST_SERVER, namespace.connections.clear, TABLE, RETURNED, again, holders=[namespace.run])

    assert namespace.tickled_clients == [client, client]


@pytest.mark.parametrize("error", [NotFound("the container has ended"), OSError("no memory")])
def test_a_failing_namespace_does_not_prevent_resets_in_the_others(namespace, error):
    async def failing(_):
        raise error

    lost = namespace.socket(THERE)

    follow(LOST_SERVER, holders=[failing, namespace.run])

    assert namespace.destroyed == [lost]


@pytest.mark.parametrize("forwards", [False, True])
def test_a_container_without_sockets_is_searched_only_if_it_forwards(namespace, forwards):
    client = namespace.forward(THERE)

    follow(LOST_SERVER, holders=[namespace.run], forwards=lambda: forwards)

    assert namespace.tickled_clients == [client] * forwards
