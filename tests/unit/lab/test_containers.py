"""What the lab does to the containers of its nodes."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote

import pytest

from swarmlet.api.errors import Unavailable
from swarmlet.lab import cluster, containers, example
from tests.mockengine import MockEngine, Request, mock_engine


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MockEngine]:
    def container(container_id: str, state: str, address: str) -> dict[str, object]:
        networks = {"Networks": {"bridge": {"IPAddress": address}}}
        return {"Id": container_id, "State": state, "NetworkSettings": networks}

    listed = [
        container("runs", "running", "172.17.0.3"),
        container("waits", "paused", "172.17.0.2"),
        container("ended", "exited", ""),
    ]
    with mock_engine(tmp_path / "d.sock") as engine:
        monkeypatch.setenv("DOCKER_HOST", engine.url)
        engine.answers["GET /containers/json"] = lambda request: request.say(200, listed)
        yield engine


def test_kill_skips_ended_containers_and_tolerates_those_that_end_meanwhile(engine: MockEngine) -> None:
    engine.answers["POST /containers/runs/kill"] = lambda request: request.say(204, b"")
    engine.answers["POST /containers/waits/kill"] = lambda request: request.refuse(409, "is not running")

    containers.kill(engine.url, "node1")

    requested = [unquote(requested) for requested in engine.asked if requested != "GET /version"]
    assert 'filters={"label":+["io.swarmlet.owner=node1"]}' in requested[0]
    assert sorted(requested[1:]) == ["POST /v1.41/containers/runs/kill", "POST /v1.41/containers/waits/kill"]
    assert containers.addresses(engine.url, "node1") == ["172.17.0.3"]


def test_an_unreachable_engine_raises_unavailable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/none.sock")

    with pytest.raises(Unavailable, match="Is the docker daemon running"):
        containers.remove("", "node1")


def test_the_example_image_is_built_if_the_engine_lacks_it(
    engine: MockEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    busybox = tmp_path / "busybox"
    busybox.write_bytes(b"static")
    monkeypatch.setattr(example, "static_busybox", lambda: busybox)
    made: list[bytes] = []

    def create(request: Request) -> None:
        made.append(request.body)
        request.say(200, {})

    engine.answers["POST /images/create"] = create

    assert example.image() == example.IMAGE

    assert b"bin/busybox" in made[0]


@pytest.mark.parametrize("is_reachable", [True, False])
def test_an_engine_is_chosen_only_if_the_bridge_of_its_new_network_appears_here(
    engine: MockEngine, monkeypatch: pytest.MonkeyPatch, is_reachable: bool
) -> None:
    interfaces, lines = [(1, "lo"), (2, "docker0")], list[str]()

    def create(request: Request) -> None:
        network = json.loads(request.body)
        if is_reachable:
            interfaces.append((3, network["Options"]["com.docker.network.bridge.name"]))
        engine.answers[f"DELETE /networks/{network['Name']}"] = lambda request: request.say(204, b"")
        request.say(201, {"Id": "new"})

    engine.answers["POST /networks/create"] = create
    monkeypatch.setattr(socket, "if_nameindex", lambda: interfaces)

    assert cluster.chosen_runtime("auto", lines.append) == ("docker" if is_reachable else "process")
    assert cluster.chosen_runtime("docker", lines.append) == "docker"

    beginnings = [line.partition(":")[0] for line in lines]
    assert beginnings == ([] if is_reachable else ["Tasks run as processes", "WARNING"])
    assert sum(request.startswith("DELETE") for request in engine.asked) == 2


def test_an_engine_that_makes_no_network_is_not_chosen_and_its_reason_is_shown(engine: MockEngine) -> None:
    engine.answers["POST /networks/create"] = lambda request: request.refuse(500, "no free address pool")
    lines: list[str] = []

    assert cluster.chosen_runtime("auto", lines.append) == "process"
    assert len(lines) == 1 and "no free address pool" in lines[0]


def test_a_remote_engine_is_not_reported_as_unresponsive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_HOST", "ssh://server.invalid")
    lines: list[str] = []

    assert cluster.chosen_runtime("auto", lines.append) == "process"
    assert lines == ["Tasks run as processes: a lab needs an engine's Unix socket, not ssh://server.invalid"]
