"""Kernel ipsets of addresses and ports, and rules that match on them."""

import subprocess
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.netlink.ipset import ADDRESSES, PORTS, IpSet, Kind, Port
from swarmlet.network.virtual_services import BalancerFailed
from tests.network.namespace_hosts import TCP, UDP, Host, can_make_namespaces, segment

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

ONE, TWO = IPv4Address("10.1.0.1"), IPv4Address("10.1.0.2")


@pytest.fixture(scope="module")
def host() -> Iterator[Host]:
    with segment("caller") as made:
        try:
            made.hosts["caller"].run(lambda: IpSet("TRIED", PORTS))
        except FailedPrecondition as error:
            pytest.skip(str(error))
        yield made.hosts["caller"]


def test_addresses_and_their_marks_are_added_changed_and_removed(host: Host) -> None:
    def work() -> list[object]:
        addresses = IpSet("OURS", ADDRESSES)
        found: list[object] = [addresses.present()]
        addresses.make()
        addresses.change([], {ONE: int(ONE), TWO: 0})
        found.append(addresses.present())
        addresses.make()
        addresses.change([ONE, IPv4Address("10.1.0.9")], {TWO: 7})
        found.append(addresses.present())
        addresses.remove()
        addresses.remove()
        return [*found, addresses.present()]

    assert host.run(work) == [None, {ONE: int(ONE), TWO: 0}, {TWO: 7}, None]


def test_a_port_set_stores_network_protocol_and_port(host: Host) -> None:
    everywhere = {Port(IPv4Network(half), TCP, 80): 0 for half in ("0.0.0.0/1", "128.0.0.0/1")}
    on_one = {Port(IPv4Network(ONE), UDP, 53): 1}

    def work() -> object:
        ports = IpSet("OURS", PORTS)
        ports.make()
        ports.change([], everywhere | on_one)
        found = ports.present()
        ports.remove()
        return found

    assert host.run(work) == everywhere | on_one


def test_a_set_cannot_be_removed_while_a_rule_uses_it(host: Host) -> None:
    def work() -> None:
        addresses = IpSet("OURS", ADDRESSES)
        addresses.make()
        rule = ["OUTPUT", "-m", "set", "--match-set", "OURS", "dst", "-j", "DROP"]
        subprocess.run(["iptables", "-A", *rule], check=True)
        with pytest.raises(BalancerFailed, match="OURS"):
            addresses.remove()
        subprocess.run(["iptables", "-D", *rule], check=True)
        addresses.remove()

    host.run(work)


def test_an_unsupported_set_type_names_the_kernel_module_to_load(host: Host) -> None:
    nowhere = Kind("hash:dreams", 0, ADDRESSES.describe, ADDRESSES.read)

    with pytest.raises(FailedPrecondition, match="load the module ip_set_hash_dreams"):
        host.run(lambda: IpSet("OURS", nowhere))
