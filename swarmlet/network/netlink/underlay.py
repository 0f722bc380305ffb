"""Reads the underlay's addresses and MTU. Blocking; changes nothing."""

import errno
from collections.abc import Iterable
from contextlib import suppress
from functools import cache, partial
from ipaddress import IPv4Address
from socket import AF_INET, SOCK_DGRAM, socket

from pyroute2.netlink.rtnl import RTM_GETADDR, RTM_GETROUTE, rt_type
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from swarmlet.api.networks import VXLAN_PORT, overhead_bytes
from swarmlet.network.netlink.fdb import list_addresses
from swarmlet.network.netlink.links import Link, find_link
from swarmlet.network.netlink.rtnetlink import Message, RouteSocket, attributes, decode, encode
from swarmlet.network.virtual_services import Address

MTU_UNKNOWN = 1500
_IPV4_ADDRESSES = bytes([AF_INET]).ljust(8, b"\0")
"""A `struct ifaddrmsg`."""
_IFA_LOCAL, _IFA_LABEL = 2, 3
_NO_ROUTE = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EINVAL, errno.EACCES)
"""The kernel's responses without a route, and for routes of the types unreachable, blackhole and prohibit."""


def path_mtus(kernel: RouteSocket, vteps: Iterable[IPv4Address]) -> dict[IPv4Address, int | None]:
    """The MTU of the route to each VTEP; None if there is none, or it ends here. Raises OSError."""
    find = cache(partial(find_link, kernel))

    def path_mtu(vtep: IPv4Address) -> int | None:
        route = _route_to(kernel, vtep)
        if route is None:
            return None
        device = find(index=route.get_attr("RTA_OIF", 0))
        limits = [route.get_nested("RTA_METRICS", "RTAX_MTU"), device.mtu if device else 0]
        return min((limit for limit in limits if limit), default=None)

    return {vtep: path_mtu(vtep) for vtep in vteps}


def link_towards(kernel: RouteSocket, vtep: IPv4Address) -> Link | None:
    """Returns the outgoing interface for a VTEP; None if it is unroutable or local. Raises OSError."""
    route = _route_to(kernel, vtep)
    return None if route is None else find_link(kernel, index=route.get_attr("RTA_OIF", 0))


def route_sources(vteps: Iterable[IPv4Address]) -> set[IPv4Address]:
    """Returns the source addresses that the routes to the VTEPs choose, in the calling thread's namespace.

    Cheap enough to poll: connecting a UDP socket sends nothing, and is much faster than a netlink request.
    """
    sources = set()
    for vtep in vteps:
        with socket(AF_INET, SOCK_DGRAM) as sock, suppress(OSError):
            sock.connect((str(vtep), VXLAN_PORT))
            sources.add(sock.getsockname()[0])
    return set(map(IPv4Address, sources))


def _route_to(kernel: RouteSocket, vtep: IPv4Address) -> Message | None:
    """Returns the route over which packets leave for the VTEP; None if they do not."""
    request = encode(rtmsg, {"RTA_DST": str(vtep)}, family=AF_INET, dst_len=32)
    response = kernel.get(RTM_GETROUTE, request, missing=_NO_ROUTE)
    route = None if response is None else decode(rtmsg, response)
    return None if route is None or route["type"] == rt_type["local"] else route


def own_link(kernel: RouteSocket, address: Address) -> Link | None:
    """The interface with this address; None if there is none. Raises OSError."""
    indexes = (index for interface, index in list_addresses(kernel).items() if interface.ip == address)
    return next((find_link(kernel, index=index) for index in indexes), None)


def own_addresses(kernel: RouteSocket) -> dict[IPv4Address, str]:
    """Returns the IPv4 addresses, each with its interface's name. Cheap enough to poll. Raises OSError."""
    interfaces_by_address = {}
    for message in kernel.dump(RTM_GETADDR, _IPV4_ADDRESSES):
        fields = attributes(message, start=len(_IPV4_ADDRESSES))
        label = fields.get(_IFA_LABEL, b"").rstrip(b"\0").decode(errors="replace")
        interfaces_by_address[IPv4Address(fields[_IFA_LOCAL])] = label.partition(":")[0]
    return interfaces_by_address


def own_mtu(kernel: RouteSocket, address: Address) -> int | None:
    """Returns the MTU of the interface that has this address, or None."""
    device = own_link(kernel, address)
    return device.mtu if device else None


def inner_mtu(paths: Iterable[int | None], *, encrypted: bool = False) -> int:
    """The containers' MTU, given the underlay's MTU on the path to each peer."""
    overhead = overhead_bytes(encrypted=encrypted)
    return min((path for path in paths if path), default=MTU_UNKNOWN) - overhead
