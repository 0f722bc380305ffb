"""How the leader removes demoted managers, with a real Raft group."""

import asyncio
from pathlib import Path
from typing import cast

import pytest

from swarmlet.api import pb
from swarmlet.node.manager.membership import MembershipReconciler
from swarmlet.raft.node import RaftNode
from swarmlet.store.store import Store, Transaction
from tests.builders import NOW, make_store
from tests.unit.raft.managers import eventually, managers

MANAGER, WORKER = pb.NODE_ROLE_MANAGER, pb.NODE_ROLE_WORKER


@pytest.mark.integration
async def test_a_demoted_manager_keeps_its_vote_until_the_others_are_back(tmp_path: Path) -> None:
    async with managers(tmp_path, "a", "b", "c") as group:
        leader = await group.leader()
        lost, demoted = (name for name in group.running if name != leader.name)
        roles = {leader.name: MANAGER, lost: MANAGER, demoted: WORKER}
        await group.stop(lost)
        await eventually(lambda: lost not in leader.node.reachable())
        store = make_store(*(pb.Node(id=i, spec=pb.NodeSpec(role=role)) for i, role in roles.items()))
        reconciler = MembershipReconciler(store, leader.node, lambda: NOW)
        keeping = asyncio.create_task(reconciler.run())

        def voters() -> set[str]:
            return {member.node_id for member in leader.node.members}

        await eventually(lambda: reconciler._postponed == {demoted})
        assert voters() == {*roles}

        await group.start(lost)
        await eventually(lambda: voters() == {leader.name, lost})
        await eventually(lambda: not _has_vote(store.view.nodes.get(demoted)))
        assert _has_vote(store.view.nodes.get(lost))
        keeping.cancel()
        await asyncio.gather(keeping, return_exceptions=True)


class Removing:
    """A leader's raft that promotes a node again while it removes another."""

    node_id = "a"

    def __init__(self, store: Store, promoted: str) -> None:
        self.members = [pb.RaftMember(node_id=name) for name in "abc"]
        self.removed: list[str] = []
        self._store = store
        self._promoted = promoted

    async def remove_member(self, node_id: str) -> None:
        self.removed.append(node_id)
        await self._store.update(self._promote)

    def _promote(self, transaction: Transaction) -> None:
        node = transaction.view.nodes.get(self._promoted)
        assert node is not None
        with transaction.edit(node) as changed:
            changed.spec.role = MANAGER


async def test_a_node_that_is_promoted_again_while_another_is_removed_keeps_its_vote() -> None:
    roles = {"a": MANAGER, "b": WORKER, "c": WORKER}
    store = make_store(*(pb.Node(id=i, spec=pb.NodeSpec(role=role)) for i, role in roles.items()))
    raft = Removing(store, promoted="c")

    await MembershipReconciler(store, cast(RaftNode, raft), lambda: NOW)._remove_demoted()

    assert raft.removed == ["b"]


def _has_vote(node: pb.Node | None) -> bool:
    """As the store tells it."""
    return node is not None and node.HasField("manager_status")
