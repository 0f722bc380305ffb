"""Cuts drop real packets of real processes, and healing lets them pass again."""

from __future__ import annotations

import os

import pytest

from swarmlet.api.errors import PermissionDenied
from swarmlet.lab import partitions as cuts
from swarmlet.lab import processes
from tests.unit.lab.peers import LAB, Peer, peers

__all__ = ["peers"]


@pytest.mark.root
def test_a_cut_node_reaches_nobody_and_is_reached_by_nobody(peers: list[Peer]) -> None:
    cut, other, _ = peers

    cuts.cut(LAB, cut.name, 1, [])

    assert not cut.ask("open", other)
    assert not other.ask("open", cut)


@pytest.mark.root
def test_a_cut_node_still_reaches_itself(peers: list[Peer]) -> None:
    cut = peers[0]

    cuts.cut(LAB, cut.name, 1, [])

    assert cut.ask("open", cut)
    assert cut.ask("talk", cut)


@pytest.mark.root
def test_the_others_still_reach_each_other(peers: list[Peer]) -> None:
    cut, one, two = peers

    cuts.cut(LAB, cut.name, 1, [])

    assert one.ask("open", two)
    assert two.ask("open", one)


@pytest.mark.root
def test_established_connections_go_silent_and_come_back(peers: list[Peer]) -> None:
    cut, other, _ = peers
    assert cut.ask("open", other)

    cuts.cut(LAB, cut.name, 1, [])

    assert not cut.ask("talk", other)
    cuts.heal(LAB, cut.name)
    assert cut.ask("talk", other)


@pytest.mark.root
def test_two_cut_nodes_do_not_reach_each_other_and_heal_one_by_one(peers: list[Peer]) -> None:
    one, two, other = peers

    cuts.cut(LAB, one.name, 1, [])
    cuts.cut(LAB, two.name, 2, [])

    assert not one.ask("open", two)
    assert cuts.cut_nodes(LAB) == {one.name, two.name}
    cuts.heal(LAB, one.name)
    assert cuts.cut_nodes(LAB) == {two.name}
    assert one.ask("open", other)
    assert not two.ask("open", other)


@pytest.mark.root
def test_the_members_of_a_group_are_its_live_processes(peers: list[Peer]) -> None:
    peer = peers[0]
    assert peer.group is not None

    assert processes.members(peer.group) == {peer.process.pid}


def test_without_root_a_cut_says_that_it_needs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)

    with pytest.raises(PermissionDenied, match="root"):
        cuts.cut(LAB, "manager1", 1, [])
    cuts.heal_all(LAB)
