"""Claims as users make and release them, and what users are told about volumes."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.control.streams.event_mapping import events_of, is_event
from tests.builders import a_task
from tests.unit.control.volumes import a_database, a_host, fixture_with


def running(service):
    return a_task(service, node_id="a", state=pb.TASK_STATE_RUNNING)


async def create(fixture, service):
    return await fixture.control.create_service(pb.CreateServiceRequest(spec=service.spec))


async def claim(fixture, node, name="data", **fields):
    return await fixture.control.claim_volume(pb.ClaimVolumeRequest(name=name, node=node, **fields))


async def listed(fixture):
    volumes = (await fixture.control.list_volumes(pb.ListVolumesRequest())).volumes
    return [(v.name, v.hostname, v.exists, v.HasField("claim"), list(v.services)) for v in volumes]


async def test_unpinned_volume_gets_one_warning_that_names_the_flags_to_use():
    fixture = fixture_with()

    (warning,) = (await create(fixture, a_database())).warnings
    service = fixture.store.view.services.by_name("db")
    scaled = pb.UpdateServiceRequest(service_id="db", version=service.version.index, spec=service.spec)
    scaled.spec.mode.replicated.replicas = 0

    assert "local volume data" in warning and "--pin-volumes" in warning and "--single-writer" in warning
    assert (await fixture.control.update_service(scaled)).warnings == []


@pytest.mark.parametrize(
    "settings",
    [
        {"pin_volumes": True},
        {"pin_volumes": False},
        {"constraints": ["node.hostname==a"]},
        {"read_only": True},
    ],
)
async def test_volume_with_a_pin_setting_a_node_constraint_or_a_read_only_mount_gets_no_warning(settings):
    assert (await create(fixture_with(), a_database(**settings))).warnings == []


async def test_claim_for_a_node_without_the_data_is_refused_unless_forced():
    fixture = fixture_with()

    with pytest.raises(FailedPrecondition, match="not on b, but on a"):
        await claim(fixture, "b")
    await claim(fixture, "a")
    with pytest.raises(FailedPrecondition, match="claimed for a"):
        await claim(fixture, "b")
    await claim(fixture, "b", force=True)

    assert (await listed(fixture))[:2] == [("data", "a", True, False, []), ("data", "b", False, True, [])]


@pytest.mark.parametrize(
    "state",
    [{"status": {"state": pb.NODE_STATE_DOWN}}, {"spec": {"availability": pb.NODE_AVAILABILITY_DRAIN}}],
)
async def test_claim_for_a_down_or_drained_node_is_refused_while_the_service_runs(state):
    service, away = a_database(pin_volumes=True), a_host("c", "data")
    away.MergeFrom(pb.Node(**state))

    with pytest.raises(FailedPrecondition, match="c takes no tasks now, so the claim would stop db"):
        await claim(fixture_with(away, service, running(service)), "c", force=True)
    assert (await claim(fixture_with(away, service), "c", force=True)).warnings == []


async def test_claim_for_a_node_that_constraints_exclude_is_refused_while_the_service_runs():
    service = a_database(pin_volumes=True)
    service.spec.task_template.placement.constraints.append("node.hostname!=c")
    excluded = a_host("c", "data")

    with pytest.raises(FailedPrecondition, match="the constraints of service db exclude c"):
        await claim(fixture_with(excluded, service, running(service)), "c", force=True)
    await claim(fixture_with(excluded, service, running(service)), "b", force=True)
    await claim(fixture_with(excluded, service), "c", force=True)


async def test_claim_of_another_copy_warns_that_the_backups_hold_the_old_copy():
    service = a_database(pin_volumes=True)
    service.spec.backup.SetInParent()
    fixture = fixture_with(service)

    assert (await claim(fixture, "a")).warnings == (await claim(fixture, "a")).warnings == []
    assert (await claim(fixture, "b", force=True)).warnings == [
        'the copy on a is kept, and "swarmlet volume claim --force data a" returns to it',
        'a restore may bring back the data of a until you run "swarmlet backup now db"',
    ]


@pytest.mark.parametrize("is_global", [False, True])
async def test_claim_of_a_split_folder_supersedes_the_other_copy_unless_a_task_stays_on_it(is_global):
    service, chosen, other = a_database(pin_volumes=True), a_host("c", "data"), a_host("d", "data")
    for node in (chosen, other):
        node.description.volumes.folders.add(name="data", is_written=True)
    task = a_task(service, 0 if is_global else 1, node_id="d", state=pb.TASK_STATE_RUNNING)
    fixture = fixture_with(chosen, other, service, task)

    await claim(fixture, "c")

    volumes = (await fixture.control.list_volumes(pb.ListVolumesRequest())).volumes
    assert [v.hostname for v in volumes if v.HasField("superseded")] == ([] if is_global else ["d"])


async def test_name_that_no_engine_accepts_is_refused():
    with pytest.raises(InvalidArgument, match="invalid volume name"):
        await claim(fixture_with(), "a", "../etc")


async def test_volume_of_a_running_pinned_task_is_not_released():
    service = a_database(pin_volumes=True)
    fixture = fixture_with(service, running(service))
    await claim(fixture, "a")

    with pytest.raises(FailedPrecondition, match="in use by service db"):
        await fixture.control.release_volume(pb.ReleaseVolumeRequest(name="data"))
    assert (await listed(fixture))[0] == ("data", "a", True, True, ["db"])


async def test_claiming_and_releasing_a_volume_emit_events():
    fixture = fixture_with()
    with fixture.store.watching(is_event) as watcher:
        await claim(fixture, "a")
        await fixture.control.release_volume(pb.ReleaseVolumeRequest(name="data"))
        events = [event for change in await watcher.next() for event in events_of(change)]

    assert [(e.type, e.action, e.actor_id, e.attributes["node"]) for e in events] == [
        ("volume", "claim", "data", "a"),
        ("volume", "release", "data", "a"),
    ]
    with pytest.raises(NotFound, match="has no claim"):
        await fixture.control.release_volume(pb.ReleaseVolumeRequest(name="data"))


async def test_a_task_that_leaves_its_sticky_volume_emits_an_event():
    service = a_database(sticky_volumes=True)
    task = a_task(service, state=pb.TASK_STATE_PENDING)
    fixture = fixture_with(service, task)

    def assign(tx):
        with tx.edit(tx.get(pb.Task, task.id)) as changed:
            changed.node_id, changed.left_volumes_on = "b", "a"

    with fixture.store.watching(is_event) as watcher:
        await fixture.store.update(assign)
        (event,) = (event for change in await watcher.next() for event in events_of(change))

    assert (event.type, event.action, event.actor_id, event.attributes["node"]) == (
        "volume",
        "abandon",
        "data",
        "a",
    )


async def test_draining_and_removing_a_node_name_its_volumes():
    service = a_database()
    fixture = fixture_with(service, running(service))
    await claim(fixture, "a", "logs")
    drain = pb.UpdateNodeRequest(node_id="a", version=fixture.store.view.nodes.get("a").version.index)
    drain.spec.availability = pb.NODE_AVAILABILITY_DRAIN

    drained = await fixture.control.update_node(drain)
    removed = await fixture.control.remove_node(pb.RemoveNodeRequest(node_id="a", force=True))

    (unpinned,), (pinned, also_unpinned) = drained.warnings, removed.warnings
    assert pinned.startswith("a has the only current copy of the pinned volume logs, whose tasks would wait")
    for warning in (unpinned, also_unpinned):
        assert warning.startswith("service db would start on another node, without its volume data on a")


async def test_claim_for_a_host_that_is_still_to_join_replaces_only_another_such_claim():
    fixture = fixture_with()

    await claim(fixture, "", expected_hostname="first")
    await claim(fixture, "", expected_hostname="second")
    assert ("data", "second", False, True, []) in await listed(fixture)
    await claim(fixture, "a", force=True)

    with pytest.raises(FailedPrecondition, match="is claimed for a"):
        await claim(fixture, "", expected_hostname="second")
    with pytest.raises(FailedPrecondition, match="a has joined already"):
        await claim(fixture, "", "other", expected_hostname="a")


async def test_releasing_a_per_replica_volume_requires_the_replica_number():
    fixture = fixture_with()
    await claim(fixture, "a", replica=1)
    await claim(fixture, "b", replica=2, force=True)

    with pytest.raises(FailedPrecondition, match=r"--replica N data.*1 on a, 2 on b"):
        await fixture.control.release_volume(pb.ReleaseVolumeRequest(name="data"))
    await fixture.control.release_volume(pb.ReleaseVolumeRequest(name="data", replica=1))

    assert [row[1] for row in await listed(fixture) if row[3]] == ["b"]


async def test_release_does_not_say_that_data_stays_on_a_removed_node():
    fixture = fixture_with()
    await claim(fixture, "a")
    await fixture.store.update(lambda tx: tx.delete(pb.Node, "a"))

    (warning,) = (await fixture.control.release_volume(pb.ReleaseVolumeRequest(name="data"))).warnings

    assert warning.startswith("the data of volume data was on the removed node a")


async def test_at_the_limit_a_claim_can_be_changed_but_no_new_one_made(monkeypatch):
    monkeypatch.setattr("swarmlet.control.resources.volumes.CLAIMS_MAX", 1)
    fixture = fixture_with()
    await claim(fixture, "a")

    await claim(fixture, "b", force=True)

    with pytest.raises(FailedPrecondition, match="1 claims already"):
        await claim(fixture, "a", "logs")

    await fixture.control.release_volume(pb.ReleaseVolumeRequest(name="data"))
    await claim(fixture, "a", "logs")


async def test_only_the_claim_of_a_path_records_that_a_user_chose_its_node():
    fixture = fixture_with(level=FEATURE_LEVEL)

    for name in ("data", "/srv/data"):
        await claim(fixture, "a", name)

    chosen = {each.spec.name: each.HasField("chosen_at") for each in fixture.store.view.volume_claims}
    assert chosen == {"data": False, "/srv/data": True}


async def test_the_advice_after_a_release_names_the_replica():
    fixture = fixture_with(a_host("c", "data"))
    await claim(fixture, "a", replica=2)

    response = await fixture.control.release_volume(pb.ReleaseVolumeRequest(name="data", replica=2))

    assert '"swarmlet volume claim --force --replica 2 data NODE"' in response.warnings[0]
