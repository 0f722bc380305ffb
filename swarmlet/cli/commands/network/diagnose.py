"""What `network diagnose` prints: a line per finding, or everything as JSON."""

import json
import time
from collections.abc import Sequence
from typing import Any

import click
from google.protobuf.json_format import MessageToDict

from swarmlet.api import pb
from swarmlet.cli.output.formatting import write_rows
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.requests import hostnames
from swarmlet.transport.ttrpc.blocking import CallFailed
from swarmlet.util.plurals import counted

TIMEOUT_SECONDS = 300.0
SETTLE_SECONDS = 20.0
"""How long a problem after a join has to last: several rounds of the nodes' own repairs."""
SILENT_NODE_SECONDS = 120.0
"""How long to wait while a node sends no report: a new leader takes over a minute to mark it Down."""
RETRY_SECONDS = 2.0
_HEADERS = {"Node": "NODE", "Network": "NETWORK", "Finding": "FINDING"}
_ALL = "*"
"""Shown instead of a node or a network for findings that concern all."""
_SEVERITIES = {pb.FINDING_SEVERITY_PROBLEM: "problem", pb.FINDING_SEVERITY_NOTE: "note"}


def diagnose(client: Client, reference: str, *, as_json: bool) -> bool:
    """Diagnoses a network, a service's or all, and prints the findings. Returns True without problems.

    Raises CliError.
    """
    return _print(client, *_collect(client, reference), as_json=as_json)


def diagnose_new_nodes(client: Client) -> bool:
    """Like `diagnose`, for all networks right after nodes have joined. Nodes that are Down are only notes.

    A node is Ready once it has a session. Its address on the ingress network, and the other nodes' entries
    for it, follow a moment later. And a node that is gone still counts as Ready for a while, as the former
    entries of a restored swarm do. So problems count only if they last.
    """
    began, is_announced = time.monotonic(), False
    while True:
        reports, diagnosis = _collect(client, "")
        down = {node.id for node in client.find(pb.Node) if node.status.state == pb.NODE_STATE_DOWN}
        for finding in diagnosis.findings:
            if finding.node_id in down:
                finding.severity = pb.FINDING_SEVERITY_NOTE
        kinds = {
            finding.kind for finding in diagnosis.findings if finding.severity == pb.FINDING_SEVERITY_PROBLEM
        }
        seconds_max = SILENT_NODE_SECONDS if "no-report" in kinds else SETTLE_SECONDS
        if not kinds or time.monotonic() - began >= seconds_max:
            return _print(client, reports, diagnosis, as_json=False)
        if not is_announced:
            is_announced = True
            click.echo("Waiting for the network to settle", err=True)
        time.sleep(RETRY_SECONDS)


def _print(
    client: Client, reports: Sequence[pb.NodeNetworkReport], diagnosis: pb.NetworkDiagnosis, *, as_json: bool
) -> bool:
    """Prints the diagnosis as a table or as JSON. Returns whether it has no problems."""
    hosts = hostnames(client)
    names = {network.id: network.spec.name for network in client.find(pb.Network)}
    problems = sum(finding.severity == pb.FINDING_SEVERITY_PROBLEM for finding in diagnosis.findings)
    if as_json:
        click.echo(
            json.dumps(_diagnosis_json(reports, diagnosis, hosts, names), indent=4, ensure_ascii=False)
        )
        return not problems
    rows = [
        {
            "Node": hosts.get(finding.node_id, finding.node_id) or _ALL,
            "Network": names.get(finding.network_id, finding.network_id) or _ALL,
            "Finding": "; ".join(filter(None, (finding.text, finding.advice))),
        }
        for finding in diagnosis.findings
    ]
    if rows:
        write_rows(rows, _HEADERS)
        click.echo()
    networks, nodes = counted(len(diagnosis.network_ids), "network"), counted(len(diagnosis.node_ids), "node")
    verdict = f"{counted(problems, 'problem')} found" if problems else "no problem found"
    click.echo(f"{networks} on {nodes} checked: {verdict}")
    return not problems


def _collect(client: Client, reference: str) -> tuple[list[pb.NodeNetworkReport], pb.NetworkDiagnosis]:
    """Requests a diagnosis from the leader, and returns it with the nodes' reports. Raises CliError."""
    client.need_leader()
    request = pb.DiagnoseNetworksRequest(reference=reference)
    reports: list[pb.NodeNetworkReport] = []
    diagnosis: pb.NetworkDiagnosis | None = None
    try:
        for response in client.control.DiagnoseNetworks(request, timeout=TIMEOUT_SECONDS):
            if response.HasField("report"):
                reports.append(response.report)
            if response.HasField("diagnosis"):
                diagnosis = response.diagnosis
    except CallFailed as error:
        raise client.explain(error) from None
    if diagnosis is None:
        raise CliError("the manager stopped before the diagnosis was complete; run the command again")
    return reports, diagnosis


def _diagnosis_json(
    reports: Sequence[pb.NodeNetworkReport],
    diagnosis: pb.NetworkDiagnosis,
    hosts: dict[str, str],
    names: dict[str, str],
) -> dict[str, Any]:
    return {
        "findings": [
            {
                "severity": _SEVERITIES.get(finding.severity, "problem"),
                "kind": finding.kind,
                "nodeId": finding.node_id,
                "node": hosts.get(finding.node_id, ""),
                "networkId": finding.network_id,
                "network": names.get(finding.network_id, ""),
                "text": finding.text,
                "advice": finding.advice,
            }
            for finding in diagnosis.findings
        ],
        "networks": [
            {"id": network_id, "name": names.get(network_id, "")} for network_id in diagnosis.network_ids
        ],
        "nodes": [
            {"hostname": hosts.get(report.node_id, ""), **MessageToDict(report)}
            for report in sorted(reports, key=lambda report: hosts.get(report.node_id, ""))
        ],
    }
