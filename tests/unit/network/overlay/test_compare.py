"""The changes that bring FDB and neighbour tables to their desired state, without a kernel."""

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address

import pytest
from hypothesis import given, settings
from hypothesis import strategies as some
from pyroute2.netlink.rtnl import RTM_NEWNEIGH

from swarmlet.network.netlink import fdb
from swarmlet.network.netlink.fdb import NOARP, PERMANENT, Entry
from swarmlet.network.netlink.rtnetlink import NetlinkRequest, attributes
from swarmlet.network.overlay.compare import (
    changes_of,
    diff_peers,
    entries_of,
    forwarding_steps,
    neighbour_steps,
)
from swarmlet.network.overlay_spec import OverlayPeer

pytestmark = pytest.mark.integration

LINK = 3
_DST, _MAC = 1, 2

type Table = dict[bytes, list[bytes]]
"""MAC -> VTEPs, or address -> MACs."""

few = some.integers(1, 5)
macs = few.map(lambda number: bytes([2, 0x42, 10, 0, 1, number]))
addresses = few.map(lambda number: bytes([10, 0, 1, number]))
forwarding = some.dictionaries(macs, addresses)
neighbours = some.dictionaries(addresses, macs)
peers = some.frozensets(
    some.builds(
        OverlayPeer,
        # Of more than there are MACs: some share a MAC and no address.
        some.integers(1, 10).map(lambda number: IPv4Address(bytes([10, 0, 1, number]))),
        macs.map(lambda mac: mac.hex(":")),
        addresses.map(IPv4Address),
    ),
    max_size=5,
)


def kernel_forwarding(table: Table, changes: Iterable[NetlinkRequest]) -> Table:
    """What the kernel would have of a VXLAN device's entries then."""
    after = {mac: list(vteps) for mac, vteps in table.items()}
    for change in changes:
        found = attributes(change.payload, 12)
        mac, vtep = found[_MAC], found[_DST]
        if change.kind == RTM_NEWNEIGH:
            if vtep not in after.setdefault(mac, []):
                after[mac] = [vtep, *after[mac][1:]]
        elif vtep in after.get(mac, ()):
            after[mac].remove(vtep)
    return {mac: vteps for mac, vteps in after.items() if vteps}


def kernel_neighbours(table: Mapping[bytes, bytes], changes: Iterable[NetlinkRequest]) -> dict[bytes, bytes]:
    after = dict(table)
    for change in changes:
        found = attributes(change.payload, 12)
        if change.kind == RTM_NEWNEIGH:
            after[found[_DST]] = found[_MAC]
        else:
            after.pop(found[_DST], None)
    return after


def forwarding_entry(mac: bytes, vtep: bytes, state: int = NOARP | PERMANENT) -> Entry:
    payload = fdb.forward_to_vtep(LINK, mac, vtep).payload
    return Entry(LINK, mac, vtep, state, True, payload)


def neighbour_entry(address: bytes, mac: bytes, state: int = PERMANENT) -> Entry:
    return Entry(LINK, mac, address, state, True, fdb.add_neighbour(LINK, address, mac).payload)


@given(
    wanted=forwarding,
    drift=some.booleans(),
    found=some.dictionaries(macs, some.lists(addresses, min_size=1, max_size=3, unique=True)),
)
def test_the_fdb_converges_to_the_desired_entries_from_any_state(
    wanted: dict[bytes, bytes], drift: bool, found: Table
) -> None:
    present = [forwarding_entry(mac, vtep) for mac, vteps in found.items() for vtep in vteps]

    steps = forwarding_steps(LINK, wanted, present, drift=drift)

    after = kernel_forwarding(found, (step.change for step in steps))
    assert after == {mac: [vtep] for mac, vtep in wanted.items()}


@given(wanted=neighbours, drift=some.booleans(), found=neighbours)
def test_neighbours_converge_to_the_desired_entries_from_any_state(
    wanted: dict[bytes, bytes], drift: bool, found: dict[bytes, bytes]
) -> None:
    present = [neighbour_entry(address, mac) for address, mac in found.items()]

    steps = neighbour_steps(LINK, wanted, present, drift=drift)

    assert kernel_neighbours(found, (step.change for step in steps)) == wanted


@given(wanted=neighbours, found=neighbours)
def test_every_difference_counts_as_drift_if_the_desired_state_is_unchanged(
    wanted: dict[bytes, bytes], found: dict[bytes, bytes]
) -> None:
    present = [neighbour_entry(address, mac) for address, mac in found.items()]
    differing = {address for address, _ in wanted.items() ^ found.items()}

    assert sum(step.drift for step in neighbour_steps(LINK, wanted, present, drift=True)) == len(differing)


@settings(max_examples=200)
@given(staying=peers, going=peers, coming=peers)
def test_an_incremental_peer_update_gives_the_same_tables_as_a_full_sync(
    staying: frozenset[OverlayPeer], going: frozenset[OverlayPeer], coming: frozenset[OverlayPeer]
) -> None:
    before, after = staying | going, staying | coming
    had, desired = entries_of(before), entries_of(after)

    turn = diff_peers(before, after, had)

    changes = changes_of(LINK, turn)
    on_device = [change for change in changes if _is_fdb(change)]
    others = [change for change in changes if not _is_fdb(change)]
    assert turn.applied_to(had) == desired
    assert kernel_forwarding({mac: [vtep] for mac, vtep in had.forwarding.items()}, on_device) == {
        mac: [vtep] for mac, vtep in desired.forwarding.items()
    }
    assert kernel_neighbours(had.neighbours, others) == desired.neighbours


def test_conflicting_peers_give_the_same_result_in_any_order() -> None:
    low, high = IPv4Address("192.168.0.2"), IPv4Address("192.168.0.3")
    address = IPv4Address("10.0.1.5")
    one, other = (
        OverlayPeer(address, "02:42:0a:00:01:05", low),
        OverlayPeer(address, "02:42:0a:00:01:05", high),
    )

    found = [entries_of(peers) for peers in ([one, other], [other, one])]

    assert found[0] == found[1]
    assert set(found[0].forwarding.values()) == {low.packed}


def test_an_entry_that_the_kernel_may_expire_is_rewritten() -> None:
    mac, vtep, address = bytes(5) + b"\1", bytes([10, 0, 0, 1]), bytes([10, 0, 1, 5])
    forgotten = forwarding_steps(LINK, {mac: vtep}, [forwarding_entry(mac, vtep, state=2)], drift=True)
    stale = neighbour_steps(LINK, {address: mac}, [neighbour_entry(address, mac, state=4)], drift=True)

    assert [step.change.kind for step in stale] == [RTM_NEWNEIGH]
    assert [step.drift for step in forgotten] == [False, True]
    assert forgotten[-1].change == fdb.forward_to_vtep(LINK, mac, vtep)


def _is_fdb(change: NetlinkRequest) -> bool:
    return change.payload[0] == 7
