"""Batched rtnetlink changes succeed or fail one by one, and reads return the kernel's state."""

import gc
from collections.abc import Iterator
from ipaddress import IPv4Address
from socket import AF_INET

import pytest
from pyroute2.netlink.rtnl import RTM_NEWNEIGH
from pyroute2.netlink.rtnl.ndmsg import ndmsg

from swarmlet.network.netlink import fdb, links, underlay
from swarmlet.network.netlink.links import Link
from swarmlet.network.netlink.rtnetlink import NetlinkRequest, RouteSocket, encode
from tests.network.namespace_hosts import Host, can_make_namespaces, segment

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

NO_SUCH_DEVICE = 19
NOWHERE = 9999
MAC = bytes.fromhex("02420a000105")


@pytest.fixture(scope="module")
def host() -> Iterator[Host]:
    with segment("host") as made:
        yield made.hosts["host"]


@pytest.fixture
def kernel(host: Host) -> Iterator[RouteSocket]:
    with host.run(RouteSocket) as opened:
        yield opened


@pytest.fixture
def eth0(kernel: RouteSocket) -> Link:
    return links.list_links(kernel)["eth0"]


def test_a_refused_change_is_identified_and_does_not_stop_the_other_changes(
    kernel: RouteSocket, eth0: Link
) -> None:
    addresses = [bytes([10, 1, number // 200, number % 200 + 1]) for number in range(1000)]
    # First and last of a message, some in between, and the very last of all.
    bad = {0, 63, 64, 500, 501, 999}
    changes = [
        fdb.add_neighbour(NOWHERE if number in bad else eth0.index, address, MAC)
        for number, address in enumerate(addresses)
    ]

    refusals = kernel.apply(changes)

    assert [(changes.index(each.change), each.number) for each in refusals] == [
        (number, NO_SUCH_DEVICE) for number in sorted(bad)
    ]
    found = {entry.address for entry in fdb.list_neighbours(kernel, eth0.index)}
    assert found == {address for number, address in enumerate(addresses) if number not in bad}


def test_a_batch_in_which_every_change_is_refused_reports_them_all(kernel: RouteSocket) -> None:
    changes = [fdb.add_neighbour(NOWHERE, bytes([10, 2, 0, number]), MAC) for number in range(250)]

    assert [each.change for each in kernel.apply(changes)] == changes


def test_removing_a_missing_neighbour_is_no_error(kernel: RouteSocket, eth0: Link) -> None:
    assert kernel.apply([fdb.remove_neighbour(eth0.index, bytes([10, 3, 0, 1]))]) == []


def test_a_refusal_has_the_kernels_error_message(kernel: RouteSocket, eth0: Link) -> None:
    changes = [links.make_bridge("eth0"), links.set_mtu(eth0, 1)]

    refusals = kernel.apply(changes)

    assert [str(refusal) for refusal in refusals] == [
        "making eth0: File exists",
        "setting the MTU of eth0 to 1: Invalid argument (mtu less than device minimum)",
    ]


def test_a_refusal_in_a_batch_has_the_kernels_error_message(kernel: RouteSocket, eth0: Link) -> None:
    without_address = encode(ndmsg, family=AF_INET, ifindex=eth0.index)

    (refusal,) = kernel.apply([NetlinkRequest(RTM_NEWNEIGH, 0, without_address, "writing a neighbour")])

    assert str(refusal) == "writing a neighbour: Invalid argument (Network address not specified)"


def test_messages_and_sockets_are_freed_without_the_garbage_collector(host: Host, eth0: Link) -> None:
    def read_and_write() -> None:
        with host.run(RouteSocket) as kernel:
            underlay.path_mtus(kernel, [IPv4Address("192.0.2.1")])
            kernel.apply([links.set_up(links.list_links(kernel)["eth0"])])
            kernel.apply([fdb.remove_neighbour(eth0.index, bytes([10, 3, 0, 1]))])

    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        read_and_write()
        gc.collect()
        left = {type(each) for each in gc.garbage if type(each).__module__.startswith("pyroute2")}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()

    assert left == set()


def test_looking_up_a_missing_link_returns_none(kernel: RouteSocket) -> None:
    assert links.find_link(kernel, name="nobody") is None
    assert links.find_link(kernel, index=NOWHERE) is None
