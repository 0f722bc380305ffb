"""A move that cannot work is refused with its reason, and changes nothing."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.control.operations.volume_moves import driver_options, move_volume
from tests.builders import GIB, a_node, a_service, a_task
from tests.unit.control.volumes import a_database, a_host, fixture_with
from tests.unit.manager.plans.placement import pinned, using
from tests.unit.manager.plans.volumes import claim, volume


class Nodes:
    """Node a has the volume, and node b has room and, by default, all images."""

    def __init__(self, *, has_images=True, **facts):
        self.has_images = has_images
        self.facts = {
            "a": pb.VolumeFacts(exists=True, size_bytes=GIB),
            "b": pb.VolumeFacts(free_bytes=2 * GIB),
            **facts,
        }

    async def call(self, node_id, request, inputs=None, *, seconds):
        if isinstance(self.facts[node_id], str):
            raise FailedPrecondition(self.facts[node_id])
        if request.HasField("image"):
            yield pb.AgentAnswer(image=pb.ImageAnswer(facts=pb.ImageFacts(exists=self.has_images)))
            yield pb.AgentAnswer(image=pb.ImageAnswer(is_done=True))
        else:
            yield pb.AgentAnswer(volume=pb.VolumeAnswer(facts=self.facts[node_id]))


async def move(fixture, nodes, name="data", node="b"):
    request = pb.MoveVolumeRequest(operation_id=f"{name} to {node}", name=name, node=node)
    response = await anext(move_volume(fixture.store, nodes, request, own_id="a"))
    if not response.is_proposal:
        return response
    request.accepted_claim_ids[:] = response.claim_ids
    return await anext(move_volume(fixture.store, nodes, request, own_id="a"))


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
async def test_a_refused_move_changes_nothing(objects, nodes, reason):
    fixture = fixture_with(*objects)
    before = fixture.store.view.all_objects()

    with pytest.raises(SwarmletError, match=reason):
        await move(fixture, nodes)

    assert fixture.store.view.all_objects() == before


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        ({"operation_id": ""}, "needs an operation id"),
        ({"cancel": True}, "volume data is not being moved"),
        ({"node": "a"}, "volume data is on a already"),
        ({"node": "down"}, "node down is down: a move needs both nodes"),
    ],
)
async def test_a_request_that_can_move_nothing_is_refused(request_, reason):
    fixture = fixture_with(a_node("down", state=pb.NODE_STATE_DOWN))
    request = pb.MoveVolumeRequest(**{"operation_id": "1", "name": "data", "node": "b", **request_})

    with pytest.raises(SwarmletError, match=reason):
        await anext(move_volume(fixture.store, Nodes(), request, own_id="a"))


async def test_a_move_is_refused_if_its_target_was_drained_while_the_nodes_were_queried():
    fixture = fixture_with(*in_use(a_database()))

    def drain(transaction):
        with transaction.edit(transaction.get(pb.Node, "b")) as node:
            node.spec.availability = pb.NODE_AVAILABILITY_DRAIN

    class DrainedMeanwhile(Nodes):
        async def call(self, node_id, request, inputs=None, *, seconds):
            if node_id == "b":
                await fixture.store.update(drain)
            yield pb.AgentAnswer(volume=pb.VolumeAnswer(facts=self.facts[node_id]))

    with pytest.raises(FailedPrecondition, match="node b takes no tasks"):
        await move(fixture, DrainedMeanwhile())

    assert not list(fixture.store.view.volume_claims)


async def test_nothing_else_changes_a_volume_or_its_users_while_it_is_moved():
    service, task = in_use(a_database())
    fixture = fixture_with(service, task)
    assert (await move(fixture, Nodes())).service_ids == [service.id]
    stored = fixture.store.view.services.get(service.id)
    update = pb.UpdateServiceRequest(service_id="db", version=stored.version.index, spec=stored.spec)
    update.spec.task_template.force_update = 1

    for call in (
        fixture.control.update_service(update),
        fixture.control.release_volume(pb.ReleaseVolumeRequest(name="data")),
        fixture.control.claim_volume(pb.ClaimVolumeRequest(name="data", node="b", force=True)),
        anext(fixture.control.remove_volume(pb.RemoveVolumeRequest(name="data"))),
        move(fixture, Nodes(), node="a"),
    ):
        with pytest.raises(FailedPrecondition, match="volume data is being moved"):
            await call


def with_two_volumes(**placement):
    service = a_database(**placement)
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="logs", target="/l"
    )
    return in_use(service)


async def propose(fixture, nodes):
    request = pb.MoveVolumeRequest(operation_id="all", name="data", node="b")
    return await anext(move_volume(fixture.store, nodes, request, own_id="a"))


@pytest.mark.parametrize(
    ("image", "has_images", "asks"),
    [("db:1", False, True), ("db:1", True, False), (f"db:1@sha256:{'0' * 64}", False, False)],
)
async def test_a_move_needs_confirmation_if_its_target_lacks_an_image_without_a_digest(
    image, has_images, asks
):
    service = a_database()
    service.spec.task_template.container_spec.image = image
    fixture = fixture_with(*in_use(service))

    response = await propose(fixture, Nodes(has_images=has_images))

    assert response.is_proposal == asks
    assert ["node b does not have the image db:1" in text for text in response.warnings] == [True] * asks


async def test_the_move_target_needs_disk_space_for_all_volumes_together():
    fixture = fixture_with(*with_two_volumes())
    await fixture.control.claim_volume(pb.ClaimVolumeRequest(name="logs", node="a"))

    with pytest.raises(FailedPrecondition, match=r"room for volume logs: with the others it takes 2\.15GB"):
        await propose(fixture, Nodes())


async def test_a_move_first_warns_of_an_unpinned_volume_that_would_stay_behind():
    fixture = fixture_with(*with_two_volumes())

    response = await propose(fixture, Nodes())

    assert response.is_proposal and not fixture.store.view.volume_claims.count("moving", True)
    assert "db will not find the data of its volume logs on b" in response.warnings[0]


async def test_a_move_first_warns_if_the_target_lacks_resources_for_the_task():
    database, other = a_database(), a_service("other")
    for service in (database, other):
        service.spec.task_template.resources.reservations.memory_bytes = 5 * GIB
    fixture = fixture_with(*in_use(database), other, a_task(other, node_id="b", state=pb.TASK_STATE_RUNNING))

    response = await propose(fixture, Nodes())

    assert response.is_proposal and "insufficient resources" in response.warnings[0]


DATA, WAL = volume("data-{{.Task.Slot}}", "/data"), volume("wal-{{.Task.Slot}}", "/wal")
ANONYMOUS = "f" * 64
OWNED = claim(ANONYMOUS, "c", owner=pb.UnnamedVolume(name=ANONYMOUS, service="db", slot=2, target="/db"))
SCALED_DOWN = pinned(DATA, WAL)


@pytest.mark.parametrize(
    ("objects", "names"),
    [
        ([using(volume(), volume("logs"), replicas=0), claim("data", "c")], ["data", "logs"]),
        ([pinned(DATA, WAL, replicas=0)], ["data-2", "wal-2"]),
        ([SCALED_DOWN, a_task(SCALED_DOWN, node_id="a")], ["data-2", "wal-2"]),
        ([pinned(volume(), WAL, replicas=0), claim("data", "c")], ["data", "wal-2"]),
        ([pinned(volume(), replicas=0), claim("data", "c"), OWNED], ["data", ANONYMOUS]),
        ([pinned(DATA, replicas=0), OWNED], [ANONYMOUS, "data-2"]),
    ],
    ids=["two copies", "templates", "scaled down", "shared", "anonymous", "from anonymous"],
)
async def test_a_stopped_replica_moves_with_all_its_volumes(objects, names):
    fixture = fixture_with(a_host("c", *names), *objects, level=FEATURE_LEVEL)
    request = pb.MoveVolumeRequest(operation_id="all", name=names[0], node="b")

    response = await anext(
        move_volume(fixture.store, Nodes(c=pb.VolumeFacts(exists=True)), request, own_id="a")
    )

    assert response.claim_ids == [claim(name, "c").id for name in names]


def test_the_volume_of_a_stopped_replica_keeps_its_driver_options():
    service = pinned(DATA, replicas=0)
    (mount,) = service.spec.task_template.container_spec.mounts
    mount.volume_options.driver_config.options["device"] = "/srv/{{.Task.Slot}}"

    assert driver_options(fixture_with(service).store.view, "data-2", "b") == {"device": "/srv/2"}


async def test_a_reader_that_stays_does_not_block_a_move_by_writing_to_another_volume():
    reader = using(volume(read_only=True), volume("positions"), pin_volumes=False)
    fixture = fixture_with(*in_use(reader))

    await move(fixture, Nodes())

    assert fixture.store.view.volume_claims.count("moving", True)


async def test_a_replica_without_a_claim_does_not_take_the_copy_of_another():
    fixture = fixture_with(claim("data", "a"))
    request = pb.MoveVolumeRequest(operation_id="1", name="data", replica=2, node="b")

    with pytest.raises(SwarmletError, match=r'no claim for replica 2; .* "swarmlet volume move data NODE"'):
        await anext(move_volume(fixture.store, Nodes(), request, own_id="a"))


async def test_the_advice_of_a_move_names_the_replica():
    fixture = fixture_with(a_host("c", "data"))
    request = pb.MoveVolumeRequest(operation_id="1", name="data", replica=2, node="b")

    with pytest.raises(FailedPrecondition, match="volume claim --replica 2 data NODE"):
        await anext(move_volume(fixture.store, Nodes(), request, own_id="a"))
    await fixture.control.claim_volume(pb.ClaimVolumeRequest(name="data", replica=2, node="a"))
    await anext(move_volume(fixture.store, Nodes(), request, own_id="a"))
    with pytest.raises(FailedPrecondition, match="volume move --cancel --replica 2 data"):
        await move(fixture, Nodes())


async def test_a_stopped_service_that_cannot_run_on_the_target_gets_a_warning():
    fixture = fixture_with(a_database(constraints=["node.hostname==a"]))

    request = pb.MoveVolumeRequest(operation_id="1", name="data", node="b")

    response = await anext(move_volume(fixture.store, Nodes(), request, own_id="a"))

    assert any("db cannot run on b" in text and "will not start" in text for text in response.warnings)
