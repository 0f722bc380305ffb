"""A node whose engine is unreachable, too old, or replaced: real daemons with a mock engine."""

import json
from pathlib import Path
from typing import Any

from tests.e2e.labs import Commands, Daemons
from tests.mockengine import mock_engine


def found_by(commands: Commands) -> dict[str, Any]:
    return dict(json.loads(commands.swarmlet("node", "inspect", "self"))[0])


def test_leaving_without_the_engine_is_refused_at_once_or_forced(daemons: Daemons, short_tmp: Path) -> None:
    manager = daemons.ready("manager1")
    manager.swarmlet("swarm", "init")
    token = manager.swarmlet("swarm", "join-token", "-q", "worker").strip()
    socket = short_tmp / "docker.sock"
    worker = daemons.ready("manager2", flags=("--runtime", "docker", "--docker-host", f"unix://{socket}"))
    with mock_engine(socket):
        worker.swarmlet("swarm", "join", "--token", token, daemons.nodes["manager1"].cluster_address)

    assert "its engine does not answer" in worker.swarmlet("swarm", "leave", fails=True)
    assert "Swarm: active" in worker.swarmlet("system", "info")
    assert "containers were not removed" in worker.swarmlet("swarm", "leave", "--force", errors=True)
    assert "Swarm: inactive" in worker.swarmlet("system", "info")


def test_runtime_auto_waits_for_the_engine_and_never_falls_back_to_processes(
    daemons: Daemons, short_tmp: Path
) -> None:
    socket = short_tmp / "docker.sock"
    flags = ("--runtime", "auto", "--docker-host", f"unix://{socket}")
    commands = daemons.ready("manager1", flags=flags)

    output = commands.swarmlet("swarm", "init", fails=True)
    assert f"no Docker Engine answers at unix://{socket}" in output
    assert "or run the swarmlet daemon with --runtime process" in output
    with mock_engine(socket) as engine:
        engine.oldest, engine.newest = (1, 44), (1, 52)
        commands.swarmlet("swarm", "init")
        commands.until(lambda: found_by(commands)["Status"]["State"] == "ready", "a node that is ready")
        daemons.kill("manager1")
    commands = daemons.ready("manager1", flags=flags)

    def reason() -> str:
        return str(found_by(commands)["Status"].get("Message", ""))

    commands.until(lambda: "Cannot connect to the Docker daemon" in reason(), "the reason for being down")
    assert commands.rows("node", "ls")[0]["Status"] == "Down"
    assert "This node can run no tasks: Cannot connect" in commands.swarmlet(
        "system", "info", "-f", "{{.Swarm.Warnings}}"
    )
    with mock_engine(socket) as engine:
        engine.newest = (1, 40)
        commands.until(lambda: "1.41 or newer is required" in reason(), "another reason")
        engine.newest = (1, 47)
        commands.until(lambda: found_by(commands)["Status"]["State"] == "ready", "a node that is ready again")
        assert found_by(commands)["Description"]["Engine"]["EngineVersion"] == "20.10.24"
