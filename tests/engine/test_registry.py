"""Images from a registry that wants a password, from the command line to the running container."""

import base64
import json
import re
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.engine.private_registry import PASSWORD, USER, Registry, running_registry
from tests.unit.cli.fakes import SERVICE_ID, FakeDaemon, serving
from tests.unit.runtime.builders import RESOURCES, make_task, no_progress

pytestmark = pytest.mark.engine


@pytest.fixture
def registry(engine_url: str, tmp_path: Path) -> Iterator[Registry]:
    with running_registry(engine_url, tmp_path) as running:
        yield running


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


async def test_nodes_pull_the_image_digest_that_the_client_resolved(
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


async def test_without_registry_auth_nodes_are_denied_and_every_message_names_the_flag(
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


async def test_tag_is_pulled_for_each_task_and_the_local_image_is_the_fallback(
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
