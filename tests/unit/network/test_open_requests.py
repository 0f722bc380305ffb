"""Which real connections hold back the stop signal of a task."""

import asyncio
import os
import socket
import subprocess
import time
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.network import open_requests
from swarmlet.network.netlink.namespaces import scratch
from swarmlet.network.netlink.sockets import server_connections
from swarmlet.network.table import EndpointTable

ADDRESS = str(IPv4Address("127.64.0.0") + os.getpid())
"""Tests in other processes have other addresses."""
CLIENT = "127.0.0.2"
PINGPONG_THRESHOLD = Path("/proc/sys/net/ipv4/tcp_pingpong_thresh")


class Replica:
    """A draining task with one connection, beside an active one."""

    def __init__(self, client, server):
        self.client, self.server = client, server
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.service = pb.ServiceEndpoints(service_id="web")
        self.service.endpoints.add(task_id="old", state=pb.ENDPOINT_STATE_DRAINING)
        self.other = self.service.endpoints.add(task_id="new", state=pb.ENDPOINT_STATE_ACTIVE)

    def exchange(self, senders):
        """Sends a message for each letter, from the client or the server, without any pause."""
        for letter in senders:
            sender, receiver = (self.client, self.server) if letter == "c" else (self.server, self.client)
            sender.sendall(b"message")
            receiver.recv(100)

    async def is_awaited(self, address=ADDRESS):
        """Whether the wait continues for several polls."""
        polls = 0

        def table():
            nonlocal polls
            polls += 1
            return EndpointTable([self.service] if polls < 8 else [])

        await open_requests.wait_for_requests(pb.Task(id="old", service_id="web"), [address], table)
        return polls == 8


@pytest.fixture(params=[socket.AF_INET, socket.AF_INET6])
def replica(request):
    is_ipv6 = request.param == socket.AF_INET6
    host = f"::ffff:{ADDRESS}" if is_ipv6 else ADDRESS
    with (
        socket.create_server((host, 0), family=request.param, dualstack_ipv6=is_ipv6) as listener,
        socket.create_connection((ADDRESS, listener.getsockname()[1]), source_address=(CLIENT, 0)) as client,
        listener.accept()[0] as server,
    ):
        yield Replica(client, server)


@pytest.mark.integration
async def test_a_keep_alive_connection_is_awaited_only_between_request_and_response(replica):
    assert not await replica.is_awaited()

    for _ in range(2):
        replica.client.sendall(b"request")
        replica.server.recv(100)
        assert await replica.is_awaited()

        replica.server.sendall(b"response")
        assert not await replica.is_awaited()


@pytest.mark.integration
@pytest.mark.parametrize("age_seconds", [0, 0.3])
@pytest.mark.parametrize("senders", ["csc", "cssc", "cscscsc", "sc", "scsc"])
async def test_a_request_right_after_a_response_is_awaited(replica, senders, age_seconds):
    replica.exchange(senders)
    await asyncio.sleep(age_seconds)

    assert await replica.is_awaited()


@pytest.mark.integration
@pytest.mark.parametrize("age_seconds", [0, 0.3])
@pytest.mark.parametrize("senders", ["cs", "ccs", "cscscs", "s", "scs"])
async def test_a_response_right_after_its_request_leaves_the_connection_idle(replica, senders, age_seconds):
    replica.exchange(senders)
    await asyncio.sleep(age_seconds)

    assert not await replica.is_awaited()


async def test_a_continuously_streaming_client_is_not_awaited(replica):
    replica.exchange("c")
    awaited = asyncio.create_task(replica.is_awaited())
    while not awaited.done():
        replica.exchange("sc")
        await asyncio.sleep(0.001)

    assert not awaited.result()


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.skipif(not PINGPONG_THRESHOLD.exists(), reason="needs Linux 6.7")
@pytest.mark.parametrize(("threshold", "senders", "expected"), [(1, "csc", True), (3, "cs", False)])
def test_in_a_tasks_namespace_pingpong_mode_counts_only_if_one_response_starts_it(
    threshold, senders, expected
):
    def check():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        PINGPONG_THRESHOLD.write_text(str(threshold))
        with (
            socket.create_server((ADDRESS, 0)) as listener,
            socket.create_connection(listener.getsockname()) as client,
            listener.accept()[0] as server,
        ):
            Replica(client, server).exchange(senders)
            time.sleep(0.3)
            assert any(map(open_requests.has_request, server_connections())) == expected

    scratch(check)


@pytest.mark.integration
async def test_a_download_is_awaited(replica):
    replica.server.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            replica.server.send(bytes(1 << 20))

    assert await replica.is_awaited()


async def test_the_last_replica_does_not_wait_for_open_requests(replica):
    replica.client.sendall(b"request")
    replica.other.state = pb.ENDPOINT_STATE_STARTING

    assert not await replica.is_awaited()


async def test_streams_between_replicas_are_not_awaited(replica):
    replica.client.sendall(b"heartbeat")
    replica.other.networks.add(addresses=[f"{CLIENT}/24"])

    assert not await replica.is_awaited()


async def test_requests_of_other_programs_are_not_awaited(replica):
    replica.client.sendall(b"request")

    assert not await replica.is_awaited("192.0.2.1")


async def test_a_request_that_its_client_has_abandoned_is_not_awaited(replica):
    replica.client.sendall(b"request")
    replica.client.close()

    assert not await replica.is_awaited()
