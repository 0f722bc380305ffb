"""The subnets that this host and its engine use. The swarm's networks must not overlap them."""

import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv4Network, ip_network
from pathlib import Path
from typing import Any, Final

from swarmlet.api import networks
from swarmlet.api.networks import IPNetwork

SUBNETS_MAX: Final = 256
_ROUTES = Path("/proc/self/net/route")
_ROUTES_BYTES_MAX = 1 << 16
"""A router may have a million routes."""


def routed_subnets() -> frozenset[IPv4Network]:
    """Where the host has routes to, besides the default route. Blocking."""
    subnets = set()
    with suppress(OSError), _ROUTES.open() as routes:
        for line in routes.readlines(_ROUTES_BYTES_MAX)[1:]:
            columns = line.split()
            address, mask = (int(columns[index], 16).to_bytes(4, sys.byteorder) for index in (1, 7))
            if length := int.from_bytes(mask).bit_count():
                subnets.add(IPv4Network((address, length), strict=False))
    return frozenset(subnets)


def subnets_of(entry: Mapping[str, Any]) -> list[IPNetwork]:
    """Returns the subnets of a network in the engine's list."""
    subnets = []
    for config in (entry.get("IPAM") or {}).get("Config") or ():
        with suppress(ValueError):
            subnets.append(ip_network(config.get("Subnet") or "", strict=False))
    return subnets


def described_subnets(routed: Iterable[IPv4Network], entries: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the subnets in use for the node's description, largest first.

    `entries`: the engine's networks.
    """
    engine_entries = (entry for entry in entries if entry.get("Driver") != networks.ENGINE_DRIVER)
    subnets = {
        *routed,
        *(subnet for entry in engine_entries for subnet in subnets_of(entry) if subnet.version == 4),
    }
    return [
        str(subnet)
        for subnet in sorted(subnets, key=lambda subnet: (subnet.prefixlen, str(subnet)))[:SUBNETS_MAX]
    ]
