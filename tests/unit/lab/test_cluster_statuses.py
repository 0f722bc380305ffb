"""How a lab determines its leader and chooses a manager."""

from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.lab import layout
from swarmlet.lab.cluster import Lab
from swarmlet.lab.layout import NodeLayout


async def test_a_dead_node_is_not_reported_as_the_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = layout.plan(tmp_path, managers=3, workers=0, runtime="process")
    for node in plan.nodes:
        node.node_id = f"id-of-{node.name}"
    lab = Lab(plan)

    async def ask(node: NodeLayout) -> tuple[pb.SwarmInfoResponse, list[pb.Node]]:
        """Those that live have not noticed yet."""
        return pb.SwarmInfoResponse(node_id=node.node_id, leader_id="id-of-manager1"), []

    monkeypatch.setattr(lab, "_live", lambda: frozenset({"manager2", "manager3"}))
    monkeypatch.setattr(lab, "_query_manager", ask)

    assert [status.name for status in await lab.statuses() if status.leader] == []
    with pytest.raises(Unavailable, match="no leader right now"):
        await lab.leader()


@pytest.mark.parametrize(
    ("leaders", "cut", "best"),
    [
        (["", "3", "3"], "", "manager2"),
        (["1", "3", "3"], "manager1", "manager2"),
        ([None, "1", "3"], "", "manager3"),
        (["", "", None], "manager1", "manager2"),
    ],
)
async def test_best_manager_prefers_one_whose_leader_is_alive(tmp_path, monkeypatch, leaders, cut, best):
    """`leaders` are the ids that each manager names; None for a dead manager."""
    plan = layout.plan(tmp_path, managers=3, workers=0, runtime="process")
    for node in plan.nodes:
        node.node_id = node.name[-1]
    lab, named = Lab(plan), {node.name: leader for node, leader in zip(plan.nodes, leaders, strict=True)}

    async def info_of(node):
        return pb.SwarmInfoResponse(leader_id=named[node.name])

    monkeypatch.setattr(lab, "_live", lambda: {name for name in named if named[name] is not None})
    monkeypatch.setattr(lab, "cut_nodes", lambda: {cut})
    monkeypatch.setattr(lab, "info_of", info_of)

    assert (await lab.best_manager()).name == best
