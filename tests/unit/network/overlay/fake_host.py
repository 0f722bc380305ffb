"""A fake host whose data path is a tunnel."""

from contextlib import nullcontext
from ipaddress import IPv4Address, ip_interface

import pytest

from swarmlet.network.netlink import fdb, links, underlay
from swarmlet.network.overlay import data_path

TUNNEL = links.Link(index=7, name="wg0", kind="", up=True, mtu=1420, mac=b"")
ADDRESS, OTHER = IPv4Address("10.8.0.2"), IPv4Address("10.8.0.3")


class Host:
    """A host with at most one interface."""

    link = TUNNEL
    addresses = ("fd00::2", ADDRESS)


@pytest.fixture
def host(monkeypatch):
    host = Host()
    monkeypatch.setattr(data_path, "RouteSocket", nullcontext)
    monkeypatch.setattr(links, "find_link", lambda _, name: host.link if name == TUNNEL.name else None)
    monkeypatch.setattr(underlay, "own_link", lambda _, own: host.link if own in host.addresses else None)
    monkeypatch.setattr(fdb, "list_addresses", lambda *_: list(map(ip_interface, host.addresses)))
    return host
