"""Turns the nodes' reports into findings: what is wrong, where, and how to fix it. Pure.

Called by `diagnosis` with the cluster's facts from before and after the reports, so that changes
made meanwhile are not reported as faults. `reachability` evaluates the probes of all nodes
together, and `diagnostics.port_findings` those of published ports.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import networks, pb
from swarmlet.control.diagnostics.network_state import NetworkIP, NetworkState
from swarmlet.control.diagnostics.port_findings import port_findings, without_secondary_findings
from swarmlet.control.diagnostics.reachability import CUT, path_findings
from swarmlet.util.plurals import first_few

CLOCK_SECONDS_MAX = 2.0
FINDINGS_MAX = 1_000
KIND_LENGTH_MAX, TEXT_LENGTH_MAX = 64, 1_000
LOST_INTERFACE = "attachment"
_WHOLE_POOL_PREFIX = 8
"""A route as wide as this, as VPNs have them, does not say which addresses are in use."""
_TASKS_PREFIX = "tasks."
_REPAIRED_ADVICE = (
    "it was repaired; if it comes back, find out what else on that node changes the swarm's networks"
)


def find_faults(
    before: NetworkState,
    after: NetworkState,
    network_ids: Iterable[str],
    reports: Sequence[pb.NodeNetworkReport],
) -> list[pb.NetworkFinding]:
    """Returns the findings: problems first, then by node and network, limited in number and length.

    Leaves out nodes that were removed meanwhile.
    """
    responses = [response for response in reports if response.node_id in after.nodes]
    desired = frozenset(network_ids)
    findings = list(path_findings(before, after, responses))
    port_faults = port_findings(before.published, after.published, reports)
    findings += (
        without_secondary_findings(port_faults) if any(f.kind in CUT for f in findings) else port_faults
    )
    for response in responses:
        if not response.HasField("report"):
            findings.append(_missing_report_finding(after, response))
            continue
        findings += _node_findings(response)
        findings += _clock_skew_findings(response)
        findings += _data_path_findings(after, response)
        findings += _kernel_findings(after, response)
        if not response.report.without_overlays:
            findings += _unattached(before, after, desired, response)
        findings += _dns_findings(before, after, response)
        findings += _without_encryption(after, desired, response)
        findings += _overlaps(after, desired, after.nodes[response.node_id])
    findings.sort(key=lambda f: (f.severity, after.hostname(f.node_id), f.network_id, f.kind, f.text))
    for finding in findings[:FINDINGS_MAX]:
        finding.kind, finding.text = finding.kind[:KIND_LENGTH_MAX], finding.text[:TEXT_LENGTH_MAX]
    return findings[:FINDINGS_MAX]


def _missing_report_finding(facts: NetworkState, response: pb.NodeNetworkReport) -> pb.NetworkFinding:
    node = facts.nodes[response.node_id]
    if node.status.state == pb.NODE_STATE_DOWN:
        return pb.NetworkFinding(
            kind="down",
            node_id=response.node_id,
            text="the node is Down: no manager hears from it",
            advice=f"check that its host ({node.status.addr}) and its daemon run and reach the managers",
        )
    return pb.NetworkFinding(
        kind="no-report",
        node_id=response.node_id,
        text=f"the node's daemon could not be queried: {response.error}",
        advice="see the daemon's log there, and run the diagnosis again",
    )


def _node_findings(response: pb.NodeNetworkReport) -> Iterator[pb.NetworkFinding]:
    """Yields findings for what a node reports itself: no overlay support, errors and skipped probes."""
    report = response.report
    if report.without_overlays:
        yield pb.NetworkFinding(
            severity=pb.FINDING_SEVERITY_NOTE,
            kind="no-overlays",
            node_id=response.node_id,
            text=f"no overlay networks on this node: {report.without_overlays}",
            advice="tasks that need one run on other nodes",
        )
    if report.without_filter:
        yield pb.NetworkFinding(
            severity=pb.FINDING_SEVERITY_NOTE,
            kind="no-filter",
            node_id=response.node_id,
            text=f"tasks and other hosts can send packets into this node's overlays: {report.without_filter}",
            advice="the filter needs the package nftables, and a kernel with nf_tables",
        )
    for error in report.errors:
        yield pb.NetworkFinding(
            kind="refused",
            node_id=response.node_id,
            text=error,
            advice="the node retries every few seconds; see its daemon's log for details",
        )
    if report.probes_left_out:
        yield pb.NetworkFinding(
            severity=pb.FINDING_SEVERITY_NOTE,
            kind="sampled",
            node_id=response.node_id,
            text=f"{report.probes_left_out} more pairs of containers were not tested: too many",
            advice="name a single network to test more of its pairs",
        )


def _data_path_findings(facts: NetworkState, response: pb.NodeNetworkReport) -> Iterator[pb.NetworkFinding]:
    """Reports the peers that the node routes to through an interface other than its data path's."""
    interface = response.report.underlay_interface
    if not interface or not facts.nodes[response.node_id].description.HasField("data_path"):
        return
    others = sorted(
        f"{facts.hostname(probe.node_id)} ({probe.address}, by {probe.interface})"
        for probe in response.report.nodes
        if probe.interface not in ("", interface)
    )
    if others:
        yield pb.NetworkFinding(
            kind="data-path",
            node_id=response.node_id,
            text=f"packets to {first_few(others)} do not leave by the data path interface {interface}",
            advice="give those nodes a --data-path-addr on that network, after an upgrade if their version "
            f"lacks the flag; or route their addresses through {interface}",
        )


def _without_encryption(
    facts: NetworkState, network_ids: frozenset[str], response: pb.NodeNetworkReport
) -> Iterator[pb.NetworkFinding]:
    """Yields a note if one of the networks is encrypted and the node cannot encrypt."""
    reason = facts.nodes[response.node_id].description.engine.without_encryption
    encrypted = (n for n in facts.networks.values() if n.id in network_ids and networks.is_encrypted(n))
    if reason and not response.report.without_overlays and any(encrypted):
        yield pb.NetworkFinding(
            severity=pb.FINDING_SEVERITY_NOTE,
            kind="no-encryption",
            node_id=response.node_id,
            text=reason,
            advice="tasks on encrypted networks run on other nodes",
        )


def _overlaps(facts: NetworkState, network_ids: frozenset[str], node: pb.Node) -> Iterator[pb.NetworkFinding]:
    """Reports overlay subnets that overlap a subnet of the node's host."""
    host_subnets = sorted(
        host_subnet
        for host_subnet in networks.host_subnets([node])
        if host_subnet.prefixlen > _WHOLE_POOL_PREFIX
    )
    for network in facts.networks.values():
        if network.id not in network_ids or networks.is_node_local(network):
            continue
        for subnet in networks.subnets_of(network):
            if shared := [
                str(host_subnet) for host_subnet in host_subnets if networks.overlap(subnet, host_subnet)
            ]:
                yield pb.NetworkFinding(
                    kind="overlap",
                    node_id=node.id,
                    network_id=network.id,
                    text=f"the subnet {subnet} overlaps {first_few(shared)}, "
                    "which the host or its engine uses: "
                    "tasks cannot reach those addresses, or cannot start here",
                    advice="create the network again: the swarm then chooses another subnet, or use --subnet",
                )


def _clock_skew_findings(response: pb.NodeNetworkReport) -> Iterator[pb.NetworkFinding]:
    # The node began after it was asked, and ended before its answer arrived. So these differences are the
    # upper and the lower limit of its clock's error.
    most = _seconds_between(response.asked, response.report.began)
    least = _seconds_between(response.answered, response.report.ended)
    if most < -CLOCK_SECONDS_MAX:
        wrong = f"{-most:.0f} s behind"
    elif least > CLOCK_SECONDS_MAX:
        wrong = f"{least:.0f} s ahead of"
    else:
        return
    yield pb.NetworkFinding(
        kind="clock",
        node_id=response.node_id,
        text=f"the node's clock is at least {wrong} the leader's",
        advice="synchronize both with NTP: a node whose clock is wrong refuses valid certificates",
    )


def _kernel_findings(facts: NetworkState, response: pb.NodeNetworkReport) -> Iterator[pb.NetworkFinding]:
    """Reports the faults that the node found and repaired in its kernel's network state."""
    reported: dict[tuple[NetworkIP, str], list[str]] = defaultdict(list)
    for fault in response.report.faults:
        reported[NetworkIP(fault.network_id, fault.address), fault.kind].append(fault.text)
    for (address, kind), texts in reported.items():
        resident = facts.residents.get(address)
        where = f"in {resident.name if resident else address.ip}: " if address.ip else ""
        if kind == LOST_INTERFACE and (resident is None or not resident.is_running):
            # The interface was removed with its task.
            continue
        yield pb.NetworkFinding(
            kind=kind,
            node_id=response.node_id,
            network_id=address.network_id,
            text=f"{where}{first_few(texts)}",
            advice=_REPAIRED_ADVICE,
        )


def _unattached(
    before: NetworkState, after: NetworkState, network_ids: frozenset[str], response: pb.NodeNetworkReport
) -> Iterator[pb.NetworkFinding]:
    """Reports running tasks whose address on a network is not known to the node."""
    reported_addresses = {
        NetworkIP(network.network_id, address)
        for network in response.report.networks
        for address in network.addresses
    }
    lost = {(f.network_id, f.address) for f in response.report.faults if f.kind == LOST_INTERFACE}
    missing: dict[str, list[NetworkIP]] = defaultdict(list)
    for address in after.by_node.get(response.node_id, ()):
        resident = after.residents[address]
        ran_throughout = before.residents.get(address) == resident and resident.is_running
        # The node's own address belongs to no task, and follows from what managers send it. Nodes only report
        # IPv4 addresses, which all tasks have.
        if ran_throughout and resident.service_id and ":" not in address.ip:
            missing[address.network_id].append(address)
    for network_id, addresses in missing.items():
        gone = [a for a in addresses if a not in reported_addresses and tuple(a) not in lost]
        if network_id in network_ids and gone:
            tasks = first_few([after.residents[address].name for address in gone])
            service = after.residents[gone[0]].service_name
            command = f'"swarmlet service update --force {service}"' if service else "a new task"
            yield pb.NetworkFinding(
                kind="unattached",
                node_id=response.node_id,
                network_id=network_id,
                text=f"not attached to the network: {tasks}",
                advice=f"only a new container gets a new interface: {command} makes one",
            )


def _dns_findings(
    before: NetworkState, after: NetworkState, response: pb.NodeNetworkReport
) -> Iterator[pb.NetworkFinding]:
    """Reports DNS probes that failed, did not resolve, or returned stale addresses."""
    unanswered: dict[tuple[str, str, str], list[str]] = defaultdict(list)
    for probe in response.report.names:
        address = NetworkIP(probe.network_id, probe.from_address)
        resident = after.residents.get(address)
        if resident is None or before.residents.get(address) != resident:
            continue
        if probe.service_id not in before.services or probe.service_id not in after.services:
            continue
        if probe.error:
            unanswered[probe.network_id, resident.name, probe.error].append(probe.name)
            continue
        name = probe.name.lower().removeprefix(_TASKS_PREFIX)
        stale = set(probe.addresses).difference(*(facts.by_name.get(name, ()) for facts in (before, after)))
        if stale:
            yield pb.NetworkFinding(
                kind="stale-name",
                node_id=response.node_id,
                network_id=probe.network_id,
                text=f"in {resident.name} the name {probe.name} resolves to {first_few(sorted(stale))}, "
                "which belongs to no container of that name",
                advice="if this persists, restart the node's daemon: its tasks keep running",
            )
        elif not probe.addresses and _should_resolve(before, probe) and _should_resolve(after, probe):
            yield pb.NetworkFinding(
                kind="unknown-name",
                node_id=response.node_id,
                network_id=probe.network_id,
                text=f"in {resident.name} the name {probe.name} does not resolve",
                advice="if this persists, restart the node's daemon: its tasks keep running",
            )
    for (network_id, task, error), names in unanswered.items():
        yield pb.NetworkFinding(
            kind="no-names",
            node_id=response.node_id,
            network_id=network_id,
            text=f"in {task} DNS does not answer for {first_few(names)}: {error}",
            advice="check that the node's daemon runs, and that nothing in the container uses or blocks "
            "port 53",
        )


def _should_resolve(facts: NetworkState, probe: pb.NameProbe) -> bool:
    """Whether the probed name should resolve, to a virtual IP or to a running task on that network."""
    service = facts.services.get(probe.service_id)
    if service is None:
        return False
    if service.virtual_ips and not probe.name.lower().startswith(_TASKS_PREFIX):
        return True
    return (probe.service_id, probe.network_id) in facts.served


def _seconds_between(start: Timestamp, end: Timestamp) -> float:
    return (end.seconds - start.seconds) + (end.nanos - start.nanos) / 1e9
