"""Sends packets for the ports that this process passes on through the user's rules in DOCKER-USER.

The engine jumps to that chain from FORWARD only, and these packets pass INPUT. So a chain of ours there has a
jump for each port. It names only ports that this process has bound: a rule that is meant for containers must
not shut a program of the host, such as sshd. A family without DOCKER-USER gets no rules.
"""

import re
import shutil
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_network
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.netfilter import iptables
from swarmlet.network.netfilter.rulestate import RuleState, rule_state
from swarmlet.network.proxy.backends import ListeningPort
from swarmlet.util.kernel_files import read_kernel_file

CHAIN = "SWARMLET-PROXY"
_JUMP = f"INPUT ! -i lo -j {CHAIN}"
"""As under Docker, the host's own connections do not pass DOCKER-USER."""
_PROGRAMS = {4: "iptables", 6: "ip6tables"}
_REFUSAL = re.compile(r".* -j (DROP|REJECT( --reject-with \S+)?)")
_FILTER_TABLE = re.compile(r"^\*filter$(.*?)^COMMIT$", re.MULTILINE | re.DOTALL)
_LEGACY_IPV6_TABLES = Path("/proc/thread-self/net/ip6_tables_names")


class DockerUserJumps:
    """The jumps of both families, in the calling thread's namespace. Blocking."""

    def __init__(self) -> None:
        self._ports: frozenset[ListeningPort] | None = None
        self._rule_state: RuleState | None = None
        """The state of all rules before the last write that succeeded."""

    def write(self, ports: frozenset[ListeningPort], *, verify: bool = False) -> None:
        """Sends these ports through DOCKER-USER, and no others. Raises FailedPrecondition.

        With `verify`, also follows what other programs have changed, such as a reload of the firewall.
        """
        if ports == self._ports and not (verify and ports):
            return
        state = rule_state()
        if (ports, state) == (self._ports, self._rule_state) and not _has_legacy_ipv6_tables():
            return
        self._ports = None
        failures = []
        for version, program in _PROGRAMS.items():
            try:
                _write_family(program, _port_rules(port for port in ports if port.ip_version == version))
            except FailedPrecondition as error:
                failures.append(error)
        if failures:
            raise failures[0]
        self._ports, self._rule_state = ports, state


def _write_family(program: str, port_rules: Sequence[str]) -> None:
    """Writes the rules with the variant of the program that has DOCKER-USER. The system's is tried first."""
    for variant in filter(shutil.which, (program, f"{program}-nft", f"{program}-legacy")):
        try:
            table = _FILTER_TABLE.search(iptables.save(variant))
        except FailedPrecondition:
            # The kernel need not support every variant, nor IPv6.
            if variant == program and port_rules:
                raise
            continue
        saved_lines = table[1].splitlines() if table else []
        has_users_chain = _has_chain(saved_lines, iptables.USERS_CHAIN)
        if commands := _changes(saved_lines, port_rules if has_users_chain else ()):
            iptables.restore(variant, "\n".join(["*filter", *commands, "COMMIT", ""]))
        if has_users_chain:
            return


def _changes(saved_lines: Sequence[str], port_rules: Sequence[str]) -> list[str]:
    """Returns the commands that give a filter table these rules; none if it has them."""
    input_rules = [line.removeprefix("-A ") for line in saved_lines if line.startswith("-A INPUT ")]
    removal = [f":{CHAIN} - [0:0]", *[f"-D {_JUMP}"] * input_rules.count(_JUMP)]
    if not port_rules:
        return [*removal, f"-X {CHAIN}"] if _has_chain(saved_lines, CHAIN) else []
    # Ahead of every rule that could accept the packet, and no further.
    others = [rule for rule in input_rules if rule != _JUMP]
    ahead = next((index for index, rule in enumerate(others) if not _REFUSAL.fullmatch(rule)), len(others))
    saved_rules = [line for line in saved_lines if line.startswith(f"-A {CHAIN} ")]
    if saved_rules == port_rules and _JUMP in input_rules[: ahead + 1]:
        return []
    return [*removal, *port_rules, f"-I {_JUMP.replace('INPUT', f'INPUT {ahead + 1}')}"]


def _port_rules(ports: Iterable[ListeningPort]) -> list[str]:
    """Returns a rule for each range of ports, in the words of iptables-save."""
    ranges: list[tuple[ListeningPort, int]] = []
    for port in sorted(ports):
        if ranges and port == ranges[-1][0]._replace(number=ranges[-1][1] + 1):
            ranges[-1] = ranges[-1][0], port.number
        else:
            ranges.append((port, port.number))
    rules = []
    for (_, address, protocol, first), last in ranges:
        destination = f" -d {ip_network(address)}" if address else ""
        numbers = first if first == last else f"{first}:{last}"
        match = f"-p {protocol} -m {protocol} --dport {numbers}"
        rules.append(f"-A {CHAIN}{destination} {match} -j {iptables.USERS_CHAIN}")
    return rules


def _has_chain(saved_lines: Collection[str], chain: str) -> bool:
    return any(line.startswith(f":{chain} ") for line in saved_lines)


def _has_legacy_ipv6_tables() -> bool:
    """Whether the kernel has rules that `rule_state` does not cover."""
    with suppress(OSError):
        return bool(read_kernel_file(_LEGACY_IPV6_TABLES))
    return False
