"""Probes every destination from every source, and compares the outcomes with the model's."""

import itertools
import re
import time
from collections import Counter, defaultdict
from pathlib import Path

from tests.network.reachability import probes
from tests.network.reachability.model import NOTHING, OUTSIDE, REFUSED, SERVER_PORTS, Probe

PORTS_PAGE = Path(__file__).parents[3] / "docs/reference/ports.md"
SETTLE_SECONDS = 30.0
"""How long the nodes may take to carry out an act whose command has ended."""
PROBES_MAX = 100_000
LINES_MAX = 12
"""Of a report, for each group of sources."""


class TruthTable:
    """The table of one lab. It keeps every address and port that it has seen, so removed ones are probed."""

    def __init__(self, lab):
        self._lab = lab
        self._swarm = lab.swarm
        self._addresses = set()
        self._ports = set()

    def check(self, settle_seconds=SETTLE_SECONDS):
        """Waits until one whole table is right, and returns how many pairs are allowed, denied or either."""
        deadline = None
        while True:
            survey = self._lab.survey()
            self._swarm.addresses = survey.addresses
            self._addresses |= survey.destinations
            self._ports |= survey.ports
            expected = self._expected(survey)
            mismatches = self._mismatches(expected, survey)
            faults = [
                *self._undocumented(survey),
                *self._unread_ports(),
                *self._describe(mismatches, expected),
            ]
            if not faults:
                return Counter(map(_verdict, expected.values()))
            # The last table begins after the deadline, however long one takes.
            if deadline and survey.time > deadline:
                title = f"{len(mismatches)} of {len(expected)} pairs are wrong"
                raise AssertionError("\n  ".join([title, *faults]))
            deadline = deadline or time.monotonic() + settle_seconds

    def _expected(self, survey):
        addresses = sorted(self._addresses, key=lambda address: (address.version, address))
        pairs = itertools.product(survey.paths, sorted(self._ports), addresses, ("tcp", "udp"))
        table = [
            Probe(source, address, port, protocol)
            for source, port, address, protocol in pairs
            if not self._stays_inside(source, address)
        ]
        assert len(table) < PROBES_MAX, f"too many destinations: {addresses} with {sorted(self._ports)}"
        return {probe: self._swarm.outcomes(probe) for probe in table}

    def _stays_inside(self, source, address):
        """Whether a container or `OUTSIDE` would only talk to itself. A node's rules apply to itself too."""
        is_own = address in self._swarm.addresses.by_endpoint[source]
        return (is_own or address.is_loopback) if source.service else (is_own and source == OUTSIDE)

    def _mismatches(self, expected, survey):
        awaited = {probe for probe, outcomes in expected.items() if NOTHING not in outcomes}
        outcomes = probes.send(expected, awaited, survey.paths, self._lab.datagram_log)
        return {probe: outcome for probe, outcome in outcomes.items() if outcome not in expected[probe]}

    def _undocumented(self, survey):
        ports = documented_ports(PORTS_PAGE.read_text())
        for name, listeners in survey.listeners.items():
            published = {(port.protocol, port.published) for _, port in self._swarm.published_ports()}
            for protocol, address, port in listeners:
                is_task = port in SERVER_PORTS and not self._swarm.nodes[name].has_overlays
                if (protocol, port) not in ports | published and not is_task:
                    yield f"{name} listens on {port}/{protocol} at {address}, which ports.md does not list"

    def _unread_ports(self):
        """Names the published ports that were not found in the kernel, since no probe would miss them."""
        for service, port in self._swarm.published_ports():
            if port.published not in self._ports:
                yield f"no socket and no rule has port {port.published} of {service.name}"

    def _describe(self, mismatches, expected):
        """Lists the wrong outcomes, below the sources that have them in common."""
        sources_by_line = defaultdict(list)
        for probe, outcome in mismatches.items():
            destination = f"{probe.address}{self._owners(probe.address)} {probe.port}/{probe.protocol}"
            right = " or ".join(sorted(expected[probe]))
            sources_by_line[f"  {destination}: got {outcome}, expected {right}"].append(str(probe.source))
        lines_by_sources = defaultdict(list)
        for line, sources in sorted(sources_by_line.items()):
            lines_by_sources[", ".join(sorted(sources))].append(line)
        for sources, lines in lines_by_sources.items():
            yield f"from {sources}"
            yield from lines[:LINES_MAX]
            if len(lines) > LINES_MAX:
                yield f"  and {len(lines) - LINES_MAX} more"

    def _owners(self, address):
        addresses = self._swarm.addresses
        owners = [str(endpoint) for endpoint, held in addresses.by_endpoint.items() if address in held]
        owners += filter(None, [addresses.services_by_virtual_ip.get(address)])
        return f" ({', '.join(owners)})" if owners and not address.is_loopback else ""


def documented_ports(page):
    """Returns the protocols and ports in the first column of a page's tables."""
    ports = set()
    for cell in re.findall(r"^\|([^|]*)\|", page, re.MULTILINE):
        for protocols, numbers in re.findall(r"((?:TCP|UDP)(?: and UDP)?) (\d(?:[\d, -]|or|and)*)", cell):
            for first, last in re.findall(r"(\d+)(?:-(\d+))?", numbers):
                span = range(int(first), int(last or first) + 1)
                ports.update(itertools.product(protocols.lower().split(" and "), span))
    return ports


def _verdict(outcomes):
    if NOTHING not in outcomes:
        return "allowed"
    return "denied" if outcomes <= REFUSED else "either"
