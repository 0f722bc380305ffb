import time

import pytest

from swarmlet.api import pb
from swarmlet.rules.data.volumes import VolumeKey
from tests.builders import a_service, a_task
from tests.unit.provision.swarm import IN_ORDER, nodes

REBOOT_ALL = ("node", "reboot", "--all", "--wait-timeout", "1ms")


def with_database(*others, **placement):
    service = a_service("db")
    task = service.spec.task_template
    task.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")
    task.placement.MergeFrom(pb.Placement(**placement))
    return [*nodes(), service, a_task(service, node_id="two", id="task"), *others]


def a_claim():
    spec = pb.VolumeClaimSpec(name="data", replica=1, node_id="two", hostname="two")
    return pb.VolumeClaim(id=VolumeKey("data").claim_id, spec=spec)


def interrupt_at(name):
    def after_restart(restarted):
        if restarted == name:
            raise KeyboardInterrupt

    return after_restart


def fail_task(hosts):
    task = hosts.cluster.view.tasks.get("task")
    hosts.edit(task, lambda task: setattr(task.status, "state", pb.TASK_STATE_FAILED))


@pytest.mark.integration
def test_workers_reboot_first_and_the_leader_last_and_no_reboot_label_remains(cluster, hosts):
    result = cluster.run(*REBOOT_ALL)

    assert result.stdout.splitlines() == [f"{name} was rebooted." for name in IN_ORDER], result.output
    assert hosts.restarted == IN_ORDER and hosts.labels() == set()


@pytest.mark.parametrize("words", [(), ("--all", "two")])
def test_either_nodes_or_all_must_be_named(cluster, hosts, words):
    result = cluster.run("node", "reboot", *words)

    assert result.exit_code == 1 and "name the nodes to reboot, or use --all" in result.stderr


@pytest.mark.parametrize("name", IN_ORDER)
def test_a_second_run_finishes_the_reboot_and_reboots_no_host_twice(cluster, hosts, name):
    hosts.after_restart = interrupt_at(name)
    assert cluster.run(*REBOOT_ALL).exit_code != 0

    assert cluster.run(*REBOOT_ALL).exit_code == 0

    assert hosts.restarted == IN_ORDER and hosts.labels() == set()


def test_a_different_command_reboots_a_host_again_that_an_unfinished_command_rebooted(cluster, hosts):
    hosts.set_state("three", pb.NODE_STATE_DOWN)
    cluster.run("node", "reboot", "--wait-timeout", "1ms", "two", "worker")

    result = cluster.run("node", "reboot", "--wait-timeout", "1ms", "worker")

    assert result.exit_code == 0 and hosts.restarted == ["worker", "worker"]


@pytest.mark.parametrize("objects", [with_database(pin_volumes=False)])
def test_a_host_whose_services_did_not_return_is_rebooted_again(cluster, hosts):
    hosts.after_restart = lambda _: fail_task(hosts)

    results = [cluster.run("node", "reboot", "--wait-timeout", "1ms", "two") for _ in range(2)]

    assert results[0].exit_code == 1 and hosts.restarted == ["two", "two"]


def test_a_reboot_label_from_days_ago_does_not_skip_its_host(cluster, hosts):
    label = f"swarmlet.reboot={time.time() - 2 * 86400:.0f} older-boot"
    cluster.run("node", "update", "--label-add", label, "two")

    cluster.run(*REBOOT_ALL)

    assert hosts.restarted == IN_ORDER


@pytest.mark.integration
def test_a_node_that_does_not_return_blocks_this_run_and_the_next_until_it_is_back(cluster, hosts):
    hosts.after_restart = lambda name: name == "worker" and hosts.set_state(name, pb.NODE_STATE_DOWN)

    first, second = cluster.run(*REBOOT_ALL), cluster.run(*REBOOT_ALL)

    assert first.exit_code == second.exit_code == 1 and hosts.restarted == ["worker"]
    assert "worker is not Ready" in first.stderr and "--label-rm swarmlet.reboot" in second.stderr
    hosts.set_state("worker", pb.NODE_STATE_READY)
    assert cluster.run(*REBOOT_ALL).exit_code == 0 and hosts.restarted == IN_ORDER


@pytest.mark.integration
def test_no_manager_reboots_while_another_is_down(cluster, hosts):
    hosts.set_state("three", pb.NODE_STATE_DOWN)

    result = cluster.run("node", "reboot", "--wait-timeout", "1ms", "two", "worker")

    assert "three is not Ready" in result.stderr and hosts.restarted == ["worker"]


def test_no_host_reboots_unless_all_hosts_are_reachable(cluster, hosts):
    hosts.refuses = lambda login: login == "root@one"

    result = cluster.run(*REBOOT_ALL)

    assert "give that: node reboot USER@HOST" in result.stderr and hosts.restarted == []


@pytest.mark.parametrize(
    "objects",
    [
        with_database(a_claim(), pin_volumes=True),
        with_database(a_claim()),
        with_database(sticky_volumes=True),
        with_database(constraints=["node.hostname==two"]),
    ],
    ids=["pinned", "claimed", "sticky", "constrained"],
)
def test_services_that_will_wait_for_their_node_are_listed_before_the_reboot(cluster, hosts):
    result = cluster.run(*REBOOT_ALL)

    assert result.stderr.startswith("service db stops, and waits for two, which has its data")
    assert hosts.restarted == IN_ORDER


@pytest.mark.parametrize("objects", [with_database()])
def test_a_service_that_would_leave_its_data_behind_needs_force(cluster, hosts):
    result = cluster.run(*REBOOT_ALL)

    assert "db would start on another node, without its volume data on two" in result.stderr
    assert hosts.restarted == []
    assert cluster.run("node", "reboot", "worker").exit_code == 0
    assert cluster.run("node", "reboot", "--force", "two").exit_code == 0


@pytest.mark.parametrize("objects", [with_database(pin_volumes=False)])
def test_a_service_that_does_not_return_stops_the_run_also_after_an_interruption(cluster, hosts):
    hosts.after_restart = interrupt_at("two")
    cluster.run(*REBOOT_ALL)
    fail_task(hosts)

    result = cluster.run(*REBOOT_ALL)

    assert "tasks of db are not running" in result.stderr and hosts.restarted == IN_ORDER[:3]


@pytest.mark.parametrize("objects", [with_database(pin_volumes=False)])
def test_a_service_that_was_already_broken_is_reported_and_not_awaited(cluster, hosts):
    fail_task(hosts)

    result = cluster.run(*REBOOT_ALL)

    assert "services that lack tasks already: db" in result.stderr and hosts.restarted == IN_ORDER


def test_node_ls_lists_the_hosts_that_need_a_reboot_without_changing_its_table(cluster, hosts):
    before = cluster.run("node", "ls")
    hosts.edit(cluster.view.nodes.get("two"), lambda node: setattr(node.description, "reboot_required", True))

    result = cluster.run("node", "ls")

    assert (before.stderr, result.stdout) == ("", before.stdout)
    assert result.stderr == 'Hosts ask for a reboot: run "swarmlet node reboot two"\n'


@pytest.mark.parametrize("command", [REBOOT_ALL, ("node", "upgrade", "--wait-timeout", "1ms")])
@pytest.mark.parametrize("objects", [list(nodes("0.12.0"))])
def test_managers_that_will_come_back_locked_are_listed_before_the_reboot(cluster, hosts, command):
    def lock(it):
        it.spec.encryption_config.auto_lock_managers = True

    hosts.edit(cluster.view.cluster(), lock)

    lines = cluster.run(*command).stderr.splitlines()

    assert sorted(line.split()[0] for line in lines if "swarm unlock" in line) == [
        f"root@{name}" for name in ("one", "three", "two")
    ]
