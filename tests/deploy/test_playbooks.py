"""The playbooks on machines with systemd and engines of their own, in the order of a swarm's life.

For many minutes, and so on demand: `python -m pytest -m deploy tests/deploy`, as root, with Ansible
(the extra `deploy`) and the packages that the roles install.
"""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmlet.install.release.parts import release_name
from tests.deploy.playbook_swarm import ANSIBLE, AnsibleSwarm, asking, bare_site, changes, until

MANAGERS, WORKERS = ("node1", "node2", "node3"), ("node4",)
NODES = (*MANAGERS, *WORKERS)
WHOLE = {*(f"{name} Ready Active manager" for name in MANAGERS), "node4 Ready Active worker"}

pytestmark = [pytest.mark.deploy, pytest.mark.root, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def site() -> Iterator[AnsibleSwarm]:
    with bare_site(MANAGERS, WORKERS) as made:
        yield made


@pytest.fixture(scope="module")
def older(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of this checkout whose version is lower, since it has no commit."""
    checkout = tmp_path_factory.mktemp("older")
    for name in ("ansible", "swarmlet"):
        shutil.copytree(ANSIBLE.parent / name, checkout / name, ignore=shutil.ignore_patterns("__pycache__"))
    return checkout


@pytest.fixture(scope="module")
def at_first(site: AnsibleSwarm) -> dict[str, set[str]]:
    """The traces on the bare hosts: they have what is on this machine's disk, which may be a checkout."""
    return {name: site.traces(name) for name in NODES}


def test_a_dry_run_on_bare_hosts_changes_nothing(site: AnsibleSwarm, at_first: dict[str, set[str]]) -> None:
    site.play("site", "--check")

    assert {name: site.traces(name) for name in NODES} == at_first


def test_bare_hosts_become_a_swarm_and_no_token_is_shown(site: AnsibleSwarm, older: Path) -> None:
    output = site.play("site", checkout=older)

    assert site.nodes("node2") == WHOLE
    assert "SWMTKN" not in output
    assert site.swarmlet("node1", "node", "inspect", "-f", "{{.Spec.Labels.rack}}", "node3").strip() == "3"


def test_a_second_run_changes_nothing_although_its_checkout_is_newer(site: AnsibleSwarm) -> None:
    assert changes(site.play("site")) == dict.fromkeys(NODES, 0)


def test_dry_runs_of_an_upgrade_and_of_a_removal_change_nothing(site: AnsibleSwarm) -> None:
    listing = ("find", "/opt/swarmlet", "-maxdepth", "2", "-printf", "%p %l %T@\n")
    before = [site.machines.run(name, *listing) for name in NODES]

    output = site.play("upgrade", "--check")
    site.play("remove", "--check", "--extra-vars", "confirm=yes")

    assert f"node4 would run the release {release_name()}" in output
    assert site.nodes("node1") == WHOLE
    assert [site.machines.run(name, *listing) for name in NODES] == before


def test_tasks_outlive_a_daemon_that_systemd_starts_again(site: AnsibleSwarm) -> None:
    site.serve(replicas=len(NODES))
    before = site.containers("node2")

    site.machines.run("node2", "systemctl", "kill", "--signal=KILL", "swarmlet")
    state = ("systemctl", "show", "swarmlet", "--property=NRestarts,ActiveState", "--value")
    until(lambda: site.machines.run("node2", *state).split() == ["1", "active"], "another daemon")

    assert len(before) == 1 and site.containers("node2") == before


def test_an_upgrade_of_all_nodes_loses_no_request_and_leaves_a_lone_task_running(site: AnsibleSwarm) -> None:
    lone = ("--name", "db", "--constraint", "node.hostname==node2", "--no-resolve-image")
    site.swarmlet("node1", "service", "create", *lone, "web:1", "busybox", "sleep", "3600")
    tasks = ("node1", "service", "ps", "--format", "{{.ID}} {{.DesiredState}}", "db")
    before, on_worker = site.swarmlet(*tasks), site.containers("node4")

    with asking([site.machines.address(name) for name in NODES]) as responses:
        output = site.play("upgrade")
        assert responses() > 100

    assert site.swarmlet(*tasks) == before
    assert on_worker and not on_worker & site.containers("node4")
    site.swarmlet("node1", "service", "rm", "db")
    assert {site.release(name) for name in NODES} == {release_name()}
    assert set(re.findall(r"changed: \[node\d\] => \(item=([a-z]+)-", output)) == {"swarmlet"}
    assert site.nodes("node1") == WHOLE


def test_a_second_upgrade_changes_nothing(site: AnsibleSwarm) -> None:
    assert changes(site.play("upgrade")) == dict.fromkeys(NODES, 0)


def test_an_upgrade_refuses_a_downgrade_and_a_restart_that_would_cost_the_majority(
    site: AnsibleSwarm, older: Path
) -> None:
    upgrade = ("upgrade", "--limit", "node2")

    downgrade = site.play(*upgrade, status=2, checkout=older)
    # The first of the inventory, which the playbook must not ask then.
    site.machines.power_off(["node1"])
    until(lambda: "node1 Down Active manager" in site.nodes("node3"), "node1 is down")
    settings = "swarmlet_allow_downgrade=true swarmlet_patience_seconds=1"
    without_majority = site.play(*upgrade, "--extra-vars", settings, status=2, checkout=older)
    site.machines.boot("node1")

    assert "node2 has the newer version" in downgrade and "node1 is not Ready" in without_majority
    assert site.release("node2") == release_name()
    until(lambda: site.nodes("node3") == WHOLE, "node1 is back")


def test_a_machine_that_lost_power_comes_back_by_itself(site: AnsibleSwarm) -> None:
    site.machines.power_off(["node3"])
    site.machines.boot("node3")

    known = ("sh", "-c", "swarmlet node inspect --format '{{.Status.State}}' self || true")
    until(lambda: site.machines.run("node3", *known).strip() == "ready", "node3 is back")
    assert site.nodes("node3") == WHOLE


def test_a_stopped_worker_is_removed_with_its_rules_while_a_manager_is_off(site: AnsibleSwarm) -> None:
    rule = ("ufw", "allow", "from", site.machines.address("node4"), "to", "any", "port")
    for name in ("node2", "node4"):
        site.machines.run(name, *rule, "2377", "comment", "swarmlet")
        site.machines.run(name, *rule, "22")
    site.machines.run("node4", "systemctl", "stop", "swarmlet*")
    site.machines.power_off(["node1"])
    until(lambda: "node1 Down Active manager" in site.nodes("node3"), "node1 is down")

    site.play("remove", "--limit", "node4", "--extra-vars", "confirm=yes")

    site.machines.boot("node1")
    until(lambda: site.nodes("node3") == WHOLE - {"node4 Ready Active worker"}, "the managers are left")
    for name in ("node2", "node4"):
        assert re.findall(r"port (\d+)", site.machines.run(name, "ufw", "show", "added")) == ["22"]


def test_a_removed_node_is_forgotten_and_leaves_no_file(
    site: AnsibleSwarm, at_first: dict[str, set[str]]
) -> None:
    site.play("remove", "--limit", "node3", "--extra-vars", "confirm=yes")

    assert site.nodes("node1") == {"node1 Ready Active manager", "node2 Ready Active manager"}
    assert site.traces("node3") == at_first["node3"]
    assert site.containers("node3") == set()


def test_a_new_manager_does_not_create_a_second_swarm_beside_the_workers_swarm(site: AnsibleSwarm) -> None:
    # Last, since it replaces the inventory.
    output = AnsibleSwarm(site.machines, ["node3"], ["node2"]).play("site", "--limit", "node3", status=2)

    assert "but these hosts are: node2" in output
    assert "Swarm: inactive" in site.swarmlet("node3", "system", "info")
