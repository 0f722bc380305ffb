"""Finds the virtual IPs to which a container may have flows, so that other changes skip conntrack.

To list one namespace's flows, the kernel walks those of all namespaces, which takes up to 10 ms. Every
container on a network would pay that for each backend that leaves any service. But most containers call few
services, and the kernel's counters show whether one can have begun a flow since its last listing.
"""

import re
from collections.abc import Mapping
from contextlib import suppress

from swarmlet.network.netlink import conntrack
from swarmlet.network.virtual_services import Address
from swarmlet.util.kernel_files import read_kernel_file

_DIRECTORY = "/proc/thread-self/net"
_COLUMNS = frozenset((b"ForwDatagrams", b"ActiveOpens", b"RetransSegs", b"OutDatagrams"))
"""Of `snmp`. A repeated segment begins a flow if the first one's was deleted."""
_ROWS = re.compile(rb"(?:Ip6OutForwDatagrams|Udp6OutDatagrams|SctpOutSCTPPacks)\s+(\d+)")
"""Of `snmp6` and `sctp/snmp`, which exist only with their kernel modules."""


class CalledAddresses:
    """The destinations of one address family's flows, in the calling thread's namespace. Blocking."""

    def __init__(self, family: int) -> None:
        self._family = family
        self._counters: object = None
        self._destinations: set[bytes] | None = None

    def select[T](self, by_address: Mapping[Address, T]) -> Mapping[Address, T]:
        """Returns the items to whose addresses there may be flows. Raises OSError."""
        if not by_address:
            return by_address
        # A tunnel's or a raw socket's first packet has no counter, but it adds a flow.
        counters = conntrack.flow_count(), _flow_counters()
        if self._destinations is None or counters != self._counters:
            self._counters, self._destinations = counters, conntrack.flow_destinations(self._family)
        if self._destinations is None:
            return by_address
        return {address: item for address, item in by_address.items() if address.packed in self._destinations}


def _flow_counters() -> list[bytes]:
    """Returns the counters of the packets that can begin a flow from or through the namespace."""
    lines = read_kernel_file(f"{_DIRECTORY}/snmp").splitlines()
    counters = [
        value
        for names, values in zip(lines[::2], lines[1::2], strict=True)
        for name, value in zip(names.split(), values.split(), strict=True)
        if name in _COLUMNS
    ]
    for name in ("snmp6", "sctp/snmp"):
        with suppress(FileNotFoundError):
            counters += _ROWS.findall(read_kernel_file(f"{_DIRECTORY}/{name}"))
    return counters
