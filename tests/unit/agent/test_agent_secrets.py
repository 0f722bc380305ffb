"""Secrets and configs on a node: there for the task that needs them, and gone with it."""

from collections.abc import Callable
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.runtime.base import TaskResources
from tests.builders import a_secret, a_service, a_task
from tests.simulated import Behaviour, SimulatedController, SimulatedRuntime
from tests.unit.agent.fakes import NODE_ID, FakeManager, an_agent, assigned
from tests.unit.runtime.builders import eventually

RUNNING = pb.TASK_STATE_RUNNING


async def test_secrets_may_arrive_before_the_tasks_that_need_them(tmp_path: Path) -> None:
    manager, secret, service = FakeManager(), a_secret(data=b"ahead"), a_service()
    service.spec.task_template.container_spec.secrets.add(secret_id=secret.id)
    task = a_task(service, state=pb.TASK_STATE_ASSIGNED, node_id=NODE_ID)
    given: list[TaskResources] = []

    class Runtime(SimulatedRuntime):
        def controller(
            self, task: pb.Task, resources: TaskResources, progress: Callable[[str], None]
        ) -> SimulatedController:
            given.append(resources)
            return super().controller(task, resources, progress)

    async with an_agent(manager, Runtime("h"), tmp_path):
        manager.say(pb.ManagerMessage(assignments_part=pb.Assignments(secrets=[secret])))
        manager.assign(task, complete=True)
        await manager.until_state(task, RUNNING)

    assert [dict(resources.secrets) for resources in given] == [{secret.id: secret}]


async def test_nothing_secret_is_written_to_the_state_directory(tmp_path: Path) -> None:
    manager = FakeManager()
    secret = a_secret(data=b"very-hidden")
    service = a_service()
    container = service.spec.task_template.container_spec
    container.secrets.add(secret_id=secret.id)
    container.pull_auth = b"registry-password"
    task = a_task(service, state=pb.TASK_STATE_ASSIGNED, node_id=NODE_ID)

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        manager.assign(task, complete=True, secrets=[secret])
        await manager.until_state(task, RUNNING)

    written = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert task.id.encode() in written
    assert b"very-hidden" not in written
    assert b"registry-password" not in written


class _RuntimeWithFiles(SimulatedRuntime):
    """Knows whose secrets and configs are on the node."""

    def __init__(self, behaviour: Behaviour) -> None:
        super().__init__("h", behaviour=lambda _task: behaviour)
        self.files: set[str] = set()

    def controller(
        self, task: pb.Task, resources: TaskResources, progress: Callable[[str], None]
    ) -> SimulatedController:
        return _ControllerWithFiles(self, task)

    async def remove_leftover(self, task_id: str) -> None:
        self.files.discard(task_id)

    async def have_none(self) -> bool:
        return not self.files


class _ControllerWithFiles(SimulatedController):
    def __init__(self, runtime: _RuntimeWithFiles, task: pb.Task) -> None:
        super().__init__(runtime, task)
        self._of = (runtime.files, task.id)

    async def prepare(self) -> None:
        files, task_id = self._of
        files.add(task_id)
        await super().prepare()

    async def release(self) -> None:
        files, task_id = self._of
        files.discard(task_id)


@pytest.mark.parametrize(
    ("behaviour", "state"),
    [
        (Behaviour(run_seconds=0.01), pb.TASK_STATE_COMPLETE),
        (Behaviour(reject="no such image"), pb.TASK_STATE_REJECTED),
    ],
)
async def test_an_ended_task_kept_as_history_has_no_secret_files(
    tmp_path: Path, behaviour: Behaviour, state: pb.TaskState.ValueType
) -> None:
    manager, runtime, task = FakeManager(), _RuntimeWithFiles(behaviour), assigned()

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, state)
        await eventually(runtime.have_none)


async def test_a_task_that_vanished_with_its_host_keeps_no_secret_files(tmp_path: Path) -> None:
    manager, runtime, task = FakeManager(), _RuntimeWithFiles(Behaviour()), assigned()
    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, RUNNING)
    assert runtime.files == {task.id}
    runtime.lose_power()

    async with an_agent(FakeManager(), runtime, tmp_path):
        await eventually(runtime.have_none)


async def test_secret_files_of_a_half_prepared_task_are_removed_once_it_is_unassigned(tmp_path: Path) -> None:
    manager, runtime, task = FakeManager(), _RuntimeWithFiles(Behaviour(prepare_seconds=60)), assigned()
    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, pb.TASK_STATE_PREPARING)
    assert (await runtime.leftovers(), runtime.files) == ([], {task.id})

    again = FakeManager()
    async with an_agent(again, runtime, tmp_path):
        again.assign(complete=True)
        await eventually(runtime.have_none)
