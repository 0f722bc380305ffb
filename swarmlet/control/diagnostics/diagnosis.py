"""`network diagnose`: selects the networks, collects the nodes' reports, and derives the findings.

Called by Control on the leader. `findings` interprets the reports; the leader's report source, of
which control knows only the interface, gets them from the nodes.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from swarmlet.api import networks, pb
from swarmlet.api.errors import InvalidArgument, NotFound
from swarmlet.control.diagnostics.findings import find_faults
from swarmlet.control.diagnostics.network_state import read_facts
from swarmlet.control.references import find_named
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables

REPORTS_AT_ONCE_MAX = 16


@dataclass(frozen=True)
class Scope:
    """The networks, and perhaps the service, to diagnose."""

    network_ids: tuple[str, ...]
    service_id: str = ""
    """The service whose names are tested; empty: all services."""


class ReportSource(Protocol):
    """Gets reports from nodes; only the leader has one."""

    def network_reports(
        self, network_ids: tuple[str, ...], service_id: str
    ) -> AsyncGenerator[pb.NodeNetworkReport]:
        """Yields one report for every node as they arrive, or the reason why the node does not report."""


async def diagnose(
    store: Store, source: ReportSource, request: pb.DiagnoseNetworksRequest
) -> AsyncGenerator[pb.DiagnoseNetworksResponse]:
    """Yields every node's report, then the diagnosis. Raises NotFound or InvalidArgument."""
    if request.published_ports:
        # Without networks, nodes only test published ports.
        scope = Scope((), find_named(store.view.services, request.reference).id)
    else:
        scope = scope_of(store.view, request.reference)
    before = await read_facts(store.view, scope.network_ids, scope.service_id)
    reports: list[pb.NodeNetworkReport] = []
    async with aclosing(source.network_reports(scope.network_ids, scope.service_id)) as incoming:
        async for report in incoming:
            reports.append(report)
            yield pb.DiagnoseNetworksResponse(report=report)
    after = await read_facts(store.view, scope.network_ids, scope.service_id)
    evaluate = partial(find_faults, before, after, scope.network_ids, reports)
    # Hundreds of nodes' reports are too much to read between two heartbeats.
    findings = evaluate() if len(reports) <= REPORTS_AT_ONCE_MAX else await asyncio.to_thread(evaluate)
    diagnosis = pb.NetworkDiagnosis(
        findings=findings,
        network_ids=scope.network_ids,
        node_ids=[report.node_id for report in reports if report.HasField("report")],
    )
    yield pb.DiagnoseNetworksResponse(diagnosis=diagnosis)


def scope_of(view: Tables, reference: str) -> Scope:
    """The overlay networks that `reference` means: a network, those of a service, or all for "".

    Raises NotFound, and InvalidArgument for a service or network without any overlay.
    """
    if not reference:
        return Scope(tuple(n.id for n in view.networks if not networks.is_node_local(n)))
    if view.services.by_name(reference) is not None and view.networks.by_name(reference) is None:
        # A name such as "db" may also be the beginning of a network's id.
        return _scope_of_service(view, reference)
    try:
        network = find_named(view.networks, reference)
    except NotFound:
        return _scope_of_service(view, reference)
    if networks.is_node_local(network):
        raise InvalidArgument(
            f"network {network.spec.name} is local to each node and does not connect nodes: "
            "there is nothing to diagnose"
        )
    return Scope((network.id,))


def _scope_of_service(view: Tables, reference: str) -> Scope:
    """Returns the service's overlay networks as a scope. Raises NotFound or InvalidArgument."""
    try:
        service = find_named(view.services, reference)
    except NotFound:
        raise NotFound(f"no such network or service: {reference}") from None
    network_ids = [attachment.target for attachment in service.spec.task_template.networks]
    ingress = view.ingress_network()
    if ingress is not None and networks.needs_ingress(service.spec.endpoint_spec):
        network_ids.append(ingress.id)
    stored_networks = (view.networks.get(network_id) for network_id in network_ids)
    overlays = tuple(n.id for n in stored_networks if n is not None and not networks.is_node_local(n))
    if not overlays:
        raise InvalidArgument(
            f"service {service.spec.name} is on no overlay network and publishes no port: "
            "there is nothing to diagnose"
        )
    return Scope(overlays, service.id)
