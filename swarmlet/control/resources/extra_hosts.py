"""Warns of changes to a service's /etc/hosts entries that do not do what users expect. Pure."""

from __future__ import annotations

from swarmlet.api import pb


def shadowed_host_warnings(before: pb.ContainerSpec, after: pb.ContainerSpec) -> list[str]:
    """Returns a warning for each name that gains an address and keeps its old one, as with --host-add."""
    old = _addresses(before)
    return [
        f"host {name} keeps its address {min(kept_addresses)} beside {min(addresses - kept_addresses)}, and "
        "programs may go on using it. If that is not intended, remove it with "
        f"--host-rm {name}:{min(kept_addresses)}"
        for (name, is_ipv6), addresses in _addresses(after).items()
        if (kept_addresses := addresses & old.get((name, is_ipv6), set())) and kept_addresses != addresses
    ]


def _addresses(container: pb.ContainerSpec) -> dict[tuple[str, bool], set[str]]:
    """Returns the addresses by name and by whether they are IPv6. Entries are "IP HOST [ALIAS...]"."""
    addresses_by_name: dict[tuple[str, bool], set[str]] = {}
    for address, *names in filter(None, map(str.split, container.hosts)):
        for name in names:
            addresses_by_name.setdefault((name, ":" in address), set()).add(address)
    return addresses_by_name
