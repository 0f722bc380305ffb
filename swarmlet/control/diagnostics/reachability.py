"""Evaluates the probes of all nodes together: which paths are cut, and where packets are too large. Pure.

A path on which nothing passes has another cause than a single container that does not answer; the
reports of both nodes tell the two apart.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from swarmlet.api import networks, pb
from swarmlet.control.diagnostics.network_state import NetworkIP, NetworkState
from swarmlet.util.plurals import first_few


class UnderlayProtocol(NamedTuple):
    """The protocol that carries overlay packets between nodes."""

    kind: str
    name: str
    to_allow: str
    overhead_bytes: int
    hint: str = ""
    """Another cause of dropped packets than a firewall."""


CUT = frozenset({"esp-dropped", "filtered", "tcp-dropped", "udp-dropped", "unreachable"})
"""The kinds of findings of a path that is cut."""
_ENCRYPTED = UnderlayProtocol(
    "esp-dropped", "ESP", "IP protocol 50 (ESP)", networks.overhead_bytes(encrypted=True)
)

MTU_MIN = 576
"""The packet size that every IPv4 path carries."""


@dataclass
class _Path:
    """The path between two nodes, in both directions; or within one node."""

    probes: list[tuple[str, pb.NetworkProbe]] = field(default_factory=list)
    """Each with the node that it was sent from."""
    host_answers: dict[str, bool] = field(default_factory=dict)
    """By node id: whether its host has answered the other one, outside of the overlay."""

    @property
    def is_dead(self) -> bool:
        """Whether probes were sent and none got a response."""
        return bool(self.probes) and not any(probe.answered for _, probe in self.probes)


type _Pair = tuple[str, str]


def path_findings(
    before: NetworkState, after: NetworkState, reports: Sequence[pb.NodeNetworkReport]
) -> Iterator[pb.NetworkFinding]:
    """Yields findings for blocked paths between nodes, unresponsive containers and MTU problems."""
    reported = {response.node_id: response.report for response in reports if response.HasField("report")}
    unreachable: set[_Pair] = set()
    by_protocol: dict[UnderlayProtocol, set[str]] = defaultdict(set)
    for network in after.networks.values():
        by_protocol[_underlay_protocol(network)].add(network.id)
    for protocol, network_ids in sorted(by_protocol.items(), key=lambda item: item[0].overhead_bytes):
        paths = _paths(before, after, reported, network_ids)
        between = {pair: path for pair, path in paths.items() if pair[0] != pair[1]}
        dead = {pair: path for pair, path in between.items() if path.is_dead}
        # Nodes without a report have a finding of their own: that they are not reached adds nothing.
        certain = {pair: path for pair, path in dead.items() if set(pair) <= reported.keys()}
        if protocol != _ENCRYPTED:
            filtering = {node for pair in certain for node in pair if reported[node].filtered_frames}
            yield from (_filtered(after, node, reported[node], certain) for node in sorted(filtering))
        dropped = {pair for pair, path in certain.items() if all(path.host_answers.values())}
        one_way = {
            pair: certain[pair]
            for pair in certain.keys() - dropped
            if any(certain[pair].host_answers.values())
        }
        yield from _one_way(after, protocol, one_way)
        yield from _dropped(after, protocol, dropped, between)
        unreachable |= certain.keys() - dropped - one_way.keys()
        alive = {pair: path for pair, path in paths.items() if pair not in dead}
        yield from _unresponsive(after, alive)
        yield from _without_tcp(after, reported, alive)
        yield from _too_large(after, protocol, reported, alive)
    yield from _unreachable(after, unreachable)


def vmware_hint(vxlan_port: int) -> str:
    """Returns advice for dropped packets if the port is the one that VMware uses for its own VXLAN."""
    if vxlan_port != networks.VXLAN_PORT:
        return ""
    return 'VMware may drop this port itself: there, create the swarm with "swarm init --data-path-port 7789"'


def _underlay_protocol(network: pb.Network) -> UnderlayProtocol:
    if networks.is_encrypted(network):
        return _ENCRYPTED
    port = networks.vxlan_port(network)
    return UnderlayProtocol(
        "udp-dropped", f"UDP {port}", f"UDP port {port}", networks.VXLAN_OVERHEAD, vmware_hint(port)
    )


def _paths(
    before: NetworkState, after: NetworkState, reported: dict[str, pb.NetworkReport], network_ids: set[str]
) -> dict[_Pair, _Path]:
    """Groups the probes on these networks by the pair of nodes at their ends."""
    paths: dict[_Pair, _Path] = defaultdict(_Path)
    for node_id, report in reported.items():
        for probe in report.probes:
            if probe.network_id not in network_ids:
                continue
            target = after.residents.get(NetworkIP(probe.network_id, probe.to_address))
            if (
                target is None
                or target.node_id not in after.nodes
                or not _both_ends_ran(before, after, probe)
            ):
                continue
            paths[_sorted_pair(node_id, target.node_id)].probes.append((node_id, probe))
        for other in report.nodes:
            if other.node_id in after.nodes:
                paths[_sorted_pair(node_id, other.node_id)].host_answers[other.node_id] = other.answered
    return paths


def _both_ends_ran(before: NetworkState, after: NetworkState, probe: pb.NetworkProbe) -> bool:
    """Whether the probe's source and target were running both before and after the probes."""
    ends = (NetworkIP(probe.network_id, probe.from_address), NetworkIP(probe.network_id, probe.to_address))
    return all(
        (resident := after.residents.get(end)) is not None
        and resident.is_running
        and before.residents.get(end) == resident
        for end in ends
    )


def _sorted_pair(one: str, other: str) -> _Pair:
    return (one, other) if one <= other else (other, one)


def _filtered(
    facts: NetworkState, node_id: str, report: pb.NetworkReport, dead: Iterable[_Pair]
) -> pb.NetworkFinding:
    """Reports a node whose filter dropped frames while its probes got no response.

    The frames may be a stranger's, so the other possible causes are reported too.
    """
    others = {facts.hostname(other) for pair in dead if node_id in pair for other in pair if other != node_id}
    return pb.NetworkFinding(
        kind="filtered",
        node_id=node_id,
        text=f"the overlay filter of {_node_label(facts, node_id)} dropped packets from an unknown address "
        f"({report.filtered_frames}) while {first_few(sorted(others))} did not answer",
        advice="if NAT gives a node's packets another address, run \"swarmlet swarm update --overlay-filter "
        'off", and restrict the VXLAN port in your firewall',
    )


def _dropped(
    facts: NetworkState, protocol: UnderlayProtocol, pairs: set[_Pair], between: dict[_Pair, _Path]
) -> Iterator[pb.NetworkFinding]:
    """Reports nodes whose hosts reach each other, but between which overlay packets are dropped."""
    tried: dict[str, set[str]] = defaultdict(set)
    for one, other in (pair for pair, path in between.items() if path.probes):
        tried[one].add(other)
        tried[other].add(one)
    cut: dict[str, set[str]] = defaultdict(set)
    for one, other in pairs:
        cut[one].add(other)
        cut[other].add(one)
    # A node that reaches none of several others is the likely cause, unless this is true of all nodes.
    alone = [node for node in cut if len(cut[node]) > 1 and cut[node] == tried[node]]
    if len(alone) == len(tried) > 2:
        everywhere = [_node_label(facts, node) for node in sorted(alone, key=facts.hostname)]
        yield _dropped_packets_finding(protocol, "", f"between all nodes ({first_few(everywhere)})")
        return
    rest = set(pairs)
    for node in sorted(alone, key=facts.hostname):
        others = [_node_label(facts, other) for other in sorted(cut[node], key=facts.hostname)]
        if any(_sorted_pair(node, other) in rest for other in cut[node]):
            yield _dropped_packets_finding(
                protocol,
                node,
                f"between {_node_label(facts, node)} and every other node tried ({first_few(others)})",
            )
        rest -= {_sorted_pair(node, other) for other in cut[node]}
    for one, other in sorted(rest):
        yield _dropped_packets_finding(
            protocol, one, f"between {_node_label(facts, one)} and {_node_label(facts, other)}"
        )


def _dropped_packets_finding(protocol: UnderlayProtocol, node_id: str, where: str) -> pb.NetworkFinding:
    remedy = f"allow {protocol.to_allow} in both directions in the firewalls of and between these hosts"
    return pb.NetworkFinding(
        kind=protocol.kind,
        node_id=node_id,
        text=f"{protocol.name} is dropped {where}: they reach each other, their containers do not",
        advice=f"{remedy}. {protocol.hint}" if protocol.hint else remedy,
    )


def _one_way(
    facts: NetworkState, protocol: UnderlayProtocol, paths: dict[_Pair, _Path]
) -> Iterator[pb.NetworkFinding]:
    """Reports nodes that reach others, but do not answer them at the address that they advertise."""
    callers: dict[str, list[str]] = defaultdict(list)
    for (one, other), path in paths.items():
        target, caller = (other, one) if path.host_answers[one] else (one, other)
        callers[target].append(facts.hostname(caller))
    for node_id, names in sorted(callers.items()):
        yield pb.NetworkFinding(
            kind="unreachable",
            node_id=node_id,
            text=f"{facts.hostname(node_id)} reaches {first_few(sorted(names))}, but is not reached at "
            f"{facts.address(node_id)}, the address that it advertises",
            advice="if it is behind NAT, let it leave and join again with its public address as "
            f"--advertise-addr; else check the routes to it, and allow {protocol.to_allow} in its firewall",
        )


def _unreachable(facts: NetworkState, pairs: Iterable[_Pair]) -> Iterator[pb.NetworkFinding]:
    """Reports pairs of nodes whose hosts do not reach each other at all."""
    for one, other in sorted(pairs):
        yield pb.NetworkFinding(
            kind="unreachable",
            node_id=one,
            text=f"{_node_label(facts, one)} and {_node_label(facts, other)} do not reach each other at all",
            advice="check the links, routes and firewalls between these hosts, and that the nodes still have "
            "these addresses; a node behind NAT needs its public address as --advertise-addr",
        )


def _unresponsive(facts: NetworkState, paths: dict[_Pair, _Path]) -> Iterator[pb.NetworkFinding]:
    """Reports containers that do not answer while others of their nodes do."""
    requested: dict[NetworkIP, list[tuple[str, pb.NetworkProbe]]] = defaultdict(list)
    for path in paths.values():
        for node_id, probe in path.probes:
            requested[NetworkIP(probe.network_id, probe.to_address)].append((node_id, probe))
    unresponsive = {
        address for address, probes in requested.items() if not any(probe.answered for _, probe in probes)
    }
    for address, probes in requested.items():
        failed = [
            (node_id, probe)
            for node_id, probe in probes
            # A container that answers nobody does not receive answers either.
            if not probe.answered
            and (
                address in unresponsive
                or NetworkIP(address.network_id, probe.from_address) not in unresponsive
            )
        ]
        if not failed:
            continue
        target = facts.residents[address]
        where = f"{target.name} ({address.ip}) on {facts.hostname(target.node_id)}"
        errors = first_few(sorted({probe.error for _, probe in failed if probe.error}))
        error_note = f" ({errors})" if errors else ""
        if address in unresponsive:
            probing_nodes = first_few(sorted({facts.hostname(node_id) for node_id, _ in failed}))
            node_id, text = (
                target.node_id,
                f"{where} does not answer at all; tried from {probing_nodes}{error_note}",
            )
        else:
            senders = ((node_id, NetworkIP(address.network_id, p.from_address)) for node_id, p in failed)
            sources = {f"{facts.residents[ip].name} on {facts.hostname(n)}" for n, ip in senders}
            node_id, text = (
                failed[0][0],
                f"{first_few(sorted(sources))} does not reach {where}; others do{error_note}",
            )
        yield pb.NetworkFinding(
            kind="no-answer",
            node_id=node_id,
            network_id=address.network_id,
            text=text,
            advice="look for rules that drop packets in the containers' own namespaces, and for other VXLAN "
            "devices with the network's VNI; if the cause is in the container, a new task helps",
        )


def _without_tcp(
    facts: NetworkState, reported: dict[str, pb.NetworkReport], paths: dict[_Pair, _Path]
) -> Iterator[pb.NetworkFinding]:
    """Reports paths between nodes that carry echo requests, but no TCP at all."""
    tried = {
        pair: [probe for _, probe in path.probes if probe.HasField("tcp_answered")]
        for pair, path in paths.items()
    }
    # A container that does not answer on its own node has a firewall of its own.
    local = (probe for (one, other), probes in tried.items() if one == other for probe in probes)
    filtered = {probe.to_address for probe in local if not probe.tcp_answered}
    results = {
        pair: [p.tcp_answered for p in probes if filtered.isdisjoint((p.from_address, p.to_address))]
        for pair, probes in tried.items()
        if pair[0] != pair[1]
    }
    cut = sorted(pair for pair, answered in results.items() if answered and not any(answered))
    if not cut:
        return
    working = {node for pair, answered in results.items() if any(answered) for node in pair}
    concerned = {node for pair in cut for node in pair}
    suspects = sorted(concerned - working or concerned, key=facts.hostname)
    interface = reported.get(suspects[0], pb.NetworkReport()).underlay_interface or "INTERFACE"
    between = first_few([f"{_node_label(facts, one)} and {_node_label(facts, other)}" for one, other in cut])
    yield pb.NetworkFinding(
        kind="tcp-dropped",
        node_id=suspects[0] if len(suspects) == 1 else "",
        text=f"containers answer echo requests, but no TCP connection opens, between {between}",
        advice="some network cards, such as VMware's vmxnet3, damage packets inside VXLAN with checksum "
        f'offload: try "ethtool -K {interface} tx-checksum-ip-generic off" on '
        f"{first_few([facts.hostname(node) for node in suspects])}; "
        "else look for a firewall that inspects VXLAN",
    )


def _too_large(
    facts: NetworkState,
    protocol: UnderlayProtocol,
    reported: dict[str, pb.NetworkReport],
    paths: dict[_Pair, _Path],
) -> Iterator[pb.NetworkFinding]:
    """Reports paths whose MTU is too small, and names the node with the smaller MTU if there is one."""
    blamed: dict[str, list[tuple[_Pair, pb.NetworkProbe]]] = defaultdict(list)
    for pair, path in paths.items():
        cut = [probe for _, probe in path.probes if probe.bytes_answered < probe.bytes_tried]
        if cut:
            # Only some probes have searched for the largest size that passes.
            best = max(cut, key=lambda probe: probe.bytes_answered)
            blamed[_narrower(reported, pair)].append((pair, best))
    for node_id, cases in sorted(blamed.items()):
        answered_cases = [case for case in cases if case[1].bytes_answered >= MTU_MIN]
        pair, probe = min(answered_cases or cases, key=lambda case: case[1].bytes_answered)
        needed = probe.bytes_tried + protocol.overhead_bytes
        if node_id:
            others = sorted({o for p, _ in cases for o in p if o != node_id} or {node_id}, key=facts.hostname)
            peers = first_few([_node_label(facts, other) for other in others])
            where = f"between {_node_label(facts, node_id)} and {peers}"
            mtu = reported[node_id].underlay_mtu
            remedy = f"its interface has MTU {mtu}, but needs {needed}"
        else:
            where = " and ".join(
                f"{_node_label(facts, one)}, {_node_label(facts, other)}" for (one, other), _ in cases[:1]
            )
            where = f"between {where}" + (f" and {len(cases) - 1} more pairs" if len(cases) > 1 else "")
            remedy = f"a link on the way has an MTU below {needed}"
        option = f"{networks.MTU_OPTION}={probe.bytes_answered + protocol.overhead_bytes}"
        yield pb.NetworkFinding(
            kind="mtu",
            node_id=node_id or pair[0],
            text=f"packets of {probe.bytes_tried} bytes are lost {where}, those of "
            f"{probe.bytes_answered} bytes pass: the path's MTU is too small",
            advice=remedy + (f"; or make networks with --opt {option}" if answered_cases else ""),
        )


def _narrower(reported: dict[str, pb.NetworkReport], pair: _Pair) -> str:
    """The node whose own interface has the smaller MTU; "" if they are equal."""
    mtu_by_node = {
        node: reported[node].underlay_mtu for node in pair if node in reported and reported[node].underlay_mtu
    }
    if len(set(mtu_by_node.values())) < 2:
        return ""
    return min(mtu_by_node, key=lambda node: mtu_by_node[node])


def _node_label(facts: NetworkState, node_id: str) -> str:
    """Formats a node as "HOSTNAME (ADDRESS)"."""
    return f"{facts.hostname(node_id)} ({facts.address(node_id)})"
