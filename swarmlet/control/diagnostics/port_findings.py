"""Finds published ports that do not answer, on which nodes, and why. Pure."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence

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


def port_findings(
    before: Mapping[str, Published], after: Mapping[str, Published], reports: Sequence[pb.NodeNetworkReport]
) -> Iterator[pb.NetworkFinding]:
    """Ignores ports that changed meanwhile, and nodes whose version cannot test ports."""
    reported = [of for of in reports if of.report.asked_ports]
    probes = {(of.node_id, p.service_id, *_key(p.port)): p for of in reported for p in of.report.ports}
    for service_id, published in after.items():
        for port in published.ports if before.get(service_id) == published else ():
            found = {of.node_id: probes.get((of.node_id, service_id, *_key(port))) for of in reported}
            current = [probe for probe in found.values() if probe is not None and probe.port == port]
            if any(probe.refused_by_tasks for probe in current):
                # A datagram that is not refused was perhaps not answered either.
                some = port.protocol == pb.PORT_PROTOCOL_TCP and any(probe.answered for probe in current)
                yield _unserved(published, port, some=some)
            for reason in dict.fromkeys(filter(None, (probe.ipv6_masqueraded for probe in current))):
                yield _masqueraded(published, port, reason)
            for of in reported:
                reason = _why_not(port, found[of.node_id])
                if reason and not (found[of.node_id] is None and of.report.ports_left_out):
                    yield _unpublished(of.node_id, published, port, reason)
    for of in reported:
        for probe in of.report.ports:
            service = after.get(probe.service_id)
            if service is not None and before.get(probe.service_id) == service:
                yield from _node_port_findings(of.node_id, service, probe)


def without_secondary_findings(found: Iterable[pb.NetworkFinding]) -> Iterator[pb.NetworkFinding]:
    """Replaces findings that broken paths between nodes explain by a single note."""
    nodes: list[str] = []
    for finding in found:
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


def _node_port_findings(
    node_id: str, published: Published, probe: pb.PortProbe
) -> Iterator[pb.NetworkFinding]:
    """Reports ports in host mode, which only the node knows, and ports that are no longer published."""
    if probe.port.publish_mode == pb.PUBLISH_MODE_HOST:
        if probe.refused_by_tasks:
            yield _unserved(published, probe.port, node_id=node_id)
        elif not probe.answered:
            yield _unpublished(node_id, published, probe.port, probe.error)
    elif not any(_key(port) == _key(probe.port) for port in published.ports):
        text = f"port {_with_protocol(probe.port, probe.port.published_port)} of {published.name}"
        yield pb.NetworkFinding(
            kind=UNPUBLISHED,
            node_id=node_id,
            text=f"{text} is still published there, though it was removed",
            advice=_ADVICE,
        )


def _why_not(port: pb.PortConfig, probe: pb.PortProbe | None) -> str:
    """Why a node's port does not reach the tasks; empty if it does."""
    if probe is None or probe.port != port:
        return "the node does not publish it yet"
    if probe.answered or probe.is_elsewhere or probe.refused_by_tasks:
        return ""
    return probe.error or "no reason is known"


def _unpublished(node_id: str, published: Published, port: pb.PortConfig, reason: str) -> pb.NetworkFinding:
    return pb.NetworkFinding(
        kind=UNPUBLISHED,
        node_id=node_id,
        text=f"published port {_with_protocol(port, port.published_port)} of {published.name} "
        f"does not answer: {reason}",
        advice=_ADVICE,
    )


def _unserved(
    published: Published, port: pb.PortConfig, *, some: bool = False, node_id: str = ""
) -> pb.NetworkFinding:
    nothing = "not every task listens" if some else "nothing listens"
    return pb.NetworkFinding(
        severity=pb.FINDING_SEVERITY_NOTE,
        kind=UNSERVED,
        node_id=node_id,
        text=f"published port {_with_protocol(port, port.published_port)} leads to {published.name}, "
        f"where {nothing} on port {_with_protocol(port, port.target_port)}",
        advice="unless the program is still starting, make it listen there, on all addresses (0.0.0.0)",
    )


def _masqueraded(published: Published, port: pb.PortConfig, reason: str) -> pb.NetworkFinding:
    return pb.NetworkFinding(
        severity=pb.FINDING_SEVERITY_NOTE,
        kind=MASQUERADED,
        text=f"published port {_with_protocol(port, port.published_port)} of {published.name} has "
        f"source=preserve, but for clients that come over IPv6 the server sees a node's address: {reason}",
        advice=f"make the program listen on [::]:{port.target_port}, on nodes that have IPv6, "
        "or publish the port on IPv4 only, with host_ip=0.0.0.0",
    )


def _key(port: pb.PortConfig) -> tuple[int, int]:
    return port.protocol, port.published_port


def _with_protocol(port: pb.PortConfig, number: int) -> str:
    return f"{number}/{word_of(pb.PortProtocol, port.protocol)}"
