"""What a node runs its tasks with: decided when it is made, and kept."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmlet.agent.task_store import FileTaskStore
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.node.config import DaemonConfig
from swarmlet.node.host import runtimes
from swarmlet.node.host.runtimes import decide, describe_choice, existing_choice
from swarmlet.node.state.directory import RuntimeChoice, StateDir
from swarmlet.runtime import engine_address
from tests.mockengine import mock_engine

ENGINE_ID = 32 * "ab"


@pytest.fixture
def socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The default one of a host without any engine's program."""
    path = tmp_path / "d.sock"
    monkeypatch.delenv("DOCKER_HOST", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(runtimes, "ENGINE_PATHS", ())
    monkeypatch.setattr(engine_address, "DEFAULT_URL", f"unix://{path}")
    return path


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateDir]:
    state = StateDir(tmp_path / "state")
    yield state
    state.close()


def config(runtime: str = "auto", **others: str) -> DaemonConfig:
    return DaemonConfig(Path("/state"), Path("/socket"), runtime=runtime, **others)  # type: ignore[arg-type]


def install_engine(tmp_path: Path) -> None:
    program = tmp_path / "bin" / "dockerd"
    program.parent.mkdir()
    program.write_text("")
    program.chmod(0o755)


async def test_a_host_without_an_engine_uses_the_process_runtime(socket: Path) -> None:
    choice = await decide(config())

    assert choice.runtime == "process"
    assert describe_choice(choice) == (
        "Tasks on this node run as programs of the host, since this host has no Docker Engine."
    )


async def test_host_with_a_recent_engine_uses_the_docker_runtime(socket: Path) -> None:
    with mock_engine(socket) as engine:
        engine.oldest, engine.newest = (1, 44), (1, 52)

        choice = await decide(config())

    assert choice.runtime == "docker"
    assert describe_choice(choice) == (
        f"Tasks on this node run as containers of its Docker Engine, since there is {socket}."
    )


async def test_too_old_engine_is_an_error_without_fallback_to_the_process_runtime(socket: Path) -> None:
    with mock_engine(socket) as engine:
        engine.newest = (1, 40)

        with pytest.raises(
            FailedPrecondition, match=r"Docker Engine 20\.10 .*; or run the .* --runtime process"
        ):
            await decide(config())


async def test_an_installed_engine_that_is_not_running_is_an_error(socket: Path, tmp_path: Path) -> None:
    install_engine(tmp_path)

    with pytest.raises(FailedPrecondition, match=r"but there is .*/dockerd: start it, .* --runtime process"):
        await decide(config())


async def test_runtime_flag_overrides_detection(socket: Path) -> None:
    assert (await decide(config("process"))).runtime == "process"
    with pytest.raises(FailedPrecondition, match="but --runtime asks for it"):
        await decide(config("docker"))


def test_saved_docker_runtime_is_kept_while_the_engine_is_missing(socket: Path, state: StateDir) -> None:
    state.save_runtime(RuntimeChoice("docker", "there was an engine"))

    assert existing_choice(config(), state) == RuntimeChoice("docker", "there was an engine")


def test_saved_process_runtime_is_kept_after_an_engine_is_installed(
    socket: Path, state: StateDir, tmp_path: Path
) -> None:
    state.save_runtime(RuntimeChoice("process", "there was no engine"))
    install_engine(tmp_path)

    assert existing_choice(config(), state).runtime == "process"


def test_runtime_flag_replaces_the_saved_choice(socket: Path, state: StateDir) -> None:
    state.save_runtime(RuntimeChoice("docker", "there was an engine"))

    assert existing_choice(config("process"), state).runtime == "process"
    assert existing_choice(config(), state).runtime == "process"


def test_leaving_the_swarm_clears_the_saved_choice(state: StateDir) -> None:
    state.save_runtime(RuntimeChoice("docker", "there was an engine"))

    state.forget_swarm()

    assert state.runtime() is None


@pytest.mark.parametrize("runtime", ["docker", "process"])
def test_without_a_saved_choice_the_runtime_is_inferred_from_running_tasks(
    socket: Path, state: StateDir, tmp_path: Path, runtime: str
) -> None:
    if runtime == "process":
        install_engine(tmp_path)
    journal = FileTaskStore(state.worker / "tasks")
    for task_id, has_ended in (("before", True), ("now", False)):
        task = pb.Task(id=task_id)
        task.status.state = pb.TASK_STATE_SHUTDOWN if has_ended else pb.TASK_STATE_RUNNING
        is_container = (runtime == "docker") != has_ended
        task.status.container_status.container_id = ENGINE_ID if is_container else task_id
        journal.put(task)
    journal.put(pb.Task(id="not begun"))

    assert existing_choice(config(), state).runtime == runtime
    assert state.runtime() is not None


def test_without_a_saved_choice_or_tasks_the_runtime_is_detected_from_the_host(
    socket: Path, state: StateDir, tmp_path: Path
) -> None:
    install_engine(tmp_path)

    assert existing_choice(config(), state).runtime == "docker"
