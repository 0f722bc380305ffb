"""A restore fills a new volume, and only then lets it replace the present data, which is kept."""

import asyncio
import random
from unittest.mock import AsyncMock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError, Unavailable
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.backups.restore import volume_restores
from swarmlet.backups.restore.dump_loader import Loaded
from swarmlet.backups.restore.dump_sources import SavedDump, UploadedDump
from swarmlet.backups.restore.volume_restores import EMPTY_DATABASE_BYTES, NoRoom, Restores
from swarmlet.control.operations.volume_moves import SPARE_BYTES, kept_name
from swarmlet.rules.data.volumes import VolumeKey, is_moving
from swarmlet.util.task_set import cancel
from tests.builders import GIB, NOW, a_cluster, a_task, make_store
from tests.unit.backups.builders import DUMP, FILES, a_host, a_user
from tests.unit.store_fixture import StoreFixture

UPLOADS, FILLED, KEPT = VolumeKey("uploads"), "uploads.swarmlet-restore", kept_name("uploads", NOW)


def a_claim(name, node="a"):
    spec = pb.VolumeClaimSpec(name=name, replica=VolumeKey(name).replica, node_id=node, hostname=node)
    return pb.VolumeClaim(id=VolumeKey(name).claim_id, spec=spec, has_data=True)


class Swarm(StoreFixture):
    """Is restic, the nodes a and b, and the leader's mover. `disks` has the content of each volume."""

    def __init__(self, *objects, on_a=("uploads",), snapshots=(DUMP, FILES), **cluster):
        self.disks = {"a": dict.fromkeys(on_a, "present"), "b": {}}
        self.free_bytes = {"a": 100 * GIB, "b": 100 * GIB}
        self.size_bytes = GIB
        self.move_error = self.restic_error = ""
        self.filled = []
        self.snapshots = AsyncMock(return_value=list(snapshots))
        nodes = [a_host(name, *volumes) for name, volumes in self.disks.items()]
        for node in nodes:
            node.description.feature_level = FEATURE_LEVEL
        super().__init__(make_store(a_cluster(feature_level=FEATURE_LEVEL, **cluster), *nodes, *objects))
        self.restores = Restores(self.store, self, None, self, lambda: NOW, random.Random(1))

    async def run(self, arguments, *, node_id, mounts):
        (mount,) = mounts
        self.filled.append((node_id, mount))
        self.disks[node_id][mount.source] = (
            self.disks[node_id].get(mount.source, "") + f"backup {arguments[-1]}"
        )
        if self.restic_error:
            raise FailedPrecondition(self.restic_error)

    async def call(self, node_id, request, inputs=None, *, seconds):
        if node_id not in self.disks:
            raise Unavailable("it is not connected")
        call, disk = request.volume, self.disks[node_id]
        facts = {
            "exists": call.name in disk,
            "size_bytes": self.size_bytes,
            "free_bytes": self.free_bytes[node_id],
        }
        if call.remove:
            del disk[call.name]
        elif call.HasField("install"):
            self._install(disk, call.name, call.install.filled, call.install.kept_as)
        yield pb.AgentAnswer(volume={"is_done": True, "facts": facts})

    def _install(self, disk, name, filled, kept_as):
        new, disk[filled] = disk[filled], ""
        if name in disk:
            disk[kept_as] = disk[name]
        disk[name] = new

    async def _move(self):
        def finish(transaction):
            for claim in list(filter(is_moving, transaction.view.volume_claims)):
                with transaction.edit(claim) as changed:
                    move = changed.move
                    move.state, move.error = pb.VOLUME_MOVE_STATE_FAILED, self.move_error
                    if not self.move_error:
                        move.state, changed.spec.node_id = pb.VOLUME_MOVE_STATE_DONE, move.target_node_id
                        self._install(
                            self.disks[move.target_node_id], claim.spec.name, move.filled_volume, move.kept_as
                        )

        await self.store.until(lambda: any(map(is_moving, self.store.view.volume_claims)))
        await self.store.update(finish)

    async def responses(self, call):
        mover = asyncio.create_task(self._move())
        try:
            async with asyncio.timeout(10):
                return [response async for response in call]
        finally:
            await cancel(mover)

    def begin(self, name="uploads", **fields):
        return self.restores.restore(pb.RestoreVolumeRequest(name=name, **fields), own_id="a")

    async def restore(self, name="uploads", **fields):
        return await self.responses(self.begin(name, **fields))


def a_site(*, is_global=False, saved=()):
    service = a_user("web", "uploads", stop=True)
    service.spec.task_template.container_spec.mounts[0].volume_options.labels["of"] = "shop"
    service.backup_status.volumes.extend(saved)
    if is_global:
        getattr(service.spec.mode, "global").SetInParent()
    return service


def places(volumes):
    return [(each.name, each.hostname, each.is_current) for each in volumes]


@pytest.mark.parametrize("claims", [[], [a_claim("uploads")]])
async def test_a_restore_replaces_the_volume_and_keeps_the_old_data_under_another_name(claims):
    service = a_site()
    swarm = Swarm(service, a_task(service, node_id="a"), *claims)
    swarm.disks["a"][FILLED] = "half of an earlier "

    plan, result = await swarm.restore()

    assert swarm.disks["a"] == {"uploads": "backup 2", KEPT: "present"}
    assert (plan.snapshot, plan.hostname, plan.volumes, plan.is_done) == (FILES, "a", ["uploads"], False)
    assert plan.move_id == swarm.store.view.volume_claims.get(UPLOADS.claim_id).move.operation_id
    assert (result.is_done, result.service_ids, places(result.kept)) == (
        True,
        [service.id],
        [(KEPT, "a", True)],
    )
    ((_, mount),) = swarm.filled
    assert (mount.target, mount.volume_options.labels) == ("/volumes/uploads", {"of": "shop"})


async def test_a_restore_on_another_node_leaves_the_original_nodes_volume_under_its_name():
    swarm = Swarm(a_site(), a_claim("uploads"))
    swarm.disks["b"]["uploads"] = "outdated"

    _, result = await swarm.restore(node="b")

    assert swarm.disks == {"a": {"uploads": "present"}, "b": {"uploads": "backup 2", KEPT: "outdated"}}
    assert places(result.kept) == [("uploads", "a", True), (KEPT, "b", False)]


async def test_restoring_a_volume_of_a_global_service_creates_no_claim():
    service = a_site(is_global=True)
    swarm = Swarm(service, a_task(service, 0, node_id="b"))

    plan, result = await swarm.restore(node="a")

    assert swarm.disks["a"] == {"uploads": "backup 2", KEPT: "present"}
    assert (plan.move_id, places(result.kept)) == ("", [(KEPT, "a", True)])
    assert not list(swarm.store.view.volume_claims)
    with pytest.raises(FailedPrecondition, match="service web uses volume uploads on b"):
        await swarm.restore(node="b")
    with pytest.raises(SwarmletError, match="choose one with --node"):
        await swarm.restore()


@pytest.mark.parametrize(("origin", "backup"), [("", "backup of a"), ("b", "backup of b")])
async def test_a_node_gets_its_own_backup_unless_another_one_is_named(origin, backup):
    own = [
        pb.BackupSnapshot(id=f"of {node}", kind="volume", volume="uploads", node=node, time={"seconds": time})
        for time, node in enumerate("ab")
    ]
    swarm = Swarm(snapshots=own)

    await swarm.restore(node="a", origin=origin)

    assert swarm.disks["a"]["uploads"] == backup
    with pytest.raises(SwarmletError, match="backups only of a, b: choose one with --origin"):
        await swarm.restore()


@pytest.mark.parametrize("failing", ["restic_error", "move_error"])
async def test_a_restore_that_fails_leaves_the_data_as_it_was(failing):
    swarm = Swarm(a_site(), a_claim("uploads"))
    setattr(swarm, failing, "disk error")

    with pytest.raises(FailedPrecondition, match="disk error"):
        await swarm.restore()

    assert swarm.disks["a"] == {"uploads": "present"}


async def test_a_volume_on_a_device_fails_its_restore_before_anything_is_filled():
    service = a_site()
    driver = service.spec.task_template.container_spec.mounts[0].volume_options.driver_config
    driver.options.update(type="ext4", device="/dev/example")
    swarm = Swarm(service)

    with pytest.raises(FailedPrecondition, match="cannot be restored in place"):
        await swarm.restore()

    assert not swarm.filled


async def test_only_one_restore_of_a_volume_runs_at_a_time():
    swarm = Swarm(a_site())
    first = swarm.begin()
    await anext(first)

    with pytest.raises(FailedPrecondition, match="is being restored already"):
        await swarm.restore()

    await first.aclose()
    assert (await swarm.restore())[-1].is_done


async def test_a_restore_is_refused_if_the_data_is_in_a_nested_anonymous_volume():
    service = a_site()
    task = a_task(service, node_id="a")
    task.status.container_status.unnamed_volumes.add(name="0a1b", target="/uploads/data")
    swarm = Swarm(service, task)

    with pytest.raises(FailedPrecondition, match="would not bring the data back"):
        await swarm.restore()

    swarm.size_bytes = 4096
    assert (await swarm.restore())[-1].is_done


@pytest.mark.parametrize(
    ("saved", "is_proof"), [(["uploads"], True), (["uploads", "more"], False), ([], False)]
)
async def test_a_restore_of_all_saved_data_counts_as_a_rehearsal(saved, is_proof):
    swarm = Swarm(a_site(saved=saved))

    await swarm.restore()

    assert swarm.store.view.services.by_name("web").rehearsal_status.HasField("last_success") == is_proof


@pytest.mark.parametrize("claims", [[], [a_claim("uploads")]])
async def test_data_superseded_by_a_restore_can_be_restored_again(claims):
    earlier = "uploads.superseded-20250101-000000"
    swarm = Swarm(*claims, on_a=("uploads", earlier))
    swarm.disks["a"][earlier] = "earlier"

    (result,) = await swarm.restore(kept_name=earlier)

    assert swarm.disks["a"] == {"uploads": "earlier", KEPT: "present"}
    assert (result.hostname, result.volumes, places(result.kept)) == ("a", ["uploads"], [(KEPT, "a", True)])


@pytest.mark.parametrize(
    ("request_", "objects", "reason"),
    [
        ({"at": {"seconds": 1}}, [], "takes no backup"),
        ({"origin": "b"}, [], "takes no backup"),
        ({"kept_name": "other"}, [], "needs the former data"),
        ({"node": "b"}, [], f"node b has no volume {KEPT}"),
        ({}, [a_claim(KEPT)], "for use by its own name"),
        ({}, [a_task(a_site(), node_id="a")], "first stop it there"),
    ],
)
async def test_superseded_data_that_was_not_kept_or_is_in_use_is_not_restored(request_, objects, reason):
    with pytest.raises(SwarmletError, match=reason):
        await Swarm(*objects, on_a=("uploads", KEPT)).restore(**{"kept_name": KEPT, **request_})


async def test_a_rehearsal_tries_the_node_with_the_data_first_and_leaves_nothing_behind():
    snapshot = pb.BackupSnapshot(id="2", kind="volume", service="web", volume="uploads", size_bytes=GIB)
    swarm, needed = Swarm(a_site()), 2 * GIB + SPARE_BYTES
    swarm.disks["a"]["uploads.swarmlet-rehearsal"] = "left"
    home = swarm.store.view.nodes.get("b")

    for swarm.free_bytes["b"] in (needed, needed - 1):
        await swarm.restores.rehearse(snapshot, UPLOADS, home)

    assert [node_id for node_id, _ in swarm.filled] == ["b", "a"]
    assert swarm.disks == {"a": {"uploads": "present"}, "b": {}}
    swarm.free_bytes["a"] = needed - 1
    with pytest.raises(NoRoom, match=r"it needs 2\.16GB"):
        await swarm.restores.rehearse(snapshot, UPLOADS, None)


# ---- dumps


@pytest.fixture
def with_database(monkeypatch):
    """Makes a swarm with a database on node a, whose program loads dumps at once."""

    def make(*, answer="", **cluster):
        service = a_user("db", "data", "log", database="postgres")
        objects = service, a_task(service, node_id="a"), a_claim("data"), a_claim("log")
        swarm = Swarm(*objects, on_a=("data", "log"), **cluster)

        class Loader:
            def __init__(self, *_, dump, node_id, filled, unnamed_volumes, **__):
                swarm.dump = dump
                swarm.disks[node_id] |= {new: f"loaded {name}" for name, new in filled.items()} | {"0a1b": ""}
                unnamed_volumes.add("0a1b")

            async def load(self):
                return Loaded(["the dump has no rows"])

        monkeypatch.setattr(volume_restores, "DumpLoader", Loader)
        monkeypatch.setattr(volume_restores, "until_database_answers", AsyncMock(return_value=answer))
        return swarm

    return make


@pytest.mark.parametrize(
    ("swarm", "is_unanswered"),
    [
        ({}, False),
        ({"answer": "it fails"}, True),
        ({"answer": "it fails", "recovery": {"holds_tasks": True}}, False),
    ],
)
async def test_a_dump_replaces_all_volumes_of_its_database_which_is_then_probed(
    with_database, swarm, is_unanswered
):
    swarm = with_database(**swarm)

    _, result = await swarm.restore("data")

    kept = {kept_name(name, NOW): "present" for name in ("data", "log")}
    assert swarm.disks["a"] == {"data": "loaded data", "log": "loaded log", **kept}
    assert isinstance(swarm.dump, SavedDump) and result.is_unanswered == is_unanswered
    assert (
        result.warnings
        == ["the dump has no rows"] + ["the database of db does not answer: it fails"] * is_unanswered
    )


@pytest.mark.parametrize(("size_bytes", "for_tables"), [(GIB, 2 * GIB), (1, EMPTY_DATABASE_BYTES)])
async def test_a_dump_from_a_file_needs_room_for_itself_and_for_the_present_data_size(
    with_database, size_bytes, for_tables
):
    async def requests():
        yield pb.LoadVolumeRequest(name="data", size_bytes=1000)

    swarm = with_database()
    swarm.size_bytes, swarm.free_bytes["a"] = size_bytes, 2 * 1000 + for_tables + SPARE_BYTES - 1
    with pytest.raises(NoRoom, match="node a has no room"):
        await swarm.responses(swarm.restores.load(requests(), own_id="a"))

    swarm.free_bytes["a"] += 1
    await swarm.responses(swarm.restores.load(requests(), own_id="a"))

    assert isinstance(swarm.dump, UploadedDump) and swarm.disks["a"]["data"] == "loaded data"


async def test_a_node_that_has_just_failed_does_not_prevent_a_restore_elsewhere(with_database):
    swarm = with_database()
    del swarm.disks["a"]

    await swarm.restore("data", node="b")

    assert swarm.disks["b"] == {"data": "loaded data", "log": "loaded log"}


@pytest.mark.parametrize(
    ("objects", "reason"),
    [
        ([], "a dump of db is found only once that service exists"),
        ([a_user("db", "data", command="dump")], "has no command that loads it"),
    ],
)
async def test_a_dump_needs_a_service_that_can_load_it(objects, reason):
    with pytest.raises(SwarmletError, match=reason):
        await Swarm(*objects).restore("data")
