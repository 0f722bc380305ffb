"""The check of one port, against the sockets of the real kernel."""

import os
import socket
import struct
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from swarmlet.agent.ports.check import STALL_SECONDS, PortCheck, PortState
from swarmlet.agent.ports.sockets import TaskSockets, UnprivilegedSockets, open_sockets
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.netlink.listeners import SocketTable
from swarmlet.runtime.procfs import OWN_NAMESPACE

ADDRESS = "127.0.0.77"


@pytest.fixture
def listener():
    with socket.create_server((ADDRESS, 0)) as listening:
        listening.setblocking(False)
        yield listening


@pytest.fixture(params=["sock_diag", "procfs", "unprivileged"])
async def sockets(request, monkeypatch):
    if request.param == "procfs":
        monkeypatch.setattr(SocketTable, "listeners", Mock(side_effect=FileNotFoundError("no tcp_diag")))
    opened = TaskSockets(pb.Task(), OWN_NAMESPACE, ADDRESS)
    if request.param == "unprivileged":
        opened = unprivileged_sockets(ADDRESS)
    with ExitStack() as files:
        await opened.open(files)
        yield opened


def unprivileged_sockets(host_address):
    # This process stands for the container, whose id must be in its list of mounts.
    container = pb.ContainerStatus(container_id="proc", pid=os.getpid())
    # Without overlays, a container lacks the addresses of its task.
    task = pb.Task(networks_attachments=[{"addresses": ["10.0.0.5/24"]}])
    return UnprivilegedSockets(task, Path("forbidden"), container, host_address)


def poller(sockets, listener, *, needs_probe=True):
    """Returns a function that polls the port, each time after the longest pause that a queue may make."""
    port = listener.getsockname()[1]
    check = PortCheck(sockets, port, PortState.CLOSED, needs_probe=needs_probe, is_routed=False)
    polls = iter(range(1000))

    async def poll():
        await sockets.refresh()
        await check.poll(next(polls) * STALL_SECONDS)
        return check.state

    return poll


@pytest.mark.parametrize("defer_seconds", [0, 60], ids=["plain", "TCP_DEFER_ACCEPT"])
async def test_a_port_is_open_once_its_single_probe_connection_was_accepted(sockets, listener, defer_seconds):
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, defer_seconds)
    poll = poller(sockets, listener)
    assert {await poll() for _ in range(5)} == {PortState.STALLED}

    with listener.accept()[0]:
        assert {await poll() for _ in range(200)} == {PortState.OPEN}

    with pytest.raises(BlockingIOError):
        listener.accept()
    listener.close()
    assert await poll() is PortState.CLOSED


@pytest.mark.parametrize("program", ["accepts", "greets", "never accepts"])
async def test_a_closed_port_is_blamed_on_the_probe_only_if_the_program_accepted_it(
    sockets, listener, program
):
    check = PortCheck(sockets, listener.getsockname()[1], PortState.CLOSED, needs_probe=True, is_routed=False)
    await sockets.refresh()
    await check.poll(0)

    if program != "never accepts":
        with listener.accept()[0] as connection:
            connection.sendall(b"hello" if program == "greets" else b"")
    listener.close()
    await sockets.refresh()
    check.end(60)

    assert check.is_closed_by_probe is (program != "never accepts")


async def test_a_listener_on_another_address_does_not_count(sockets):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert await poller(sockets, listener)() is PortState.CLOSED


@pytest.mark.parametrize("arrivals", [1, 3])
async def test_a_port_stays_open_while_connections_are_accepted_even_if_its_queue_never_shrinks(
    sockets, listener, arrivals
):
    poll = poller(sockets, listener, needs_probe=False)
    socket.create_connection(listener.getsockname()).close()
    for _ in range(10):
        for _ in range(arrivals):
            socket.create_connection(listener.getsockname()).close()
        listener.accept()[0].close()
        assert await poll() is PortState.OPEN

    assert [await poll() for _ in range(3)][-1] is PortState.STALLED
    listener.accept()[0].close()
    assert await poll() is PortState.OPEN


async def test_a_port_stays_stalled_when_queued_clients_disconnect(sockets, listener):
    poll, states = poller(sockets, listener, needs_probe=False), []

    for _ in range(8):
        with socket.create_connection(listener.getsockname()) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            states.append(await poll())

    assert set(states[2:]) == {PortState.STALLED}


async def test_a_container_on_the_host_network_is_not_observed():
    controller = SimpleNamespace(network_namespace=lambda: Path("/nowhere/docker/netns/default"))

    with pytest.raises(FailedPrecondition, match="network of its host"):
        async with open_sockets(pb.Task(), controller):
            pass


async def test_without_root_a_container_that_has_no_address_is_observed_but_not_probed(listener):
    sockets = unprivileged_sockets("")
    with socket.create_server(("0.0.0.0", 0)) as server, ExitStack() as files:
        await sockets.open(files)

        assert await poller(sockets, server)() is PortState.OPEN
        assert await poller(sockets, listener)() is PortState.CLOSED
        assert sockets.listener(server.getsockname()[1]).queue_length == 0
        assert listener.getsockname() in [(entry.host, entry.port) for entry in sockets.listeners()]
