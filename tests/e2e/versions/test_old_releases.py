"""Real daemons of 0.5 are refused beside this version, and the advice leads through the later releases."""

import base64
import os
from dataclasses import replace
from unittest import mock

import psutil
import pytest
from click.testing import CliRunner

from swarmlet import __version__
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.releases import OLDEST_PEER, OLDEST_PEER_COMMIT
from swarmlet.cli.commands import install
from swarmlet.client.errors import CliError
from swarmlet.provision import playbook
from tests.e2e.labs import Daemons
from tests.released import sources

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

OLD_RELEASE = "260df056"
RELEASE_BEFORE_LAST = sources.UPGRADE_PATH[-2]
MANAGERS = ("manager1", "manager2", "manager3")
WAY_FORWARD = f"First upgrade all nodes to Swarmlet {OLDEST_PEER} (commit {OLDEST_PEER_COMMIT})"
SLEEP_SECONDS = f"86400.{os.getpid()}"
"""Tells the tasks of these tests from other processes."""


@pytest.fixture
def daemons(short_tmp, monkeypatch):
    # Python looks into the current folder first.
    monkeypatch.chdir(short_tmp)
    started = Daemons(short_tmp, workers=2)
    yield started
    started.end()


@pytest.fixture
def old(tmp_path):
    sources.extract(OLD_RELEASE, tmp_path / "old", "swarmlet")
    return tmp_path / "old"


def join(node, manager, role, *, fails=False):
    invitation = manager.swarmlet("swarm", "join-token", role).split()
    return node.swarmlet("swarm", "join", *invitation[invitation.index("--token") :][:3], fails=fails)


def old_swarm(daemons, old, names):
    """Returns the first manager of a swarm of 0.5, in which the service web has a task on each node."""
    first, *others = (daemons.ready(name, build=old) for name in names)
    first.swarmlet("swarm", "init", "--dispatcher-heartbeat", "2s")
    for name, node in zip(names[1:], others, strict=True):
        join(node, first, daemons.nodes[name].role)
    first.until(lambda: first.swarmlet("node", "ls").count("Ready") == len(names), "all nodes")
    create = ("service", "create", "--no-resolve-image", "--name", "web", "--replicas", str(len(names)))
    sources.run_client(old, first.host, *create, "--update-monitor", "1s", "none", "sleep", SLEEP_SECONDS)
    return first


def upgrade(daemons, names, build):
    for name in names:
        daemons.stop(name)
        node = daemons.ready(name, build=build)
        version = node.swarmlet("system", "info", "--format", "{{.ServerVersion}}").strip()
        manager = replace(node, host=daemons.nodes["manager1"].host)
        manager.until(lambda m=manager, upgraded=(name, version): upgraded in versions(m), f"{name} is back")


def versions(manager):
    rows = manager.rows("node", "ls")
    return {(row["Hostname"], row["SwarmletVersion"]) for row in rows if row["Status"] == "Ready"}


def programs():
    """Returns the process ids of the service's tasks."""
    return {
        process.pid
        for process in psutil.process_iter(["cmdline"])
        if (process.info["cmdline"] or [])[1:] == [SLEEP_SECONDS]
    }


def plan_of_the_playbook(manager):
    """Returns the error of the first step of Ansible's upgrade.yml."""
    with mock.patch.object(playbook, "default_host", lambda: manager.host):
        result = CliRunner().invoke(
            playbook.steps, ["--timeout", "0", "plan", base64.b64encode(b"[]").decode()]
        )
    return str(result.exception)


def check_install(daemons, name):
    """Runs the check of `system install`, which itself knows only the host's own daemon."""
    install._refuse_old_peers(daemons.nodes[name])


def files_of(daemons, name):
    state = daemons.nodes[name].state_dir
    return {path: path.read_bytes() for path in (*state.glob("*.json"), *state.glob("raft/*"))}


def test_old_managers_are_refused_and_reach_this_version_through_the_later_releases(daemons, old, tmp_path):
    for commit in sources.UPGRADE_PATH:
        sources.extract(commit, tmp_path / commit, "swarmlet")
    first = old_swarm(daemons, old, (*MANAGERS, "worker1"))
    running = programs()
    assert len(running) == 4

    for command in (
        ("node", "upgrade"),
        ("service", "scale", "web=1"),
        ("service", "run", "web", "true"),
        ("node", "promote", "worker1"),
        ("node", "rm", "--uninstall", "worker1"),
        ("stack", "rm", "shop"),
    ):
        refusal = first.swarmlet(*command, fails=True)
        assert "manager3 runs Swarmlet 0.5" in refusal and WAY_FORWARD in refusal, command
    assert WAY_FORWARD in plan_of_the_playbook(first)
    with pytest.raises(FailedPrecondition, match="with other managers"):
        check_install(daemons, "manager1")
    check_install(daemons, "worker1")
    assert WAY_FORWARD in join(daemons.ready("worker2"), first, "worker", fails=True)
    first.swarmlet("system", "backup", "--insecure", str(tmp_path / "swarm.backup"))
    daemons.stop("manager3")
    stored = files_of(daemons, "manager3")
    assert daemons.start("manager3").wait(60) == 1
    assert (
        f"with other managers. Install Swarmlet {OLDEST_PEER} (commit {OLDEST_PEER_COMMIT})"
        in daemons.log("manager3")
    )
    assert files_of(daemons, "manager3") == stored

    for build in (*(tmp_path / commit for commit in sources.UPGRADE_PATH), None):
        upgrade(daemons, ("manager3", "worker1", "manager2", "manager1"), build)

    first.until(lambda: f"Feature Level: {FEATURE_LEVEL}" in first.swarmlet("system", "info"), "the level")
    assert programs() == running
    first.swarmlet("service", "scale", "web=5")
    assert len(first.tasks("web")) == 5


def test_a_lost_old_manager_can_be_demoted_and_removed(daemons, old):
    first = old_swarm(daemons, old, MANAGERS)
    daemons.kill("manager3")

    first.swarmlet("node", "demote", "manager3")
    first.swarmlet("node", "rm", "--force", "manager3")

    assert "manager3" not in first.swarmlet("node", "ls")


def test_a_refused_worker_keeps_its_tasks_until_it_is_upgraded(daemons, old):
    manager = old_swarm(daemons, old, ("manager1", "worker1"))
    running, tasks = programs(), {task["ID"] for task in manager.tasks("web")}
    assert len(running) == 2

    with pytest.raises(CliError, match=r"^worker1 runs Swarmlet 0\.5"):
        check_install(daemons, "manager1")
    # Without that check, an only manager can skip releases.
    upgrade(daemons, ["manager1"], None)

    assert f"older than {OLDEST_PEER}" in join(
        daemons.ready("worker2", build=old), manager, "worker", fails=True
    )
    status = manager.swarmlet("status", "--format", "json", fails=True)
    assert (
        "Node worker1 runs Swarmlet 0.5.0, and gets no tasks" in status and "node upgrade worker1" in status
    )
    assert "Upgrade that node first" in manager.swarmlet("node", "promote", "worker1", fails=True)
    manager.swarmlet(
        "service",
        "create",
        "-d",
        "--no-resolve-image",
        "--name",
        "all",
        "--mode",
        "global",
        "none",
        "sleep",
        "1h",
    )
    manager.until(
        lambda: "Swarmlet is too old on 1 node" in manager.swarmlet("service", "ps", "--no-trunc", "all"),
        "a wait",
    )
    # Another node shows that the time has passed after which a silent one is Down.
    daemons.stop("worker2")
    join(daemons.ready("worker2"), manager, "worker")
    manager.until(lambda: ("worker2", __version__) in versions(manager), "a new node")
    daemons.kill("worker2")
    manager.until(lambda: ("worker2", __version__) not in versions(manager), "a Down node")
    assert ("worker1", "0.5.0") in versions(manager) and programs() == running

    daemons.stop("worker1")
    assert f"the leader needs {OLDEST_PEER} or newer" in daemons.log("worker1")
    daemons.ready("worker1")

    manager.until(lambda: len(manager.tasks("all")) == 2, "a new task on the worker")
    assert programs() == running and {task["ID"] for task in manager.tasks("web")} == tasks


def test_the_release_before_the_last_and_this_one_do_not_join_each_other(daemons, tmp_path):
    sources.extract(RELEASE_BEFORE_LAST, old := tmp_path / "old", "swarmlet")
    new_manager, old_manager = daemons.ready("manager1"), daemons.ready("manager2", build=old)
    for manager in (new_manager, old_manager):
        manager.swarmlet("swarm", "init")
    new_node, old_node = daemons.ready("worker1"), daemons.ready("worker2", build=old)

    for role in ("manager", "worker"):
        assert f"older than {OLDEST_PEER}" in join(old_node, new_manager, role, fails=True)
        assert WAY_FORWARD in join(new_node, old_manager, role, fails=True)
