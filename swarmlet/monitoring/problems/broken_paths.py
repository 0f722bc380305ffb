"""The problems of nodes that are Ready, but whose containers cannot reach each other. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from swarmlet.control.diagnostics.reachability import vmware_hint
from swarmlet.monitoring.problems.detection import CRITICAL, WARNING, Problem
from swarmlet.monitoring.rows import Row
from swarmlet.rules.nodes.broken_paths import Cut, Report, cuts
from swarmlet.util.plurals import first_few

_MEANWHILE = "Meanwhile each node sends requests only to the tasks that it reaches, if a service has any."


def path_problems(nodes: Mapping[str, Row], vxlan_port: int, managers: Iterable[Row]) -> Iterator[Problem]:
    """Yields a problem for each node that is at fault, and one for the other broken paths of each kind.

    A host that has lost its power stays Ready until its heartbeats are overdue. So a firewall is blamed only
    if the node has reported a broken path from its own end too. The other nodes share one problem.
    """
    ready = {node_id for node_id, node in nodes.items() if node["state"] == "ready"}
    # What these have reported may be from before they were lost.
    lost = {manager["id"] for manager in managers if not manager["reachable"]}
    reports = [
        Report(node_id, path["node"], path["encrypted"])
        for node_id in ready - lost
        for path in nodes[node_id]["brokenPaths"]
        if path["node"] in ready
    ]
    directions = {(report.reporter_id, report.node_id) for report in reports}
    confirmed = {one for one, other in directions if (other, one) in directions}
    confirmed_cuts = list(cuts(report for report in reports if report.node_id in confirmed))
    protocols = {False: f"UDP port {vxlan_port}", True: "IP protocol 50 (ESP)"}

    def names(node_ids: Iterable[str]) -> str:
        return first_few(sorted(nodes[node_id]["name"] for node_id in node_ids))

    if unanswered := [report for report in reports if report.node_id not in confirmed]:
        silent = {report.node_id for report in unanswered}
        subject = f"Node {names(silent)} does" if len(silent) == 1 else f"Nodes {names(silent)} do"
        yield Problem(
            WARNING if all(nodes[node_id]["availability"] == "drain" for node_id in silent) else CRITICAL,
            "network",
            "unanswered",
            f"{subject} not answer, and may be down",
            f"The probes of {names({report.reporter_id for report in unanswered})} get no answer. "
            f"A node is marked Down only after three heartbeat periods. {_MEANWHILE}",
            advice='Check that the host runs and has its network. If it stays Ready, "swarmlet network '
            f'diagnose" shows whether {protocols[all(report.encrypted for report in unanswered)]} passes.',
        )
    for encrypted, protocol in protocols.items():
        hint = "" if encrypted else vmware_hint(vxlan_port)
        of_kind = [cut for cut in confirmed_cuts if cut.encrypted == encrypted]
        groups: list[Sequence[Cut]] = [[cut] for cut in of_kind if cut.is_at_fault]
        groups.append([cut for cut in of_kind if not cut.is_at_fault])
        for group in filter(None, groups):
            first = group[0]
            containers = "containers on encrypted networks" if encrypted else "containers"
            if first.is_at_fault:
                title = f"Node {names([first.node_id])} is cut off from the {containers} of other nodes"
            else:
                ends = {node_id for cut in group for node_id in (cut.node_id, *cut.others)}
                title = f"Nodes {names(ends)} are cut off from each other's {containers}"
            between = first_few([f"between {names([cut.node_id])} and {names(cut.others)}" for cut in group])
            yield Problem(
                CRITICAL,
                "network",
                f"{first.node_id if first.is_at_fault else 'paths'}{'-esp' if encrypted else ''}",
                title,
                f"Packets of {protocol} do not pass {between}, or only in one direction. {_MEANWHILE}",
                advice=f"Allow {protocol} in both directions in the firewalls of and between these hosts. "
                '"swarmlet network diagnose" shows whether the hosts reach each other at all. '
                "A node behind NAT must join with its public address as --advertise-addr."
                + (f" {hint}." if hint else ""),
            )


def tcp_problem(nodes: Mapping[str, Row]) -> Problem | None:
    """Returns one problem for all pairs of Ready nodes whose overlay carries pings, but no TCP."""
    ready = {node_id: node for node_id, node in nodes.items() if node["state"] == "ready"}
    pairs = {
        " and ".join(sorted((node["name"], ready[other_id]["name"])))
        for node in ready.values()
        for other_id in node["withoutTcp"]
        if other_id in ready
    }
    if not pairs:
        return None
    between = first_few([f"between {pair}" for pair in sorted(pairs)])
    return Problem(
        CRITICAL,
        "network",
        "tcp",
        "Containers cannot open TCP connections to other nodes",
        f"Pings pass through the overlay {between}, but TCP does not. Requests that take such a path fail.",
        advice="Some network cards damage packets with checksum offload: "
        '"swarmlet network diagnose" prints the command that turns it off. '
        "If that does not help, look for a firewall that inspects VXLAN.",
    )
