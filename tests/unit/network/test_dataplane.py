"""What a node tells of its networks: traffic, and what is wrong with them."""

from __future__ import annotations

import pytest

from swarmlet.api import pb
from swarmlet.network.dataplane import UNTOLD
from swarmlet.network.traffic import AtAddress, Traffic
from tests.unit.network.overlaynode import ADDRESS, Node, damaged, make_table, node

__all__ = ["node"]


async def test_traffic_is_that_of_ports_and_of_the_containers_calls(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = await damaged(node, monkeypatch)

    assert await plane.traffic() == {
        ("web", "80/tcp"): Traffic(connections=7),
        AtAddress("web", "front"): Traffic(connections=2),
    }


async def test_an_examination_tells_what_was_wrong_and_where_and_puts_it_right(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = await damaged(node, monkeypatch)

    report = await plane.diagnose(pb.NetworkExamination(network_ids=["n1"]))

    assert [(fault.kind, fault.network_id, fault.address) for fault in report.faults] == [
        ("fdb", "n1", ""),
        ("service", "n1", str(ADDRESS.ip)),
        ("names", "n1", str(ADDRESS.ip)),
        ("published_port", "", ""),
    ]
    assert not report.errors
    assert plane.repaired["fdb"] == 1


async def test_an_examination_without_a_table_says_so(node: Node) -> None:
    report = await (await node.plane()).diagnose(pb.NetworkExamination(network_ids=["n1"]))

    assert list(report.errors) == [UNTOLD]


async def test_an_examination_tells_what_the_kernel_refuses(node: Node) -> None:
    plane = await node.plane()
    await plane.apply(make_table())
    node.overlays.refuses = "no memory for network n1"

    report = await plane.diagnose(pb.NetworkExamination(network_ids=["n1"]))

    assert list(report.errors) == ["no memory for network n1"]
