"""Which real connections hold back the stop signal of a task."""

import asyncio
import os
import socket
from contextlib import suppress
from ipaddress import IPv4Address

import pytest

from swarmlet.api import pb
from swarmlet.network import open_requests
from swarmlet.network.table import EndpointTable

ADDRESS = str(IPv4Address("127.64.0.0") + os.getpid())
"""Tests in other processes have other addresses."""
CLIENT = "127.0.0.2"
KERNEL_TICKS_SECONDS = 0.03
"""The kernel cannot order events that are closer than its tick."""


class Replica:
    """A draining task with one connection, beside an active one."""

    def __init__(self, client, server):
        self.client, self.server = client, server
        self.service = pb.ServiceEndpoints(service_id="web")
        self.service.endpoints.add(task_id="old", state=pb.ENDPOINT_STATE_DRAINING)
        self.other = self.service.endpoints.add(task_id="new", state=pb.ENDPOINT_STATE_ACTIVE)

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
async def test_a_kept_connection_is_awaited_only_between_request_and_response(replica):
    assert not await replica.is_awaited()

    for _ in range(2):
        await asyncio.sleep(KERNEL_TICKS_SECONDS)
        replica.client.sendall(b"request")
        replica.server.recv(100)
        assert await replica.is_awaited()

        replica.server.sendall(b"response")
        assert not await replica.is_awaited()


async def test_a_download_is_awaited(replica):
    replica.server.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            replica.server.send(bytes(1 << 20))

    assert await replica.is_awaited()


async def test_the_last_replica_does_not_prolong_its_outage(replica):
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
