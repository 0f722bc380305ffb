"""The overlay's links as values and as changes: a bridge, a VXLAN device, veth pairs.

This module sends nothing but requests to read.
"""

from __future__ import annotations

import errno
import socket
from dataclasses import dataclass
from operator import methodcaller
from typing import NamedTuple

from pyroute2.netlink import nlmsg
from pyroute2.netlink.rtnl import RTM_GETLINK, RTM_GETNSID
from pyroute2.netlink.rtnl.ifinfmsg import IFF_UP, ifinfmsg
from pyroute2.netlink.rtnl.nsidmsg import nsidmsg

from swarmlet.network.netlink.rtnetlink import Call, Message, RouteSocket, decode, encode

_SKIP_STATISTICS = 1 << 3
_NO_NAMESPACE = 0xFFFFFFFF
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
    links = (_parse_link(decode(ifinfmsg, data)) for data in kernel.dump(RTM_GETLINK, request))
    return {link.name: link for link in links}


def find_link(kernel: RouteSocket, *, name: str = "", index: int = 0) -> Link | None:
    found = kernel.get(RTM_GETLINK, encode(ifinfmsg, {"IFLA_IFNAME": name} if name else {}, index=index))
    return None if found is None else _parse_link(decode(ifinfmsg, found))


def namespace_number(kernel: RouteSocket, namespace_fd: int) -> int:
    """The number that the socket's namespace has for another one; -1: none."""
    found = kernel.get(RTM_GETNSID, encode(nsidmsg, {"NETNSA_FD": namespace_fd}))
    number = None if found is None else decode(nsidmsg, found).get_attr("NETNSA_NSID")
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
) -> Call:
    """Returns the call that creates a veth pair: one end in the bridge, the other in another namespace."""
    peer = {"ifname": other, "address": other_mac.hex(":"), "mtu": other_mtu, "net_ns_fd": namespace_fd}
    return _make(f"the pair {name}", ifname=name, kind="veth", mtu=mtu, master=bridge, peer=peer, state="up")


def delete_link(link: Link) -> Call:
    return Call(methodcaller("link", "del", index=link.index), f"removing {link.name}", errno.ENODEV)


def set_up(link: Link) -> Call:
    return _set(link, f"setting {link.name} up", state="up")


def set_down(link: Link) -> Call:
    return _set(link, f"setting {link.name} down", state="down")


def set_mtu(link: Link, mtu: int) -> Call:
    return _set(link, f"setting the MTU of {link.name} to {mtu}", mtu=mtu)


def set_alias(link: Link, alias: str) -> Call:
    return _set(link, f"naming {link.name}", ifalias=alias)


def set_master(link: Link, bridge: int) -> Call:
    return _set(link, f"putting {link.name} in the bridge", master=bridge)


def set_port(link: Link, *, flooding: bool) -> Call:
    """Returns the call that turns off a bridge port's MAC learning, and sets its unicast flooding."""
    method = methodcaller("brport", "set", index=link.index, learning=0, unicast_flood=int(flooding))
    return Call(method, f"setting the port {link.name}")


def set_snooping_off(link: Link) -> Call:
    return _set(link, f"setting the bridge {link.name}", kind="bridge", br_mcast_snooping=0)


def _make(what: str, **settings: object) -> Call:
    """Returns the call that creates a link. `what` names it in errors."""
    return Call(methodcaller("link", "add", **settings), f"making {what}")


def _set(link: Link, what: str, **settings: object) -> Call:
    """Returns the call that changes a link's settings. `what` describes it in errors."""
    return Call(methodcaller("link", "set", index=link.index, **settings), what)


def _parse_link(message: Message) -> Link:
    absent = nlmsg()
    info = message.get_attr("IFLA_LINKINFO", absent)
    kind = info.get_attr("IFLA_INFO_KIND", "")
    is_port = info.get_attr("IFLA_INFO_SLAVE_KIND") == "bridge"
    own = info.get_attr("IFLA_INFO_DATA", absent) if kind in ("bridge", "vxlan") else absent
    port = info.get_attr("IFLA_INFO_SLAVE_DATA", absent) if is_port else absent
    return Link(
        index=message["index"],
        name=str(message.get_attr("IFLA_IFNAME")),
        kind=kind,
        up=bool(message["flags"] & IFF_UP),
        mtu=message.get_attr("IFLA_MTU", 0),
        mac=bytes.fromhex(message.get_attr("IFLA_ADDRESS", "").replace(":", "")),
        master=message.get_attr("IFLA_MASTER", 0),
        other=message.get_attr("IFLA_LINK", 0),
        other_namespace=message.get_attr("IFLA_LINK_NETNSID", -1),
        learning=bool(port.get_attr("IFLA_BRPORT_LEARNING")),
        flooding=bool(port.get_attr("IFLA_BRPORT_UNICAST_FLOOD")),
        snooping=bool(own.get_attr("IFLA_BR_MCAST_SNOOPING")),
        alias=str(message.get_attr("IFLA_IFALIAS", "")),
        vxlan=_parse_vxlan(own) if kind == "vxlan" else None,
    )


def _parse_vxlan(own: Message) -> VxlanSettings:
    group, local = own.get_attr("IFLA_VXLAN_GROUP"), own.get_attr("IFLA_VXLAN_LOCAL")
    return VxlanSettings(
        vni=own.get_attr("IFLA_VXLAN_ID", 0),
        port=own.get_attr("IFLA_VXLAN_PORT", 0),
        proxy=bool(own.get_attr("IFLA_VXLAN_PROXY")),
        learning=bool(own.get_attr("IFLA_VXLAN_LEARNING")),
        group=socket.inet_aton(group) if group else b"",
        local=socket.inet_aton(local) if local else b"",
        ttl=own.get_attr("IFLA_VXLAN_TTL", 0),
        metadata=bool(own.get_attr("IFLA_VXLAN_COLLECT_METADATA")),
    )
