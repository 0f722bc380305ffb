"""Findings derived from the nodes' probes of published ports."""

from collections.abc import Callable

import pytest

from swarmlet.api import pb
from swarmlet.control.diagnostics.network_state import read_published
from swarmlet.control.diagnostics.port_findings import port_findings, without_secondary_findings
from tests.builders import a_service, a_task, make_store

PORT = pb.PortConfig(target_port=80, published_port=8080)
NODES = ("one", "two")


def refused_by_rules(probe: pb.PortProbe) -> None:
    probe.answered, probe.error = False, "no task serves it"


def refused_by_tasks(probe: pb.PortProbe) -> None:
    probe.answered, probe.refused_by_tasks = False, True


def published_as_before(probe: pb.PortProbe) -> None:
    probe.port.target_port = 81


def masqueraded(probe: pb.PortProbe) -> None:
    probe.ipv6_masqueraded = "it listens on IPv4 only"


def elsewhere(probe: pb.PortProbe) -> None:
    probe.answered, probe.is_elsewhere = False, True


@pytest.mark.parametrize(
    ("hurt", "found"),
    [
        (lambda _probe: None, []),
        (elsewhere, []),
        (masqueraded, [("", "the server sees a node's address: it listens on IPv4 only")]),
        (refused_by_rules, [("two", "does not answer: no task serves it")]),
        (published_as_before, [("two", "does not answer: the node does not publish it yet")]),
        (refused_by_tasks, [("", "where not every task listens on port 80/tcp")]),
    ],
)
def test_a_fault_of_a_published_port_is_attributed_to_its_node_or_to_the_service(
    hurt: Callable[[pb.PortProbe], None], found: list[tuple[str, str]]
) -> None:
    service = a_service("web")
    service.endpoint.ports.append(PORT)
    published = read_published(make_store(service, a_task(service, node_id="one")).view)
    reports = [pb.NodeNetworkReport(node_id=node) for node in NODES]
    for of in reports:
        of.report.asked_ports = True
        of.report.ports.add(service_id=service.id, port=PORT, answered=True)
    hurt(reports[1].report.ports[0])
    # Of a version that cannot tell.
    reports.append(pb.NodeNetworkReport(node_id="old", report=pb.NetworkReport()))

    findings = list(port_findings(published, published, reports))

    assert [finding.node_id for finding in findings] == [node for node, _ in found]
    assert all(text in finding.text for finding, (_, text) in zip(findings, found, strict=True))
    # What came or went meanwhile is nobody's fault.
    assert not list(port_findings({}, published, reports))


def test_port_failures_caused_by_a_partition_are_merged_into_one_note() -> None:
    text = "published port 80/tcp of web does not answer: "
    lost = [
        pb.NetworkFinding(kind="unpublished-port", node_id=node, text=f"{text}{reason}")
        for node in NODES
        for reason in ("no answer within 3 s", "No route to host")
    ]
    other = pb.NetworkFinding(kind="unpublished-port", text=f"{text}no task serves it")

    kept, reported = without_secondary_findings([*lost, other])

    assert kept == other
    assert reported.severity == pb.FINDING_SEVERITY_NOTE
    assert reported.text.startswith("published ports do not reach all tasks, on 2 nodes")


def test_the_ports_of_a_service_without_tasks_are_not_checked() -> None:
    service = a_service("web")
    service.endpoint.ports.append(PORT)

    assert not read_published(make_store(service).view)


def test_faults_on_a_port_range_are_merged_into_one_finding() -> None:
    service = a_service("ftp")
    node = pb.NodeNetworkReport(node_id="one", report=pb.NetworkReport(asked_ports=True))
    for number in (21, *range(100, 200)):
        port = service.endpoint.ports.add(published_port=1000 + number, target_port=number)
        node.report.ports.add(service_id=service.id, port=port, refused_by_tasks=True)
    published = read_published(make_store(service, a_task(service, node_id="one")).view)

    assert [(found.port_count, found.text) for found in port_findings(published, published, [node])] == [
        (1, "published port 1021/tcp leads to ftp, where nothing listens on port 21/tcp"),
        (100, "published port 1100-1199/tcp leads to ftp, where nothing listens on port 100-199/tcp"),
    ]
