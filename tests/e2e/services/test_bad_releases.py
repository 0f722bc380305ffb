"""Bad releases with real daemons: the cause is printed, and updates that 0.7 has begun continue."""

import json
from functools import partial

from tests.released import sources

PROGRAM = '[ "$V" != bad ] || { echo NO_DATABASE_URL >&2; exit 1; }; exec sleep 3600'
CREATE = ("service", "create", "--no-resolve-image", "--stop-signal", "SIGKILL", "--update-monitor", "2s")


def inspect(node, name):
    return json.loads(node.swarmlet("service", "inspect", name))[0]


def versions(node, name):
    """Returns the variable of each task that is meant to run."""
    ids = node.swarmlet("service", "ps", "-q", "--filter", "desired-state=running", name).split()
    return sorted(
        task["Spec"]["ContainerSpec"]["Env"][0] for task in json.loads(node.swarmlet("inspect", *ids))
    )


def until_state(node, name, state):
    node.until(lambda: inspect(node, name).get("UpdateStatus", {}).get("State") == state, f"{name}: {state}")


def test_create_update_and_rollback_print_the_programs_last_lines(daemons):
    node = daemons.ready("manager1")
    node.swarmlet("swarm", "init")
    create = (
        *CREATE,
        "--name",
        "web",
        "--restart-condition",
        "none",
        "-e",
        "V=bad",
        "none",
        "sh",
        "-c",
        PROGRAM,
    )

    for command in (create, ("service", "update", "--force", "web"), ("service", "rollback", "web")):
        assert "`swarmlet service logs web` ends with:\n  | NO_DATABASE_URL" in node.swarmlet(
            *command, fails=True
        )


def test_updates_that_release_0_7_left_unfinished_continue(daemons, tmp_path, monkeypatch):
    monkeypatch.chdir(daemons.directory)
    sources.extract("828cfa1c", tmp_path / "released", "swarmlet")
    node = daemons.ready("manager1", build=tmp_path / "released")
    node.swarmlet("swarm", "init")
    old_client = partial(sources.run_client, tmp_path / "released", node.host)
    updates = {
        "updating": ("--env-add", "V=2", "--update-delay", "1h", "--update-failure-action", "rollback"),
        "paused": ("--env-add", "V=bad", "--update-delay", "1h"),
        "held": ("--env-add", "V=2", "--update-canary", "1"),
        "rollback_started": ("--env-add", "V=bad", "--update-failure-action", "rollback"),
    }
    for name, flags in updates.items():
        settings = ("--name", name, "--replicas", "2", "--rollback-monitor", "1h", "-e", "V=1")
        old_client(*CREATE, *settings, "none", "sh", "-c", PROGRAM)
        old_client("service", "update", "-d", *flags, name)
    for name in updates:
        until_state(node, name, name)

    daemons.stop("manager1")
    node = daemons.ready("manager1")
    for name in updates:
        node.swarmlet("service", "update", "-d", "--rollback-monitor", "1s", "--update-delay", "2h", name)
    node.swarmlet("service", "update", "-d", "--env-add", "V=bad", "updating")
    node.swarmlet("service", "scale", "paused=3")
    node.swarmlet("service", "update", "-d", "--update-delay", "0s", "held")
    node.swarmlet("service", "promote", "held")

    assert versions(node, "held") == ["V=2"] * 2
    paused = inspect(node, "paused")
    assert paused["UpdateStatus"]["State"] == "paused" and versions(node, "paused").count("V=1") == 2
    assert paused["PreviousSpec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["V=1"]
    for name in ("updating", "rollback_started"):
        until_state(node, name, "rollback_completed")
        assert versions(node, name) == ["V=1"] * 2
