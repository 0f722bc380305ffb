"""The copy that a claim leaves is marked as superseded on its node, whenever that can be reached."""

import asyncio
import random

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.control.membership.bootstrap import single_manager_transaction
from swarmlet.control.operations.volume_moves import begin_replacement
from swarmlet.manager.volumes.marks import reconcile_marks
from swarmlet.manager.volumes.mover import run_moves
from swarmlet.rules.data.volumes import VolumeKey, is_moving, reported_mark
from tests.builders import NOW, a_cluster
from tests.unit.control.fakes import make_fixture
from tests.unit.control.volumes import a_host
from tests.unit.store_fixture import StoreFixture


def a_new_host(name, **fields):
    node = a_host(name, "data")
    node.description.feature_level = FEATURE_LEVEL
    node.MergeFrom(pb.Node(**fields))
    return node


class Swarm(StoreFixture):
    """Nodes a and b have the volume, and report their marks."""

    def __init__(self):
        self.fixture = make_fixture(a_cluster(feature_level=FEATURE_LEVEL), a_new_host("a"), a_new_host("b"))
        super().__init__(self.fixture.store)
        self.calls, self.errors = [], []

    async def call(self, node_id, request, inputs=None, *, seconds):
        call = request.volume
        self.calls.append((node_id, call.WhichOneof("operation"), self.claim.spec.node_id))
        if self.errors:
            raise self.errors.pop()
        if call.HasField("mark"):
            await self.edit(
                pb.Node, node_id, lambda node: node.description.volumes.superseded.append(call.mark)
            )
        elif call.HasField("unmark"):
            await self.edit(pb.Node, node_id, lambda node: node.description.volumes.ClearField("superseded"))
        yield pb.AgentAnswer(volume=pb.VolumeAnswer(is_done=True))

    async def set_state(self, node_id, state):
        await self.edit(pb.Node, node_id, lambda node: setattr(node.status, "state", state))

    async def claim_for(self, node, *, force=False):
        await self.fixture.control.claim_volume(pb.ClaimVolumeRequest(name="data", node=node, force=force))

    async def replace_on(self, node_id):
        node = self.view.nodes.get(node_id)
        await self.store.update(
            lambda tx: begin_replacement(tx, VolumeKey("data"), node, filled="new", operation_id="r", now=NOW)
        )

    @property
    def claim(self):
        return self.view.volume_claims.get(VolumeKey("data").claim_id)

    def marked(self):
        return [node.id for node in self.view.nodes if reported_mark(node, "data")]


@pytest.fixture
async def swarm():
    swarm = Swarm()
    await swarm.claim_for("a")
    jobs = asyncio.gather(reconcile_marks(swarm.store, swarm), run_moves(swarm.store, swarm, lambda: NOW))
    yield swarm
    jobs.cancel()
    await asyncio.gather(jobs, return_exceptions=True)


async def test_a_superseded_copy_is_claimed_only_with_force_which_moves_the_superseded_mark(swarm):
    await swarm.claim_for("b", force=True)
    await swarm.until(lambda: swarm.marked() == ["a"])

    with pytest.raises(FailedPrecondition, match="data on a was superseded by the copy on b"):
        await swarm.claim_for("a")
    await swarm.claim_for("a", force=True)

    await swarm.until(lambda: swarm.marked() == ["b"] and not swarm.claim.pending_marks)


@pytest.mark.parametrize("returns_as", ["a", "a-again"])
async def test_copy_of_a_lost_node_is_marked_when_the_host_returns(swarm, returns_as):
    await swarm.set_state("a", pb.NODE_STATE_DOWN)
    await swarm.claim_for("b", force=True)
    volumes = (await swarm.fixture.control.list_volumes(pb.ListVolumesRequest())).volumes
    assert [(v.HasField("superseded"), v.is_current) for v in volumes] == [(True, False), (False, True)]

    if returns_as == "a":
        await swarm.set_state("a", pb.NODE_STATE_READY)
    else:
        await swarm.store.update(lambda tx: tx.delete(pb.Node, "a"))
        await swarm.store.update(lambda tx: tx.create(a_new_host("a", id=returns_as)))

    await swarm.until(lambda: swarm.marked() == [returns_as] and not swarm.claim.pending_marks)


async def test_releasing_a_volume_warns_of_its_superseded_copy(swarm):
    await swarm.claim_for("b", force=True)

    released = await swarm.fixture.control.release_volume(pb.ReleaseVolumeRequest(name="data"))

    assert "Another copy is on a (superseded by the copy on b)" in released.warnings[0]


@pytest.mark.parametrize(("target", "marks"), [("b", [("a", "mark", "a")]), ("a", [])])
async def test_replacement_marks_the_source_before_the_claim_moves(swarm, target, marks):
    await swarm.replace_on(target)

    await swarm.until(lambda: not is_moving(swarm.claim))

    assert (swarm.claim.move.state, swarm.claim.spec.node_id) == (pb.VOLUME_MOVE_STATE_DONE, target)
    assert swarm.calls[: 1 + len(marks)] == [(target, "install", "a"), *marks]
    assert len(swarm.marked()) == len(marks)


@pytest.mark.parametrize(
    ("errors", "error"),
    [
        ([Unavailable("it was disconnected")] * 2, ""),
        ([Unavailable("it was disconnected")] * 3, "node b: it was disconnected"),
        ([FailedPrecondition("no room")], "node b: no room"),
    ],
)
async def test_a_volume_move_restarts_when_a_node_loses_its_session(swarm, errors, error):
    swarm.errors = list(errors)
    await swarm.replace_on("b")

    await swarm.until(lambda: not is_moving(swarm.claim))

    assert (swarm.claim.move.error, swarm.claim.spec.node_id) == (error, "a" if error else "b")


async def test_move_in_a_recovered_state_is_not_repeated():
    swarm = Swarm()
    await swarm.replace_on("b")

    recovery = single_manager_transaction(
        swarm.view, node_id="a", address="a:1", hostname="a", now=NOW, rng=random.Random(1)
    )

    (move,) = (c.object.volume_claim.move for c in recovery.changes if c.object.HasField("volume_claim"))
    assert (move.state, move.id) == (pb.VOLUME_MOVE_STATE_FAILED, "")
