"""Reads from the kernel where a connection could go: addresses, listening sockets, and what rules name."""

import re
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import NamedTuple

_SEPARATOR = "=====\n"
_SCRIPT = f"""set -e
ip -oneline address; printf '{_SEPARATOR}'
ss --no-header --listening --numeric --tcp --udp; printf '{_SEPARATOR}'
nft --stateless list ruleset; printf '{_SEPARATOR}'
[ -z "$(cat /proc/net/ip_tables_names 2>/dev/null)" ] || iptables-legacy-save
[ -z "$(cat /proc/net/ip6_tables_names 2>/dev/null)" ] || ip6tables-legacy-save
iptables-nft-save; ip6tables-nft-save; printf '{_SEPARATOR}'
cat /proc/net/ip_vs 2>/dev/null || :
"""
_PORT_PATTERNS = (
    r"\b[ds]ports? (?:!= )?(\{[^}]*\}|[\d,:-]+)",  # matches
    r" \. (\d+(?:-\d+)?)\b(?![.:]| :)",  # elements of sets and maps, without the numbers of backends
    r"(?:tcp|udp) \. (\d+) :",  # keys of maps
    r"(?:to|--to-destination|--to-ports) (?:[\d.]*:|\[\S+\]:)?([\d-]+)(?![\w.:])",  # targets of NAT
)


class Listener(NamedTuple):
    protocol: str
    address: object
    port: int


@dataclass
class NamespaceState:
    addresses: set
    """Without IPv6's link-local ones."""
    listeners: set
    rule_addresses: set
    rule_ports: set
    """Of a range, its two ends."""


def read_namespace(host_pid, path):
    """Reads a network namespace with the programs of a host, which has it at `path`."""
    command = ["nsenter", f"--target={host_pid}", "--mount", "--pid", "nsenter", f"--net={path}"]
    output = subprocess.run(
        [*command, "sh", "-c", _SCRIPT], capture_output=True, text=True, check=True
    ).stdout
    interfaces, sockets, nftables, iptables, ipvs = output.split(_SEPARATOR)
    rules = nftables + iptables
    rule_ports = {
        int(number)
        for pattern in _PORT_PATTERNS
        for ports in re.findall(pattern, rules)
        for number in re.findall(r"\d+", ports)
    }
    rule_addresses = _addresses_in(rules)
    for ipv4, ipv6, port in re.findall(r"(?:\b([0-9A-F]{8})|\[(\S+)\]):([0-9A-F]{4})\b", ipvs):
        rule_addresses.add(ip_address(ipv6 or int(ipv4, 16)))
        rule_ports.add(int(port, 16))
    addresses = set(map(ip_address, re.findall(r"inet6? (?!fe80)([^/ ]+)", interfaces)))
    return NamespaceState(
        addresses, set(map(_listener, sockets.splitlines())), rule_addresses, rule_ports - {0}
    )


def _listener(line):
    protocol, _, _, _, local, *_ = line.split()
    host, _, port = local.rpartition(":")
    address = ip_address(re.sub(r"[][]|%.*", "", host).replace("*", "::"))
    return Listener(protocol, getattr(address, "ipv4_mapped", None) or address, int(port))


def _addresses_in(text):
    addresses = set()
    for word in set(re.findall(r"\d+\.\d+\.\d+\.\d+(?![\d/])|[0-9a-f:]*::[0-9a-f]+(?![0-9a-f/])", text)):
        with suppress(ValueError):
            addresses.add(ip_address(word))
    return addresses
