"""An agent starts no task before its first assignments, and has room for calls beside many open ones."""

import asyncio

from swarmlet.api import pb
from swarmlet.control.operations.runs import RUNS_MAX
from tests.sim.harness.world.clock import run_virtually
from tests.simulated import Behaviour, SimulatedRuntime
from tests.unit.agent.fakes import FakeManager, an_agent, assigned


def test_an_adopted_task_that_was_replaced_meanwhile_is_not_started(tmp_path):
    async def main():
        task = assigned()
        runtime = SimulatedRuntime("h", behaviour=lambda _: Behaviour(start_seconds=0.2))
        manager = FakeManager()
        async with an_agent(manager, runtime, tmp_path):
            manager.assign(task, complete=True)
            await manager.until_state(task, pb.TASK_STATE_STARTING)
        assert runtime.starts == []

        # The node was Down, and the task's replacement runs elsewhere.
        task.desired_state, manager = pb.TASK_STATE_SHUTDOWN, FakeManager()
        async with an_agent(manager, runtime, tmp_path):
            await asyncio.sleep(0.5)
            manager.assign(task, complete=True)
            await manager.until_state(task, pb.TASK_STATE_SHUTDOWN)
        return runtime.starts

    assert run_virtually(main) == []


def test_a_node_with_many_open_commands_still_responds_to_calls(tmp_path):
    async def main():
        manager = FakeManager()
        async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
            for number in range(RUNS_MAX):
                # Stands for any call that lasts, such as that of `service run`.
                call = pb.AgentCall(id=f"open{number}", stats=pb.StatsCall(follow=True))
                manager.say(pb.ManagerMessage(call=call))
            await asyncio.sleep(0.1)
            manager.say(pb.ManagerMessage(call=pb.AgentCall(id="next", disk_usage={})))
            await asyncio.sleep(1)
        return next(answer for answer in manager.answers if answer.call_id == "next").refusal

    assert run_virtually(main) == ""
