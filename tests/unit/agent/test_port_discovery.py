"""Which listening and called ports a node finds of a task, and how soon."""

import pytest

from swarmlet.agent.ports.discovery import PortDiscovery
from swarmlet.api import pb
from swarmlet.network.netlink.listeners import SocketEntry
from tests.simulated_sockets import SimulatedSockets
from tests.unit.agent.exact_time import in_exact_time

START = 100.0


class Sockets(SimulatedSockets):
    """Has listeners on any address, and counts the expensive reads."""

    def __init__(self, *ports, others=()):
        super().__init__()
        self.ports = set(ports)
        self.others = [SocketEntry(host, port) for host, port in others]
        self.connections = 0
        self.scans = self.call_scans = 0

    def listeners(self):
        self.scans += 1
        return [*super().listeners(), *self.others]

    def connection_count(self):
        # As from the kernel's text: an equal number, but not the same object.
        return int(str(self.connections))

    async def called_ports(self):
        self.call_scans += 1
        return self.called


def discovering(sockets, *, published=(), routed=(), **reported):
    ports, routes = ([{"target_port": port} for port in ports] for ports in (published, routed))
    task = pb.Task(endpoint={"spec": {"ports": ports, "routes": routes}})
    return PortDiscovery(sockets, task, pb.ObservedPorts(**reported), START)


def test_a_discovery_continues_from_what_was_reported():
    discovery = discovering(Sockets(), published=[80, 81], routed=[81, 82], listening=[80, 90], called=[90])

    assert (discovery.listening, discovery.called, discovery.published) == ({80, 90}, {90}, {80, 81, 82})
    assert (discovery.addresses, discovery.on_loopback) == ([], set())


@in_exact_time
async def test_only_ports_that_clients_can_reach_count_but_all_addresses_are_shown():
    others = [("::", 80), ("127.0.0.1", 81), ("::1", 82), ("::", 83), ("10.0.0.5", 84), ("fd00::5", 85)]
    discovery = discovering(Sockets(80, others=others))

    await discovery.poll(START)

    assert (discovery.listening, discovery.on_loopback) == ({80}, {81, 82})
    assert discovery.addresses == ["80", "127.0.0.1:81", "[::1]:82", "[::]:83", "10.0.0.5:84", "[fd00::5]:85"]


def test_a_port_on_all_addresses_hides_only_its_twin_on_all_ipv6_addresses():
    discovery = discovering(Sockets(80, others=[("127.0.0.1", 80), ("::", 80), ("::1", 80)]))

    discovery.scan(START)

    assert discovery.addresses == ["80", "127.0.0.1:80", "[::1]:80"]


def test_64_ports_are_observed_with_the_published_ones_first_and_ten_are_shown():
    discovery = discovering(Sockets(*range(1, 100), 8080), published=[8080])

    discovery.scan(START)

    assert discovery.listening == {*range(1, 64), 8080}
    assert discovery.addresses == [str(port) for port in range(1, 11)]


def test_at_most_64_published_ports_are_watched():
    assert discovering(Sockets(), published=range(1, 100)).published == set(range(1, 65))


@pytest.mark.parametrize(("age", "interval"), [(5, 0.5), (125, 12.5), (295, 29.5), (3600, 30)])
@in_exact_time
async def test_a_new_port_is_found_after_a_tenth_of_the_tasks_age_and_within_30_seconds(age, interval):
    sockets = Sockets(80)
    discovery = discovering(sockets, published=[80, 443])
    await discovery.poll(START + age)
    sockets.ports.add(9000)

    await discovery.poll(START + age + interval - 0.01)
    assert (discovery.listening, sockets.scans) == ({80}, 1)
    await discovery.poll(START + age + interval)
    assert discovery.listening == {80, 9000}


@in_exact_time
async def test_a_published_port_is_found_at_once():
    sockets = Sockets(9000)
    discovery = discovering(sockets, published=[80])
    await discovery.poll(START + 3600)
    await discovery.poll(START + 3601)
    assert sockets.scans == 1

    sockets.ports.add(80)
    await discovery.poll(START + 3602)

    assert discovery.listening == {80, 9000}


@in_exact_time
async def test_polls_end_after_twenty_changes_and_only_changes_count():
    sockets = Sockets()
    discovery = discovering(sockets)

    for step in range(2, 60):
        sockets.ports = {40000 + step // 2}
        await discovery.poll(START + 30 * step)

    assert discovery.listening == {40020}


@in_exact_time
async def test_a_scan_on_request_works_beyond_twenty_changes_and_starts_no_polls_again():
    sockets = Sockets()
    discovery = discovering(sockets)
    for count in range(1, 26):
        sockets.ports = {80} if count % 2 else set()
        discovery.scan(START)

    sockets.ports = {81}
    await discovery.poll(START + 60)

    assert discovery.listening == {80}


@in_exact_time
async def test_calls_count_only_at_unpublished_ports_that_listen_and_are_never_forgotten():
    sockets = Sockets(80, 5432, 6379, 9010)
    discovery = discovering(sockets, published=[80, 443], called=[7000])

    for now, called in [(START, {80, 443, 5432, 7000, 8000}), (START + 10, {6379})]:
        sockets.called, sockets.connections = called, sockets.connections + 1
        await discovery.poll(now)

    assert discovery.called == {5432, 6379, 7000}


@pytest.mark.parametrize(
    ("options", "connections", "reads"),
    [
        ({}, [0, 0], 0),
        ({}, [1, 1, 1], 1),
        ({}, [1000, 1000, 2], 2),
        ({"published": [80, 443]}, [1, 2], 0),
        ({"called": [80, 443]}, [1, 2], 0),
    ],
)
@in_exact_time
async def test_conntrack_is_read_only_after_new_connections_while_a_port_is_unused(
    options, connections, reads
):
    sockets = Sockets(80)
    discovery = discovering(sockets, **options)

    for step, sockets.connections in enumerate(connections):
        await discovery.poll(START + 100 * step)

    assert sockets.call_scans == reads


@in_exact_time
async def test_conntrack_is_read_ever_more_rarely_but_every_minute():
    sockets, now = Sockets(80), START
    discovery = discovering(sockets)

    for reads in range(15):
        sockets.connections += 1
        await discovery.poll(now - 0.01)
        assert sockets.call_scans == reads
        await discovery.poll(now)
        assert sockets.call_scans == reads + 1
        now += min(0.5 * 1.5**reads, 60)
