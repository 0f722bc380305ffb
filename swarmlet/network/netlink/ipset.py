"""Sets of addresses or ports in the kernel, each entry with a mark for its packets.

One iptables rule matches the whole set. So a new entry costs a netlink message instead of running a program,
and a packet costs one lookup, however many entries there are.
"""

import errno
import socket
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from pyroute2.netlink import NETLINK_NETFILTER, NLM_F_DUMP
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_IPSET, ipset

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.netlink.rtnetlink import (
    Message,
    NetlinkRequest,
    RouteSocket,
    attributes,
    decode,
    encode,
    encode_attribute,
    nested,
    number_of,
)
from swarmlet.network.virtual_services import Address, BalancerFailed

_CREATE, _DESTROY, _LIST, _ADD, _DELETE, _TYPE = (
    NFNL_SUBSYS_IPSET << 8 | getattr(ipset, f"IPSET_CMD_{command}")
    for command in ("CREATE", "DESTROY", "LIST", "ADD", "DEL", "TYPE")
)
_PROTOCOL_VERSION = 6
_ENTRIES = 8
"""IPSET_ATTR_ADT."""
_ENTRIES_MAX = 1 << 20
_ALL_BITS = 0xFFFFFFFF
_CACHED_MAX = 1 << 12
"""All containers on a network get the same entries."""


class Port(NamedTuple):
    """A port on all addresses of a network."""

    network: IPv4Network
    """The kernel does not accept 0.0.0.0/0; use its two halves."""
    protocol: int
    """IPPROTO_..."""
    number: int


@dataclass(frozen=True)
class Kind[K: Hashable]:
    """A type of set, with entries of type K."""

    name: str
    revision: int
    """The first revision with marks."""
    describe: Callable[[K], Mapping[str, object]]
    """An entry's attributes."""
    read: Callable[[Message], K]


class IpSet[K: Hashable]:
    """A set in the namespace of the calling thread. Blocking.

    All methods raise BalancerFailed if the kernel refuses.
    """

    def __init__(self, name: str, kind: Kind[K]) -> None:
        """Checks that the kernel supports this type of set, or raises FailedPrecondition. Creates nothing."""
        self._name = name
        self._kind = kind
        self._last_listing: tuple[list[bytes], dict[K, int]] = [], {}
        """The kernel's last listing and its entries. It rarely changes, and decoding is slow."""
        requested = _message(_TYPE, TYPENAME=kind.name, FAMILY=socket.AF_INET)
        try:
            with RouteSocket(NETLINK_NETFILTER) as kernel:
                type_description = kernel.get(_TYPE, requested)
        except OSError:
            type_description = None
        if (
            type_description is None
            or _decoded(_TYPE, type_description).get_attr("IPSET_ATTR_REVISION") < kind.revision
        ):
            module = "ip_set_" + kind.name.replace(":", "_").replace(",", "")
            raise FailedPrecondition(
                f"this kernel has no sets of the type {kind.name}; load the module {module}"
            )

    def present(self) -> dict[K, int] | None:
        """Entries and their marks; None if the set does not exist."""
        try:
            with RouteSocket(NETLINK_NETFILTER) as kernel:
                parts = kernel.dump(_LIST, _message(_LIST, SETNAME=self._name))
        except OSError as error:
            if error.errno == errno.ENOENT:
                return None
            raise BalancerFailed(f"the set {self._name} cannot be read: {error}") from error
        if parts != self._last_listing[0]:
            self._last_listing = parts, {key: mark for part in parts for key, mark in self._entries(part)}
        return dict(self._last_listing[1])

    def make(self) -> None:
        """Makes the set if it does not exist; an existing one keeps its entries."""
        options = {"IPSET_ATTR_CADT_FLAGS": ipset.IPSET_FLAG_WITH_SKBINFO, "IPSET_ATTR_MAXELEM": _ENTRIES_MAX}
        kind = {"TYPENAME": self._kind.name, "REVISION": self._kind.revision, "FAMILY": socket.AF_INET}
        payload = _message(_CREATE, SETNAME=self._name, DATA=nested(options), **kind)
        self._apply([NetlinkRequest(_CREATE, 0, payload, "making it")])

    def change(self, gone: Collection[K], marks: Mapping[K, int]) -> None:
        """Removes entries, and adds others or changes their marks. Mark 0 leaves packets as they are."""
        out = [_entry_change(self._name, self._kind, key, None) for key in gone]
        self._apply(out + [_entry_change(self._name, self._kind, *entry) for entry in marks.items()])

    def remove(self) -> None:
        """Removes the set, which no rule may refer to any more. Idempotent."""
        self._apply(
            [NetlinkRequest(_DESTROY, 0, _message(_DESTROY, SETNAME=self._name), "removing it", errno.ENOENT)]
        )

    def _entries(self, part: bytes) -> Iterator[tuple[K, int]]:
        """Yields the keys and marks in one message of the set's listing."""
        entries, start = attributes(part, start=4).get(_ENTRIES, b""), 0
        while start < len(entries):
            length = number_of(entries[start : start + 2])
            yield _decoded_entry(self._kind, entries[start : start + length])
            start += length

    def _apply(self, changes: Sequence[NetlinkRequest]) -> None:
        if not changes:
            return
        try:
            with RouteSocket(NETLINK_NETFILTER) as kernel:
                refusals = kernel.apply(changes)
        except OSError as error:
            raise BalancerFailed(f"the set {self._name} cannot be changed: {error}") from error
        if refusals:
            raise BalancerFailed(f"the kernel refused to change the set {self._name}: {refusals[0]}")


def list_request(name: str) -> NetlinkRequest:
    """Returns the request for a set's entries."""
    return NetlinkRequest(_LIST, NLM_F_DUMP, _message(_LIST, SETNAME=name), "listing it")


def _message(command: int, **attrs: object) -> bytes:
    """Encodes an ipset netlink message with these attributes."""
    named = {f"IPSET_ATTR_{name}": value for name, value in {"PROTOCOL": _PROTOCOL_VERSION, **attrs}.items()}
    return encode(ipset.ipset_msg, named, nfgen_family=socket.AF_INET, header={"type": command})


def _decoded(command: int, payload: bytes) -> Message:
    return decode(ipset.ipset_msg, payload, header={"type": command})


@lru_cache(_CACHED_MAX)
def _decoded_entry[K: Hashable](kind: Kind[K], attribute: bytes) -> tuple[K, int]:
    """Returns the key and the mark of one listed entry."""
    entry = _decoded(_LIST, bytes(4) + encode_attribute(_ENTRIES, attribute)).get_nested(
        "IPSET_ATTR_ADT", "IPSET_ATTR_DATA"
    )
    return kind.read(entry), entry.get_attr("IPSET_ATTR_SKBMARK", (0, 0))[0]


@lru_cache(_CACHED_MAX)
def _entry_change[K: Hashable](name: str, kind: Kind[K], key: K, mark: int | None) -> NetlinkRequest:
    """Returns the change that adds the entry or, without a mark, removes it."""
    entry = dict(kind.describe(key))
    if mark is None:
        return NetlinkRequest(
            _DELETE, 0, _message(_DELETE, SETNAME=name, DATA=nested(entry)), f"taking {key} out"
        )
    # With its mask: the bits of a packet's mark that it replaces.
    entry["IPSET_ATTR_SKBMARK"] = mark, _ALL_BITS if mark else 0
    return NetlinkRequest(_ADD, 0, _message(_ADD, SETNAME=name, DATA=nested(entry)), f"putting {key} in")


def _address_attributes(address: Address) -> dict[str, object]:
    return {"IPSET_ATTR_IP_FROM": nested({"IPSET_ATTR_IPADDR_IPV4": str(address)})}


def _read_address(entry: Message) -> IPv4Address:
    return IPv4Address(entry.get_nested("IPSET_ATTR_IP_FROM", "IPSET_ATTR_IPADDR_IPV4"))


def _port_attributes(port: Port) -> dict[str, object]:
    return _address_attributes(port.network.network_address) | {
        "IPSET_ATTR_CIDR": port.network.prefixlen,
        "IPSET_ATTR_PORT_FROM": port.number,
        "IPSET_ATTR_PROTO": port.protocol,
    }


def _read_port(entry: Message) -> Port:
    network = IPv4Network((_read_address(entry), entry.get_attr("IPSET_ATTR_CIDR")))
    return Port(network, entry.get_attr("IPSET_ATTR_PROTO"), entry.get_attr("IPSET_ATTR_PORT_FROM"))


ADDRESSES = Kind[Address]("hash:ip", 4, _address_attributes, _read_address)
PORTS = Kind[Port]("hash:net,port", 7, _port_attributes, _read_port)
