"""FDB entries, neighbours and addresses, as values and as changes.

MAC and IP addresses are packed bytes here, since a network has thousands. This module sends nothing but dump
requests.
"""

import errno
import struct
from functools import cache
from ipaddress import IPv4Address, IPv6Address, ip_interface
from operator import methodcaller
from socket import AF_BRIDGE, AF_INET, AF_INET6, inet_ntop
from typing import NamedTuple

from pyroute2.netlink import NLM_F_CREATE, NLM_F_REPLACE
from pyroute2.netlink.rtnl import RTM_DELNEIGH, RTM_GETADDR, RTM_GETNEIGH, RTM_NEWNEIGH, rt_scope
from pyroute2.netlink.rtnl.ifaddrmsg import IFA_F_NODAD, ifaddrmsg
from pyroute2.netlink.rtnl.ndmsg import NTF_MASTER, NTF_SELF, NUD_NOARP, NUD_PERMANENT, ndmsg

from swarmlet.network.netlink.rtnetlink import Call, NetlinkRequest, RouteSocket, attributes, decode, encode
from swarmlet.network.overlay_spec import Interface

NOARP: int = NUD_NOARP
PERMANENT: int = NUD_PERMANENT
_REPLACE = NLM_F_CREATE | NLM_F_REPLACE
_IDENTITY = ("DST", "LLADDR", "VLAN", "PORT", "VNI", "IFINDEX", "SRC_VNI", "NH_ID")
# For `read_entry`, from linux/neighbour.h.
_NEIGHBOUR = struct.Struct("4xiHBx")
_DST, _MAC, _MASTER = 1, 2, 9
_QUALIFIERS = frozenset({5, 6, 7, 8, 13})


class Entry(NamedTuple):
    """A forwarding entry (MAC behind a port or a VTEP) or a neighbour (IP address with MAC)."""

    link: int
    """Its index."""
    mac: bytes
    address: bytes
    """The VTEP's, or the neighbour's; empty for an entry of the bridge."""
    state: int
    exact: bool
    """Whether MAC and address alone decide: the entry has no VNI, port, VLAN, interface or nexthop."""
    raw: bytes
    """The entry as it was read, to remove exactly this one."""
    of_bridge: bool = False
    """It is the bridge's entry for this link, not the link's own."""


def list_forwarding(kernel: RouteSocket) -> tuple[list[Entry], list[Entry]]:
    """The entries of the VXLAN devices themselves, and those of the bridge. Raises OSError."""
    entries = _entries(kernel, AF_BRIDGE)
    return [entry for entry in entries if not entry.of_bridge], [
        entry for entry in entries if entry.of_bridge
    ]


def list_neighbours(kernel: RouteSocket, index: int) -> list[Entry]:
    """The neighbours of one link and both families, without the kernel's for multicast. Raises OSError."""
    entries = _entries(kernel, AF_INET) + _entries(kernel, AF_INET6)
    return [entry for entry in entries if entry.link == index and entry.state != NOARP]


def list_addresses(kernel: RouteSocket, index: int = 0) -> dict[Interface, int]:
    """Maps addresses to links, for one link or all, without IPv6's link-local ones. Raises OSError."""
    links_by_address: dict[Interface, int] = {}
    for data in kernel.dump(RTM_GETADDR, encode(ifaddrmsg)):
        # Before decoding: a host has such an address for each container.
        family, _, _, scope = data[:4]
        if family == AF_INET6 and scope == rt_scope["link"]:
            continue
        message = decode(ifaddrmsg, data)
        if index not in (0, message["index"]) or message["family"] not in (AF_INET, AF_INET6):
            continue
        address = ip_interface(
            (message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS"), message["prefixlen"])
        )
        links_by_address[address] = message["index"]
    return links_by_address


def read_entry(data: bytes) -> Entry:
    """Parses an FDB or neighbour entry from its netlink message.

    Avoids pyroute2, which takes 1.4 s for the entries of 5,000 containers instead of 0.1 s.
    They are read every few seconds, and changes, which may take 20 ms, wait meanwhile.
    """
    index, state, flags = _NEIGHBOUR.unpack_from(data)
    fields = attributes(data, _NEIGHBOUR.size)
    exact = _QUALIFIERS.isdisjoint(fields)
    of_bridge = not flags & NTF_SELF and bool(flags & NTF_MASTER or _MASTER in fields)
    return Entry(index, fields.get(_MAC, b""), fields.get(_DST, b""), state, exact, data, of_bridge)


def forward_to_vtep(index: int, mac: bytes, vtep: bytes) -> NetlinkRequest:
    """Returns the request that adds or replaces the FDB entry from a MAC address to a VTEP."""
    return NetlinkRequest(RTM_NEWNEIGH, _REPLACE, _encode_fdb_entry(index, mac, vtep), "writing an FDB entry")


def stop_forwarding(index: int, mac: bytes, vtep: bytes) -> NetlinkRequest:
    """Returns the request that removes the FDB entry from a MAC address to a VTEP."""
    return NetlinkRequest(
        RTM_DELNEIGH, 0, _encode_fdb_entry(index, mac, vtep), "removing an FDB entry", errno.ENOENT
    )


def forward_to_port(index: int, mac: bytes) -> NetlinkRequest:
    """Returns the request for a static bridge entry. A PERMANENT one would deliver to the bridge itself."""
    attrs = {"NDA_LLADDR": mac_text(mac)}
    payload = encode(ndmsg, attrs, family=AF_BRIDGE, ifindex=index, state=NOARP, flags=NTF_MASTER)
    return NetlinkRequest(RTM_NEWNEIGH, _REPLACE, payload, "writing the bridge's entry of a port")


def add_neighbour(index: int, address: bytes, mac: bytes) -> NetlinkRequest:
    """Returns the request that adds or replaces a permanent neighbour entry."""
    return NetlinkRequest(
        RTM_NEWNEIGH,
        _REPLACE,
        _encode_neighbour(index, address, NDA_LLADDR=mac_text(mac)),
        "writing a neighbour",
    )


def remove_neighbour(index: int, address: bytes) -> NetlinkRequest:
    return NetlinkRequest(
        RTM_DELNEIGH, 0, _encode_neighbour(index, address), "removing a neighbour", errno.ENOENT
    )


def remove_entry(entry: Entry) -> NetlinkRequest:
    """Returns the request that removes exactly this entry, whichever program made it."""
    message = decode(ndmsg, entry.raw)
    attrs = {
        f"NDA_{name}": value for name in _IDENTITY if (value := message.get_attr(name)) not in (None, "")
    }
    flags = NTF_MASTER if entry.of_bridge else message["flags"]
    payload = encode(
        ndmsg, attrs, family=message["family"], ifindex=entry.link, state=entry.state, flags=flags
    )
    return NetlinkRequest(RTM_DELNEIGH, 0, payload, "removing an unexpected entry", errno.ENOENT)


def add_address(index: int, address: Interface) -> Call:
    flags = IFA_F_NODAD if address.version == 6 else 0
    method = methodcaller("addr", "replace", flags=flags, **_address_arguments(index, address))
    return Call(method, f"giving the bridge {address}")


def remove_address(index: int, address: Interface) -> Call:
    method = methodcaller("addr", "del", **_address_arguments(index, address))
    return Call(method, f"taking {address} from the bridge", errno.EADDRNOTAVAIL)


def mac_text(mac: bytes) -> str:
    return mac.hex(":")


def address_text(address: bytes) -> str:
    if len(address) == 4:
        return str(IPv4Address(address))
    return str(IPv6Address(address)) if len(address) == 16 else "nowhere"


def _entries(kernel: RouteSocket, family: int) -> list[Entry]:
    """Dumps the neighbours of an address family, or the FDB entries for AF_BRIDGE."""
    return [read_entry(data) for data in kernel.dump(RTM_GETNEIGH, _dump_request(family))]


@cache
def _dump_request(family: int) -> bytes:
    return encode(ndmsg, family=family)


def _encode_fdb_entry(index: int, mac: bytes, vtep: bytes) -> bytes:
    attrs = {"NDA_LLADDR": mac_text(mac), "NDA_DST": inet_ntop(_family(vtep), vtep)}
    return encode(ndmsg, attrs, family=AF_BRIDGE, ifindex=index, state=NOARP | PERMANENT, flags=NTF_SELF)


def _encode_neighbour(index: int, address: bytes, **attrs: str) -> bytes:
    family = _family(address)
    attrs["NDA_DST"] = inet_ntop(family, address)
    return encode(ndmsg, attrs, family=family, ifindex=index, state=PERMANENT)


def _address_arguments(index: int, address: Interface) -> dict[str, object]:
    return {"index": index, "address": str(address.ip), "prefixlen": address.network.prefixlen}


def _family(address: bytes) -> int:
    return AF_INET if len(address) == 4 else AF_INET6
