"""What a task finds in a templated secret or config, and what stays of it."""

import asyncio
import os
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.runtime.base import Runtime, TaskRejected
from swarmlet.runtime.docker.runtime import DockerRuntime
from swarmlet.runtime.process.runtime import ProcessRuntime
from swarmlet.runtime.task_files import TaskFile, TaskFiles
from tests.builders import a_config, a_secret
from tests.mockengine import mock_engine
from tests.unit.runtime.builders import RESOURCES, make_task, no_progress

pytestmark = pytest.mark.usefixtures("memory")

GOLANG = pb.Driver(name="golang")
PLAIN = a_secret("plain", b"hush {{.Text}}\xff")
BESIDE = a_config("beside", b"beside")


def contents(*held: pb.Secret | pb.Config) -> list[bytes]:
    """The files of a task that uses all these, and a secret and a config beside them."""
    task = make_task(env=["HOST={{.Node.Hostname}}", "A=1=2"], slot=3)
    task.service_labels["tier"] = "front"
    secrets = [each for each in (*held, PLAIN) if isinstance(each, pb.Secret)]
    configs = [each for each in (*held, BESIDE) if isinstance(each, pb.Config)]
    container = task.spec.container_spec
    for secret in secrets:
        name = secret.spec.name
        container.secrets.add(secret_id=secret.id, secret_name=name, file=pb.FileTarget(name=name))
    for config in configs:
        name = config.spec.name
        container.configs.add(config_id=config.id, config_name=name, file=pb.FileTarget(name=f"/{name}"))
    resources = replace(RESOURCES, secrets={s.id: s for s in secrets}, configs={c.id: c for c in configs})
    files = TaskFiles("test").create(task, resources, address="127.9.9.9")
    return [file.path.read_bytes() for file in files]


def filled_in(text: str) -> str:
    """A templated config with this text, as the task has it."""
    _, config, _ = contents(a_config("made", text.encode(), templating=GOLANG))
    return config.decode(errors="surrogateescape")


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("{{.Service.ID}} {{.Service.Name}} {{.Service.Labels.tier}}", "service1 web front"),
        ('{{index .Service.Labels "tier"}}{{index .Service.Labels "none"}}', "front"),
        ("{{.Node.ID}} {{.Node.Hostname}}", "node1 host1"),
        ("{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}", "linux/aarch64"),
        ("{{.Task.ID}} {{.Task.Name}} {{.Task.Slot}}", "task1 web.3.task1 3"),
        ('{{env "HOST"}} {{env "A"}} {{env "NONE"}}|', "host1 1=2 |"),
        ('{{config "/beside"}}', "beside"),
        ('{{secret "plain"}}', "hush {{.Text}}\udcff"),
        ('{{join "-" .Task.Slot "a" "b"}}', "3-a-b"),
        ('{{if eq .Task.Slot "3"}}\n  three\n{{- end}}', "\n  three"),
        ("{{.Task.Address}}", "127.9.9.9"),
    ],
)
def test_a_template_is_filled_in_for_the_task(text: str, wanted: str) -> None:
    assert filled_in(text) == wanted


def test_only_secrets_with_a_template_driver_are_rendered() -> None:
    made = a_secret("made", b"{{.Node.Hostname}}:\xff", templating=GOLANG)

    assert contents(made) == [b"host1:\xff", b"hush {{.Text}}\xff", b"beside"]


def test_a_wrong_template_is_rejected_with_the_reason() -> None:
    with pytest.raises(TaskRejected, match=r"expanding config made failed: .* can't evaluate field Nope"):
        filled_in("{{.Task.Nope}}")
    with pytest.raises(TaskRejected, match="secret target other not found"):
        filled_in('{{secret "other"}}')


@pytest.mark.parametrize(
    "wrong",
    [
        a_secret("made", b"{{.hush}}", templating=GOLANG),
        a_config("made", b'{{range secret "plain"}}{{end}}', templating=GOLANG),
    ],
)
def test_template_errors_contain_no_secret_data(wrong: pb.Secret | pb.Config) -> None:
    with pytest.raises(TaskRejected, match="made failed") as raised:
        contents(wrong)

    assert "hush" not in str(raised.value)


def test_secrets_with_the_same_target_path_are_rejected_with_the_reason() -> None:
    task = make_task()
    for target in ("/certs/a/tls.key", "/certs/b/tls.key"):
        task.spec.container_spec.secrets.add(secret_id=PLAIN.id, file=pb.FileTarget(name=target))
    resources = replace(RESOURCES, secrets={PLAIN.id: PLAIN})

    assert len(TaskFiles("test").create(task, resources)) == 2
    with pytest.raises(TaskRejected, match=r"two secrets .* tls\.key in \$SWARMLET_SECRETS_DIR"):
        TaskFiles("test").create(task, resources, relative=True)


@pytest.mark.parametrize("name", ["docker", "process"])
async def test_a_task_that_is_cancelled_while_its_secrets_are_written_leaves_no_files(
    name: str, memory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, create = asyncio.get_running_loop(), TaskFiles.create
    begun, ended, may_go_on = asyncio.Event(), asyncio.Event(), threading.Event()

    def create_slowly(*arguments: Any, **options: Any) -> list[TaskFile]:
        loop.call_soon_threadsafe(begun.set)
        may_go_on.wait()
        try:
            return create(*arguments, **options)
        finally:
            loop.call_soon_threadsafe(ended.set)

    monkeypatch.setattr(TaskFiles, "create", create_slowly)
    task = make_task("task1", "true")
    task.spec.container_spec.secrets.add(secret_id=PLAIN.id, file=pb.FileTarget(name="pw"))
    with mock_engine(memory / "d.sock") as engine:
        runtime: Runtime = (
            DockerRuntime(engine.url, owner="node1", hostname="host1")
            if name == "docker"
            else ProcessRuntime(memory / "state", owner="node1", hostname="host1", environment={})
        )
        controller = runtime.controller(task, replace(RESOURCES, secrets={PLAIN.id: PLAIN}), no_progress)
        preparing = asyncio.create_task(controller.prepare())
        await begun.wait()

        preparing.cancel()
        loop.call_later(0.01, may_go_on.set)
        await asyncio.wait([preparing])
        await controller.release()

        await ended.wait()
        assert not list(memory.glob("swarmlet-*"))
        await runtime.close()


def test_a_process_of_another_user_can_reach_its_files_whatever_the_daemon_s_umask() -> None:
    task = make_task()
    task.spec.container_spec.configs.add(config_id=BESIDE.id, file=pb.FileTarget(name="/etc/app/conf"))
    resources = replace(RESOURCES, configs={BESIDE.id: BESIDE})

    umask = os.umask(0o077)
    try:
        (file,) = TaskFiles("test").create(task, resources, owner_ids=(33, 33), relative=True)
    finally:
        os.umask(umask)

    modes = {folder.name: folder.stat().st_mode & 0o777 for folder in file.path.parents[:4]}
    assert modes == {"app": 0o755, "etc": 0o755, "configs": 0o755, task.id: 0o700}
