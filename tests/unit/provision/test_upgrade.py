"""`node upgrade`, and the same safeguards in the program that Ansible's playbook runs."""

import base64
import json

import pytest
from click.testing import CliRunner

from swarmlet import version
from swarmlet.api import pb
from swarmlet.client.client import Client
from swarmlet.client.remote.discovery import SSH_LABEL
from swarmlet.client.remote.ssh import Destination
from swarmlet.provision import playbook
from swarmlet.provision.destinations import HostFinder
from tests.unit.provision.swarm import IN_ORDER, NAMES, nodes

UPGRADE = ("node", "upgrade", "--wait-timeout", "1ms")
SECOND_NS = 1_000_000_000


@pytest.fixture
def objects():
    return list(nodes("0.12.0+1358.g13a8ae9"))


@pytest.fixture
def step(cluster, monkeypatch):
    """Runs a step as the playbook does; returns its output, or its error."""
    monkeypatch.setattr(playbook, "default_host", lambda: str(cluster.socket))

    def run(*words):
        result = CliRunner().invoke(playbook.steps, ["--timeout", "0", *words])
        return str(result.exception or result.stdout).strip()

    return run


def plan_of(**changes):
    host = {"version": "0.13.0", "is_current": False, "is_reinstalled": False, "may_downgrade": False}
    hosts = [{"name": name, "node": name, **host, **changes} for name in NAMES]
    return "plan", base64.b64encode(json.dumps(hosts).encode()).decode()


def test_each_active_node_is_drained_for_its_upgrade_and_then_restored(cluster, hosts):
    cluster.run("node", "update", "--availability", "pause", "two")
    before, seen = {node.id: node.spec for node in cluster.view.nodes}, []
    hosts.after_restart = lambda name: seen.append(cluster.view.nodes.get(name).spec.availability)

    result = cluster.run(*UPGRADE)

    drain, pause = pb.NODE_AVAILABILITY_DRAIN, pb.NODE_AVAILABILITY_PAUSE
    assert hosts.restarted == IN_ORDER and seen == [drain, drain, pause, drain], result.output
    assert {node.id: node.spec for node in cluster.view.nodes} == before
    assert "Nothing to upgrade" in cluster.run(*UPGRADE).stdout


def test_a_node_that_an_earlier_release_left_drained_is_upgraded_first(cluster, hosts):
    cluster.run("node", "update", "--availability", "drain", "--label-add", "swarmlet.upgrade=active", "one")

    cluster.run(*UPGRADE)

    assert hosts.restarted[0] == "one" and hosts.labels() == set()
    assert cluster.view.nodes.get("one").spec.availability == pb.NODE_AVAILABILITY_ACTIVE


@pytest.mark.integration
def test_an_undrained_node_that_does_not_return_also_blocks_the_next_run(cluster, hosts):
    hosts.after_restart = lambda name: hosts.set_state(name, pb.NODE_STATE_DOWN)

    results = [cluster.run(*UPGRADE, "--no-drain") for _ in range(2)]

    assert [each.exit_code for each in results] == [1, 1] and set(hosts.restarted) == {"worker"}


@pytest.mark.integration
def test_a_node_that_does_not_return_blocks_other_upgrades_until_the_advice_is_followed(cluster, hosts):
    hosts.after_restart = lambda name: name == "worker" and hosts.set_state(name, pb.NODE_STATE_DOWN)
    cluster.run(*UPGRADE, "worker")

    refusal = cluster.run(*UPGRADE, "two").stderr
    assert hosts.restarted == ["worker"]
    cluster.run(*refusal.split("without it: swarmlet ")[1].splitlines()[0].split())

    assert cluster.run(*UPGRADE, "two").exit_code == 0 and hosts.labels() == set()
    assert cluster.view.nodes.get("worker").spec.availability == pb.NODE_AVAILABILITY_ACTIVE


def test_an_unfinished_playbook_upgrade_blocks_upgrades_of_other_nodes(cluster, hosts, step):
    step("begin", "two", "--drain=False")

    assert "it is the turn of two" in cluster.run(*UPGRADE, "three").stderr and hosts.restarted == []
    step("finish", "two", "")
    assert cluster.run(*UPGRADE, "three").exit_code == 0


def test_command_and_playbook_refuse_a_downgrade_unless_it_is_allowed(cluster, hosts, step):
    hosts.set_version("two", "0.100.0")

    assert "two has the newer version 0.100.0" in cluster.run(*UPGRADE).stderr and hosts.restarted == []
    assert "two has the newer version 0.100.0" in step(*plan_of())
    assert json.loads(step(*plan_of(may_downgrade=True))) == IN_ORDER
    assert cluster.run(*UPGRADE, "--force").exit_code == 0


@pytest.mark.integration
def test_command_and_playbook_restart_no_manager_while_another_is_down(cluster, hosts, step):
    hosts.set_state("three", pb.NODE_STATE_DOWN)

    assert "three is not Ready" in cluster.run(*UPGRADE, "two").stderr and hosts.restarted == []
    assert "three is not Ready" in step("begin", "two", "--drain=True")
    assert hosts.labels() == set()


@pytest.mark.parametrize("name", ["two", "worker"])
def test_a_node_before_the_last_release_stops_the_command_and_the_playbook(cluster, hosts, step, name):
    hosts.set_version(name, "0.11.0+9999.gccddd9d")

    for refusal in (cluster.run(*UPGRADE).stderr, step(*plan_of())):
        assert f"{name} runs Swarmlet 0.11, and" in refusal and "(commit 13a8ae99)" in refusal
    assert hosts.restarted == []


def test_a_worker_that_the_new_managers_refuse_is_upgraded_without_a_drain(cluster, hosts):
    cluster.run(*UPGRADE, "one", "two", "three")
    hosts.set_version("worker", "0.5.0")

    result = cluster.run("node", "upgrade")

    assert result.exit_code == 0 and "not draining, as the managers cannot stop" in result.stderr
    assert hosts.restarted[-1] == "worker"


def test_the_playbook_resumes_an_interrupted_node_that_already_has_the_release(hosts, step):
    assert step(*plan_of(is_current=True)) == "[]"

    step("begin", "two", "--drain=False")

    assert step(*plan_of(is_current=True)) == '["two"]'
    assert "does not report the new version" in step("finish", "two", version.current())


def test_the_playbook_plans_only_when_reinstalled_nodes_are_back(hosts, step):
    plan = plan_of(version="0.100.0", is_current=True, is_reinstalled=True)

    assert "is not Ready with the new version" in step(*plan)

    for name in NAMES:
        hosts.set_version(name, "0.100.0")
    assert step(*plan) == "[]"


@pytest.mark.parametrize(
    ("own", "label", "logins"),
    [
        ("bob@one", "root@worker:2222", ["bob@worker:2222", "root@worker:2222", "bob@127.0.0.1"]),
        ("bob@one", "debian@worker", ["debian@worker", "bob@worker", "bob@127.0.0.1"]),
        ("root@one", "root@worker", ["root@worker"]),
        ("bob@one", "", ["bob@127.0.0.1"]),
    ],
    ids=["colleague", "a host with another user", "whoever added it", "joined by hand"],
)
def test_a_nodes_ssh_login_is_derived_from_the_users_login_to_the_manager(
    cluster, hosts, monkeypatch, own, label, logins
):
    monkeypatch.setattr(Client, "remote", Destination(own))
    monkeypatch.setattr(HostFinder, "context_hosts", {"one": own})
    cluster.run("node", "update", "--label-add", f"{SSH_LABEL}={label}", "worker")
    hosts.refuses = lambda _: True

    cluster.run(*UPGRADE, "worker")
    cluster.run(*UPGRADE, "one")

    assert hosts.logins[: len(logins) + 1] == [*logins, own]


@pytest.mark.parametrize("named", [(), ("two",), ("root@two",)])
def test_a_down_node_whose_daemon_is_dead_is_repaired_first(cluster, hosts, named):
    hosts.broken["two"] = "0.12.0-0123abcd"
    hosts.set_state("two", pb.NODE_STATE_DOWN)

    result = cluster.run(*UPGRADE, *named)

    assert f"runs Swarmlet {version.current()} again" in result.stdout, result.output
    assert hosts.restarted == (["two"] if named else ["two", "worker", "three", "one"])


def test_a_node_whose_daemon_is_dead_is_not_downgraded_without_force(cluster, hosts):
    hosts.broken["two"] = "99.0.0-0123abcd"
    hosts.set_state("two", pb.NODE_STATE_DOWN)

    assert "it has the newer version 99.0.0" in cluster.run(*UPGRADE, "two").output
    assert hosts.restarted == []
    assert cluster.run(*UPGRADE, "--force", "two").exit_code == 0


def test_a_ready_node_whose_daemon_has_just_died_gets_advice_that_works(cluster, hosts):
    hosts.broken["two"] = "0.12.0-0123abcd"

    advice = cluster.run(*UPGRADE).output.split('run "swarmlet ')[1].split('"')[0]

    assert cluster.run(*advice.split()).exit_code == 0
    assert hosts.restarted == ["two"]
