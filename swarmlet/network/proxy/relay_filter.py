"""Keeps this host's containers from the relays of other nodes, by an nftables table.

A relay serves only the addresses of nodes, but behind the engine's NAT a container has its node's address.
Only this host can tell the two apart. It blocks the whole range, because it learns of a new relay only after
that listens. The table exists only while relays may, and leaves out the ports of the routing mesh.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.netfilter.ruletable import ElementKey, Elements, RuleTable, Word, address
from swarmlet.network.proxy.backends import RELAY_PORTS
from swarmlet.network.table import EndpointTable

TABLE = "swarmlet_relays"
_FAMILIES = {4: "ip", 6: "ip6"}
_PROTOCOLS = {"tcp": pb.PORT_PROTOCOL_TCP, "udp": pb.PORT_PROTOCOL_UDP}

log = structlog.get_logger(__name__)


class RelayFilter:
    """The tables of both families, in the calling thread's namespace. Blocking."""

    def __init__(self) -> None:
        self._tables: dict[int, RuleTable[ElementKey, ElementKey] | None] = {}
        """By IP version. None if it is known to be removed."""
        self._error = ""

    def write(self, table: EndpointTable, *, verify: bool = False) -> None:
        """Blocks the relays that this endpoint table allows. A host without nftables only gets a warning."""
        node_ips = table.node_ips if table.may_have_relays else set()
        blocked_ports = list(_blocked_ports(table)) if node_ips else []
        try:
            for version in _FAMILIES:
                nodes = [ElementKey("nodes", (address(ip),)) for ip in node_ips if ip.version == version]
                if nodes:
                    self._write_family(version, [*nodes, *blocked_ports], verify=verify)
                else:
                    self._remove_family(version)
        except FailedPrecondition as error:
            if str(error) != self._error:
                log.warning("cannot keep containers from the relays of other nodes", reason=str(error))
            self._error = str(error)

    def _write_family(self, version: int, keys: Collection[ElementKey], *, verify: bool) -> None:
        rule_table = self._tables[version] = self._tables.get(version) or _rule_table(version)
        rule_table.write(_rules(version), {key: key for key in keys}, verify=verify)

    def _remove_family(self, version: int) -> None:
        """Removes the table, also a predecessor's."""
        if version not in self._tables or self._tables[version] is not None:
            self._tables[version] = None
            # A host without nftables has none.
            with suppress(FailedPrecondition):
                _rule_table(version).remove()


def _blocked_ports(table: EndpointTable) -> Iterator[ElementKey]:
    """Yields the ports that a relay may have, and the routing mesh does not publish."""
    endpoints = (endpoint for service in table.publishing for endpoint in service.endpoints)
    task_addresses = (task_address for endpoint in endpoints for task_address in endpoint.addresses)
    # Relays continue above their range when that is full.
    numbers = {*RELAY_PORTS, *(relay.port for relay in task_addresses if relay.port != relay.target_port)}
    for name, protocol in _PROTOCOLS.items():
        ports = (config for service in table.publishing for config in service.ports)
        published_numbers = {config.published_port for config in ports if config.protocol == protocol}
        yield from (
            ElementKey(f"{name}_ports", (_port_key(number),)) for number in numbers - published_numbers
        )


def _port_key(number: int) -> Word:
    """Returns a port as the whole key of a set, where it has no padding."""
    return Word(str(number), number.to_bytes(2))


def _rules(version: int) -> str:
    family = _FAMILIES[version]
    # A node may itself be behind this host's NAT.
    to_node = (
        f"ct status snat ct direction original {family} daddr @nodes ct original {family} saddr != @nodes"
    )
    commands = [
        f"add set TABLE nodes {{ type ipv{version}_addr; }}",
        *(f"add set TABLE {name}_ports {{ type inet_service; }}" for name in _PROTOCOLS),
        # After the engine's NAT.
        "add chain TABLE leaving { type filter hook postrouting priority 110; }",
        *(f"add rule TABLE leaving {name} dport @{name}_ports {to_node} drop" for name in _PROTOCOLS),
    ]
    return "\n".join(commands).replace(" TABLE ", f" {family} {TABLE} ")


def _rule_table(version: int) -> RuleTable[ElementKey, ElementKey]:
    return RuleTable(TABLE, _as_elements, family=_FAMILIES[version])


def _as_elements(keys: Iterable[ElementKey]) -> Elements:
    return dict.fromkeys(keys, ())
