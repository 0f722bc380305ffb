"""Migration of a Docker swarm in unusual states: services stay with their data, or it is refused."""

# ruff: noqa: F811
from unittest.mock import Mock

import pytest

from swarmlet.api import pb
from swarmlet.migration.swarm import departure, move
from swarmlet.migration.swarm.importer import awaited_hosts
from swarmlet.migration.swarm.plan import make_plan
from tests.unit.migration.swarm.commands import (
    IMPORT,
    MOVE,
    claims,
    docker,  # noqa: F401
    refusal,
    succeed,
)
from tests.unit.migration.swarm.docker import a_docker_node, a_docker_service, a_docker_swarm, a_docker_task
from tests.unit.migration.swarm.plans import constraints

MANAGER = ["node.role == manager"]
HEX = "ab" * 32
DRY_RUN = "swarm import --dry-run ssh://root@10.0.0.3"


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(move, "_START_TIMEOUT_SECONDS", 0.0)


def plan_of(service, *tasks):
    nodes = [a_docker_node("a"), a_docker_node("b", "worker"), a_docker_node("c", "worker")]
    return make_plan(a_docker_swarm(nodes, [service], list(tasks)))


def add(docker, service, *hosts):
    service["Spec"]["Labels"] = {"com.docker.stack.namespace": "s"}
    docker.swarm.services.append(service)
    docker.swarm.tasks += [a_docker_task(service["ID"], host) for host in hosts]


@pytest.mark.parametrize("mode", [{"Replicated": {"Replicas": 1}}, {"Global": {}}])
def test_a_service_with_data_gets_a_hostname_constraint_despite_its_role_constraint(mode):
    service = a_docker_service("db", "/srv/db", Constraints=MANAGER)
    service["Spec"]["Mode"] = mode

    plan = plan_of(service, a_docker_task("db", "a", slot=int("Replicated" in mode)))

    assert constraints(plan) == [*MANAGER, "node.hostname==a"]


def test_a_stopped_service_is_held_on_the_only_host_that_can_have_its_path():
    plan = plan_of(a_docker_service("db", "/srv/db", replicas=0, Constraints=MANAGER))

    assert (plan.hosts, constraints(plan)) == ({"db": {"a"}}, [*MANAGER, "node.hostname==a"])


def test_a_stopped_service_whose_path_may_be_anywhere_is_refused():
    plan = plan_of(a_docker_service("db", "/srv/db", replicas=0))

    assert not plan.specs.services and "--constraint-add node.hostname==HOST db" in plan.problems[0].reason


def test_data_is_located_by_the_running_task_and_not_by_a_later_failed_one():
    running, failed = a_docker_task("db", "a"), a_docker_task("db", "b", second=9)
    running["Status"]["State"] = "running"

    assert plan_of(a_docker_service("db", "data"), running, failed).claims == {("data", 1): "a"}


def test_a_node_that_was_never_in_dockers_swarm_does_not_get_a_service_with_data(servers, docker):
    assert "node.hostname!=host1 and node.hostname!=node9" in succeed(servers, IMPORT)


@pytest.mark.parametrize("state", ["paused", "updating", "rollback_started", "rollback_paused"])
def test_an_unfinished_update_blocks_the_import_and_every_host_move(servers, docker, state):
    succeed(servers, IMPORT)
    docker.swarm.services[2]["UpdateStatus"] = {"State": state}

    assert "Cannot be imported:\n- service web: its update" in servers.run(DRY_RUN).output
    assert "service web: its update" in refusal(servers, docker, 2)


def test_a_host_keeps_the_role_that_a_service_with_data_on_it_needs(servers, docker):
    add(docker, a_docker_service("log", "/srv/log", Constraints=["node.role==worker"]), "host1")
    assert "service log has node.role==worker, and the first host" in succeed(servers, DRY_RUN)
    succeed(servers, IMPORT)

    done = servers.run(f"{MOVE}1 --role manager")

    assert 'would become a manager, but service log has "node.role==worker"' in done.output
    assert "host1" in docker.members


@pytest.mark.parametrize("has_run", [True, False])
def test_a_deployment_to_docker_during_the_migration_never_swaps_the_data(servers, docker, has_run):
    servers.by_address["10.0.0.1"].volumes = ["data"]
    succeed(servers, IMPORT)
    succeed(servers, MOVE + "1")
    succeed(servers, "volume claim --force data host1")
    if has_run:
        view = servers.cluster.view
        (task,) = view.tasks.find("service", servers.cluster.service("db").id)
        node_id = view.nodes.find("hostname", "host1")[0].id
        servers.create(pb.Task(id="ran", service_id=task.service_id, node_id=node_id, running_since={}))
    docker.swarm.services[0] = a_docker_service("db", "data")
    docker.swarm.tasks.append(a_docker_task("db", "host2"))

    for output in (refusal(servers, docker, 2), servers.run(IMPORT).output):
        assert ("db runs in both swarms" if has_run else "Docker uses another copy on host2") in output
        assert "docker service scale" in output and "release" not in output
    assert claims(servers) == {"data": "host1"}


def test_a_service_that_docker_has_moved_from_its_path_since_the_import_is_refused(servers, docker):
    servers.cluster.stuck.add("log")
    add(docker, a_docker_service("log", "/srv/log"), "host1")
    succeed(servers, IMPORT)
    docker.swarm.tasks[-1] = a_docker_task("log", "host2")

    assert 'run "swarmlet service rm log", and import again' in refusal(servers, docker, 2)


def test_the_dry_run_lists_image_volumes_or_reports_that_it_cannot(servers, docker):
    assert "lacks app:1: volumes that these images declare" in succeed(servers, DRY_RUN)
    docker.answers["host3", "/images/app:1/json"] = {"Config": {"Volumes": {"/var/lib/app/": {}}}}

    output = succeed(servers, DRY_RUN)

    assert "service web gets an empty volume at /var/lib/app," in output
    assert "Service web has data, and starts after the move of host1" in output


def test_files_in_an_anonymous_volume_are_left_behind_only_if_that_is_allowed(servers, docker):
    labels = {"com.docker.swarm.service.name": "web"}
    container = {"Id": "c", "ImageID": "i", "Labels": labels, "NetworkSettings": {"Networks": {}}}
    docker.answers |= {
        ("host1", "/containers/json"): [{**container, "Mounts": [{"Name": HEX, "Destination": "/data"}]}],
        ("host1", f"/volumes/{HEX}"): {"Mountpoint": "/v"},
    }
    succeed(servers, IMPORT)

    assert f"copy them from volume {HEX} on host1" in refusal(servers, docker, 1)
    assert f"stay in volume {HEX}" in succeed(servers, f"{MOVE}1 --allow-data-loss")


def test_import_advises_removing_the_down_node_of_a_host_that_returned_to_docker(servers, docker):
    servers.node(8, name="host1", is_down=True)

    assert 'run "swarmlet node rm host1"' in servers.run(IMPORT).output


ON_HOST1 = "deploy: {placement: {constraints: [node.hostname == host1]}}"
PATH = "volumes: ['/srv/db:/0']"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("service", "old", "edit", "new"),
    [
        ({"mount": "/srv/db"}, PATH, "add the constraint node.hostname==host1", f"{PATH}, {ON_HOST1}"),
        (
            {"mount": "/srv/db", "replicas": 0, "Constraints": ["node.hostname==host1"]},
            PATH,
            "add the constraint node.hostname==host1",
            f"{PATH}, {ON_HOST1}",
        ),
        (
            {"mount": "s_v", "replicas": 0},
            "volumes: ['v:/0']",
            "pin_volumes: true",
            "volumes: ['v:/0'], x-swarmlet: {pin_volumes: true}",
        ),
        (
            {"mount": "s_v", "Constraints": ["node.id == idhost1"]},
            "volumes: ['v:/0'], deploy: {placement: {constraints: [node.id == idhost1]}}",
            "replace the constraint node.id==idhost1 by node.hostname==host1",
            f"volumes: ['v:/0'], {ON_HOST1}",
        ),
        # Mounts that were added or changed by hand.
        ({"mount": "x"}, "", 'declare that volume with "external: true"', "volumes: ['x:/0']"),
        ({"mount": "s_v"}, "", "mount volume s_v at /0", "volumes: ['v:/0']"),
        ({"mount": "s_v"}, "volumes: ['w:/0']", "mount volume s_v at /0", "volumes: ['v:/0']"),
    ],
)
def test_a_stack_file_that_would_undo_the_import_is_refused_with_the_edit_it_needs(
    servers, docker, tmp_path, service, old, edit, new
):
    settings = dict(service)
    hosts = ["host1"] * settings.get("replicas", 1)
    add(docker, a_docker_service("s_db", settings.pop("mount"), **settings), *hosts)
    for line in (IMPORT, MOVE + "1", MOVE + "2", MOVE + "3"):
        succeed(servers, line)
    before = servers.cluster.versions()

    def deploy(text):
        volumes = "volumes: {v: {}, w: {}, x: {external: true}}"
        (tmp_path / "s.yml").write_text(f"services: {{db: {{image: 'app:1', {text}}}}}\n{volumes}")
        return servers.run(f"stack deploy -d --resolve-image never -c {tmp_path}/s.yml s")

    done = deploy(old)

    assert done.exit_code == 1 and edit in done.output and servers.cluster.versions() == before
    assert deploy(new).exit_code == 0
    assert "the file would undo" in deploy(old).output
    succeed(servers, "service rm s_db")
    before = servers.cluster.versions()
    assert "the file would undo" in deploy(old).output and servers.cluster.versions() == before
    assert deploy(new).exit_code == 0
    assert "the file would undo" in deploy(old).output


def test_a_deploy_is_refused_until_the_host_has_moved_and_the_hold_label_is_removed(
    servers, docker, tmp_path
):
    add(docker, a_docker_service("s_db", "/srv/db"), "host1")
    (tmp_path / "s.yml").write_text(f"services: {{db: {{image: 'app:1', {PATH}}}}}")
    deploy = f"stack deploy -d --resolve-image never -c {tmp_path}/s.yml s"
    servers.cluster.stuck.add("s_db")
    succeed(servers, IMPORT)
    assert "first move host1" in servers.run(deploy).output
    servers.cluster.stuck.clear()
    succeed(servers, MOVE + "1")

    succeed(servers, "service update -d --label-rm swarmlet.hold s_db")

    succeed(servers, deploy)


def test_a_service_keeps_waiting_when_docker_no_longer_shows_where_its_data_is(servers, docker):
    succeed(servers, IMPORT)
    succeed(servers, MOVE + "2")
    docker.swarm.services[1] = a_docker_service("files", "/srv", replicas=0)

    succeed(servers, MOVE + "1")

    assert awaited_hosts(servers.cluster.service("files").spec) == {"host3"}


def test_a_refused_service_without_data_is_not_reported_as_having_data():
    service = a_docker_service("web") | {"UpdateStatus": {"State": "paused"}}

    assert plan_of(service, a_docker_task("web", "a")).hosts == {}


def test_tasks_being_removed_do_not_determine_which_copy_is_current():
    tasks = [a_docker_task("db", host) | {"DesiredState": "remove"} for host in "ab"]

    assert (
        "no task shows" in plan_of(a_docker_service("db", "/srv/db", replicas=0), *tasks).problems[0].reason
    )


@pytest.mark.parametrize(("polls", "deleted"), [(1, ["/containers/holder"]), (10**9, [])])
def test_a_volume_is_held_until_docker_has_removed_its_tasks_containers(monkeypatch, polls, deleted):
    engine, remaining = Mock(**{"get.return_value": []}), iter(range(polls, -1, -1))
    left = []

    def containers(_engine, label, _query=""):
        if label == departure._HOLDER_LABEL:
            return [{"Id": "holder"}]
        left[:] = [{"Id": "task"}] * bool(next(remaining))
        return left

    monkeypatch.setattr(departure, "_labelled_containers", containers)
    monkeypatch.setattr(departure, "_TIMEOUT_SECONDS", 5.0 if deleted else 0.0)

    departure.clean_up(engine)

    assert [call.args[0] for call in engine.delete.call_args_list] == deleted
    assert bool(left) != bool(deleted)


@pytest.mark.integration
@pytest.mark.parametrize(("roles", "is_said"), [("manager worker worker", True), ("worker " * 3, False)])
def test_the_last_host_move_reports_if_the_swarm_has_two_managers(servers, docker, roles, is_said):
    succeed(servers, IMPORT)

    outputs = [succeed(servers, f"{MOVE}{n} --role {role}") for n, role in enumerate(roles.split(), 1)]

    assert ["has two managers" in each for each in outputs] == [False, False, is_said]


@pytest.mark.integration
def test_an_intended_mount_change_is_accepted_and_the_new_mount_is_then_guarded(servers, docker, tmp_path):
    add(docker, a_docker_service("s_db", "s_v"), "host1")
    for line in (IMPORT, MOVE + "1", MOVE + "2", MOVE + "3"):
        succeed(servers, line)

    def deploy(volume, labels="{}"):
        service = f"{{image: 'app:1', volumes: ['{volume}:/0'], deploy: {{labels: {labels}}}}}"
        (tmp_path / "s.yml").write_text(f"services: {{db: {service}}}\nvolumes: {{v: {{}}, w: {{}}}}")
        return servers.run(f"stack deploy -d --resolve-image never -c {tmp_path}/s.yml s")

    assert 'first remove that with "swarmlet service update"' in deploy("w").output
    succeed(servers, "service update -d --mount-add src=s_w,dst=/0 s_db")
    assert deploy("w").exit_code == 0
    assert "mount volume s_w at /0" in deploy("v").output

    succeed(servers, "service rm s_db")
    assert "mount volume s_w at /0" in servers.run("service create -d --name s_db app:1").output
    assert "give the service the label swarmlet.hold" in deploy("v").output
    assert deploy("v", "[swarmlet.hold]").exit_code == 0
    assert "mount volume s_v at /0" in deploy("w").output
    assert not servers.cluster.view.cluster().spec.labels


@pytest.mark.integration
def test_the_hold_follows_a_path_that_is_moved_to_another_host(servers, docker, tmp_path):
    add(docker, a_docker_service("s_db", "/srv/db"), "host1")
    for line in (IMPORT, MOVE + "1", MOVE + "2", MOVE + "3"):
        succeed(servers, line)
    edit = "--constraint-rm node.hostname==host1 --constraint-add node.hostname==host2"
    succeed(servers, f"service update -d {edit} s_db")
    (tmp_path / "s.yml").write_text(f"services: {{db: {{image: 'app:1', {PATH}, {ON_HOST1}}}}}")

    done = servers.run(f"stack deploy -d --resolve-image never -c {tmp_path}/s.yml s")

    assert done.exit_code == 1 and "add the constraint node.hostname==host2" in done.output


def test_the_dry_run_names_plain_containers_on_overlays_of_all_hosts(servers, docker):
    task = {
        **a_docker_task("", "host2", slot=0),
        "NetworksAttachments": [{"Network": {"Spec": {"Name": "n"}}}],
    }
    task["Spec"] = {"Runtime": "attachment", "NetworkAttachmentSpec": {"ContainerID": HEX}}
    task["Status"]["State"] = task["DesiredState"] = "running"
    docker.swarm.tasks.append(task)

    output = succeed(servers, DRY_RUN)

    assert f"container {HEX[:12]} on host2 is on network n" in output
    assert f"docker network disconnect n {HEX[:12]}" in output


@pytest.mark.parametrize(
    ("seconds", "state", "is_named"),
    [(45, "complete", True), (60, "complete", False), (5, "complete", False), (45, "running", False)],
)
def test_a_command_that_reruns_within_a_minute_is_reported(seconds, state, is_named):
    service, task = a_docker_service("tick"), a_docker_task("tick", "a")
    service["Spec"]["TaskTemplate"]["RestartPolicy"] = {"Condition": "any", "Delay": seconds * 10**9}
    task["Status"]["State"] = state

    changes = plan_of(service, task).changes

    assert any("repeated every" in change for change in changes) == is_named
