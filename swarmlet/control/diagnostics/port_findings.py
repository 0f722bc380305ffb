"""Finds published ports that do not answer, on which nodes, and why. Pure."""

import errno
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.control.diagnostics.network_state import Published
from swarmlet.util.plurals import counted

UNPUBLISHED = "unpublished-port"
"""A fault of the cluster: the port does not reach the service's tasks."""
UNSERVED = "unserved-port"
"""A fault of the service: none of its tasks listens."""
MASQUERADED = "masqueraded-port"
"""A port with source=preserve whose tasks do not see the addresses of clients that come over IPv6."""
_LOST = ("no answer within", os.strerror(errno.EHOSTUNREACH), os.strerror(errno.ENETUNREACH))
"""Words in nodes' reports for lost packets or answers."""
_ADVICE = (
    "the node checks again every few seconds; if the problem comes back, see its daemon's log for the cause"
)


class _Problem(NamedTuple):
    describe: Callable[[_Problem, Sequence[pb.PortConfig]], pb.NetworkFinding]
    service: str
    reason: str = ""
    node_id: str = ""


def port_findings(
    before: Mapping[str, Published], after: Mapping[str, Published], reports: Sequence[pb.NodeNetworkReport]
) -> Iterator[pb.NetworkFinding]:
    """Yields one finding for each range of ports with the same problem.

    Ignores ports that changed meanwhile, and nodes whose version cannot test ports.
    """
    ranges: dict[tuple[_Problem, int], list[list[pb.PortConfig]]] = defaultdict(list)
    for problem, port in sorted(
        _problems(before, after, reports), key=lambda entry: _protocol_and_port(entry[1])
    ):
        problem_ranges = ranges[problem, port.protocol]
        if problem_ranges and _continues_range(problem_ranges[-1][-1], port):
            problem_ranges[-1].append(port)
        else:
            problem_ranges.append([port])
    for (problem, _), problem_ranges in ranges.items():
        for ports in problem_ranges:
            finding = problem.describe(problem, ports)
            finding.port_count = len(ports)
            yield finding


def _problems(
    before: Mapping[str, Published], after: Mapping[str, Published], reports: Sequence[pb.NodeNetworkReport]
) -> Iterator[tuple[_Problem, pb.PortConfig]]:
    """Yields each problem that the nodes' probes show, with the published port that has it."""
    reported = [response for response in reports if response.report.asked_ports]
    probes = {
        (response.node_id, p.service_id, *_protocol_and_port(p.port)): p
        for response in reported
        for p in response.report.ports
    }
    for service_id, published in after.items():
        for port in published.ports if before.get(service_id) == published else ():
            probes_by_node = {
                response.node_id: probes.get((response.node_id, service_id, *_protocol_and_port(port)))
                for response in reported
            }
            current = [probe for probe in probes_by_node.values() if probe is not None and probe.port == port]
            if any(probe.refused_by_tasks for probe in current):
                # Nodes without a task report every UDP port as answered.
                some = port.protocol == pb.PORT_PROTOCOL_TCP and any(probe.answered for probe in current)
                yield _Problem(_unserved, published.name, "not every task" if some else "nothing"), port
            for reason in dict.fromkeys(filter(None, (probe.ipv6_masqueraded for probe in current))):
                yield _Problem(_masqueraded, published.name, reason), port
            for response in reported:
                reason = _failure_reason(port, probes_by_node[response.node_id])
                if reason and not (
                    probes_by_node[response.node_id] is None and response.report.ports_left_out
                ):
                    yield _Problem(_unpublished, published.name, reason, response.node_id), port
    unchanged = {
        service_id: set(map(_protocol_and_port, published.ports))
        for service_id, published in after.items()
        if before.get(service_id) == published
    }
    for response in reported:
        for probe in response.report.ports:
            if probe.service_id not in unchanged:
                continue
            name = after[probe.service_id].name
            # Only the node knows its ports in host mode.
            if probe.port.publish_mode != pb.PUBLISH_MODE_HOST:
                if _protocol_and_port(probe.port) not in unchanged[probe.service_id]:
                    yield _Problem(_left_over, name, node_id=response.node_id), probe.port
            elif probe.refused_by_tasks:
                yield _Problem(_unserved, name, "nothing", response.node_id), probe.port
            elif not probe.answered:
                yield _Problem(_unpublished, name, probe.error, response.node_id), probe.port


def without_secondary_findings(findings: Iterable[pb.NetworkFinding]) -> Iterator[pb.NetworkFinding]:
    """Replaces findings that broken paths between nodes explain by a single note."""
    nodes: list[str] = []
    for finding in findings:
        if finding.kind == UNPUBLISHED and any(words in finding.text for words in _LOST):
            nodes.append(finding.node_id)
        else:
            yield finding
    if nodes:
        yield pb.NetworkFinding(
            severity=pb.FINDING_SEVERITY_NOTE,
            kind=UNPUBLISHED,
            text=f"published ports do not reach all tasks, on {counted(len(set(nodes)), 'node')}: "
            "a consequence of the broken paths between nodes",
            advice="fix those first, and run the diagnosis again",
        )


def _failure_reason(port: pb.PortConfig, probe: pb.PortProbe | None) -> str:
    """Why a node's port does not reach the tasks; empty if it does."""
    if probe is None or probe.port != port:
        return "the node does not publish it yet"
    if probe.answered or probe.is_elsewhere or probe.refused_by_tasks:
        return ""
    return probe.error or "no reason is known"


def _left_over(problem: _Problem, ports: Sequence[pb.PortConfig]) -> pb.NetworkFinding:
    """Builds the finding for removed ports that a node still publishes."""
    return pb.NetworkFinding(
        kind=UNPUBLISHED,
        node_id=problem.node_id,
        text=f"port {_published(ports)} of {problem.service} is still published there, though it was removed",
        advice=_ADVICE,
    )


def _unpublished(problem: _Problem, ports: Sequence[pb.PortConfig]) -> pb.NetworkFinding:
    """Builds the finding for published ports that do not respond on a node."""
    return pb.NetworkFinding(
        kind=UNPUBLISHED,
        node_id=problem.node_id,
        text=f"published port {_published(ports)} of {problem.service} does not answer: {problem.reason}",
        advice=_ADVICE,
    )


def _unserved(problem: _Problem, ports: Sequence[pb.PortConfig]) -> pb.NetworkFinding:
    """Builds the note for published ports on whose target the tasks do not listen."""
    targets = _format_range(ports[0].target_port, ports[-1].target_port, ports[0].protocol)
    return pb.NetworkFinding(
        severity=pb.FINDING_SEVERITY_NOTE,
        kind=UNSERVED,
        node_id=problem.node_id,
        text=f"published port {_published(ports)} leads to {problem.service}, "
        f"where {problem.reason} listens on port {targets}",
        advice="unless the program is still starting, make it listen there, on all addresses (0.0.0.0)",
    )


def _masqueraded(problem: _Problem, ports: Sequence[pb.PortConfig]) -> pb.NetworkFinding:
    """Builds the note for source=preserve ports that hide the addresses of IPv6 clients."""
    return pb.NetworkFinding(
        severity=pb.FINDING_SEVERITY_NOTE,
        kind=MASQUERADED,
        text=f"published port {_published(ports)} of {problem.service} has source=preserve, "
        f"but for clients that come over IPv6 the server sees a node's address: {problem.reason}",
        advice=f"make the program listen on [::]:{ports[0].target_port}, on nodes that have IPv6, "
        "or publish the port on IPv4 only, with host_ip=0.0.0.0",
    )


def _protocol_and_port(port: pb.PortConfig) -> tuple[int, int]:
    return port.protocol, port.published_port


def _continues_range(last: pb.PortConfig, port: pb.PortConfig) -> bool:
    return port.published_port - last.published_port == 1 and port.target_port - last.target_port in (0, 1)


def _published(ports: Sequence[pb.PortConfig]) -> str:
    """Formats the range of published ports, such as "80-82/tcp"."""
    return _format_range(ports[0].published_port, ports[-1].published_port, ports[0].protocol)


def _format_range(first: int, last: int, protocol: pb.PortProtocol.ValueType) -> str:
    numbers = str(first) if first == last else f"{first}-{last}"
    return f"{numbers}/{word_of(pb.PortProtocol, protocol)}"
