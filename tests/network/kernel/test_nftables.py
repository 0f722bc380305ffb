"""The nftables balancer: what every balancer must do, and repairing what somebody else broke."""

import socket
from contextlib import ExitStack, suppress
from ipaddress import IPv4Address, ip_address
from pathlib import Path
from typing import Any

import pytest

from swarmlet.network.balancer.factory import choose_balancer
from swarmlet.network.balancer.nftables import TABLE, NftablesBalancer
from swarmlet.network.netfilter import nft_elements
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netfilter.nft_elements import Element, exchange
from swarmlet.network.netfilter.ruletable import RuleTable
from swarmlet.network.virtual_services import Balancer, BalancerFailed, VirtualService
from swarmlet.node.process.openfiles import allow_open_files
from tests.network.balancing import IN_IPV6, OTHER_VIP, PORT, VIP, BalancerConformance, Bench
from tests.network.namespace_hosts import (
    RESPONSE_TIMEOUT_SECONDS,
    again,
    can_make_namespaces,
    ip_batch,
    segment,
)

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]


def test_choosing_a_balancer_leaves_nothing_in_the_kernel() -> None:
    with segment("caller") as made:
        caller = made.hosts["caller"]

        chosen = caller.run(choose_balancer)

        assert chosen.balances_ipv6
        tables = caller.run(lambda: Nft().listed("list tables"))
        assert not [each for each in tables or () if "table" in each]


def test_no_socket_holds_the_namespace_between_commands() -> None:
    def sockets() -> set[str]:
        found = set()
        for fd in Path("/proc/self/fd").iterdir():
            with suppress(FileNotFoundError):
                found.add(str(fd.readlink()))
        return {each for each in found if each.startswith("socket:")}

    before = sockets()
    nft = Nft()
    nft.listed("list tables")

    assert sockets() <= before


def test_rules_are_written_and_read_by_a_daemon_with_thousands_of_open_files() -> None:
    def change_and_list():
        nft = Nft()
        nft.run("add table ip busy\nadd set ip busy ports { type inet_service; elements = { 80 }; }")
        with pytest.raises(BalancerFailed, match="No such file"):
            nft.run("add table ip half\ndelete table ip none")
        whole, terse = (nft.listed("list table ip busy", elements=each)[-1]["set"] for each in (True, False))
        return whole["elem"], "elem" in terse, nft.listed("list table ip half")

    allow_open_files()
    with segment("caller") as made, ExitStack() as files:
        for _ in range(2000):
            files.enter_context(socket.socket())

        assert made.hosts["caller"].run(change_and_list) == ([80], False, None)
    assert Nft().listed("list table ip busy") is None


def test_a_source_port_reused_after_an_unanswered_connection_reaches_a_server() -> None:
    with segment("caller", "one") as made:
        bench = Bench(made, NftablesBalancer)
        dead = VirtualService(ip_address(VIP), bench.address("caller"), (ip_address("10.99.0.77"),))
        bench.serve("one")
        bench.sync(dead)

        def connect(seconds: float) -> socket.socket:
            connection = socket.socket()
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            connection.settimeout(seconds)
            connection.bind(("", 45678))
            connection.connect((VIP, PORT))
            return connection

        with pytest.raises(OSError):
            bench.caller.run(lambda: connect(0.1))
        bench.sync(bench.service("one"))

        with bench.caller.run(lambda: connect(RESPONSE_TIMEOUT_SECONDS)) as connection:
            assert again(connection)[0] == "one"


class TestNftablesForIPv6(BalancerConformance):
    version = 6

    @staticmethod
    def make() -> Balancer:
        return NftablesBalancer()

    @staticmethod
    def idle_seconds() -> list[int]:
        return [int(Path("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established").read_text())]

    @pytest.mark.parametrize(
        "damage",
        [
            f"delete element ip6 {TABLE} services {{ {IN_IPV6[VIP]} : goto among_2 }}",
            f"delete element ip6 {TABLE} backends_2 {{ {IN_IPV6[VIP]} . 1 : fd00:99::3 }}",
            f"delete table ip6 {TABLE}",
        ],
    )
    def test_external_damage_is_repaired(self, bench: Bench, damage: str) -> None:
        bench.serve("one", "two")
        desired = bench.service("one", "two")
        bench.sync(desired)
        bench.caller.run(lambda: Nft().run(damage))

        assert bench.sync(desired, verify=True) == 1

        assert set(bench.who(4)) == {"one", "two"}
        assert bench.sync(desired, verify=True) == 0

    def test_a_change_does_not_rewrite_the_whole_table(
        self, bench: Bench, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        bench.serve("one", "two")
        bench.sync(bench.service("one"), bench.service(vip=OTHER_VIP))
        monkeypatch.setattr(RuleTable, "_write_all", lambda *_: pytest.fail("it began anew"))

        bench.sync(bench.service("one", "two"))

        assert set(bench.who(4)) == {"one", "two"}
        assert not bench.client.pings(bench.at(OTHER_VIP))

    def test_replacing_a_backend_changes_only_its_own_map_element(
        self, bench: Bench, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        bench.serve("two", "three")
        bench.sync(bench.service("one", "two"))
        touched: list[str] = []

        def watched(table: str, out: list[Element], into: list[Element], **family: int) -> None:
            touched.extend(name for name, _, _ in (*out, *into))
            exchange(table, out, into, **family)

        monkeypatch.setattr(nft_elements, "exchange", watched)

        bench.sync(bench.service("three", "two"))

        assert touched == ["backends_2"] * 2
        assert set(bench.who(4)) == {"two", "three"}

    def test_a_write_for_one_ip_family_causes_no_listing_of_the_other(
        self, bench: Bench, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        four = VirtualService(
            IPv4Address(VIP), IPv4Address(bench.caller.address), (IPv4Address("10.99.0.2"),)
        )
        bench.sync(four, bench.service("one"))
        bench.sync(four, bench.service("one", "two"))
        monkeypatch.setattr(Nft, "listed", lambda *_, **__: pytest.fail("it was listed"))

        assert bench.sync(four, bench.service("one", "two"), verify=True) == 0


class TestNftables(BalancerConformance):
    @staticmethod
    def make() -> Balancer:
        return NftablesBalancer()

    @staticmethod
    def idle_seconds() -> list[int]:
        return [int(Path("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established").read_text())]

    @pytest.mark.parametrize(
        ("damage", "services"),
        [
            (f"delete element ip {TABLE} services {{ {VIP} : goto among_2 }}", 1),
            (f"delete element ip {TABLE} backends_2 {{ {VIP} . 1 : 10.99.0.3 }}", 1),
            (f"delete element ip {TABLE} pings {{ {OTHER_VIP} : 10.99.0.1 }}", 1),
            (f"delete element ip {TABLE} unserved {{ {OTHER_VIP} }}", 1),
            (f"add element ip {TABLE} unserved {{ 10.99.0.2 }}", 1),
            (f"flush chain ip {TABLE} among_2", 2),
            (f"flush chain ip {TABLE} output", 2),
            (f"delete table ip {TABLE}", 2),
        ],
    )
    def test_external_damage_is_repaired(self, bench: Bench, damage: str, services: int) -> None:
        bench.serve("one", "two")
        desired = [bench.service("one", "two"), bench.service(vip=OTHER_VIP)]
        bench.sync(*desired)
        bench.caller.run(lambda: Nft().run(damage))

        repaired = bench.sync(*desired, verify=True)

        assert repaired == services
        assert set(bench.who(4)) == {"one", "two"}
        assert bench.client.pings(OTHER_VIP)
        assert bench.sync(*desired, verify=True) == 0

    def test_a_chain_added_by_a_later_sync_is_repaired_too(self, bench: Bench) -> None:
        bench.serve("one", "two", "three")
        bench.sync(bench.service("one"))
        desired = bench.service("one", "two", "three")
        bench.sync(desired)
        assert bench.sync(desired, verify=True) == 0
        bench.caller.run(lambda: Nft().run(f"flush chain ip {TABLE} among_3"))

        assert bench.sync(desired, verify=True) == 1

        assert set(bench.who(6)) == {"one", "two", "three"}

    def test_rules_are_listed_only_after_another_programs_transaction(
        self, bench: Bench, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        listings: list[str] = []
        listed = Nft.listed

        def counted(nft: Nft, command: str, *, elements: bool = True) -> list[dict[str, Any]] | None:
            listings.append(command)
            return listed(nft, command, elements=elements)

        bench.sync(bench.service("one"), bench.service(vip=OTHER_VIP))
        bench.sync(bench.service("one", "two"))
        monkeypatch.setattr(Nft, "listed", counted)

        bench.sync(bench.service("one", "two"), verify=True)
        assert len(listings) == 0
        bench.caller.run(lambda: Nft().run("add table ip somebodys"))
        assert bench.sync(bench.service("one", "two"), verify=True) == 0
        assert len(listings) == 1
        bench.sync(bench.service("one", "two"), verify=True)
        assert len(listings) == 1


def test_a_kernel_tunnel_to_a_service_leaves_a_backend_that_is_gone() -> None:
    with segment("caller", "one", "two") as made, ExitStack() as sockets:
        bench = Bench(made, NftablesBalancer)
        bench.sync(bench.service("one", "two"))
        bench.sync(bench.service("one"))
        device = f"link add tunnel type vxlan id 7 remote {VIP} dstport {PORT} srcport 40000 40001"
        lines = [device, "link set tunnel addrgenmode none", "link set tunnel up"]
        ip_batch(bench.caller.namespace.path.name, lines)
        sender = sockets.enter_context(
            bench.caller.run(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
        )

        for name in ("one", "two"):
            server = sockets.enter_context(
                made.hosts[name].run(lambda: socket.socket(type=socket.SOCK_DGRAM))
            )
            server.bind(("", PORT))
            server.settimeout(10)
            bench.sync(bench.service(name))
            bench.caller.run(
                lambda: sender.sendto(b"\xff" * 6 + b"\x02" * 6 + b"\x88\xb5" + bytes(46), ("tunnel", 0))
            )

            assert server.recv(2048)
