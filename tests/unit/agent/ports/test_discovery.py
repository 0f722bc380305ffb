"""Which listening ports a node finds of a task, and how soon."""

import pytest

from swarmlet.agent.ports.discovery import PortDiscovery
from swarmlet.api import pb
from swarmlet.network.netlink.listeners import SocketEntry
from tests.simulated_sockets import SimulatedSockets

START = 100.0


class Sockets(SimulatedSockets):
    """Has listeners on any address, and counts the expensive reads."""

    def __init__(self, *ports, others=()):
        super().__init__()
        self.ports = set(ports)
        self.others = [SocketEntry(host, port) for host, port in others]
        self.scans = 0

    def listeners(self):
        self.scans += 1
        return [*super().listeners(), *self.others]


def discovering(sockets, *, published=(), routed=(), **reported):
    ports, routes = ([{"target_port": port} for port in ports] for ports in (published, routed))
    task = pb.Task(endpoint={"spec": {"ports": ports, "routes": routes}})
    return PortDiscovery(sockets, task, pb.ObservedPorts(**reported), START)


def test_port_discovery_resumes_from_the_previously_reported_ports():
    discovery = discovering(
        Sockets(), published=[80, 81], routed=[81, 82], listening=[80, 90], on_loopback=[91]
    )

    assert (discovery.listening, discovery.published) == ({80, 90}, {80, 81, 82})
    assert (discovery.addresses, discovery.on_loopback) == ([], {91})


def test_only_ports_that_clients_can_reach_count_but_all_addresses_are_shown():
    others = [("::", 80), ("127.0.0.1", 81), ("::1", 82), ("::", 83), ("10.0.0.5", 84), ("fd00::5", 85)]
    discovery = discovering(Sockets(80, others=others))

    discovery.poll(START)

    assert (discovery.listening, discovery.on_loopback) == ({80}, {81, 82})
    assert discovery.addresses == ["80", "127.0.0.1:81", "[::1]:82", "[::]:83", "10.0.0.5:84", "[fd00::5]:85"]


def test_an_ipv4_wildcard_listener_hides_only_the_ipv6_wildcard_listener_of_its_port():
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
def test_a_new_port_is_found_after_a_tenth_of_the_tasks_age_and_within_30_seconds(age, interval):
    sockets = Sockets(80)
    discovery = discovering(sockets, published=[80, 443])
    discovery.poll(START + age)
    sockets.ports.add(9000)

    discovery.poll(START + age + interval - 0.01)
    assert (discovery.listening, sockets.scans) == ({80}, 1)
    discovery.poll(START + age + interval)
    assert discovery.listening == {80, 9000}


def test_a_published_port_is_found_at_once():
    sockets = Sockets(9000)
    discovery = discovering(sockets, published=[80])
    discovery.poll(START + 3600)
    discovery.poll(START + 3601)
    assert sockets.scans == 1

    sockets.ports.add(80)
    discovery.poll(START + 3602)

    assert discovery.listening == {80, 9000}


def test_polling_stops_after_twenty_port_changes_and_idle_polls_do_not_count():
    sockets = Sockets()
    discovery = discovering(sockets)

    for step in range(2, 60):
        sockets.ports = {40000 + step // 2}
        discovery.poll(START + 30 * step)

    assert discovery.listening == {40020}


def test_a_requested_scan_works_after_twenty_changes_and_does_not_restart_polling():
    sockets = Sockets()
    discovery = discovering(sockets)
    for count in range(1, 26):
        sockets.ports = {80} if count % 2 else set()
        discovery.scan(START)

    sockets.ports = {81}
    discovery.poll(START + 60)

    assert discovery.listening == {80}
