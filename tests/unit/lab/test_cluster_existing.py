"""Commands on a lab that exists, after its shell, its directory's spelling or its nodes have changed."""

import asyncio
import json
import subprocess
import tempfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from swarmlet.api import pb
from swarmlet.lab import backends, cli, cluster, containers, layout, processes
from tests.mockengine import mock_engine


@pytest.fixture
def place(monkeypatch):
    """A directory that is short enough for sockets. No test reaches the machine's engine."""

    async def form_swarm(lab):
        for node in lab.layout.nodes:
            node.node_id = f"{Path(name).name}-{node.name}"
            node.state_dir.mkdir(parents=True)
        lab.layout.save()

    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        monkeypatch.setenv("DOCKER_HOST", f"unix://{name}/engine.sock")
        monkeypatch.setattr(containers, "engine_responds", lambda: True)
        monkeypatch.setattr(cluster.Lab, "form_swarm", form_swarm)
        yield Path(name)


def stopped_lab(place, runtime="process"):
    return asyncio.run(cluster.up(place / "lab", managers=1, workers=1, runtime=runtime)).layout


def run(directory, command, *words):
    return CliRunner().invoke(cli.lab, [command, "--dir", str(directory), *words])


def test_demo_refuses_an_existing_lab_and_keeps_it(place):
    made = stopped_lab(place)

    result = run(made.directory, "demo", "--runtime", "process")

    assert result.exit_code != 0
    assert made.nodes[0].state_dir.exists()


def test_lab_keeps_its_engine_when_docker_host_names_a_manager(place, monkeypatch):
    made = stopped_lab(place, "docker")
    monkeypatch.setenv("DOCKER_HOST", f"unix://{made.nodes[0].docker_socket}")

    with mock_engine(place / "engine.sock") as engine:
        engine.answers["GET /containers/json"] = lambda request: request.say(200, [])

        assert cluster.Lab.load(made.directory).backend.engine_url(made.nodes[0]) == engine.url
        assert run(made.directory, "kill", "worker1").exit_code == 0
        assert run(made.directory, "down").exit_code == 0


@pytest.mark.integration
@pytest.mark.parametrize("spelling", ["project/../lab", "link/lab"])
def test_down_ends_the_processes_however_the_directory_is_spelled(place, spelling):
    made = stopped_lab(place)
    (place / "project").mkdir()
    (place / "link").symlink_to(place)
    environment = layout.marked_environment(made.directory, made.nodes[0].directory)

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env=environment) as daemon:
        assert layout.load(place / spelling).id == made.id
        assert run(place / spelling, "down").exit_code == 0
        assert daemon.wait(5) < 0


def test_a_node_cannot_move_to_the_address_of_another(place):
    made = stopped_lab(place)

    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(cluster.Lab, "_spawn")
        result = run(made.directory, "start", "manager1", "--address", made.nodes[1].address)

    assert "is the address of worker1" in str(result.exception)
    assert layout.load(made.directory) == made


def test_a_mistyped_address_is_not_kept(place):
    made = stopped_lab(place)

    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(cluster.Lab, "_spawn")
        result = run(made.directory, "start", "worker1", "--address", "127.0.0.300")

    assert "127.0.0.300 is not an IP address" in str(result.exception)
    assert layout.load(made.directory) == made


def test_a_folder_with_another_programs_lab_json_is_not_treated_as_a_lab(place):
    (place / "lab.json").write_text('{"experiment": 1}')
    (place / "images").mkdir()

    up, down = run(place, "up", "--runtime", "process"), run(place, "down")

    assert sorted(path.name for path in place.iterdir()) == ["images", "lab.json"]
    assert "holds no lab" in str(up.exception)
    assert "no lab in" in str(down.exception)


def test_down_clears_a_lab_whose_layout_is_damaged(place):
    made = stopped_lab(place)
    (made.directory / "lab.json").write_text("")

    assert run(made.directory, "down").exit_code == 0
    assert not made.directory.exists()


def test_a_node_that_has_joined_again_is_known_by_its_new_id(place, monkeypatch):
    made, killed = stopped_lab(place, "docker"), []
    worker = made.node("worker1")
    (worker.state_dir / "node.json").write_text(json.dumps({"node_id": "new"}))

    async def query(*_):
        return pb.SwarmInfoResponse(), [pb.Node(id="new"), pb.Node(id=worker.node_id)]

    monkeypatch.setattr(containers, "kill", lambda *arguments: killed.append(arguments[-1]))
    monkeypatch.setattr(cluster.Lab, "_live", lambda _: frozenset({"manager1"}))
    monkeypatch.setattr(cluster.Lab, "_query_manager", query)

    run(made.directory, "kill", "worker1")
    _, nodes = asyncio.run(cluster.Lab(made).view())

    assert (killed, nodes["worker1"].id) == (["new"], "new")


def test_a_promoted_worker_is_used_when_the_original_managers_are_gone(place, monkeypatch):
    made = stopped_lab(place)

    async def query(_, node):
        return pb.SwarmInfoResponse(node_id=node.node_id, leader_id=node.node_id), []

    monkeypatch.setattr(cluster.Lab, "_live", lambda _: frozenset({"worker1"}))
    monkeypatch.setattr(cluster.Lab, "_query_manager", query)

    assert made.node("worker1").host in run(made.directory, "env").output
    assert asyncio.run(cluster.Lab(made).leader()) == "worker1"


def test_killing_host_1_spares_the_cgroup_of_host_10(place, monkeypatch):
    made = layout.plan(place / "lab", managers=1, workers=10, runtime="docker", hosts=True, network="192.0.2")
    first, tenth = (place / f"{backends.group_prefix(made.id)}worker{number}" for number in (1, 10))
    first.mkdir()
    tenth.mkdir()
    monkeypatch.setattr(processes, "Path", lambda path: place if path == "/sys/fs/cgroup" else Path(path))

    backends.SeparateHosts(made).kill(made.node("worker1"))

    assert (first.exists(), tenth.exists()) == (False, True)
