"""The agent on a server that was booted from a snapshot of a node."""

import asyncio

import pytest

from swarmlet.agent.task_store import FileTaskStore
from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, Unavailable
from swarmlet.node.security.copies import CopyMark, OriginalAnswers
from tests.sim.harness.world.clock import run_virtually
from tests.simulated import Behaviour, SimulatedRuntime
from tests.unit.agent.fakes import FakeManager, an_agent, assigned


def test_a_task_that_was_about_to_start_waits_until_the_leader_accepts_this_server(tmp_path):
    async def main():
        manager, runtime, task = FakeManager(), SimulatedRuntime("h"), assigned()
        task.status.state = pb.TASK_STATE_STARTING
        FileTaskStore(tmp_path / "tasks").put(task)
        runtime.create(task, Behaviour())
        manager.error = Unavailable("the leader waits")

        async with an_agent(manager, runtime, tmp_path):
            await asyncio.sleep(60)
            assert runtime.starts == []

            manager.error = None
            manager.assign(task, complete=True)
            await manager.until_state(task, pb.TASK_STATE_RUNNING)

    run_virtually(main)


@pytest.mark.parametrize(
    ("error", "managers"),
    [(AlreadyExists("a\ncopy"), []), (OriginalAnswers("10.0.0.1:2377"), ["10.0.0.1:2377"])],
)
def test_the_mark_of_a_cloned_node_persists_its_reason_and_managers(tmp_path, error, managers):
    assert not CopyMark(tmp_path / "copy").reason

    CopyMark(tmp_path / "copy").set(error)

    mark = CopyMark(tmp_path / "copy")
    assert "a copy" in mark.reason and mark.managers == managers
