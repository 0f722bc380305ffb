"""Traffic through published ports and virtual IPs, as the node's kernel counts it.

The back ends read the counters. `TrafficCount`, and `sandboxes` for virtual IPs, add them up to totals that
only grow. This process counts nothing, and reads nothing unless it is asked.
"""

from collections.abc import Mapping
from operator import add
from typing import NamedTuple


class Traffic(NamedTuple):
    """Traffic counters. "Received" means from clients, and bytes are those of whole IP packets."""

    connections: int = 0
    received_packets: int = 0
    received_bytes: int = 0
    sent_packets: int = 0
    sent_bytes: int = 0

    def since(self, before: Traffic) -> Traffic:
        """Returns the traffic since `before`. A counter that has fallen was reset, and counts in full."""
        return Traffic(*(now - was if now >= was else now for now, was in zip(self, before, strict=True)))

    def plus(self, more: Traffic) -> Traffic:
        return Traffic(*map(add, self, more, strict=True))


class AtAddress(NamedTuple):
    """Identifies the traffic of a virtual IP. That of a port has service and port instead."""

    service: str
    network: str


class TrafficCount:
    """Totals of ports, which survive a restart of the kernel's counters."""

    def __init__(self) -> None:
        self._last: Mapping[str, Traffic] = {}
        self._totals: dict[tuple[str, str], Traffic] = {}

    def take(
        self, counted: Mapping[str, Traffic], services: Mapping[str, str]
    ) -> Mapping[tuple[str, str], Traffic]:
        """Adds new counter readings, and returns the totals of the published ports by service and port.

        `counted`: the kernel's counters by port, such as "8080/tcp". `services`: port -> service.
        """
        totals = {}
        for port, service in services.items():
            total, now = self._totals.get((service, port), Traffic()), counted.get(port, Traffic())
            totals[service, port] = total.plus(now.since(self._last.get(port, Traffic())))
        self._last, self._totals = counted, totals
        return totals
