"""The data plane's traffic counters, diagnostics, data path and path probes."""

import asyncio
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from swarmlet.api import pb
from swarmlet.network import dataplane, reconciler
from swarmlet.network.connections.rules import NodePath
from swarmlet.network.dataplane import NO_TABLE_ERROR
from swarmlet.network.overlay_spec import mac_of
from swarmlet.network.path_probes import PathProbes
from swarmlet.network.sandboxes import DRAIN_SECONDS
from swarmlet.network.traffic import AtAddress, Traffic
from tests.unit.network.endpoints import make_endpoint, make_network, make_service
from tests.unit.network.overlay.fake_host import ADDRESS as ON_TUNNEL
from tests.unit.network.overlay.fake_host import TUNNEL, Host, host
from tests.unit.network.overlaynode import (
    ADDRESS,
    DriftingContainer,
    FakePorts,
    Node,
    make_table,
    node,
    plane_with_container,
    plane_with_drift,
    until,
)

__all__ = ["host", "node"]


async def test_traffic_is_reported_for_published_ports_and_virtual_ips(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = await plane_with_drift(node, monkeypatch)

    assert await plane.traffic() == {
        ("web", "80/tcp"): Traffic(connections=7),
        AtAddress("web", "front"): Traffic(connections=2),
    }


async def test_diagnose_reports_each_fault_with_its_location_and_repairs_it(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = await plane_with_drift(node, monkeypatch)

    report = await plane.diagnose(pb.NetworkExamination(network_ids=["n1"]))

    assert [(fault.kind, fault.network_id, fault.address) for fault in report.faults] == [
        ("fdb", "n1", ""),
        ("service", "n1", str(ADDRESS.ip)),
        ("names", "n1", str(ADDRESS.ip)),
        ("published_port", "", ""),
    ]
    assert not report.errors
    assert plane.repaired["fdb"] == 1


async def test_diagnose_reports_an_error_before_the_first_table(node: Node) -> None:
    report = await (await node.plane()).diagnose(pb.NetworkExamination(network_ids=["n1"]))

    assert list(report.errors) == [NO_TABLE_ERROR]


async def test_diagnose_reports_kernel_errors(node: Node) -> None:
    plane = await node.plane()
    await plane.apply(make_table())
    node.overlays.refuses = "no memory for network n1"

    report = await plane.diagnose(pb.NetworkExamination(network_ids=["n1"]))

    assert list(report.errors) == ["no memory for network n1"]


@pytest.mark.parametrize(("address6", "mtu"), [("", 1250), ("fd00::5/64", 1280)])
async def test_overlays_and_containers_follow_the_data_path(
    node: Node, host: Host, monkeypatch: pytest.MonkeyPatch, address6: str, mtu: int
) -> None:
    monkeypatch.setattr(dataplane, "DATA_PATH_SECONDS", 0.001)
    monkeypatch.setattr(dataplane, "REPAIR_SECONDS", 1000.0)
    monkeypatch.setattr(reconciler, "is_sandbox", lambda path: True)
    monkeypatch.setattr(reconciler, "set_mtus", set_mtus := Mock())
    await plane_with_container(node, monkeypatch, DriftingContainer)
    plane = await node.plane(changed := Mock(), data_path="wg0")
    description = pb.NodeDescription()

    plane.describe(description)
    await plane.apply(make_table())
    assert description.data_path == pb.DataPath(addr=str(ON_TUNNEL), interface="wg0")
    assert node.overlays.data_path == (ON_TUNNEL, 1420)

    changed.reset_mock()
    (endpoint,) = plane.driver._attachments.all()
    await plane.driver._attachments.put(replace(endpoint, address6=address6))
    host.link = replace(TUNNEL, mtu=1300)
    await until(lambda: set_mtus.called)
    await plane.diagnose(pb.NetworkExamination(network_ids=["n1"]))

    set_mtus.assert_called_once_with(node.directory / "sandbox", {mac_of(ADDRESS.ip): mtu})
    assert changed.called


async def test_an_unavailable_data_path_is_an_error(node: Node, host: Host) -> None:
    plane, table = await node.plane(data_path="wg0"), make_table()
    assert plane.errors() == []

    await plane.apply(replace(table, nodes={"here": pb.NodeAddress(node_id="here", address=str(ON_TUNNEL))}))
    assert plane.errors() == []

    host.link = None
    (error,) = (await node.plane(data_path="wg0")).errors()
    assert "wg0 does not exist" in error


async def test_a_new_daemon_takes_over_the_tasks_containers(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    await plane_with_drift(node, monkeypatch)
    monkeypatch.setattr(DriftingContainer, "repair_names", repair := AsyncMock())

    plane = await node.plane()

    assert plane.task_addresses() == {("n1", str(ADDRESS.ip))}
    assert await plane.traffic() == {}
    await until(lambda: bool(list(plane._sandboxes.opened())))
    await plane.repair_names()
    repair.assert_awaited_once()


@pytest.mark.parametrize(("is_ingress", "source"), [(False, ADDRESS.ip), (True, IPv4Address("10.0.1.201"))])
async def test_paths_are_probed_from_the_nodes_own_address_or_else_from_a_container(
    node: Node, monkeypatch: pytest.MonkeyPatch, is_ingress: bool, source: IPv4Address
) -> None:
    paths = [NodePath("there")]
    assert await (await node.plane()).probe_paths(paths) == {}
    plane, table = await plane_with_drift(node, monkeypatch), make_table()
    table.nodes["here"].ingress_address = "10.0.1.201/24"
    table.services[0].endpoints.append(make_endpoint("t2", "here", str(ADDRESS.ip)))
    await plane.apply(replace(table, networks={"n1": make_network(ingress=is_ingress)}))
    monkeypatch.setattr(PathProbes, "probe", probe := AsyncMock(return_value={paths[0]: True}))
    monkeypatch.setattr(FakePorts, "namespace", Mock())

    assert await plane.probe_paths(paths) == {paths[0]: True}

    assert {of: each.address for of, each in probe.await_args.args[1].items()} == {"n1": source}


@pytest.mark.parametrize("is_ingress", [False, True])
async def test_no_path_is_probed_from_a_container_that_other_nodes_cannot_answer(
    node: Node, monkeypatch: pytest.MonkeyPatch, is_ingress: bool
) -> None:
    plane = await plane_with_drift(node, monkeypatch)
    await plane.apply(replace(make_table(), networks={"n1": make_network(ingress=is_ingress)}))
    monkeypatch.setattr(PathProbes, "probe", probe := AsyncMock())

    await plane.probe_paths([NodePath("there")])

    assert probe.await_args.args[1] == {}


async def test_the_ipam_plugin_spec_is_removed_when_the_node_leaves(node: Node, tmp_path: Path) -> None:
    plane = await node.plane(plugin_specs=tmp_path / "specs")
    assert plane.has_ipam and list((tmp_path / "specs").iterdir())

    await plane.clear()

    assert not list((tmp_path / "specs").iterdir())


async def test_a_table_waits_for_the_clients_of_a_draining_task_but_only_once(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = await plane_with_drift(node, monkeypatch)
    monkeypatch.setattr(DriftingContainer, "wait_for_connections", wait := AsyncMock())
    began = asyncio.get_running_loop().time()

    for state in (pb.ENDPOINT_STATE_ACTIVE, pb.ENDPOINT_STATE_DRAINING, pb.ENDPOINT_STATE_DRAINING):
        service = make_service(make_endpoint("t1", "here", str(ADDRESS.ip), state))
        await plane.apply(replace(make_table(), services=[service]))

    first, second = (call.args[0] for call in wait.await_args_list)
    assert first == second >= began + DRAIN_SECONDS


async def test_the_frame_filter_follows_the_nodes_and_the_setting_but_not_the_services(node: Node) -> None:
    node.overlays.host_addresses = ["192.168.0.1"]
    plane, table, description = await node.plane(), make_table(), pb.NodeDescription()
    plane.describe(description)
    assert description.host_addresses == ["192.168.0.1"]
    await plane.apply(table)
    first = node.overlays.senders

    await plane.apply(replace(table, services=()))
    assert node.overlays.senders is first and not first.only_nodes
    await plane.apply(replace(table, overlay_filter=True))
    assert node.overlays.senders.only_nodes
    joined = pb.NodeAddress(node_id="new", address="192.168.0.3", other_addresses=["192.0.2.3", "fd00::3"])
    await plane.apply(replace(table, nodes={**table.nodes, "new": joined}, overlay_filter=True))
    assert set(map(str, node.overlays.senders.nodes - first.nodes)) == {"192.168.0.3", "192.0.2.3"}
