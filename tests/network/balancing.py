"""Contract tests for every balancer backend, with real packets between namespaces."""

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from ipaddress import ip_address
from pathlib import Path

import pytest

from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netlink import conntrack
from swarmlet.network.virtual_services import Address, Balancer, VirtualService
from tests.network.namespace_hosts import (
    SCTP,
    TCP,
    UDP,
    Client,
    Segment,
    again,
    ip_batch,
    segment,
    shorten_neighbour_timeout,
)

VIP = "10.99.0.100"
OTHER_VIP = "10.99.0.101"
PORT = 8080
IN_IPV6 = {f"10.99.0.{number}": f"fd00:99::{number}" for number in range(100, 105)}
_TUNNEL_IN_IPV6 = ("fd00:43::1/64 nodad", "fd00:43::2/64 nodad")
_MASQUERADE = """
add table FAMILY vpn
add chain FAMILY vpn out { type nat hook postrouting priority 100; }
add rule FAMILY vpn out iifname "tunnel" masquerade
"""


class Bench:
    """A caller with a balancer, and three servers. Virtual IPs are named by their IPv4 addresses."""

    def __init__(self, made: Segment, make: Callable[[], Balancer], version: int = 4) -> None:
        self.segment = made
        self.version = version
        self.family = socket.AF_INET if version == 4 else socket.AF_INET6
        self.caller = made.hosts["caller"]
        self.client = Client(self.caller)
        self.balancer = self.caller.run(make)

    def service(self, *active: str, vip: str = VIP, draining: tuple[str, ...] = ()) -> VirtualService:
        return VirtualService(
            ip_address(self.at(vip)),
            self.address("caller"),
            tuple(map(self.address, active)),
            tuple(map(self.address, draining)),
        )

    def at(self, vip: str) -> str:
        return vip if self.version == 4 else IN_IPV6[vip]

    def address(self, name: str) -> Address:
        host = self.segment.hosts[name]
        return ip_address(host.address if self.version == 4 else host.address6)

    def sync(self, *services: VirtualService, verify: bool = False) -> int:
        return self.caller.run(lambda: self.balancer.sync(services, verify=verify))

    def serve(self, *names: str, port: int = PORT, protocol: int = TCP) -> None:
        for name in names:
            self.segment.serve(self.segment.hosts[name], port, protocol, self.family)

    def who(self, times: int = 1, *, vip: str = VIP, port: int = PORT, protocol: int = TCP) -> list[str]:
        return [self.client.send_request(self.at(vip), port, protocol)[0] for _ in range(times)]

    @contextmanager
    def tunnel(self) -> Iterator[Client]:
        """Makes the caller a router that masquerades, as a VPN server is, and gives a client behind it."""
        near, far = ("172.31.43.1/24", "172.31.43.2/24") if self.version == 4 else _TUNNEL_IN_IPV6
        family, forwarding = (
            ("ip", "ipv4/ip_forward") if self.version == 4 else ("ip6", "ipv6/conf/all/forwarding")
        )
        own = self.caller.namespace.path.name
        with segment("far") as other:
            name = other.hosts["far"].namespace.path.name
            link = f"link add tunnel type veth peer client netns {name}"
            ip_batch(own, [link, f"addr add {near} dev tunnel", "link set tunnel up"])
            route = f"route add default via {near.partition('/')[0]}"
            ip_batch(name, ["link del eth0", f"addr add {far} dev client", "link set client up", route])
            self.caller.run(lambda: Path("/proc/sys/net", forwarding).write_text("1"))
            self.caller.run(lambda: Nft().run(_MASQUERADE.replace("FAMILY", family)))
            try:
                yield Client(other.hosts["far"])
            finally:
                self.caller.run(lambda: Nft().remove(f"{family} vpn"))
                ip_batch(own, ["link del tunnel"])


class BalancerConformance:
    """Inherited by one class of tests per back end, which says how to make it."""

    version = 4
    """Of all addresses."""

    @staticmethod
    def make() -> Balancer:
        raise NotImplementedError

    @staticmethod
    def idle_seconds() -> list[int]:
        """For how long the kernel keeps idle TCP connections, by its own account, in each place."""
        raise NotImplementedError

    @pytest.fixture(scope="class")
    @classmethod
    def hosts(cls) -> Iterator[Segment]:
        with segment("caller", "one", "two", "three") as made:
            made.hosts["caller"].run(shorten_neighbour_timeout)
            yield made

    @pytest.fixture
    def bench(self, hosts: Segment) -> Iterator[Bench]:
        bench = Bench(hosts, self.make, self.version)
        yield bench
        hosts.stop_servers()
        bench.caller.run(bench.balancer.remove)

    def test_successive_connections_reach_every_backend(self, bench: Bench) -> None:
        bench.serve("one", "two", "three")
        bench.sync(bench.service("one", "two", "three"))

        assert sorted(bench.who(6)) == ["one", "one", "three", "three", "two", "two"]

    def test_each_service_has_its_own_round_robin(self, bench: Bench) -> None:
        bench.serve("one", "two", "three")
        bench.sync(bench.service("one", "two"), bench.service("one", "two", "three", vip=OTHER_VIP))
        bench.sync(bench.service("one", "two"), bench.service("two", "three", vip=OTHER_VIP))

        first, second = zip(*(bench.who() + bench.who(vip=OTHER_VIP) for _ in range(4)), strict=True)

        assert sorted(first) == ["one", "one", "two", "two"]
        assert sorted(second) == ["three", "three", "two", "two"]

    def test_every_port_is_balanced(self, bench: Bench) -> None:
        bench.serve("one", "two", port=81)
        bench.serve("one", "two", port=65000)
        bench.sync(bench.service("one", "two"))

        assert set(bench.who(4, port=81)) == {"one", "two"}
        assert set(bench.who(4, port=65000)) == {"one", "two"}

    def test_udp_is_balanced(self, bench: Bench) -> None:
        bench.serve("one", "two", protocol=UDP)
        bench.sync(bench.service("one", "two"))

        assert set(bench.who(4, protocol=UDP)) == {"one", "two"}

    def test_sctp_is_balanced(self, bench: Bench) -> None:
        try:
            socket.socket(socket.AF_INET, socket.SOCK_STREAM, SCTP).close()
        except OSError as error:
            pytest.skip(f"this kernel has no SCTP: {error}")
        bench.serve("one", "two", protocol=SCTP)
        bench.sync(bench.service("one", "two"))

        assert set(bench.who(4, protocol=SCTP)) == {"one", "two"}

    def test_the_server_sees_the_callers_own_address(self, bench: Bench) -> None:
        bench.serve("one")
        bench.sync(bench.service("one"))

        assert bench.client.send_request(bench.at(VIP), PORT) == ("one", str(bench.address("caller")))

    def test_a_replica_reaches_its_own_service(self, bench: Bench) -> None:
        bench.serve("caller", "one")
        bench.sync(bench.service("caller", "one"))

        assert sorted(bench.who(4)) == ["caller", "caller", "one", "one"]

    def test_packets_forwarded_by_the_caller_are_balanced_like_its_own(self, bench: Bench) -> None:
        bench.serve("one", "two")
        bench.serve("one", protocol=UDP)
        vip, caller = bench.at(VIP), str(bench.address("caller"))
        with bench.tunnel() as client:
            bench.sync(bench.service("one", "two"), bench.service(vip=OTHER_VIP))

            assert {client.send_request(vip, PORT) for _ in range(4)} == {("one", caller), ("two", caller)}
            assert client.pings(vip)
            with pytest.raises(ConnectionRefusedError):
                client.connect(bench.at(OTHER_VIP), PORT)
            with client.connect(vip, PORT) as held:
                first = again(held)[0]
                bench.sync(bench.service("one", draining=("two",)))
                assert again(held)[0] == first
            assert {client.send_request(vip, PORT, each)[0] for each in (TCP, TCP, UDP)} == {"one"}
            assert bench.who() == ["one"]

    def test_the_virtual_ip_answers_a_ping_even_without_a_backend(self, bench: Bench) -> None:
        bench.sync(bench.service("one"), bench.service(vip=OTHER_VIP))

        assert bench.client.pings(bench.at(VIP))
        assert bench.client.pings(bench.at(OTHER_VIP))

    def test_without_a_backend_callers_are_refused_at_once(self, bench: Bench) -> None:
        bench.serve("one")
        bench.sync(bench.service())

        with pytest.raises(ConnectionRefusedError):
            bench.client.connect(bench.at(VIP), PORT)
        # A packet that is refused on its way out of its own host is no permission to the sender.
        refusals = (ConnectionRefusedError, PermissionError)
        with pytest.raises(refusals), bench.client.connect(bench.at(VIP), PORT, UDP) as asking:
            again(asking)

    def test_a_service_becomes_reachable_when_it_gets_its_first_backend(self, bench: Bench) -> None:
        bench.serve("one")
        bench.sync(bench.service())

        bench.sync(bench.service("one"))

        assert bench.who() == ["one"]

    def test_a_draining_backend_keeps_its_connections_and_gets_no_new_ones(self, bench: Bench) -> None:
        bench.serve("one", "two")
        bench.sync(bench.service("one"))
        held = bench.client.connect(bench.at(VIP), PORT)
        assert again(held)[0] == "one"

        bench.sync(bench.service("two", draining=("one",)))

        assert set(bench.who(6)) == {"two"}
        assert again(held)[0] == "one"
        held.close()

    def test_the_last_backend_drains_while_new_connections_are_refused(self, bench: Bench) -> None:
        bench.serve("one")
        bench.sync(bench.service("one"))
        with bench.client.connect(bench.at(VIP), PORT) as held:
            again(held)

            bench.sync(bench.service(draining=("one",)))

            with pytest.raises(ConnectionRefusedError):
                bench.client.connect(bench.at(VIP), PORT)
            assert again(held)[0] == "one"

    def test_a_backend_that_drained_takes_new_connections_again(self, bench: Bench) -> None:
        bench.serve("one", "two")
        bench.sync(bench.service("two", draining=("one",)))

        bench.sync(bench.service("one", "two"))

        assert set(bench.who(4)) == {"one", "two"}

    def test_an_idle_connection_is_kept_for_an_hour_at_least(self, bench: Bench) -> None:
        bench.sync(bench.service("one"))

        assert min(bench.caller.run(self.idle_seconds)) >= 3600

    def test_a_udp_flow_reaches_a_service_that_is_created_again(self, bench: Bench) -> None:
        bench.serve("one", "two", protocol=UDP)
        other = bench.service("one", vip=OTHER_VIP)
        bench.sync(other, bench.service("one"))
        bench.sync(other)
        with bench.client.connect(bench.at(VIP), PORT, UDP) as flow:
            flow.send(b"lost")

            bench.sync(other, bench.service("two"))

            assert again(flow)[0] == "two"

    def test_a_udp_flow_leaves_a_backend_that_is_gone(self, bench: Bench) -> None:
        bench.serve("one", "two", protocol=UDP)
        bench.sync(bench.service("one"))
        with bench.client.connect(bench.at(VIP), PORT, UDP) as flow:
            assert again(flow)[0] == "one"

            bench.sync(bench.service("two"))

            assert again(flow)[0] == "two"

    def test_changes_to_an_uncalled_service_do_not_reread_conntrack(
        self, bench: Bench, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        bench.serve("one")
        called, unused = bench.service("one"), "10.99.0.102"
        bench.sync(called, bench.service("one", "two", "three", vip=unused))
        bench.who()
        bench.sync(called, bench.service("one", "two", vip=unused))
        monkeypatch.delattr(conntrack, "RouteSocket")

        bench.sync(called, bench.service("one", vip=unused, draining=("two",)))
        bench.sync(called, bench.service("one", vip=unused))

        assert bench.who() == ["one"]

    @pytest.mark.parametrize("is_forwarded", [False, True])
    def test_a_udp_flow_that_began_after_an_earlier_change_leaves_its_backend_too(
        self, bench: Bench, is_forwarded: bool
    ) -> None:
        bench.serve("one", "two", protocol=UDP)
        vip = f"10.99.0.{103 + is_forwarded}"
        with bench.tunnel() if is_forwarded else nullcontext(bench.client) as client:
            bench.sync(bench.service("three", vip=vip))
            bench.sync(bench.service("one", vip=vip))
            with client.connect(bench.at(vip), PORT, UDP) as flow:
                assert again(flow)[0] == "one"

                bench.sync(bench.service("two", vip=vip))

                assert again(flow)[0] == "two"

    @pytest.mark.parametrize("others", [(), ("two",)], ids=["last", "one of two"])
    @pytest.mark.parametrize("is_successor", [False, True])
    def test_connections_to_a_backend_that_is_gone_are_reset(
        self, bench: Bench, others: tuple[str, ...], is_successor: bool
    ) -> None:
        bench.serve("one", "two")
        bench.sync(bench.service("one"))
        with bench.client.connect(bench.at(VIP), PORT) as held:
            again(held)
            bench.sync(bench.service(*others, draining=("one",)))
            if is_successor:
                bench.balancer = bench.caller.run(self.make)

            bench.sync(bench.service(*others))

            with pytest.raises(ConnectionResetError):
                again(held)

    def test_connections_survive_changes_of_other_services(self, bench: Bench) -> None:
        bench.serve("one", "two")
        first, second = bench.service("one"), bench.service("two", vip=OTHER_VIP)
        bench.sync(first, second)
        with (
            bench.client.connect(bench.at(VIP), PORT) as held,
            bench.client.connect(bench.at(VIP), PORT) as other,
        ):
            for services in ([first], [first, bench.service("one", "two", vip=OTHER_VIP)], [first, second]):
                bench.sync(*services)
                assert again(held)[0] == "one"
                assert again(other)[0] == "one"

        assert bench.who(2, vip=OTHER_VIP) == ["two", "two"]

    def test_the_virtual_ip_of_a_removed_service_is_removed(self, bench: Bench) -> None:
        bench.serve("one")
        bench.sync(bench.service("one"), bench.service("one", vip=OTHER_VIP))

        bench.sync(bench.service("one", vip=OTHER_VIP))

        assert bench.who(vip=OTHER_VIP) == ["one"]
        assert not bench.client.pings(bench.at(VIP))

    def test_syncing_the_same_state_again_changes_nothing(self, bench: Bench) -> None:
        services = [bench.service("one", "two"), bench.service(vip=OTHER_VIP)]
        bench.sync(*services)

        assert bench.sync(*services) == 0
        assert bench.sync(*services, verify=True) == 0

    def test_a_new_daemon_adopts_the_kernel_state_of_a_killed_one(self, bench: Bench) -> None:
        bench.serve("one", "two")
        bench.sync(bench.service("one"), bench.service("one", vip=OTHER_VIP))
        with bench.client.connect(bench.at(VIP), PORT) as held:
            again(held)
            bench.balancer = bench.caller.run(self.make)

            bench.sync(bench.service("two", draining=("one",)))

            assert again(held)[0] == "one"
        assert bench.who(2) == ["two", "two"]
        assert not bench.client.pings(bench.at(OTHER_VIP))

    def test_removal_leaves_nothing_in_the_kernel(self, bench: Bench) -> None:
        bench.sync(bench.service("one"))

        bench.caller.run(bench.balancer.remove)
        bench.caller.run(bench.balancer.remove)

        assert not bench.client.pings(bench.at(VIP))
        bench.sync(bench.service("one"))
        assert bench.client.pings(bench.at(VIP))
