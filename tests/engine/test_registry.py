"""Images from a registry that wants a password, from the command line to the running container."""

from __future__ import annotations

import base64
import json
import re
import shutil
import subprocess
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import docker
import pytest

from swarmlet.api import pb
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.engine.engine import IMAGE
from tests.unit.cli.fakes import SERVICE_ID, FakeDaemon, serving
from tests.unit.runtime.builders import RESOURCES, make_task, no_progress

pytestmark = pytest.mark.engine

USER, PASSWORD = "web", "hush-hush"
_HASHED = "$2b$04$abcdefghijklmnopqrstuu9AsmTW0GVvQkIMJII9dLx.Ve/x6XdxC"


@dataclass
class Registry:
    address: str
    engine: docker.APIClient
    process: subprocess.Popen[str]
    users: Path

    @property
    def image(self) -> str:
        return f"{self.address}/team/web:1"

    def admit(self, user: str) -> None:
        """Gives `user` a login, in place of the last one that was admitted."""
        self.users.write_text(f"{USER}:{_HASHED}\n{user}:{_HASHED}\n")

    def push(self, label: str = "", *, change: str = "", base: str = IMAGE) -> None:
        """Another image under the same name, of which the engine keeps nothing."""
        made = self.engine.create_container(base, "true")["Id"]
        repository, _, tag = self.image.rpartition(":")
        self.engine.commit(made, repository, tag, changes=change or f"LABEL which={label}")
        self.engine.remove_container(made)
        credentials = {"username": USER, "password": PASSWORD}
        output = self.engine.push(repository, tag, auth_config=credentials, stream=True, decode=True)
        assert not [line for line in output if "error" in line]
        self.engine.remove_image(self.image)

    async def which(self, runtime: DockerRuntime) -> str:
        """The label of the image that a new task of the tag gets."""
        credentials = json.dumps({"username": USER, "password": PASSWORD}).encode()
        task = make_task(f"t{uuid.uuid4().hex[:12]}", "true", pull_auth=credentials)
        task.spec.container_spec.image = self.image
        controller = runtime.controller(task, RESOURCES, no_progress)
        await controller.prepare()
        status = controller.container_status()
        assert status is not None
        return str(self.engine.inspect_container(status.container_id)["Config"]["Labels"]["which"])


@pytest.fixture
def registry(engine_url: str, tmp_path: Path) -> Iterator[Registry]:
    with running_registry(engine_url, tmp_path) as running:
        yield running


@contextmanager
def running_registry(
    engine_url: str, tmp_path: Path, address: str = "127.0.0.1:0", *, notify: str = ""
) -> Iterator[Registry]:
    if shutil.which("docker-registry") is None:
        pytest.skip("docker-registry is not installed")
    (tmp_path / "htpasswd").write_text(f"{USER}:{_HASHED}\n")
    config = {
        "version": 0.1,
        "log": {"accesslog": {"disabled": True}},
        "storage": {"filesystem": {"rootdirectory": str(tmp_path / "images")}},
        "http": {"addr": address},
        "notifications": {
            "endpoints": [{"name": "swarm", "url": notify, "timeout": "30s"}] if notify else []
        },
        "auth": {"htpasswd": {"realm": "test", "path": str(tmp_path / "htpasswd")}},
    }
    (tmp_path / "registry.yml").write_text(json.dumps(config))
    engine = docker.APIClient(base_url=engine_url, version="auto")
    with subprocess.Popen(
        ["docker-registry", "serve", str(tmp_path / "registry.yml")], stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stderr is not None
        listening = (re.search(r"listening on ([\d.:]+)", line) for line in process.stderr)
        try:
            address = next(match[1] for match in listening if match)
            # It would stop once the pipe is full.
            threading.Thread(target=process.stderr.read, daemon=True).start()
            yield Registry(address, engine, process, tmp_path / "htpasswd")
        finally:
            process.kill()
            process.wait()
    engine.close()


@pytest.fixture
def command_line(tmp_path: Path, registry: Registry, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDaemon]:
    """Of a user who has logged in."""
    auth = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
    (tmp_path / "config.json").write_text(json.dumps({"auths": {registry.address: {"auth": auth}}}))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    fake = FakeDaemon(tmp_path / "s.sock")
    fake.info.runtime = "docker"
    with serving(fake):
        yield fake


def spec_of(command_line: FakeDaemon, *words: str) -> pb.TaskSpec:
    """What the cluster has of the service after a command."""
    result = command_line.run("service", *words)
    assert result.exit_code == 0, result.output
    assert PASSWORD not in result.output
    return command_line.services[SERVICE_ID].spec.task_template


async def test_nodes_pull_the_image_that_the_user_saw(
    registry: Registry, command_line: FakeDaemon, runtime: DockerRuntime
) -> None:
    registry.push("first")
    spec = spec_of(command_line, "create", "-d", "--name", "web", "--with-registry-auth", registry.image)
    first = spec.container_spec.image
    registry.push("second")

    task = pb.Task(id=f"t{uuid.uuid4().hex[:12]}", service_id="s1", service_name="web", slot=1, spec=spec)
    controller = runtime.controller(task, RESOURCES, no_progress)
    await controller.prepare()

    assert re.fullmatch(re.escape(registry.image) + "@sha256:[0-9a-f]{64}", first)
    assert [platform.os for platform in spec.placement.platforms] == ["linux"]
    status = controller.container_status()
    assert status is not None
    assert registry.engine.inspect_container(status.container_id)["Config"]["Labels"]["which"] == "first"
    assert spec_of(command_line, "update", "-d", "--env-add", "A=1", "web").container_spec.image == first
    again = spec_of(command_line, "update", "-d", "--with-registry-auth", "--image", registry.image, "web")
    assert re.fullmatch(re.escape(registry.image) + "@sha256:[0-9a-f]{64}", again.container_spec.image)
    assert again.container_spec.image != first
    await controller.remove()
    registry.engine.remove_image(first)


async def test_without_the_flag_nodes_are_denied_and_every_message_names_it(
    registry: Registry, command_line: FakeDaemon, runtime: DockerRuntime
) -> None:
    registry.push("first")

    result = command_line.run("service", "create", "-d", "--name", "web", registry.image)

    assert "needs your login, which the nodes do not have: add --with-registry-auth" in result.output
    spec = command_line.services[SERVICE_ID].spec.task_template
    assert spec.container_spec.image.startswith(f"{registry.image}@sha256:")
    assert not spec.container_spec.pull_auth
    task = pb.Task(id="t1", service_id="s1", service_name="web", slot=1, spec=spec)
    with pytest.raises(
        TaskRejected, match=r"No such image: .*no basic auth.*has no login.*--with-registry-auth"
    ):
        await runtime.controller(task, RESOURCES, no_progress).prepare()


async def test_tag_is_asked_for_each_time_and_taken_as_it_is_here_when_nobody_answers(
    registry: Registry, runtime: DockerRuntime
) -> None:
    registry.push("first")
    assert await registry.which(runtime) == "first"
    first = registry.engine.inspect_image(registry.image)["Id"]
    registry.push("second")
    registry.engine.tag(first, *registry.image.rsplit(":", 1))

    assert await registry.which(runtime) == "second"
    registry.process.terminate()
    registry.process.wait()
    assert await registry.which(runtime) == "second"


async def test_tasks_report_which_build_of_a_tag_they_run(runtime: DockerRuntime, registry: Registry) -> None:
    async def fingerprint() -> str:
        credentials = json.dumps({"username": USER, "password": PASSWORD}).encode()
        task = make_task(f"t{uuid.uuid4().hex[:12]}", "true", pull_auth=credentials)
        task.spec.container_spec.image = registry.image
        controller = runtime.controller(task, RESOURCES, no_progress)
        await controller.prepare()
        await controller.start()
        status = controller.container_status()
        assert status is not None
        return status.image_fingerprint

    registry.push(change="ENV V=1")
    first, second = await fingerprint(), await fingerprint()
    registry.push(change="ENV V=2")

    assert first == second != await fingerprint()
