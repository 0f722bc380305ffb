"""Exec and attach in containers, their resource usage, and pruning."""

from pathlib import Path
from unittest.mock import Mock

import docker
import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.runtime.base import Execution, TaskFailed
from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.engine.daemons import Daemon, daemon, make_task, started
from tests.engine.engine import IMAGE, PrivateEngine
from tests.unit.runtime.builders import eventually

__all__ = ["daemon"]

pytestmark = pytest.mark.engine


async def said(execution: Execution) -> dict[int, bytes]:
    written: dict[int, bytes] = {}
    while (output := await execution.read()) is not None:
        written[output[0]] = written.get(output[0], b"") + output[1]
    return written


async def test_command_returns_separate_streams_and_its_exit_code(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("sleep", "60"))

    execution = await controller.execute(
        pb.ExecSpec(command=["sh", "-c", "cat; pwd; echo $A >&2; exit 3"], stdin=True, env=["A=b"], dir="/")
    )
    await execution.write(b"x" * 50_000)
    await execution.end_input()
    written = await said(execution)
    exit_code = await execution.exit_code()
    await execution.close()

    assert written == {pb.LOG_STREAM_STDOUT: b"x" * 50_000 + b"/\n", pb.LOG_STREAM_STDERR: b"b\n"}
    assert exit_code == 3


async def test_a_command_with_a_terminal_is_resized_and_ends_when_its_client_disconnects(
    daemon: Daemon,
) -> None:
    controller = await started(daemon(), make_task("sleep", "60"))
    spec = pb.ExecSpec(
        command=["sh", "-c", "read line; busybox stty size; exec sleep 4711"], tty=True, stdin=True
    )
    execution = await controller.execute(spec)

    await execution.resize(pb.TerminalSize(rows=33, columns=77))
    await execution.write(b"now\n")
    written = b""
    while b"33 77" not in written:
        output = await execution.read()
        assert output is not None
        written += output[1]
    usage = await controller.usage()
    await execution.close()

    assert usage is not None and usage.pids > 1 and usage.memory_limit_bytes > 0

    async def is_alone() -> bool:
        usage = await controller.usage()
        return usage is not None and usage.pids == 1

    await eventually(is_alone)


async def test_a_detached_command_runs_in_the_background(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("sh", "-c", "until [ -e /done ]; do sleep 0.1; done"))

    await controller.execute_detached(pb.ExecSpec(command=["touch", "/done"], detach=True))
    await controller.wait()

    with pytest.raises(TaskFailed, match="is not running"):
        await controller.execute_detached(pb.ExecSpec(command=["true"]))


async def test_attach_gives_the_streams_and_exit_code_of_the_main_process(daemon: Daemon) -> None:
    task = make_task("sh", "-c", "read line; echo got $line; exit 5", open_stdin=True)
    controller = await started(daemon(), task)

    execution = await controller.execute(pb.ExecSpec(stdin=True))
    await execution.write(b"it\n")

    assert await said(execution) == {pb.LOG_STREAM_STDOUT: b"got it\n"}
    assert await execution.exit_code() == 5
    await execution.close()
    with pytest.raises(TaskFailed, match="is not running"):
        await controller.execute(pb.ExecSpec(command=["true"]))


async def test_pruning_spares_what_a_task_uses_and_volumes_with_names(private_engine: PrivateEngine) -> None:
    runtime = DockerRuntime(private_engine.url, owner="pruner", hostname="host1")
    client = docker.APIClient(base_url=private_engine.url, version="auto")
    controller = await started(runtime, make_task("sleep", "60"))
    stopped = client.create_container(IMAGE, ["true"], volumes=["/data"], labels={"tier": "web"})["Id"]
    client.create_volume("named")

    before = {kind.type: kind for kind in await runtime.disk_usage()}
    spared = [
        await runtime.prune(pb.PruneOptions(**narrowed))
        for narrowed in ({"labels": ["tier=db"]}, {"without_label": "tier"}, {"until": Timestamp(seconds=1)})
    ]
    first = await runtime.prune(pb.PruneOptions(all_images=True, labels=["tier"], without_label="tier=db"))
    second = await runtime.prune(pb.PruneOptions(volumes=True))

    assert (before["Containers"].total, before["Containers"].active) == (2, 1)
    assert before["Images"].active == 1 and before["Images"].size_bytes > 0
    assert sorted(item.status for item in before["Containers"].items)[0] == "Created"
    assert [list(pruned.containers) for pruned in spared] == [[], [], []]
    assert list(first.containers) == [stopped]
    assert not first.images and not first.volumes
    assert len(second.volumes) == 1
    assert "named" in [volume["Name"] for volume in client.volumes()["Volumes"]]
    status = controller.container_status()
    assert status is not None and status.pid
    client.remove_volume("named")
    await controller.remove()
    await runtime.close()


@pytest.mark.parametrize(
    ("is_tagged", "is_full"), [(True, False), (False, False), (True, True), (False, True)]
)
async def test_pruning_spares_the_images_of_a_rollback_and_of_services_on_other_nodes(
    private_engine: PrivateEngine,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_tagged: bool,
    is_full: bool,
) -> None:
    runtime = DockerRuntime(private_engine.url, owner="pruner", hostname="host1")
    runtime.cleanup.load(tmp_path / "images.json")
    client = docker.APIClient(base_url=private_engine.url, version="auto")
    source = client.create_container(IMAGE, ["true"])
    needed, elsewhere, unused = (
        client.commit(
            source, f"example.invalid/{name}" if is_tagged else None, changes=[f"LABEL release={name}"]
        )["Id"]
        for name in ("needed", "elsewhere", "unused")
    )
    client.remove_container(source)
    task = make_task("sleep", "60")
    task.rollback_image = needed
    controller = await started(runtime, task)
    spared = ["example.invalid/elsewhere" if is_tagged else elsewhere, "example.invalid/absent", "Malformed"]
    if is_full:
        refusal = docker.errors.APIError("no space left on device")
        monkeypatch.setattr(docker.APIClient, "create_container_from_config", Mock(side_effect=refusal))

    await runtime.prune(pb.PruneOptions(all_images=is_tagged, labels=["release"], spared_images=spared))

    left, holders = client.images(quiet=True), client.containers(all=True, filters={"ancestor": needed})
    await controller.remove()
    await runtime.close()
    client.close()
    assert needed in left and elsewhere in left and unused not in left and not holders
