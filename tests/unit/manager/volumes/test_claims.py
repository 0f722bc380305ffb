"""Pinned tasks run where their volumes are, or not at all."""

from copy import deepcopy

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.manager.volumes.claims import VolumeClaims
from swarmlet.rules.data.volumes import VolumeKey, expected_node_id
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import way_off_node, write_claim
from tests.builders import GIB, a_global_service
from tests.unit.manager.harness import Cluster
from tests.unit.manager.volumes.pinned_services import (
    a_host,
    a_user,
    change,
    claims,
    node,
    places,
    start,
    wait_error,
)


@pytest.fixture(params=[None, 1, 2])
def cluster(request):
    """Controllers take turns in another order for each seed."""
    with Cluster(a_host("a"), a_host("b"), a_host("c"), seed=request.param) as cluster:
        change(cluster, cluster.view.cluster(), lambda c: setattr(c, "feature_level", FEATURE_LEVEL))
        yield cluster


def has(cluster, name, *volumes):
    change(cluster, node(cluster, name), lambda n: n.description.volumes.names.extend(volumes))


@pytest.mark.parametrize(
    ("away", "word"),
    [({"state": pb.NODE_STATE_DOWN}, "down"), ({"availability": pb.NODE_AVAILABILITY_DRAIN}, "drained")],
)
def test_a_task_waits_indefinitely_for_the_node_with_its_claimed_volume(cluster, away, word):
    start(cluster, a_user())
    (home,) = places(cluster)

    cluster.set_node(node(cluster, home), **away)
    cluster.run(60)
    cluster.change_leader()
    cluster.run(3 * 24 * 3600)

    assert wait_error(cluster) == f"waits for {home}, which has its volume data (the node is {word})"
    cluster.set_node(node(cluster, home), state=pb.NODE_STATE_READY, availability=pb.NODE_AVAILABILITY_ACTIVE)
    cluster.run(5)
    assert places(cluster) == [home]


def test_a_database_that_is_scaled_down_is_not_pinned_before_its_other_replicas_are_told_to_stop(cluster):
    service = a_user(pin=None, replicas=3)
    service.spec.task_template.container_spec.mounts[0].target = "/var/lib/mysql"
    start(cluster, service)
    scaled = deepcopy(cluster.view.services.by_name("db"))
    scaled.spec.mode.replicated.replicas = 1
    view = Tables()
    for value in (scaled, *cluster.view.clusters, *cluster.view.nodes, *cluster.view.tasks):
        view.table_for(value).put(value)

    assert VolumeClaims().plan(view, "data", scaled.created_at.ToDatetime()).edits == []

    change(cluster, cluster.view.services.by_name("db"), lambda stored: stored.spec.CopyFrom(scaled.spec))
    cluster.run(5)
    assert list(claims(cluster).values()) == places(cluster)


def test_task_waits_while_its_node_is_full(cluster):
    cluster.add(a_host("small", "data", memory=GIB))
    service = a_user()
    service.spec.task_template.resources.reservations.memory_bytes = 2 * GIB

    start(cluster, service)

    assert wait_error(cluster) == (
        "waits for small, which has its volume data (insufficient resources on that node: 2GiB of memory)"
    )


def test_a_claim_outlives_its_service_and_binds_a_later_unpinned_service(cluster):
    start(cluster, a_user())
    home = places(cluster)
    cluster.remove_service("db")
    cluster.run(60)

    start(cluster, a_user("backup", pin=None, replicas=3))

    assert places(cluster, "backup") == home * 3


def test_service_may_ignore_claims(cluster):
    start(cluster, a_user(), a_user("cache", pin=False, replicas=3))

    assert sorted(places(cluster, "cache")) == ["a", "b", "c"]


def test_services_that_share_a_volume_run_on_one_node(cluster):
    start(cluster, a_user(replicas=3), a_user("backup", "data", "dumps"), a_user("upload", "dumps"))

    running = [*places(cluster), *places(cluster, "backup"), *places(cluster, "upload")]
    assert running == running[:1] * 5


@pytest.mark.parametrize(
    "service",
    [a_user("db", "data-{{.Task.Slot}}", replicas=3), a_user(replicas=3, max_replicas=1)],
    ids=["a name each", "one per node"],
)
def test_replicas_with_one_volume_each_keep_their_own_volumes(cluster, service):
    start(cluster, service)
    before = places(cluster)
    assert sorted(before) == ["a", "b", "c"]

    cluster.update_service("db", replicas=0)
    cluster.run(60)
    cluster.set_node(node(cluster, before[0]), availability=pb.NODE_AVAILABILITY_DRAIN)
    cluster.update_service("db", replicas=3)
    cluster.run(60)

    assert places(cluster) == before[1:]


def test_new_replica_does_not_take_the_volume_of_another(cluster):
    start(cluster, a_user(replicas=3, max_replicas=1))

    cluster.update_service("db", replicas=4)
    cluster.run(5)

    assert wait_error(cluster) == "no suitable node (each has the volume of another replica)"


@pytest.mark.parametrize("holder", "abc")
def test_volume_that_a_node_reports_just_after_the_deployment_is_claimed_there(cluster, holder):
    cluster.add(a_user())
    cluster.run(0.5)

    has(cluster, holder, "data")
    cluster.run(5)

    assert (places(cluster), claims(cluster)) == ([holder], {("data", 1): holder})


def test_user_chooses_between_two_copies(cluster):
    has(cluster, "a", "data")
    has(cluster, "c", "data")
    start(cluster, a_user())
    assert (
        wait_error(cluster)
        == 'its volume data is on a and c: choose its node with "swarmlet volume claim data NODE"'
    )

    cluster.commit(lambda tx: write_claim(tx, VolumeKey("data"), node(cluster, "c"), has_data=True))
    cluster.run(5)

    assert places(cluster) == ["c"]


def test_task_waits_if_an_older_node_without_an_inventory_may_have_its_volume(cluster):
    change(cluster, node(cluster, "b"), lambda n: n.description.ClearField("volumes"))

    start(cluster, a_user())

    assert wait_error(cluster).startswith("its volume data may be on b, ")


def test_volumes_on_different_nodes_keep_a_task_waiting(cluster):
    has(cluster, "a", "data")
    has(cluster, "b", "logs")

    start(cluster, a_user("db", "data", "logs"))

    assert "its volume data is on a, but its volume logs is on b" in wait_error(cluster)


def test_pinning_the_swarm_claims_the_volumes_of_running_tasks_without_replacing_them(cluster):
    start(cluster, a_user(pin=None))
    before = cluster.running("db")
    assert claims(cluster) == {}

    change(cluster, cluster.view.cluster(), lambda c: setattr(c.spec.orchestration, "pin_volumes", True))
    cluster.run(5)

    assert claims(cluster) == {("data", 1): places(cluster)[0]}
    assert cluster.running("db") == before


def test_released_volume_lets_its_task_start_elsewhere(cluster):
    has(cluster, "a", "data")
    start(cluster, a_user())
    cluster.set_node(node(cluster, "a"), state=pb.NODE_STATE_DOWN)
    cluster.unreachable.add(node(cluster, "a").id)
    cluster.run(60)

    change(
        cluster, next(iter(cluster.view.volume_claims)), lambda claim: setattr(claim.spec, "released", True)
    )
    cluster.run(5)

    assert places(cluster) in (["b"], ["c"])
    assert claims(cluster) == {("data", 1): places(cluster)[0]}


def supersede(cluster, name):
    has(cluster, name, "data")
    mark = pb.VolumeMark(name="data", id="m", successor="b")
    change(cluster, node(cluster, name), lambda n: n.description.volumes.superseded.append(mark))


def claim_for(cluster, name, *, released=False):
    cluster.commit(lambda tx: write_claim(tx, VolumeKey("data"), node(cluster, name), has_data=True))
    change(cluster, next(iter(cluster.view.volume_claims)), lambda c: setattr(c.spec, "released", released))


@pytest.mark.parametrize("is_claimed", [True, False])
def test_task_does_not_start_on_a_superseded_copy(cluster, is_claimed):
    supersede(cluster, "a")
    if is_claimed:
        claim_for(cluster, "a")

    start(cluster, a_user())

    assert wait_error(cluster).startswith("its volume data on a was superseded by the copy on b: ")


def test_unclaimed_volume_is_claimed_where_it_is_not_superseded(cluster):
    supersede(cluster, "a")
    has(cluster, "b", "data")

    start(cluster, a_user())

    assert places(cluster) == ["b"]


def test_service_that_ignores_claims_avoids_a_superseded_copy(cluster):
    supersede(cluster, "a")

    start(cluster, a_user(pin=False, replicas=4))

    assert sorted(places(cluster)) == ["b", "b", "c", "c"]


def test_released_volume_is_not_replaced_by_another_copy_even_when_its_node_is_removed(cluster):
    has(cluster, "a", "data")
    has(cluster, "b", "data")
    claim_for(cluster, "b", released=True)
    cluster.remove_node(node(cluster, "b"))

    start(cluster, a_user())

    assert wait_error(cluster).startswith(
        "its volume data was released, and the copy on a may be older: choose"
    )


def test_claim_follows_a_host_that_joins_again_with_the_data(cluster):
    has(cluster, "a", "data")
    start(cluster, a_user())
    cluster.remove_node(node(cluster, "a"))
    cluster.run(60)
    assert wait_error(cluster) == (
        "waits for a, which has its volume data "
        '(the node was removed; "swarmlet volume release data" starts without the data)'
    )

    cluster.add(a_host("a", "data"))
    cluster.run(5)

    assert places(cluster) == ["a"]


@pytest.mark.parametrize("has_kept_its_disk", [True, False])
def test_claim_does_not_follow_a_host_to_a_volume_that_a_global_task_has_created(cluster, has_kept_its_disk):
    has(cluster, "a", "data")
    proxy = a_global_service("proxy")
    proxy.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data", read_only=True
    )
    start(cluster, a_user())
    start(cluster, proxy)
    cluster.remove_node(node(cluster, "a"))
    cluster.run(60)

    cluster.add(a_host("a", *["data"] * has_kept_its_disk))
    cluster.run(5)
    if not has_kept_its_disk:
        has(cluster, "a", "data")
    cluster.remove_service("proxy")
    cluster.run(60)

    assert places(cluster) == ["a"] * has_kept_its_disk


@pytest.mark.parametrize(("restored", "lost"), [("data", "files"), ("files", "data")])
def test_task_names_the_volume_that_is_still_on_a_removed_node(cluster, restored, lost):
    has(cluster, "a", "data", "files")
    start(cluster, a_user("db", "data", "files"))
    cluster.remove_node(node(cluster, "a"))
    (claim,) = cluster.view.volume_claims.find("name", restored)
    there = pb.VolumeClaimSpec(node_id=node(cluster, "b").id, hostname="b")
    change(cluster, claim, lambda changed: changed.spec.MergeFrom(there))
    cluster.run(60)

    assert wait_error(cluster).startswith(f"waits for a, which has its volume {lost} (the node was removed")


@pytest.mark.parametrize("replica", [1, 2])
def test_task_of_a_replaced_host_names_the_command_that_releases_its_replica(cluster, replica):
    start(cluster, a_user(replicas=3, max_replicas=1))
    host = claims(cluster)["data", replica]
    has(cluster, host, "data")
    cluster.remove_node(node(cluster, host))
    cluster.run(60)

    cluster.add(a_host(host))
    cluster.run(5)

    assert wait_error(cluster).endswith(
        f"(the node was removed, and the new {host} lacks the volume; "
        f'"swarmlet volume release --replica {replica} data" starts without the data)'
    )


def test_a_claim_is_released_if_no_task_ever_created_the_volume(cluster):
    service = a_user()
    service.spec.task_template.container_spec.image = "missing"
    start(cluster, service)

    cluster.remove_service("db")
    cluster.run(5)

    assert claims(cluster) == {}


@pytest.mark.parametrize(
    "driver",
    [
        pb.Driver(name="rexray"),
        pb.Driver(options={"type": "nfs", "o": "addr=nas"}),
        pb.Driver(options={"type": "tmpfs"}),
    ],
)
def test_volume_that_is_not_on_a_nodes_disk_is_not_claimed(cluster, driver):
    service = a_user()
    service.spec.task_template.container_spec.mounts[0].volume_options.driver_config.CopyFrom(driver)

    start(cluster, service)

    assert (len(places(cluster)), claims(cluster)) == (1, {})


def reports_unnamed(cluster, name):
    (task,) = cluster.running("db")
    change(cluster, task, lambda t: t.status.container_status.unnamed_volumes.add(name=name, target="/db"))
    cluster.run(5)


def inherited(cluster):
    (task,) = cluster.running("db")
    return [(volume.name, volume.target) for volume in task.unnamed_volumes]


@pytest.fixture
def level_4(cluster):
    change(cluster, cluster.view.cluster(), lambda c: setattr(c, "feature_level", FEATURE_LEVEL))


def a_plain_service(pin):
    service = a_user(pin=pin)
    del service.spec.task_template.container_spec.mounts[:]
    return service


def test_pinned_slot_waits_for_its_unnamed_volume_also_after_its_service_was_removed(cluster, level_4):
    start(cluster, a_plain_service(True))
    (home,) = places(cluster)
    reports_unnamed(cluster, "f" * 64)
    cluster.remove_service("db")
    cluster.set_node(node(cluster, home), availability=pb.NODE_AVAILABILITY_PAUSE)
    cluster.run(60)

    start(cluster, a_plain_service(True))

    assert wait_error(cluster).startswith(f"waits for {home}, which has its volume ffff")
    cluster.set_node(node(cluster, home), availability=pb.NODE_AVAILABILITY_ACTIVE)
    cluster.run(5)
    assert (places(cluster), inherited(cluster)) == ([home], [("f" * 64, "/db")])


@pytest.mark.parametrize("order", [pb.UPDATE_ORDER_STOP_FIRST, pb.UPDATE_ORDER_START_FIRST])
def test_update_that_pins_a_service_passes_its_unnamed_volume_on_after_the_old_task(cluster, level_4, order):
    start(cluster, a_plain_service(None))
    reports_unnamed(cluster, "f" * 64)
    (old,) = cluster.running("db")
    assert claims(cluster) == {}

    def pin(service):
        service.spec.task_template.placement.pin_volumes = True
        service.spec.task_template.force_update = 1
        service.spec.update_config.order = order
        service.spec_version.index += 1

    change(cluster, cluster.view.services.by_name("db"), pin)
    cluster.run(60)

    (new,) = cluster.running("db")
    assert (new.node_id, new.takes_place_of, inherited(cluster)) == (old.node_id, old.id, [("f" * 64, "/db")])


@pytest.mark.parametrize(
    ("policy", "command"), [(None, "move"), ({}, "restore"), ({"command": "dump"}, "release")]
)
def test_advice_names_the_restore_of_an_unnamed_volume_only_if_its_files_are_saved(
    cluster, level_4, policy, command
):
    change(cluster, cluster.view.cluster(), lambda c: setattr(c.spec.backup, "repository", "s3:bucket"))
    service = a_plain_service(True)
    service.spec.MergeFrom(pb.ServiceSpec(backup=policy))
    start(cluster, service)
    reports_unnamed(cluster, "f" * 64)

    advice = way_off_node(cluster.view, VolumeKey("f" * 64), "removed-node", "b")

    assert advice.partition('"swarmlet volume ')[2].startswith(command)


def test_named_mount_takes_the_place_of_an_unnamed_volume(cluster, level_4):
    start(cluster, a_plain_service(True))
    reports_unnamed(cluster, "f" * 64)
    cluster.remove_service("db")
    cluster.run(60)

    start(cluster, a_user("db", "db"))

    assert inherited(cluster) == []


def test_claim_for_a_host_that_is_still_to_join_keeps_an_unpinned_task_waiting(cluster):
    has(cluster, "a", "data")
    expected = pb.Node(id=expected_node_id("d"), description=pb.NodeDescription(hostname="d"))
    cluster.commit(lambda tx: write_claim(tx, VolumeKey("data"), expected, has_data=True))
    start(cluster, a_user(pin=None))
    assert wait_error(cluster) == "waits for d, which has its volume data (it has not joined yet)"

    cluster.add(a_host("d", "data"))
    cluster.run(5)

    assert places(cluster) == ["d"]


def test_a_full_list_of_volume_uses_evicts_only_the_oldest_use_by_a_removed_service(cluster, monkeypatch):
    def users():
        return [use.service for claim in cluster.view.volume_claims for use in claim.uses]

    monkeypatch.setattr("swarmlet.store.volumes.USES_MAX", 3)
    change(cluster, cluster.view.cluster(), lambda c: setattr(c, "feature_level", FEATURE_LEVEL))
    start(cluster, a_user())
    for name in ("first", "second", "third"):
        start(cluster, a_user(name))
        cluster.remove_service(name)
    assert users() == ["db", "second", "third"]

    for name in ("web", "api", "beyond"):
        start(cluster, a_user(name))
    assert users() == ["db", "web", "api"]
