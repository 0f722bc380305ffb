"""What a Docker swarm's objects become. `shop.json` is what Docker 20.10 made of `shop.yml`."""

import base64
import json
import shutil
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.client.client import Client
from swarmlet.migration.swarm.importer import apply_plan
from swarmlet.migration.swarm.plan import make_plan
from swarmlet.migration.swarm.source import DockerSwarm
from tests.unit.cli.cluster import Cluster, served
from tests.unit.control.fakes import make_fixture
from tests.unit.migration.swarm.docker import a_docker_node, a_docker_service, a_docker_swarm, a_docker_task
from tests.unit.migration.swarm.plans import constraints

HERE = Path(__file__).parent
NFS = {"DriverConfig": {"Options": {"type": "nfs", "o": "addr=nas"}}}


def plan_of(service, *hosts, slots=(1, 2, 3)):
    tasks = [a_docker_task("db", host, slot) for slot, host in zip(slots, hosts, strict=False)]
    return make_plan(a_docker_swarm(list(map(a_docker_node, "abc")), [service], tasks))


def test_deploying_the_file_of_an_imported_stack_changes_nothing(tmp_path):
    swarm = DockerSwarm(**json.loads((HERE / "shop.json").read_text()))
    swarm.secrets[0]["Spec"]["Data"] = base64.b64encode(b"the secret").decode()
    shutil.copy(HERE / "shop.yml", tmp_path)
    (tmp_path / "key").write_text("the secret")
    (tmp_path / "motd").write_text("hello")
    cluster = Cluster(tmp_path / "s.sock", make_fixture(pb.Cluster(id="c1", feature_level=FEATURE_LEVEL)))

    with served(cluster):
        client = Client(str(cluster.socket), 5, is_patient=False, stale=False, answer_bytes_max=None)
        apply_plan(client, make_plan(swarm), with_registry_auth=False)
        imported = cluster.versions()
        done = cluster.run("stack", "deploy", "-d", "-c", str(tmp_path / "shop.yml"), "shop")

    assert done.exit_code == 0 and "keeps its settings" not in done.output
    # Networks only record the stack's names.
    changed = {key for key, _ in cluster.versions().items() ^ imported.items()}
    assert (
        changed <= {network.id for network in cluster.view.networks} <= imported.keys() and len(imported) == 7
    )
    assert [(c.spec.name, c.spec.hostname) for c in cluster.view.volume_claims] == [("shop_data", "docker1")]


def test_a_volume_is_claimed_where_its_latest_container_was():
    pending = {**a_docker_task("db", "c", second=9), "Status": {"State": "pending"}}
    tasks = [a_docker_task("db", "b", second=5), a_docker_task("db", "a"), pending]

    plan = make_plan(a_docker_swarm(list(map(a_docker_node, "abc")), [a_docker_service("db", "data")], tasks))

    assert (plan.claims, plan.needs_constraint, plan.changes) == ({("data", 1): "b"}, set(), [])


@pytest.mark.parametrize(
    ("source", "placement", "slots", "keys"),
    [
        ("data-{{.Task.Slot}}", {}, (1, 2), [("data-1", 1), ("data-2", 1)]),
        ("data", {"MaxReplicas": 1}, (2, 5), [("data", 1), ("data", 2)]),
    ],
)
def test_replicas_keep_their_own_volumes_and_start_together(source, placement, slots, keys):
    plan = plan_of(a_docker_service("db", source, replicas=2, **placement), "c", "a", slots=slots)

    assert plan.claims == dict(zip(keys, "ca", strict=True))
    assert (plan.needs_constraint, plan.hosts) == ({"db"}, {"db": {"a", "c"}})


@pytest.mark.parametrize(
    ("service", "hosts", "expected"),
    [
        (a_docker_service("db", "/srv/db"), "b", ["node.hostname==b"]),
        (a_docker_service("db", "/srv/db", Constraints=["node.hostname == b"]), "b", ["node.hostname == b"]),
        (a_docker_service("db", "data", replicas=2), "ab", ["node.hostname!=c"]),
        (a_docker_service("db", {"Type": "volume", "Source": "share", "VolumeOptions": NFS}), "b", []),
    ],
)
def test_a_service_with_unclaimable_data_is_held_and_constrained_to_its_hosts(service, hosts, expected):
    plan = plan_of(service, *hosts)

    assert (plan.claims, plan.needs_constraint, constraints(plan)) == ({}, {"db"}, expected)


@pytest.mark.parametrize(
    "mount", ["/var/run/docker.sock", "/", {"Type": "bind", "Source": "/etc/app", "ReadOnly": True}]
)
def test_a_service_whose_host_mount_holds_no_data_waits_for_no_host(mount):
    assert plan_of(a_docker_service("db", mount), "a").hosts == {}


def test_a_service_without_tasks_waits_for_all_hosts_and_then_looks_for_its_volume():
    plan = plan_of(a_docker_service("db", "data", replicas=0))

    assert plan.hosts == {"db": set("abc")} and plan.specs.services[0].task_template.placement.pin_volumes


@pytest.mark.parametrize("source", ["data-{{.Task.Slot}}", "data-{{.Node.ID}}"])
def test_a_service_whose_volume_names_would_change_is_refused(source):
    plan = plan_of(a_docker_service("db", source, replicas=2), "a", "b", slots=(1, 3))

    assert plan.specs.services == [] and source in plan.problems[0].reason


def test_a_node_id_constraint_is_converted_to_a_hostname_constraint():
    assert constraints(plan_of(a_docker_service("db", Constraints=["node.id != idb"]))) == [
        "node.hostname!=b"
    ]


def test_an_imported_job_does_not_run_again():
    job = a_docker_service("db")
    job["Spec"]["Mode"] = {"ReplicatedJob": {}}

    plan = plan_of(job)

    assert (plan.specs.services, plan.changes) == ([], ["job db is left out, as it would run again"])


def test_a_service_whose_tasks_have_completed_does_not_run_again():
    service, task = a_docker_service("db"), a_docker_task("db", "a")
    service["Spec"]["TaskTemplate"]["RestartPolicy"] = {"Condition": "on-failure"}
    task["Status"]["State"] = "complete"

    plan = make_plan(a_docker_swarm([a_docker_node("a")], [service], [task]))

    assert plan.specs.services[0].mode.replicated.replicas == 0 and "gets 0 replicas" in plan.changes[0]


def test_the_plan_finds_invalid_objects_without_contacting_a_swarm():
    swarm = a_docker_swarm([], [a_docker_service("db", Constraints=["no operator"])], [])
    swarm.secrets.append({"Spec": {"Name": "key", "Driver": {"Name": "vault"}}})

    assert [str(each).partition(":")[0] for each in make_plan(swarm).problems] == ["secret key", "service db"]
