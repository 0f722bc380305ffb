"""Compares an overlay's desired state with the actual one, and returns the steps to repair it. Pure.

Each step has a text for users and the change for the kernel, so that diagnosis and repair cannot differ.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import NamedTuple

from swarmlet.network.netlink import fdb, links
from swarmlet.network.netlink.fdb import NOARP, PERMANENT, Entry, address_text, mac_text
from swarmlet.network.netlink.links import Link, VxlanSettings
from swarmlet.network.netlink.rtnetlink import Call, NetlinkRequest
from swarmlet.network.overlay_spec import Interface, OverlayPeer
from swarmlet.network.virtual_services import Address

BRIDGE, VXLAN = "br0", "vxlan0"
PORT_PREFIX = "swl"

# The devices do not limit packets, only the containers' interfaces do. If a path's MTU has shrunk since, the
# kernel reports it (ICMP "fragmentation needed") instead of dropping packets silently.
DEVICE_MTU = 65485


class Step(NamedTuple):
    kind: str
    """As in Repairs.drift."""
    text: str
    """What is wrong, as shown to users."""
    change: NetlinkRequest | Call
    drift: bool
    """Whether another program has changed it since the last sync."""
    touched: str = ""
    """The link that this makes or moves: entries that it lacks afterwards do not count as drift."""
    on_host: bool = False
    """The change is for the underlay's namespace."""


class Entries(NamedTuple):
    """The desired FDB and neighbour entries of one overlay."""

    forwarding: Mapping[bytes, bytes]
    """MAC -> VTEP."""
    neighbours: Mapping[bytes, bytes]
    """Address -> MAC."""


def entries_of(peers: Iterable[OverlayPeer]) -> Entries:
    """Returns the forwarding and neighbour entries for the peers.

    If peers with the same MAC or address contradict each other, the smaller value wins on every node.
    """
    forwarding: dict[bytes, bytes] = {}
    neighbours: dict[bytes, bytes] = {}
    for peer in peers:
        mac, vtep, address = bytes.fromhex(peer.mac.replace(":", "")), peer.vtep.packed, peer.address.packed
        forwarding[mac] = min(forwarding.get(mac, vtep), vtep)
        neighbours[address] = min(neighbours.get(address, mac), mac)
    return Entries(forwarding, neighbours)


class EntryDiff(NamedTuple):
    """The entries that differ from one set of peers to the next, before and after."""

    before: Entries
    after: Entries

    def applied_to(self, entries: Entries) -> Entries:
        forwarding, neighbours = dict(entries.forwarding), dict(entries.neighbours)
        for mac in self.before.forwarding.keys() - self.after.forwarding:
            del forwarding[mac]
        for address in self.before.neighbours.keys() - self.after.neighbours:
            del neighbours[address]
        forwarding.update(self.after.forwarding)
        neighbours.update(self.after.neighbours)
        return Entries(forwarding, neighbours)


def diff_peers(before: Set[OverlayPeer], after: Set[OverlayPeer], entries: Entries) -> EntryDiff:
    """Returns the entries that differ between two sets of peers. `entries` are those of `before`."""
    differing = before ^ after
    macs = {peer.mac for peer in differing}
    addresses = _contested_addresses(differing, before, entries)
    # Peers that stay may share a MAC or, by mistake, an address with those that come and go.
    concerned = entries_of(
        peer for peer in after if peer.mac in macs or (addresses and peer.address in addresses)
    )
    changed = entries_of(differing)
    return EntryDiff(
        Entries(
            _restricted(entries.forwarding, changed.forwarding),
            _restricted(entries.neighbours, changed.neighbours),
        ),
        Entries(
            _restricted(concerned.forwarding, changed.forwarding),
            _restricted(concerned.neighbours, changed.neighbours),
        ),
    )


def _contested_addresses(
    differing: Set[OverlayPeer], before: Set[OverlayPeer], entries: Entries
) -> set[Address]:
    """Returns the changed peers' addresses that other peers may share. Usually none, which saves a search."""
    if len(entries.neighbours) != len(before):
        return {peer.address for peer in differing}
    free = {peer.address for peer in differing & before}
    added = {peer.address for peer in differing} - free
    return {address for address in added if address.packed in entries.neighbours}


def _restricted(values: Mapping[bytes, bytes], keys: Iterable[bytes]) -> dict[bytes, bytes]:
    return {key: values[key] for key in keys if key in values}


class Devices(NamedTuple):
    """The desired bridge, VXLAN device and ports of one overlay."""

    vxlan: VxlanSettings
    underlay: int
    """The underlay's namespace, by its number in the overlay's."""
    namespace_fd: int
    """The overlay's."""
    ports: Mapping[str, str]
    """Name -> MAC, as text, of every attachment. Other ports are removed."""


def device_steps(desired: Devices, links_by_name: Mapping[str, Link]) -> list[Step]:
    """Returns the steps that correct the bridge, the VXLAN device and the ports, in order.

    Steps that depend on a missing device are returned only once it exists.
    """
    steps: list[Step] = []
    bridge, vxlan = links_by_name.get(BRIDGE), links_by_name.get(VXLAN)
    if bridge is not None and bridge.kind != "bridge":
        steps.append(Step("bridge", f"{BRIDGE} is not a bridge", links.delete_link(bridge), True))
        bridge = None
    if bridge is None:
        steps.append(Step("bridge", "the bridge is missing", links.make_bridge(BRIDGE), True, BRIDGE))
    else:
        if bridge.snooping:
            off = links.set_snooping_off(bridge)
            steps.append(Step("bridge", "the bridge has multicast snooping on", off, True))
        if not bridge.up:
            steps.append(Step("bridge", "the bridge is down", links.set_up(bridge), True))
    wrong = "the VXLAN device is missing" if vxlan is None else _wrong_vxlan(desired, vxlan)
    if wrong:
        if vxlan is not None:
            steps.append(Step("vxlan", wrong, links.delete_link(vxlan), False))
        creation = links.make_vxlan(VXLAN, desired.vxlan, DEVICE_MTU, desired.namespace_fd)
        steps.append(Step("vxlan", wrong, creation, True, VXLAN, on_host=True))
    elif vxlan is not None:
        steps += _port_steps("vxlan", vxlan, bridge, flooding=True)
    for name, mac in desired.ports.items():
        if name in links_by_name:
            steps += _port_steps("port", links_by_name[name], bridge, flooding=False, mac=mac)
    for name in sorted(links_by_name.keys() - desired.ports.keys()):
        if name.startswith(PORT_PREFIX):
            text = f"{name} is attached and belongs to no container"
            steps.append(Step("port", text, links.delete_link(links_by_name[name]), False))
    return steps


def _wrong_vxlan(desired: Devices, link: Link) -> str:
    """Describes what is wrong with the VXLAN device; empty if nothing is."""
    if link.vxlan is None:
        return f"{VXLAN} is not a VXLAN device"
    if link.vxlan != desired.vxlan:
        names = (
            name
            for name, expected, actual in zip(desired.vxlan._fields, desired.vxlan, link.vxlan, strict=True)
            if expected != actual
        )
        return f"the VXLAN device has another {', '.join(names)}"
    if link.other_namespace != desired.underlay:
        return "the VXLAN device sends its packets through another namespace"
    return ""


def _port_steps(
    kind: str, port: Link, bridge: Link | None, *, flooding: bool, mac: str = ""
) -> Iterator[Step]:
    """Yields the steps that correct a bridge port's MTU, master, learning, flooding and state."""
    name = f"the port of {mac}" if mac else "the VXLAN device"
    if port.mtu != DEVICE_MTU:
        yield Step(kind, f"{name} has MTU {port.mtu}", links.set_mtu(port, DEVICE_MTU), True)
    if bridge is not None and port.master != bridge.index:
        text = f"{name} is not in the bridge"
        yield Step(kind, text, links.set_master(port, bridge.index), True, port.name)
        yield Step(kind, text, links.set_port(port, flooding=flooding), False)
    elif bridge is not None and (port.learning or port.flooding != flooding):
        text = f"{name} learns addresses, or floods where it must not"
        yield Step(kind, text, links.set_port(port, flooding=flooding), True)
    if not port.up:
        yield Step(kind, f"{name} is down", links.set_up(port), True)


def forwarding_steps(
    link: int, desired: Mapping[bytes, bytes], kernel_entries: Iterable[Entry], *, drift: bool
) -> list[Step]:
    """Returns the steps that correct the VXLAN device's FDB. `drift`: whether they count as drift."""
    current: dict[bytes, list[Entry]] = {}
    for entry in kernel_entries:
        if entry.link == link:
            current.setdefault(entry.mac, []).append(entry)
    steps: list[Step] = []
    for mac, entries in current.items():
        if (
            len(entries) == 1
            and entries[0].address == desired.get(mac)
            and _is_permanent_and_exact(entries[0])
        ):
            continue
        replaced = len(entries) == 1 and mac in desired and _is_permanent_and_exact(entries[0])
        for entry in entries:
            if replaced or (entry.address == desired.get(mac) and _is_permanent_and_exact(entry)):
                continue
            text = f"unexpected FDB entry for {mac_text(mac)} to {address_text(entry.address)}"
            # An entry that is written again below counts only there.
            counts = drift and entry.address != desired.get(mac)
            steps.append(Step("fdb", text, fdb.remove_entry(entry), counts))
    for mac, vtep in desired.items():
        vteps = [entry.address for entry in current.get(mac, ()) if _is_permanent_and_exact(entry)]
        if vtep in vteps:
            continue
        instead = f"; it goes to {address_text(vteps[0])}" if vteps else ""
        text = f"no FDB entry for {mac_text(mac)} to {address_text(vtep)}{instead}"
        steps.append(Step("fdb", text, fdb.forward_to_vtep(link, mac, vtep), drift))
    return steps


def _is_permanent_and_exact(entry: Entry) -> bool:
    return entry.exact and bool(entry.state & PERMANENT)


def neighbour_steps(
    link: int, desired: Mapping[bytes, bytes], entries: Iterable[Entry], *, drift: bool
) -> list[Step]:
    """Returns the steps that correct the neighbour entries. `drift`: as for `forwarding_steps`."""
    current = {entry.address: entry for entry in entries}
    steps: list[Step] = []
    for address, entry in current.items():
        if address not in desired:
            text = f"unexpected neighbour {address_text(address)}"
            steps.append(Step("neighbour", text, fdb.remove_entry(entry), drift))
    for address, mac in desired.items():
        existing = current.get(address)
        if existing is not None and existing.mac == mac and existing.state == PERMANENT:
            continue
        instead = f"; it has {mac_text(existing.mac)}" if existing is not None and existing.mac else ""
        text = f"no neighbour {address_text(address)} with {mac_text(mac)}{instead}"
        steps.append(Step("neighbour", text, fdb.add_neighbour(link, address, mac), drift))
    return steps


def port_entry_steps(
    ports: Mapping[int, bytes], ours: Sequence[Link], entries: Iterable[Entry], new: Set[int]
) -> list[Step]:
    """Returns the steps that leave the bridge's FDB with only each container's MAC behind its port.

    `ports`: index -> MAC of the container. `new`: indexes of ports that were not there before.
    """
    devices = {link.index for link in ours}
    device_macs = {link.mac for link in ours}
    desired = set(ports.items())
    existing: set[tuple[int, bytes]] = set()
    steps: list[Step] = []
    for entry in entries:
        is_static = entry.state & NOARP and not entry.state & PERMANENT and entry.exact
        if (entry.link, entry.mac) in desired and is_static:
            existing.add((entry.link, entry.mac))
        elif entry.link in devices and not (entry.state & PERMANENT and entry.mac in device_macs):
            text = f"the bridge has an unexpected entry for {mac_text(entry.mac)}"
            steps.append(Step("bridge_fdb", text, fdb.remove_entry(entry), entry.link not in new))
    for link, mac in sorted(desired - existing):
        text = f"the bridge does not know that {mac_text(mac)} is behind its port"
        steps.append(Step("bridge_fdb", text, fdb.forward_to_port(link, mac), link not in new))
    return steps


def address_steps(
    link: int, desired: frozenset[Interface], addresses: Iterable[Interface], *, drift: bool
) -> list[Step]:
    """Returns the steps that correct the bridge's addresses. `drift`: as for `forwarding_steps`."""
    current = frozenset(addresses)
    extra = [
        Step(
            "address",
            f"the bridge has the unexpected address {address}",
            fdb.remove_address(link, address),
            drift,
        )
        for address in current - desired
    ]
    missing = [
        Step("address", f"the bridge lacks {address}", fdb.add_address(link, address), drift)
        for address in desired - current
    ]
    return extra + missing


def changes_of(link: int, diff: EntryDiff) -> list[NetlinkRequest]:
    """Returns the netlink requests that apply a diff of FDB and neighbour entries to the link."""
    (forwarding, neighbours), (new_forwarding, new_neighbours) = diff
    return [
        *(fdb.stop_forwarding(link, mac, forwarding[mac]) for mac in forwarding.keys() - new_forwarding),
        *(fdb.remove_neighbour(link, address) for address in neighbours.keys() - new_neighbours),
        *(fdb.forward_to_vtep(link, *entry) for entry in new_forwarding.items() - forwarding.items()),
        *(fdb.add_neighbour(link, *entry) for entry in new_neighbours.items() - neighbours.items()),
    ]
