"""The overlay's links as values and as changes: a bridge, a VXLAN device, veth pairs.

This module sends nothing but requests to read.
"""

import errno
import socket
import struct
import sys
from dataclasses import dataclass
from functools import cache
from operator import methodcaller
from typing import NamedTuple

from pyroute2.netlink import NLM_F_CREATE, NLM_F_EXCL
from pyroute2.netlink.rtnl import RTM_DELLINK, RTM_GETLINK, RTM_GETNSID, RTM_NEWLINK
from pyroute2.netlink.rtnl.ifinfmsg import IFF_UP, ifinfmsg, protinfo_bridge
from pyroute2.netlink.rtnl.ifinfmsg.plugins.vxlan import vxlan
from pyroute2.netlink.rtnl.nsidmsg import nsidmsg

from swarmlet.network.netlink.rtnetlink import (
    Call,
    Message,
    NetlinkRequest,
    RouteSocket,
    attributes,
    decode,
    encode,
    nested,
    number_of,
)

_SKIP_STATISTICS = 1 << 3
_NO_NAMESPACE = 0xFFFFFFFF
_LINK = struct.Struct("4xiI4x")
"""The index and the flags in `struct ifinfomsg`."""
# Without a MAC of its own, a bridge takes that of a port, and another one when that port goes.
_BRIDGE_MAC = "02:73:77:6c:00:01"


class VxlanSettings(NamedTuple):
    """The settings of a VXLAN device that decide where packets go."""

    vni: int
    port: int
    proxy: bool
    learning: bool = False
    group: bytes = b""
    local: bytes = b""
    """The source address of its packets; empty: that of their route."""
    ttl: int = 0
    metadata: bool = False


@dataclass(frozen=True)
class Link:
    index: int
    name: str
    kind: str
    """"bridge", "vxlan", "veth"; "" for loopback and hardware."""
    up: bool
    mtu: int
    mac: bytes
    master: int = 0
    """Index of the bridge that has it as a port; 0: none."""
    other: int = 0
    """Of a veth: the index of its other end, in that end's namespace."""
    other_namespace: int = -1
    """The namespace of the other end, or of a VXLAN device's packets, by its number here; -1: this one."""
    learning: bool = False
    flooding: bool = False
    """As a port: whether it gets unicast packets to unknown addresses."""
    snooping: bool = False
    alias: str = ""
    """Free text that stays with the link."""
    vxlan: VxlanSettings | None = None


def list_links(kernel: RouteSocket) -> dict[str, Link]:
    """All links of the socket's namespace, by name. Raises OSError."""
    request = encode(ifinfmsg, {"IFLA_EXT_MASK": _SKIP_STATISTICS})
    links = map(_parse_link, kernel.dump(RTM_GETLINK, request))
    return {link.name: link for link in links}


def find_link(kernel: RouteSocket, *, name: str = "", index: int = 0) -> Link | None:
    response = kernel.get(RTM_GETLINK, encode(ifinfmsg, {"IFLA_IFNAME": name} if name else {}, index=index))
    return None if response is None else _parse_link(response)


def namespace_number(kernel: RouteSocket, namespace_fd: int) -> int:
    """The number that the socket's namespace has for another one; -1: none."""
    response = kernel.get(RTM_GETNSID, encode(nsidmsg, {"NETNSA_FD": namespace_fd}))
    number = None if response is None else decode(nsidmsg, response).get_attr("NETNSA_NSID")
    return -1 if number in (None, _NO_NAMESPACE) else int(number)


def make_bridge(name: str) -> Call:
    # With the default VLAN, every entry would exist twice.
    return _make(
        name, ifname=name, kind="bridge", address=_BRIDGE_MAC, br_mcast_snooping=0, br_vlan_default_pvid=0
    )


def make_vxlan(name: str, settings: VxlanSettings, mtu: int, namespace_fd: int) -> Call:
    """Returns the call that creates a VXLAN device.

    To be sent by the underlay's socket: the device is made in the other namespace, but its packets leave
    through the underlay's. It learns nothing, and sends to no multicast group.
    """
    return _make(
        f"{name} (VNI {settings.vni}, UDP port {settings.port})",
        ifname=name,
        kind="vxlan",
        mtu=mtu,
        net_ns_fd=namespace_fd,
        vxlan_id=settings.vni,
        vxlan_learning=0,
        vxlan_proxy=int(settings.proxy),
        vxlan_port=settings.port,
        **({"vxlan_local": socket.inet_ntoa(settings.local)} if settings.local else {}),
    )


def make_veth(
    name: str, mtu: int, other: str, other_mac: bytes, other_mtu: int, namespace_fd: int, bridge: int
) -> NetlinkRequest:
    """Returns the request for a veth pair: one end in the bridge, the other in another namespace."""
    peer = {
        "IFLA_IFNAME": other,
        "IFLA_ADDRESS": other_mac.hex(":"),
        "IFLA_MTU": other_mtu,
        "IFLA_NET_NS_FD": namespace_fd,
    }
    info = nested({"IFLA_INFO_KIND": "veth", "IFLA_INFO_DATA": nested({"VETH_INFO_PEER": nested(peer)})})
    attrs = {"IFLA_IFNAME": name, "IFLA_MTU": mtu, "IFLA_MASTER": bridge, "IFLA_LINKINFO": info}
    payload = encode(ifinfmsg, attrs, flags=IFF_UP, change=IFF_UP)
    return NetlinkRequest(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, payload, f"making the pair {name}")


def delete_link(link: Link) -> NetlinkRequest:
    payload = encode(ifinfmsg, index=link.index)
    return NetlinkRequest(RTM_DELLINK, 0, payload, f"removing {link.name}", errno.ENODEV)


def set_up(link: Link) -> NetlinkRequest:
    return _set(link, f"setting {link.name} up", {}, flags=IFF_UP, change=IFF_UP)


def set_down(link: Link) -> NetlinkRequest:
    return _set(link, f"setting {link.name} down", {}, change=IFF_UP)


def set_mtu(link: Link, mtu: int) -> NetlinkRequest:
    return _set(link, f"setting the MTU of {link.name} to {mtu}", {"IFLA_MTU": mtu})


def set_alias(link: Link, alias: str) -> NetlinkRequest:
    return _set(link, f"naming {link.name}", {"IFLA_IFALIAS": alias})


def set_master(link: Link, bridge: int) -> NetlinkRequest:
    return _set(link, f"putting {link.name} in the bridge", {"IFLA_MASTER": bridge})


def set_port(link: Link, *, flooding: bool) -> NetlinkRequest:
    """Returns the request that turns off a bridge port's MAC learning, and sets its unicast flooding."""
    port = nested({"IFLA_BRPORT_LEARNING": 0, "IFLA_BRPORT_UNICAST_FLOOD": int(flooding)})
    info = nested({"IFLA_INFO_SLAVE_KIND": "bridge", "IFLA_INFO_SLAVE_DATA": port})
    return _set(link, f"setting the port {link.name}", {"IFLA_LINKINFO": info})


def set_snooping_off(link: Link) -> NetlinkRequest:
    info = nested({"IFLA_INFO_KIND": "bridge", "IFLA_INFO_DATA": nested({"IFLA_BR_MCAST_SNOOPING": 0})})
    return _set(link, f"setting the bridge {link.name}", {"IFLA_LINKINFO": info})


def _make(what: str, **settings: object) -> Call:
    """Returns the call that creates a link. `what` names it in errors."""
    return Call(methodcaller("link", "add", **settings), f"making {what}")


def _set(link: Link, what: str, attrs: dict[str, object], **fields: int) -> NetlinkRequest:
    """Returns the request that changes a link's settings. `what` describes it in errors."""
    return NetlinkRequest(RTM_NEWLINK, 0, encode(ifinfmsg, attrs, index=link.index, **fields), what)


def _parse_link(data: bytes) -> Link:
    """Parses a link's message. pyroute2 takes 1 ms for each, and an overlay has one per container."""
    index, flags = _LINK.unpack_from(data)
    link = _Attributes(ifinfmsg, data[_LINK.size :])
    info = _Attributes(ifinfmsg.ifinfo, link.raw("IFLA_LINKINFO"))
    kind, kind_data = info.text("IFLA_INFO_KIND"), info.raw("IFLA_INFO_DATA")
    is_port = info.text("IFLA_INFO_SLAVE_KIND") == "bridge"
    port = _Attributes(protinfo_bridge, info.raw("IFLA_INFO_SLAVE_DATA") if is_port else b"")
    bridge = _Attributes(ifinfmsg.ifinfo.bridge_data, kind_data if kind == "bridge" else b"")
    return Link(
        index=index,
        name=link.text("IFLA_IFNAME"),
        kind=kind,
        up=bool(flags & IFF_UP),
        mtu=link.number("IFLA_MTU"),
        mac=link.raw("IFLA_ADDRESS"),
        master=link.number("IFLA_MASTER"),
        other=link.number("IFLA_LINK"),
        other_namespace=int.from_bytes(link.raw("IFLA_LINK_NETNSID") or b"\xff", sys.byteorder, signed=True),
        learning=bool(port.number("IFLA_BRPORT_LEARNING")),
        flooding=bool(port.number("IFLA_BRPORT_UNICAST_FLOOD")),
        snooping=bool(bridge.number("IFLA_BR_MCAST_SNOOPING")),
        alias=link.text("IFLA_IFALIAS"),
        vxlan=_parse_vxlan(_Attributes(vxlan, kind_data)) if kind == "vxlan" else None,
    )


def _parse_vxlan(fields: _Attributes) -> VxlanSettings:
    return VxlanSettings(
        vni=fields.number("IFLA_VXLAN_ID"),
        port=int.from_bytes(fields.raw("IFLA_VXLAN_PORT")),
        proxy=bool(fields.number("IFLA_VXLAN_PROXY")),
        learning=bool(fields.number("IFLA_VXLAN_LEARNING")),
        group=fields.raw("IFLA_VXLAN_GROUP"),
        local=fields.raw("IFLA_VXLAN_LOCAL"),
        ttl=fields.number("IFLA_VXLAN_TTL"),
        metadata=bool(fields.number("IFLA_VXLAN_COLLECT_METADATA")),
    )


class _Attributes:
    """The attributes of a message by pyroute2's names. A missing one is empty or 0."""

    def __init__(self, message_class: Message, data: bytes) -> None:
        self._numbers = _attribute_numbers(message_class)
        self._values = attributes(data)

    def raw(self, name: str) -> bytes:
        return self._values.get(self._numbers[name], b"")

    def number(self, name: str) -> int:
        return number_of(self.raw(name))

    def text(self, name: str) -> str:
        return self.raw(name).rstrip(b"\0").decode(errors="replace")


@cache
def _attribute_numbers(message_class: Message) -> dict[str, int]:
    return {entry[0]: number for number, entry in enumerate(message_class.nla_map)}
