"""Cutting a link separates only that pair of nodes, until it is healed."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmlet.lab.layout import NodeLayout
from tests.torture import links
from tests.unit.lab.peers import LAB, Peer
from tests.unit.lab.peers import peers as peers

pytestmark = pytest.mark.root


@pytest.fixture
def nodes(peers: list[Peer]) -> Iterator[list[NodeLayout]]:
    yield [NodeLayout(peer.name, "manager", peer.address, Path()) for peer in peers]
    links.heal_all(LAB)


def test_a_cut_pair_does_not_reach_each_other_until_it_is_healed(
    peers: list[Peer], nodes: list[NodeLayout]
) -> None:
    one, other, third = peers
    assert one.send_request("open", other)

    links.cut_pair(LAB, nodes[0], nodes[1], one_way=False)

    assert not one.send_request("talk", other)
    assert not one.send_request("open", other)
    assert not other.send_request("open", one)
    assert one.send_request("open", third)
    assert third.send_request("open", other)
    links.heal_pair(LAB, nodes[0], nodes[1])
    assert one.send_request("open", other)
    assert other.send_request("open", one)


def test_what_one_sends_to_the_other_is_dropped_when_a_pair_is_cut_one_way(
    peers: list[Peer], nodes: list[NodeLayout]
) -> None:
    one, other, _ = peers
    assert other.send_request("open", one)

    links.cut_pair(LAB, nodes[0], nodes[1], one_way=True)

    assert not other.send_request("talk", one)
    links.heal_pair(LAB, nodes[0], nodes[1])
    assert other.send_request("talk", one)
