"""How a node discovers which service ports a task connects to, and how often it scans."""

import socket

import pytest

from swarmlet.agent.ports.calls import CallDiscovery
from swarmlet.agent.ports.sockets import TaskSockets
from swarmlet.api import pb
from swarmlet.runtime.procfs import OWN_NAMESPACE
from tests.simulated_sockets import SimulatedSockets
from tests.unit.agent.exact_time import in_exact_time

START = 100.0
BALANCED = pb.ServiceEndpoints(
    service_id="api",
    networks=[{"virtual_ip": "10.0.0.2/24", "virtual_ip6": "fd00::2/64"}],
    endpoints=[{"networks": [{"addresses": ["10.0.0.3/24"]}]}],
)
ROUND_ROBIN = pb.ServiceEndpoints(
    service_id="db", mode=pb.ENDPOINT_MODE_DNSRR, endpoints=[{"networks": [{"addresses": ["10.0.0.4/24"]}]}]
)


class Sockets(SimulatedSockets):
    opened = scans = 0

    def connection_counts(self):
        begun, failed = super().connection_counts()
        return begun + self.opened, failed

    async def called_addresses(self):
        self.scans += 1
        return await super().called_addresses()


def discovering(sockets, services=(BALANCED, ROUND_ROBIN), reported=()):
    return CallDiscovery(sockets, lambda: services, reported, START)


def found(discovery):
    return [(call.service_id, call.port, call.is_refused) for call in discovery.calls()]


@in_exact_time
async def test_only_calls_to_addresses_of_service_names_are_recorded_and_they_accumulate():
    sockets = Sockets()
    discovery = discovering(sockets, reported=[pb.ServiceCall(service_id="api", port=7000)])

    sockets.called = {("10.0.0.2", 80), ("10.0.0.3", 9090), ("10.0.0.4", 5432), ("192.0.2.1", 443)}
    await discovery.poll(START)
    sockets.called = {("fd00::2", 81)}
    await discovery.poll(START + 10)

    assert [call[:2] for call in found(discovery)] == [("api", 80), ("api", 81), ("api", 7000), ("db", 5432)]


@pytest.mark.parametrize(("counts", "scans"), [([0, 0], 0), ([1, 1, 1], 1), ([1000, 1000, 2], 2)])
@in_exact_time
async def test_conntrack_is_read_only_after_new_connections(counts, scans):
    sockets = Sockets()
    discovery = discovering(sockets)

    for step, sockets.opened in enumerate(counts):
        await discovery.poll(START + 100 * step)

    assert (sockets.scans, sockets.watches_refusals) == (scans, False)


@in_exact_time
async def test_conntrack_scans_back_off_to_an_interval_of_30_seconds():
    sockets, now = Sockets(), START
    discovery = discovering(sockets)

    for scans in range(15):
        sockets.opened += 1
        await discovery.poll(now - 0.01)
        assert sockets.scans == scans
        await discovery.poll(now)
        assert sockets.scans == scans + 1
        now += min(0.5 * 1.5**scans, 30)


@in_exact_time
async def test_pooled_connections_are_found_once_a_restarted_daemon_has_its_endpoint_table():
    sockets, services = Sockets(), []
    sockets.called.add(("10.0.0.2", 80))
    discovery = discovering(sockets, services)
    await discovery.poll(START)

    services.append(BALANCED)
    await discovery.poll(START + 1)

    assert found(discovery) == [("api", 80, False)]


@in_exact_time
async def test_refused_connections_are_reported_until_a_minute_after_the_last_refusal():
    sockets = Sockets()
    discovery = discovering(sockets)

    sockets.refusing.add(("10.0.0.2", 80))
    await discovery.poll(START)
    await discovery.poll(START + 1)
    sockets.refusing.clear()
    await discovery.poll(START + 60)
    assert (found(discovery), sockets.watches_refusals) == ([("api", 80, True)], True)

    await discovery.poll(START + 61)
    assert (found(discovery), sockets.watches_refusals) == ([("api", 80, False)], False)


@in_exact_time
async def test_at_most_64_calls_are_kept_and_calls_to_removed_services_are_evicted():
    sockets = Sockets()
    discovery = discovering(sockets, reported=[pb.ServiceCall(service_id="gone", port=1)])
    sockets.called = {("10.0.0.2", port) for port in range(1, 100)}

    await discovery.poll(START)

    assert found(discovery) == [("api", port, False) for port in range(1, 65)]


@in_exact_time
async def test_an_idle_task_forgets_its_calls_except_those_with_an_open_connection():
    sockets = Sockets()
    discovery = discovering(sockets)
    sockets.called, sockets.connected = {("10.0.0.2", 80), ("10.0.0.2", 81)}, {("10.0.0.2", 81)}
    await discovery.poll(START)

    sockets.called, sockets.opened = set(), 2
    assert not discovery.is_due(START + 119) and discovery.is_due(START + 120)
    await discovery.poll(START + 120)

    assert found(discovery) == [("api", 81, False)]


async def test_only_outgoing_connections_that_are_open_count_as_connected():
    sockets = TaskSockets(pb.Task(), OWN_NAMESPACE, "127.0.0.1")
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        with socket.create_connection(address) as client, server.accept()[0]:
            assert await sockets.connected_addresses() & {address, client.getsockname()} == {address}

        assert address not in await sockets.connected_addresses()
