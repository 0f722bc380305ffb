"""What `network diagnose` prints: a line per finding, or everything as JSON."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import Any

import click
from google.protobuf.json_format import MessageToDict

from swarmlet.api import pb
from swarmlet.cli.client import Client
from swarmlet.cli.errors import CliError
from swarmlet.cli.output.formatting import write_rows
from swarmlet.cli.requests import hostnames
from swarmlet.transport.ttrpc.blocking import CallFailed
from swarmlet.util.plurals import counted

TIMEOUT_SECONDS = 300.0
_HEADERS = {"Node": "NODE", "Network": "NETWORK", "Finding": "FINDING"}
_ALL = "*"
"""Shown instead of a node or a network for findings that concern all."""
_SEVERITIES = {pb.FINDING_SEVERITY_PROBLEM: "problem", pb.FINDING_SEVERITY_NOTE: "note"}


def diagnose(client: Client, reference: str, *, as_json: bool, known_down: Collection[str] = ()) -> bool:
    """Prints the findings; returns whether there are no problems. Raises CliError.

    Findings about the nodes with the ids `known_down` are only notes.
    """
    reports, diagnosis = _collect(client, reference)
    for finding in diagnosis.findings:
        if finding.node_id in known_down:
            finding.severity = pb.FINDING_SEVERITY_NOTE
    hosts = hostnames(client)
    names = {network.id: network.spec.name for network in client.find(pb.Network)}
    problems = sum(each.severity == pb.FINDING_SEVERITY_PROBLEM for each in diagnosis.findings)
    if as_json:
        click.echo(json.dumps(_shown(reports, diagnosis, hosts, names), indent=4, ensure_ascii=False))
        return not problems
    rows = [
        {
            "Node": hosts.get(each.node_id, each.node_id) or _ALL,
            "Network": names.get(each.network_id, each.network_id) or _ALL,
            "Finding": "; ".join(filter(None, (each.text, each.advice))),
        }
        for each in diagnosis.findings
    ]
    if rows:
        write_rows(rows, _HEADERS)
        click.echo()
    networks, nodes = counted(len(diagnosis.network_ids), "network"), counted(len(diagnosis.node_ids), "node")
    found = f"{counted(problems, 'problem')} found" if problems else "no problem found"
    click.echo(f"{networks} on {nodes} checked: {found}")
    return not problems


def _collect(client: Client, reference: str) -> tuple[list[pb.NodeNetworkReport], pb.NetworkDiagnosis]:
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


def _shown(
    reports: Sequence[pb.NodeNetworkReport],
    diagnosis: pb.NetworkDiagnosis,
    hosts: dict[str, str],
    names: dict[str, str],
) -> dict[str, Any]:
    return {
        "findings": [
            {
                "severity": _SEVERITIES.get(each.severity, "problem"),
                "kind": each.kind,
                "nodeId": each.node_id,
                "node": hosts.get(each.node_id, ""),
                "networkId": each.network_id,
                "network": names.get(each.network_id, ""),
                "text": each.text,
                "advice": each.advice,
            }
            for each in diagnosis.findings
        ],
        "networks": [{"id": each, "name": names.get(each, "")} for each in diagnosis.network_ids],
        "nodes": [
            {"hostname": hosts.get(each.node_id, ""), **MessageToDict(each)}
            for each in sorted(reports, key=lambda report: hosts.get(report.node_id, ""))
        ],
    }
