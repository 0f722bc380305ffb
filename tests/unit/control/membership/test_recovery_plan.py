"""The state in a backup is adapted to new hosts: names, roles, labels, constraints and claims."""

import random

import pytest

from swarmlet.api import pb
from swarmlet.api.wire import WAITS_FOR_RESTORE
from swarmlet.control.membership.recovery_plan import assign_hosts, recovery_transaction, rewrite_revisions
from swarmlet.rules.data.project_files import FOLDER_LABEL
from swarmlet.rules.data.volumes import LOST, VolumeKey
from tests.builders import (
    NOW,
    a_cluster,
    a_global_service,
    a_job,
    a_node,
    a_secret,
    a_service,
    a_task,
    make_store,
)
from tests.unit.control.volumes import a_database
from tests.unit.manager.harness import Cluster

MANAGER, WORKER = pb.NODE_ROLE_MANAGER, pb.NODE_ROLE_WORKER


def former_nodes():
    managers = [a_node(name, id=f"id-{name}", role=MANAGER) for name in ("m1", "m2", "m3")]
    return [a_node("db", id="id-db", labels={"disk": "ssd"}), *managers]


def recovered(*objects, hostnames=("a", "b", "c", "d")):
    cluster = a_cluster(feature_level=4)
    cluster.spec.backup.secret = "backup"
    store = make_store(cluster, a_secret("backup", b"old"), *former_nodes(), *objects)
    request = pb.RestoreRequest(
        recovery=pb.RecoveryRequest(hostnames=hostnames, repository="s3:mirror/bucket", credentials=b"new")
    )
    transaction = recovery_transaction(store.view, request, now=NOW, rng=random.Random(0))
    assert store.apply(store.applied_index + 1, transaction.SerializeToString()) is None
    return store.view


@pytest.mark.parametrize(
    ("hostnames", "replaced", "managers"),
    [
        ("a b c d e", "m1 m2 m3 db -", "a b c"),
        ("m3 x db m1", "m3 m2 db m1", "m3 x m1"),
        ("a b", "m1,m3 db,m2", "a"),
        ("db", "db,m1,m2,m3", "db"),
    ],
)
def test_a_host_replaces_the_node_with_its_name_or_else_the_next_unmatched_node(
    hostnames, replaced, managers
):
    hosts = assign_hosts(former_nodes(), hostnames.split())

    assert [",".join(sorted(host.replaces.values())) or "-" for host in hosts] == replaced.split()
    assert [host.hostname for host in hosts if host.spec.role == MANAGER] == managers.split()
    assert [bool(host.spec.labels) for host in hosts] == ["db" in each for each in replaced.split()]


def test_node_constraints_are_rewritten_to_the_new_hosts_with_a_note():
    service = a_service()
    constraints = ["node.hostname == DB", "node.id!=id-m1", "node.labels.disk==ssd"]
    service.spec.task_template.placement.constraints[:] = constraints

    view = recovered(service)

    rewritten = view.services.get(service.id).spec.task_template.placement.constraints
    assert rewritten == ["node.hostname==d", "node.hostname!=a", "node.labels.disk==ssd"]
    assert len(view.cluster().recovery.notes) == 2 and not list(view.nodes)


def test_node_constraints_are_rewritten_in_earlier_revisions_too():
    service = a_service()
    store = make_store(*former_nodes(), service)
    earlier = pb.ServiceRevision(service_id=service.id, number=1, spec=service.spec)
    earlier.spec.task_template.placement.constraints.append("node.id==id-db")
    unconstrained = pb.ServiceRevision(service_id=service.id, number=2, spec={"name": "web"})
    for revision in (earlier, unconstrained):
        store.view.history.add_revision(revision)

    rewrite_revisions(store.view, pb.RestoreRequest(recovery={"hostnames": ["new"]}))

    first, second = store.view.history.revisions_of(service.id)
    assert first.spec.task_template.placement.constraints == ["node.hostname==new"]
    assert second == unconstrained


@pytest.mark.parametrize(("hostnames", "left"), [(["m1"], []), (["m1", "db"], ["node.hostname!=m1"])])
def test_a_constraint_that_would_exclude_the_only_host_is_removed_with_a_note(hostnames, left):
    service = a_service()
    service.spec.task_template.placement.constraints.append("node.hostname!=m1")

    view = recovered(service, hostnames=hostnames)

    assert view.services.get(service.id).spec.task_template.placement.constraints == left
    assert len(view.cluster().recovery.notes) == (not left)


def test_the_repository_and_credentials_of_the_command_replace_those_in_the_backup():
    view = recovered()

    assert view.cluster().spec.backup.repository == "s3:mirror/bucket"
    assert view.secrets.by_name("backup").spec.data == b"new"


def test_an_unpinned_volume_is_claimed_for_its_lost_node_not_for_a_new_host_of_that_name():
    database = a_database()

    view = recovered(database, a_task(database, node_id="id-db"), hostnames=["db"])

    claim = view.volume_claims.get(VolumeKey("data").claim_id)
    assert (claim.spec.node_id, claim.spec.hostname, claim.has_data) == ("id-db", "db (lost)", True)
    assert not list(view.tasks)


@pytest.mark.parametrize("placement", [{"pin_volumes": False}, {"sticky_volumes": True}])
def test_a_volume_that_can_be_rebuilt_keeps_no_task_waiting(placement):
    cache = a_database(**placement)

    view = recovered(cache, a_task(cache, node_id="id-db"))

    assert not list(view.volume_claims)
    assert [(copy.name, copy.hostname) for copy in view.cluster().recovery.copies] == [("data", "db")]


@pytest.mark.parametrize("slots", [[2], [1, 3], [2, 3], [1, 2]])
def test_replicas_keep_the_numbers_under_which_their_volumes_are_restored(slots):
    database = a_database(max_replicas=1, constraints=["node.hostname!=m3", "node.id!=id-db"])
    database.spec.mode.replicated.replicas = len(slots)
    tasks = [a_task(database, slot=slot, node_id=f"id-m{index}") for index, slot in enumerate(slots, 1)]
    database.spec.task_template.container_spec.pull_auth = b"a newer login"

    view = recovered(database, *tasks)

    assert sorted(claim.spec.replica for claim in view.volume_claims) == slots
    with Cluster(a_node("a"), a_node("b"), *view.services, *view.tasks) as cluster:
        cluster.run(60)
        assert sorted(task.slot for task in cluster.running("db")) == slots
        assert all(task.spec == cluster.service("db").spec.task_template for task in cluster.running("db"))


def test_each_copy_of_a_global_service_is_listed():
    agent = a_global_service(task_template=a_database().spec.task_template)

    view = recovered(agent, *(a_task(agent, slot=0, node_id=f"id-{name}") for name in ("db", "m1")))

    assert [copy.hostname for copy in view.cluster().recovery.copies] == ["db", "m1"]


def test_finished_jobs_stay_finished_and_an_interrupted_scheduled_run_is_dropped():
    migration, nightly = a_job("migration"), a_job("nightly", schedule=pb.Schedule(cron="0 3 * * *"))
    nightly.job_status.last_execution.FromDatetime(NOW)
    done = a_task(migration, state=pb.TASK_STATE_COMPLETE, node_id="id-m1")

    view = recovered(migration, nightly, done, a_task(nightly, node_id="id-m1"))

    assert [task.id for task in view.tasks] == [done.id]
    assert not view.services.get(nightly.id).job_status.HasField("last_execution")


def test_no_task_gets_a_node_until_the_restore_releases_them():
    def hold(holds_tasks):
        def change(tx):
            with tx.edit(tx.view.cluster()) as changed:
                changed.recovery.holds_tasks = holds_tasks

        return change

    with Cluster(a_node()) as cluster:
        cluster.commit(hold(True))
        cluster.commit(lambda tx: tx.create(a_service("web")))
        cluster.run(60)
        assert [(task.node_id, task.status.err) for task in cluster.tasks("web")] == [("", WAITS_FOR_RESTORE)]

        cluster.commit(hold(False))
        cluster.run(60)

        assert [task.status.state for task in cluster.tasks("web")] == [pb.TASK_STATE_RUNNING]


@pytest.mark.parametrize(
    ("is_written", "policy", "is_awaited"),
    [(False, None, False), (False, {"command": "dump"}, False), (False, {}, True), (True, None, True)],
)
def test_a_project_folder_is_awaited_only_if_it_was_written_to_or_backed_up(is_written, policy, is_awaited):
    database, node = a_database(), a_node("web", id="id-web")
    database.spec.MergeFrom(pb.ServiceSpec(backup=policy))
    database.spec.task_template.container_spec.mounts[0].volume_options.labels[FOLDER_LABEL] = ""
    node.description.volumes.names.append("data")
    node.description.volumes.folders.add(name="data", is_written=is_written)

    view = recovered(node, database, a_task(database, node_id="id-web"))

    assert (len(view.volume_claims), list(view.cluster().recovery.copies)) == (is_awaited, [])


def test_only_claims_with_data_are_kept_as_lost_and_without_their_moves():
    def a_claim(name, *, has_data=True, **spec):
        key = VolumeKey(name)
        spec = pb.VolumeClaimSpec(name=name, replica=key.replica, node_id="id-db", hostname="db", **spec)
        return pb.VolumeClaim(
            id=key.claim_id, spec=spec, has_data=has_data, move={"state": pb.VOLUME_MOVE_STATE_STOPPING}
        )

    view = recovered(a_claim("data"), a_claim("empty", has_data=False), a_claim("released", released=True))

    (claim,) = view.volume_claims
    assert (claim.spec.name, claim.spec.hostname, claim.HasField("move")) == ("data", f"db{LOST}", False)


def test_a_constraint_on_a_former_hostname_names_the_new_host():
    node, service = a_node("new"), a_service()
    node.former_hostnames.append("old")
    service.spec.task_template.placement.constraints.append("node.hostname==old")

    view = recovered(node, service, hostnames=["a", "new"])

    assert view.services.get(service.id).spec.task_template.placement.constraints == ["node.hostname==new"]


@pytest.mark.parametrize(
    ("hostnames", "constraint", "rewritten"),
    [
        ("a", "role==front", ["node.hostname==a"]),
        ("a", "role!=back", ["node.hostname==a"]),
        ("a b", "role==front", []),
        ("a b c", "role==front", ["node.hostname!=c"]),
        ("a", "role==back", ["node.labels.role==back"]),
        ("a", "role==none", ["node.labels.role==none"]),
        ("a b c d", "role==front", ["node.labels.role==front"]),
    ],
)
def test_constraints_are_rewritten_to_hostnames_only_if_no_host_has_kept_their_label(
    hostnames, constraint, rewritten
):
    roles = ("back", "back", "back", "front", "front")
    nodes = [a_node(f"n{i}", id=f"id-{i}", labels={"role": role}) for i, role in enumerate(roles)]
    service = a_service("web")
    service.spec.task_template.placement.constraints.append(f"node.labels.{constraint}")
    store = make_store(a_cluster(feature_level=4), *nodes, service)
    request = pb.RestoreRequest(recovery={"hostnames": hostnames.split()})

    transaction = recovery_transaction(store.view, request, now=NOW, rng=random.Random(0))
    store.apply(store.applied_index + 1, transaction.SerializeToString())

    assert store.view.services.get(service.id).spec.task_template.placement.constraints == rewritten
    assert any("role=front of n4 is role=back on" in note for note in store.view.cluster().recovery.notes)
