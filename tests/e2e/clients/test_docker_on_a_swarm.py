"""The real `docker` program drives a lab's swarm, as people are used to."""

import asyncio
import json
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from threading import Event

import pytest

from swarmlet.lab.cluster import Lab
from tests.docker_recorder import DOCKER
from tests.e2e.clients.docker_cli import Docker
from tests.e2e.labs import SLEEPER, running_lab

MANAGERS = ("manager1", "manager2", "manager3")
SAYS_HELLO = ("none", "sh", "-c", "echo hello; exec sleep 3600")
STACK = """
services:
  web:
    image: none
    command: [sleep, "3600"]
    stop_grace_period: 1s
    secrets: [key]
    networks: [front]
    deploy: {replicas: 2}
networks:
  front:
secrets:
  key: {file: ./key}
"""

pytestmark = pytest.mark.skipif(not DOCKER, reason="needs the docker command line")


@pytest.fixture(scope="module")
def docker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Docker]:
    with running_lab("--managers", str(len(MANAGERS)), "--workers", "1") as commands:
        yield Docker(commands, tmp_path_factory.mktemp("docker"))


def test_nodes_are_listed(docker: Docker) -> None:
    nodes = [json.loads(line) for line in docker("node", "ls", "--format", "json").splitlines()]

    assert {node["Hostname"]: (node["Status"], node["Self"]) for node in nodes} == {
        "manager1": ("Ready", True),
        "manager2": ("Ready", False),
        "manager3": ("Ready", False),
        "worker1": ("Ready", False),
    }
    assert "Swarmlet" in docker("version")
    assert "Swarm: active" in docker("info")


def test_docker_creates_scales_updates_inspects_and_removes_a_service(docker: Docker) -> None:
    created = docker(
        "service", "create", "--detach", "--name", "web", "--stop-grace-period", "1s", *SAYS_HELLO
    )
    docker("service", "scale", "--detach", "web=2")
    docker.commands.until(lambda: "2/2" in docker("service", "ls"), "two replicas")
    docker("service", "update", "--detach", "--label-add", "a=b", "web")
    (shown,) = json.loads(docker("service", "inspect", "web"))
    tasks = docker("service", "ps", "--format", "{{.Name}} {{.Node}} {{.CurrentState}}", "web").splitlines()
    docker.commands.until(lambda: docker("service", "logs", "web").count("hello") == 2, "a line of each")
    logs = docker("service", "logs", "--timestamps", "web").splitlines()

    assert shown["ID"] == created.strip()
    assert shown["Spec"]["Labels"] == {"a": "b"}
    assert shown["Spec"]["Mode"] == {"Replicated": {"Replicas": 2}}
    assert sorted(task.split()[0] for task in tasks if "Running" in task) == ["web.1", "web.2"]
    assert len(logs) == 2
    assert all("web." in line and "@" in line and line.endswith("| hello") for line in logs)
    assert docker("service", "rm", "web") == "web\n"
    assert "no such service: web" in docker("service", "inspect", "web", fails=True)


@pytest.mark.parametrize("noun", ["secret", "config"])
def test_docker_creates_lists_and_removes_secrets_and_configs(noun: str, docker: Docker) -> None:
    created = docker(noun, "create", "--label", "a=b", "key", "-", stdin="data").strip()

    assert "key" in docker(noun, "ls", "--filter", "label=a=b")
    (shown,) = json.loads(docker(noun, "inspect", "key"))
    assert (shown["ID"], shown["Spec"]["Labels"]) == (created, {"a": "b"})
    assert f"{noun} key already exists" in docker(noun, "create", "key", "-", stdin="data", fails=True)
    assert docker(noun, "rm", "key") == "key\n"


def test_a_stack_is_deployed_again_in_one_revision_and_removed(docker: Docker, tmp_path: Path) -> None:
    (tmp_path / "compose.yml").write_text(STACK)
    (tmp_path / "key").write_text("data")
    deploy = ("stack", "deploy", "--detach=true", "-c", "compose.yml", "app")

    docker(*deploy, cwd=tmp_path)
    docker.commands.until(lambda: "2/2" in docker("stack", "services", "app"), "the stack's tasks")
    before = _versions(docker)
    docker(*deploy, cwd=tmp_path)
    again = _versions(docker)
    (tmp_path / "compose.yml").write_text(STACK.replace("3600", "3601"))
    (tmp_path / "key").write_text("other data")
    docker(*deploy, cwd=tmp_path)
    history = [row["Changes"] for row in docker.commands.rows("service", "history", "app_web")]
    removed = docker("stack", "rm", "app")

    assert again == before
    assert history == ["created", "args, secret app_key"]
    assert "Removing network app_front" in removed
    assert "app" not in docker("stack", "ls")
    assert "app" not in docker("network", "ls", "--filter", "scope=swarm")


def test_docker_ps_explains_that_the_node_has_no_engine(docker: Docker) -> None:
    assert "it has no Docker Engine" in docker("ps", fails=True)


@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool (Debian's package prometheus)")
def test_prometheus_finds_every_service_task_and_node(docker: Docker, tmp_path: Path) -> None:
    docker("network", "create", "--driver", "overlay", "seen")
    docker("service", "create", "--detach", "--name", "web", "--network", "seen", "--replicas", "2", *SLEEPER)
    tasks = docker("service", "ps", "--no-trunc", "--quiet", "web").split()
    desired = {"node_hostname": {*MANAGERS, "worker1"}, "service_name": {"web"}, "task_id": set(tasks)}

    with ThreadPoolExecutor() as pool:

        def found() -> dict[str, set[str]]:
            return dict(
                zip(desired, pool.map(lambda label: docker.discovered(label, tmp_path), desired), strict=True)
            )

        docker.commands.until(lambda: found() == desired, "all of them")

    docker("service", "rm", "web")
    docker("network", "rm", "seen")


def test_changes_during_a_leader_failover_are_applied_exactly_once(docker: Docker, tmp_path: Path) -> None:
    (tmp_path / "compose.yml").write_text(STACK)
    (tmp_path / "key").write_text("data")
    leader = docker.commands.leader()
    follower = docker.at(next(name for name in MANAGERS if name != leader))
    is_dead = Event()

    def rounds() -> Iterator[int]:
        """Before, in and after the leader's death."""
        for number in count():
            is_last = is_dead.is_set()
            yield number
            if is_last:
                return

    # A change made twice fails: the name is taken, or the service is gone.
    def services() -> None:
        for name in (f"s{number}" for number in rounds()):
            follower("service", "create", "--detach", "--name", name, "--replicas", "0", *SLEEPER)
            follower("service", "update", "--detach", "--label-add", "a=b", name)
            follower("service", "scale", "--detach", f"{name}=1")
            follower("service", "rm", name)

    def secrets() -> int:
        made = [follower("secret", "create", f"secret{number}", "-", stdin="data") for number in rounds()]
        return len(made)

    def stacks() -> int:
        deploy = ("stack", "deploy", "--detach=true", "-c", "compose.yml")
        return len([follower(*deploy, f"app{number}", cwd=tmp_path) for number in rounds()])

    with ThreadPoolExecutor() as pool:
        changed, secret_count, stack_count = (pool.submit(each) for each in (services, secrets, stacks))
        try:
            docker.commands.until(lambda: "secret1" in follower("secret", "ls"), "work that has begun")
            asyncio.run(Lab.load(docker.commands.directory).kill(leader))
            refused = docker.at("worker1")("secret", "create", "key", "-", stdin="data", fails=True)
        finally:
            is_dead.set()
        changed.result()

    assert "This node is not a swarm manager" in refused
    assert follower("service", "ls", "--filter", "name=s", "--quiet") == ""
    secrets_left = follower("secret", "ls", "--filter", "name=secret", "--quiet").split()
    assert len(secrets_left) == secret_count.result()
    assert len(follower("stack", "ls", "--format", "{{.Name}}").split()) == stack_count.result()


def _versions(docker: Docker) -> list[int]:
    objects = json.loads(docker("service", "inspect", "app_web")) + json.loads(
        docker("secret", "inspect", "app_key")
    )
    return [found["Version"]["Index"] for found in objects]
