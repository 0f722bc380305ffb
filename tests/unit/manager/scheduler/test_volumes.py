"""The node that a task's volumes and paths bind it to, and what it is told when that is not certain."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.scheduler import volumes
from swarmlet.manager.scheduler.volumes import Bindings
from swarmlet.rules.data.volumes import VolumeKey, expected_node_id
from tests.builders import a_cluster, a_node, a_task
from tests.unit.manager.plans.nodes import DOWN, host
from tests.unit.manager.plans.parameters import in_both_orders
from tests.unit.manager.plans.placement import cluster_store, ended, pinned, running, using
from tests.unit.manager.plans.volumes import claim, folder, moving_claim, path, volume
from tests.unit.manager.scheduling import a_waiting_task

DB, TWO, APART = pinned(volume()), pinned(volume(), volume("logs")), pinned(volume(), max_replicas=1)
NOT_ON_N1 = pinned(volume(), constraints=["node.hostname!=n1"])
WRITER, READER = pinned(path()), using(path(read_only=True), name="reader")
RELEASED = claim("data", "n3", released=True)
CHOOSE = 'choose its node with "swarmlet volume claim data NODE"'
RELEASE = '"swarmlet volume release data" starts without the data'


def binding(service, *objects, level=7, **fields):
    task = a_waiting_task(service, **fields)
    return Bindings(cluster_store(service, *objects, task, level=level).view).of(task)


def without_inventory(name, runtime="docker"):
    node = a_node(name, id=name)
    node.description.engine.runtime = runtime
    return node


def starting(node_id):
    return a_task(DB, 2, pb.TASK_STATE_STARTING, node_id=node_id)


@pytest.mark.parametrize(
    ("service", "objects", "expected"),
    [
        (DB, [host("n1")], ""),
        (DB, [host("n1", "data")], "n1"),
        (DB, [host("n1", "data"), host("n2", "data"), running(DB, "n2", 2)], "n2"),
        (DB, [host("n1"), starting("n1")], "n1"),
        (DB, [host("n1", "data"), starting("n1")], "n1"),
        (DB, [host("n1"), ended(DB, "n1", 2)], ""),
        (DB, [starting("removed")], ""),
        (DB, [host("n1", "data"), host("n1", "data", id="former", **DOWN)], "n1"),
        (DB, [host("n1", superseded=["data"]), host("n2", "data")], "n2"),
        (DB, [host("n3", "data"), RELEASED], ""),
        (NOT_ON_N1, [host("n1", "data"), host("n2", "data")], "n2"),
        (NOT_ON_N1, [host("n1", "data")], "n1"),
        (APART, [host("n1", "data"), host("n2", "data"), claim("data", "n1", 2)], "n2"),
        (APART, [host("n1", superseded=["data"]), claim("data", "n2", 2)], ""),
        (DB, [without_inventory("n1"), host("n2", "data")], "n2"),
        (DB, [without_inventory("n1"), RELEASED], ""),
        (DB, [without_inventory("n1", ""), without_inventory("n2", "process")], ""),
        (NOT_ON_N1, [without_inventory("n1")], ""),
        (WRITER, [without_inventory("n1")], ""),
        (WRITER, [host("n1"), ended(WRITER, "n1")], "n1"),
    ],
)
def test_data_without_a_claim_binds_a_task_to_the_only_node_that_can_have_it(service, objects, expected):
    found = binding(service, *objects)

    assert (found.node_id, found.is_new, found.problem) == (expected, True, "")


@pytest.mark.parametrize(
    ("service", "objects", "problem"),
    [
        (DB, [host("n2"), moving_claim("data", "n1", "n2")], "waits while its volume data is moved to n2"),
        (
            DB,
            [host("n1"), host("n2"), running(DB, "n1", 2), running(DB, "n2", 3)],
            f"its volume data is on n1 and n2: {CHOOSE}",
        ),
        (
            DB,
            [host("n1", "data"), RELEASED],
            f"its volume data was released, and the copy on n1 may be older: {CHOOSE}",
        ),
        (
            DB,
            [without_inventory("n1"), host("n2")],
            "its volume data may be on n1, whose volumes are not all known "
            f"(an older version, or too many): {CHOOSE}",
        ),
        (DB, [host("n1", "data"), host("", "data", id="n2")], f"its volume data is on n1 and n2: {CHOOSE}"),
    ],
)
def test_a_task_whose_data_location_is_uncertain_reports_why_it_waits(service, objects, problem):
    assert binding(service, *objects).problem == problem


@pytest.mark.parametrize(
    ("count", "names"),
    [
        (3, "na, nb and nc"),
        (5, "na, nb, nc, nd and ne"),
        (6, "na, nb, nc, nd, ne and 1 more"),
        (12, "na, nb, nc, nd, ne and 7 more"),
    ],
)
def test_at_most_five_of_the_nodes_with_a_copy_are_named(count, names):
    nodes = [host(f"n{letter}", "data") for letter in "abcdefghijkl"[:count]]

    assert binding(DB, *nodes).problem == f"its volume data is on {names}: {CHOOSE}"


LATER_MARK = pb.PendingVolumeMark(node_id="n1", mark=pb.VolumeMark(name="data", successor="n3"))


@pytest.mark.parametrize(
    "claims",
    [
        [],
        [claim("data", "n1")],
        [RELEASED, claim("data", "n4", 2)],
        [claim("data", "n3", released=True, has_data=True, pending_marks=[LATER_MARK])],
    ],
)
def test_a_task_waits_if_only_superseded_copies_of_its_data_are_left(claims):
    nodes = [host(name, superseded=["data"]) for name in ("n2", "n1")]

    assert binding(APART, *nodes, *claims).problem == (
        "its volume data on n1 was superseded by the copy on n9: choose the current copy with "
        '"swarmlet volume claim data NODE", or accept the old data with '
        '"swarmlet volume claim --force data n1"'
    )


def test_a_user_who_has_accepted_old_data_is_not_asked_to_do_so_again():
    node = host("n1", superseded=["data"])
    forced = claim("data", "n1", voided_marks=[node.description.volumes.superseded[0].id])

    assert (
        binding(APART, node, forced).problem
        == "waits until n1 has made its copy of volume data current again"
    )


@pytest.mark.parametrize(("count", "names"), [(2, "n1, n2"), (6, "n1, n2, n3, n4, n5")])
def test_a_user_chooses_among_the_nodes_where_other_services_have_the_path(count, names):
    claims = [claim("/srv/db", f"n{number}", number) for number in range(1, count + 1)]

    assert binding(WRITER, *claims).problem == (
        f"other services have data in its path /srv/db on several nodes ({names}): "
        "choose one with a constraint, such as node.hostname==NODE"
    )


@pytest.mark.parametrize(("service", "name"), [(DB, "volume data"), (WRITER, "path /srv/db")])
@pytest.mark.parametrize(("count", "is_refused"), [(1, False), (2, True), (3, True)])
def test_no_volume_claim_is_made_beyond_the_claim_limit(monkeypatch, service, name, count, is_refused):
    monkeypatch.setattr(volumes, "CLAIMS_MAX", 2)
    released = claim("released", "n1")
    released.spec.released = True

    found = binding(service, released, *(claim(f"other{number}", "n1") for number in range(count)))

    assert found.problem == (f"cannot claim its {name}: there are 2 claims already" if is_refused else "")


@pytest.mark.parametrize(
    ("service", "objects", "data", "keys"),
    [
        (TWO, [claim("data", "n1"), claim("logs", "n1")], "volume data", ["data", "logs"]),
        (using(volume(), volume("logs")), [claim("logs", "n1")], "volume logs", ["logs"]),
        (WRITER, [claim("/srv/db", "n1")], "path /srv/db", ["/srv/db"]),
        (pinned(folder()), [claim("app", "n1")], "volume app", ["app"]),
        (pinned(folder("site")), [], "volume site", []),
        (pinned(folder("site"), folder("theme")), [host("n2", "theme")], "volume site", []),
        (pinned(folder(), volume()), [host("n2", "app"), claim("data", "n1")], "volume data", ["data"]),
    ],
)
def test_a_task_follows_its_claims_and_else_the_data_in_its_folders(service, objects, data, keys):
    found = binding(service, host("n1", "site"), *objects)

    assert (found.node_id, found.waiting) == ("n1", f"waits for n1, which has its {data}")
    assert (found.awaited, [key.name for key in found.keys], found.is_new) == (data.split()[1], keys, False)


def test_a_new_volume_is_bound_to_the_node_of_the_tasks_claimed_volume():
    found = binding(TWO, host("n1"), claim("data", "n1"))

    assert (found.node_id, found.awaited, found.is_new) == ("n1", "data", True)


OWN_DIRECTORY = using(configs=[pb.FileTarget(name="/data", writable=True, archive_part=1)])


@pytest.mark.parametrize(
    ("service", "objects", "expected"),
    [
        (DB, [RELEASED], "n3"),
        (APART, [RELEASED, claim("data", "n3", 2)], ""),
        (TWO, [RELEASED, claim("logs", "n1", released=True)], "n3"),
        (pinned(volume(), folder()), [RELEASED, running(using(folder(), name="other"), "n1")], "n3"),
        (using(folder()), [running(using(folder(), name="other"), "n1")], "n1"),
        (DB, [ended(OWN_DIRECTORY, "n1")], "n1"),
        (WRITER, [running(READER, "n2"), running(READER, "n1", 2), a_waiting_task(READER, 3)], "n1"),
        (WRITER, [ended(READER, "n1")], ""),
        (WRITER, [running(using(path(), name="other"), "n1")], ""),
        (pinned(volume(), path()), [RELEASED, running(READER, "n1")], "n3"),
        (
            pinned(path(), constraints=["node.hostname!=n1"]),
            [claim("/srv/db", "n1"), running(READER, "n1"), running(READER, "n2", 2)],
            "n2",
        ),
    ],
)
def test_an_unbound_task_prefers_the_node_of_a_released_claim_or_of_other_users(service, objects, expected):
    found = binding(service, host("n1"), host("n2"), *objects)

    assert (found.node_id, found.preferred_id, found.problem) == ("", expected, "")


@pytest.mark.parametrize(
    ("service", "fields", "expected"),
    [
        (DB, {}, ("n1", "")),
        (APART, {"slot": 2}, ("", "")),
        (using(folder()), {}, ("", "n1")),
        (using(folder()), {"node_id": "n2"}, ("", "")),
        (using(folder(), replicas=2), {}, ("", "")),
    ],
)
def test_a_binding_takes_placements_of_the_same_pass_into_account(service, fields, expected):
    first = pinned(volume(), folder(), name="first")
    bindings = Bindings(cluster_store(host("n1"), first, service).view)
    bindings.plan(bindings.of(a_waiting_task(first)), "n1")

    found = bindings.of(a_waiting_task(service, **fields))

    assert (found.node_id, found.preferred_id) == expected


def test_existing_and_planned_claims_of_other_replicas_exclude_their_nodes():
    claims = [claim("data", "n1", 1), claim("data", "n2", 2), claim("data", "n3", 3, released=True)]
    bindings = Bindings(cluster_store(APART, *claims).view)
    bindings.plan(bindings.of(a_waiting_task(APART, 4)), "n4")

    assert bindings.taken_nodes(VolumeKey("data", 2)) == {"n1", "n4"}


@pytest.mark.parametrize(("pin", "slot", "expected"), [(True, 1, ["/nfs/db"]), (None, 1, []), (True, 0, [])])
def test_a_pinned_replica_needs_the_shared_file_systems_that_it_writes_to(pin, slot, expected):
    service = using(path("/nfs/db"), path("/nfs/docs", read_only=True), path(), pin_volumes=pin)

    assert binding(service, host("n1", shares=["/nfs"]), slot=slot).shared_paths == expected


@in_both_orders
@pytest.mark.parametrize("node_state", [pb.NODE_STATE_UNKNOWN, pb.NODE_STATE_READY])
def test_the_error_for_volumes_on_two_nodes_advises_moving_the_second_volume(here, there, node_state):
    nodes = [host(name, state=node_state) for name in (here, there)]

    assert binding(TWO, *nodes, claim("data", here), claim("logs", there)).problem == (
        f"its volume data is on {here}, but its volume logs is on {there}: "
        f'"swarmlet volume move logs {here}" takes it there'
    )


@pytest.mark.parametrize(("kept", "lost"), [("data", "logs"), ("logs", "data")])
def test_the_error_for_volumes_on_two_nodes_advises_restoring_the_one_on_a_down_node(kept, lost):
    objects = host("n1"), host("n2", **DOWN), claim(kept, "n1"), claim(lost, "n2")

    assert "restore" not in binding(TWO, *objects).problem
    assert binding(TWO, WITH_BACKUPS, *objects).problem == (
        f"its volume {kept} is on n1, but its volume {lost} is on n2, which is down: "
        f'"swarmlet volume restore --node n1 {lost}" restores its backup there; '
        f'or "swarmlet volume release {lost}" starts without it'
    )


@pytest.mark.parametrize(("kept", "lost"), [("data", "logs"), ("logs", "data")])
def test_a_volume_on_a_removed_node_is_named_before_one_elsewhere(kept, lost):
    found = binding(TWO, host("n1"), claim(kept, "n1"), claim(lost, "removed"))

    assert (found.node_id, found.awaited) == ("removed", lost)


WITH_BACKUPS = a_cluster(feature_level=7)
WITH_BACKUPS.spec.backup.repository = "/backups"
LOST = claim("data", "z" * 25, hostname="n1")


@pytest.mark.parametrize(
    ("service", "objects", "absence"),
    [
        (DB, [claim("data", expected_node_id("n1"), hostname="n1")], "it has not joined yet"),
        (DB, [claim("data", "0" * 25, hostname="n1")], f"the node was removed; {RELEASE}"),
        (DB, [LOST], f"the node was removed; {RELEASE}"),
        (DB, [LOST, host("n1", "data")], f"the node was removed; {RELEASE}"),
        (DB, [LOST, host("n1", "logs")], f"the node was removed, and the new n1 lacks the volume; {RELEASE}"),
        (
            DB,
            [LOST, WITH_BACKUPS],
            'the node was removed; "swarmlet volume restore" or "swarm restore" brings its backup; '
            + RELEASE,
        ),
        (
            APART,
            [LOST, claim("data", "n2", 2)],
            'the node was removed; "swarmlet volume release --replica 1 data" starts without the data',
        ),
        (
            WRITER,
            [claim("/srv/db", "n1")],
            'the node was removed; put a copy of the path on NODE, and run "swarmlet volume claim --force '
            '/srv/db NODE"; or "swarmlet volume release /srv/db" starts without the data',
        ),
    ],
)
def test_a_binding_explains_the_options_if_its_node_is_not_in_the_swarm(service, objects, absence):
    assert binding(service, *objects).absence == absence
