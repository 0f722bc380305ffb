"""Cuts drop real packets of real processes, and healing lets them pass again."""

import os

import pytest

from swarmlet.api.errors import PermissionDenied
from swarmlet.lab import partitions, processes
from tests.unit.lab.peers import LAB, Peer, peers

__all__ = ["peers"]


@pytest.mark.integration
@pytest.mark.root
def test_a_partitioned_node_can_neither_send_nor_receive(peers: list[Peer]) -> None:
    cut, other, _ = peers

    partitions.cut(LAB, cut.name, 1, [])

    assert not cut.send_request("open", other)
    assert not other.send_request("open", cut)


@pytest.mark.root
def test_a_partitioned_node_still_reaches_itself(peers: list[Peer]) -> None:
    cut = peers[0]

    partitions.cut(LAB, cut.name, 1, [])

    assert cut.send_request("open", cut)
    assert cut.send_request("talk", cut)


@pytest.mark.root
def test_nodes_outside_a_partition_still_reach_each_other(peers: list[Peer]) -> None:
    cut, one, two = peers

    partitions.cut(LAB, cut.name, 1, [])

    assert one.send_request("open", two)
    assert two.send_request("open", one)


@pytest.mark.integration
@pytest.mark.root
def test_established_connections_stall_during_a_partition_and_resume_afterwards(peers: list[Peer]) -> None:
    cut, other, _ = peers
    assert cut.send_request("open", other)

    partitions.cut(LAB, cut.name, 1, [])

    assert not cut.send_request("talk", other)
    partitions.heal(LAB, cut.name)
    assert cut.send_request("talk", other)


@pytest.mark.integration
@pytest.mark.root
def test_two_partitioned_nodes_do_not_reach_each_other_and_heal_independently(peers: list[Peer]) -> None:
    one, two, other = peers

    partitions.cut(LAB, one.name, 1, [])
    partitions.cut(LAB, two.name, 2, [])

    assert not one.send_request("open", two)
    assert partitions.cut_nodes(LAB) == {one.name, two.name}
    partitions.heal(LAB, one.name)
    assert partitions.cut_nodes(LAB) == {two.name}
    assert one.send_request("open", other)
    assert not two.send_request("open", other)


@pytest.mark.root
def test_a_cgroup_lists_only_its_live_processes(peers: list[Peer]) -> None:
    peer = peers[0]
    assert peer.group is not None

    assert processes.members(peer.group) == {peer.process.pid}


def test_a_partition_without_root_reports_that_it_needs_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)

    with pytest.raises(PermissionDenied, match="root"):
        partitions.cut(LAB, "manager1", 1, [])
    partitions.heal_all(LAB)
