"""A move that cannot work is refused with its reason, and changes nothing."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.control.operations.volume_moves import move_volume
from tests.builders import GIB, a_task
from tests.unit.control.volumes import a_database, desk_with


class Nodes:
    """Node a has the volume, and node b has room."""

    def __init__(self, **facts):
        self.facts = {
            "a": pb.VolumeFacts(exists=True, size_bytes=GIB),
            "b": pb.VolumeFacts(free_bytes=2 * GIB),
            **facts,
        }

    async def call(self, node_id, request, inputs=None, *, seconds):
        if isinstance(self.facts[node_id], str):
            raise FailedPrecondition(self.facts[node_id])
        yield pb.AgentAnswer(volume=pb.VolumeAnswer(facts=self.facts[node_id]))


async def move(desk, nodes, name="data", node="b"):
    request = pb.MoveVolumeRequest(operation_id=f"{name} to {node}", name=name, node=node)
    return await anext(move_volume(desk.store, nodes, request, own_id="a"))


def in_use(service, state=pb.UPDATE_STATE_NONE, **fields):
    service.update_status.state = state
    return service, a_task(service, node_id="a", **fields)


@pytest.mark.parametrize(
    ("objects", "nodes", "reason"),
    [
        ((), Nodes(b=pb.VolumeFacts(free_bytes=GIB)), "no room for volume data: it takes 1.07GB"),
        ((), Nodes(b=pb.VolumeFacts(exists=True)), "b has a volume data already"),
        ((), Nodes(a="volume data is of driver rexray"), "node a: volume data is of driver rexray"),
        ((), Nodes(a=pb.VolumeFacts(exists=True, writers=["shell"])), "container shell writes"),
        (in_use(a_database(), pb.UPDATE_STATE_UPDATING), Nodes(), "db is being updated"),
        (in_use(a_database(constraints=["node.hostname==a"])), Nodes(), "db cannot run on b .*constraints"),
        (in_use(a_database(pin_volumes=False)), Nodes(), "db writes to it and would not move"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_refused_move_changes_nothing(objects, nodes, reason):
    desk = desk_with(*objects)
    before = desk.store.view.all_objects()

    with pytest.raises(SwarmletError, match=reason):
        await move(desk, nodes)

    assert desk.store.view.all_objects() == before


async def test_nothing_else_changes_a_volume_or_its_users_while_it_is_moved():
    service, task = in_use(a_database())
    desk = desk_with(service, task)
    assert (await move(desk, Nodes())).service_ids == [service.id]
    stored = desk.store.view.services.get(service.id)
    update = pb.UpdateServiceRequest(service_id="db", version=stored.version.index, spec=stored.spec)
    update.spec.task_template.force_update = 1

    for call in (
        desk.control.update_service(update),
        desk.control.release_volume(pb.ReleaseVolumeRequest(name="data")),
        desk.control.claim_volume(pb.ClaimVolumeRequest(name="data", node="b", force=True)),
        anext(desk.control.remove_volume(pb.RemoveVolumeRequest(name="data"))),
        move(desk, Nodes(), node="a"),
    ):
        with pytest.raises(FailedPrecondition, match="volume data is being moved"):
            await call
