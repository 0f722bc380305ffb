"""A fake conntrack table, for tests of which UDP flows are deleted."""

import socket
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

import pytest
from pyroute2.netlink.nfnetlink.nfctsocket import nfct_msg

from swarmlet.network.netlink import conntrack
from swarmlet.network.netlink.rtnetlink import NetlinkRequest, Refusal, decode, encode, nested

CLIENT, CLIENT6 = "192.0.2.7", "2001:db8::7"


class Flow(NamedTuple):
    """A UDP flow from CLIENT to `destination`, whose replies come from `reply_source`."""

    destination: str
    reply_source: str
    port: int = 53
    reply_port: int = 53
    client_port: int = 40000

    @property
    def entry(self) -> bytes:
        client = CLIENT if ip_address(self.destination).version == 4 else CLIENT6, self.client_port
        original = _tuple(client, (self.destination, self.port))
        reply = _tuple((self.reply_source, self.reply_port), client)
        return encode(nfct_msg, {"CTA_TUPLE_ORIG": original, "CTA_TUPLE_REPLY": reply})


class Conntrack:
    """One namespace's conntrack table. It also acts as the `RouteSocket` that reads and changes it."""

    def __init__(self) -> None:
        self.flows: set[Flow] = set()

    def install(self, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
        count = directory / "nf_conntrack_count"
        count.write_text("1")
        monkeypatch.setattr(conntrack, "_COUNT", count)
        monkeypatch.setattr(conntrack, "RouteSocket", lambda _: self)

    def __enter__(self) -> Conntrack:
        return self

    def __exit__(self, *_: object) -> None:
        return

    def dump(self, kind: int, payload: bytes) -> list[bytes]:
        version = {socket.AF_INET: 4, socket.AF_INET6: 6}[socket.AddressFamily(payload[0])]
        return [flow.entry for flow in self.flows if ip_address(flow.destination).version == version]

    def apply(self, changes: Sequence[NetlinkRequest]) -> list[Refusal]:
        gone = [_original(change.payload) for change in changes]
        self.flows = {flow for flow in self.flows if _original(flow.entry) not in gone}
        return []


def _original(payload: bytes) -> object:
    return decode(nfct_msg, payload).get_attr("CTA_TUPLE_ORIG").dump()


def _tuple(sender: tuple[str, int], receiver: tuple[str, int]) -> object:
    """Builds the conntrack tuple of one direction."""
    addresses, ports = {}, {"CTA_PROTO_NUM": socket.IPPROTO_UDP}
    for end, (address, port) in (("SRC", sender), ("DST", receiver)):
        addresses[f"CTA_IP_V{ip_address(address).version}_{end}"] = address
        ports[f"CTA_PROTO_{end}_PORT"] = port
    return nested({"CTA_TUPLE_IP": nested(addresses), "CTA_TUPLE_PROTO": nested(ports)})
