"""Warns of changes to a service's /etc/hosts entries that do not do what users expect. Pure."""

from __future__ import annotations

from swarmlet.api import pb


def shadowed_host_warnings(before: pb.ContainerSpec, after: pb.ContainerSpec) -> list[str]:
    """Returns a warning for each name that gains an address and keeps its old one, as with --host-add."""
    old = _addresses(before)
    return [
        f"host {name} keeps its address {min(kept)} beside {min(addresses - kept)}, and programs may go on "
        f"using it. If that is not intended, remove it with --host-rm {name}:{min(kept)}"
        for (name, is_ipv6), addresses in _addresses(after).items()
        if (kept := addresses & old.get((name, is_ipv6), set())) and kept != addresses
    ]


def _addresses(container: pb.ContainerSpec) -> dict[tuple[str, bool], set[str]]:
    """Returns the addresses by name and by whether they are IPv6. Entries are "IP HOST [ALIAS...]"."""
    found: dict[tuple[str, bool], set[str]] = {}
    for address, *names in filter(None, map(str.split, container.hosts)):
        for name in names:
            found.setdefault((name, ":" in address), set()).add(address)
    return found
