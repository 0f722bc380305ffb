"""The agent with a simulated runtime and a manager in memory."""

import asyncio
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from swarmlet.agent import agent as agents
from swarmlet.agent import readiness, taskmachine
from swarmlet.agent.task_store import FileTaskStore
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound, NotLeader, Unavailable
from swarmlet.network.table import EndpointTable
from swarmlet.runtime.base import TaskFailed
from swarmlet.util.task_set import run_to_completion
from tests.builders import NOW, a_service, a_task
from tests.sim.harness.world.clock import run_virtually
from tests.simulated import Behaviour, NoProxy, SimulatedController, SimulatedRuntime
from tests.unit.agent.fakes import NODE_ID, TIMEOUT_SECONDS, FakeManager, an_agent, assigned

RUNNING = pb.TASK_STATE_RUNNING
SHUTDOWN = pb.TASK_STATE_SHUTDOWN


def _stopping(task: pb.Task) -> pb.Task:
    changed = pb.Task()
    changed.CopyFrom(task)
    changed.desired_state = SHUTDOWN
    return changed


async def test_an_assigned_task_runs_until_its_desired_state_is_shutdown(tmp_path: Path) -> None:
    manager, runtime, task = FakeManager(), SimulatedRuntime("h"), assigned()

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        status = await manager.until_state(task, RUNNING)
        assert status.message == "started"
        assert status.container_status.container_id
        assert runtime.running_task_ids() == [task.id]

        manager.assign(_stopping(task))
        status = await manager.until_state(task, SHUTDOWN)

        assert status.message == "shutdown"
        assert runtime.running_task_ids() == []
        assert manager.history[task.id] == sorted(manager.history[task.id])


async def test_a_task_that_ends_by_itself_is_complete(tmp_path: Path) -> None:
    runtime = SimulatedRuntime("h", behaviour=lambda _: Behaviour(run_seconds=0.02))
    manager, task = FakeManager(), assigned()

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)

        status = await manager.until_state(task, pb.TASK_STATE_COMPLETE)

    assert status.message == "finished"


@pytest.mark.parametrize(
    ("behaviour", "state", "err", "message"),
    [
        (Behaviour(reject="No such image: x"), pb.TASK_STATE_REJECTED, "No such image: x", "preparing"),
        (Behaviour(fail_start="unhealthy"), pb.TASK_STATE_FAILED, "unhealthy", "starting"),
        (
            Behaviour(run_seconds=0.01, exit_code=3),
            pb.TASK_STATE_FAILED,
            "task: non-zero exit (3)",
            "started",
        ),
    ],
)
async def test_a_task_failure_is_reported_with_its_state_error_and_exit_code(
    tmp_path: Path, behaviour: Behaviour, state: pb.TaskState.ValueType, err: str, message: str
) -> None:
    manager, task = FakeManager(), assigned()

    async with an_agent(manager, SimulatedRuntime("h", behaviour=lambda _: behaviour), tmp_path):
        manager.assign(task, complete=True)

        status = await manager.until_state(task, state)

    assert (status.err, status.message) == (err, message)
    assert status.container_status.exit_code == behaviour.exit_code


async def test_a_task_with_the_desired_state_ready_is_prepared_but_not_started(tmp_path: Path) -> None:
    manager, runtime, task = FakeManager(), SimulatedRuntime("h"), assigned(pb.TASK_STATE_READY)

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, pb.TASK_STATE_READY)
        assert runtime.running_task_ids() == []

        task.desired_state = RUNNING
        manager.assign(task)
        await manager.until_state(task, RUNNING)


async def test_a_task_stopped_while_held_in_the_ready_state_never_starts(tmp_path: Path) -> None:
    manager, runtime, task = FakeManager(), SimulatedRuntime("h"), assigned(pb.TASK_STATE_READY)
    starts = []
    runtime.check_may_start = starts.append

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, pb.TASK_STATE_READY)
        manager.assign(_stopping(task))
        await manager.until_state(task, pb.TASK_STATE_SHUTDOWN)

    assert starts == []


async def test_a_shutdown_interrupts_a_long_preparation(tmp_path: Path) -> None:
    runtime = SimulatedRuntime("h", behaviour=lambda _: Behaviour(prepare_seconds=3600))
    manager, task = FakeManager(), assigned()

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, pb.TASK_STATE_PREPARING)
        manager.assign(_stopping(task))

        await manager.until_state(task, SHUTDOWN)


async def test_an_older_assignment_does_not_start_a_task_whose_desired_state_is_shutdown(
    tmp_path: Path,
) -> None:
    manager, runtime, task = FakeManager(), SimulatedRuntime("h"), assigned()

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(_stopping(task), complete=True)
        manager.assign(task, complete=True)
        await manager.until_state(task, SHUTDOWN)

    assert runtime.starts == []


async def test_a_removed_task_leaves_nothing_on_the_node(tmp_path: Path) -> None:
    manager, runtime, task = FakeManager(), SimulatedRuntime("h"), assigned()

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, RUNNING)
        manager.assign(removed_task_ids=[task.id])

        await _until_gone(runtime)

    assert FileTaskStore(tmp_path / "tasks").load() == []


@pytest.mark.integration
async def test_a_node_that_leaves_the_swarm_completes_its_pending_task_removals(tmp_path: Path) -> None:
    manager, orphan, task = FakeManager(), assigned(), assigned()
    runtime = SimulatedRuntime("h", behaviour=lambda _: Behaviour(stop_seconds=60.0))
    async with an_agent(manager, runtime, tmp_path / "old"):
        manager.assign(orphan, complete=True)
        await manager.until_state(orphan, RUNNING)
    runtime.remove_leftover = _never  # type: ignore[method-assign]

    again = FakeManager()
    async with an_agent(again, runtime, tmp_path / "new") as agent:
        again.assign(task, complete=True)
        await again.until_state(task, RUNNING)
        version = again.assign(removed_task_ids=[task.id])
        await again.until(lambda: version in again.applied)
    del runtime.remove_leftover
    await agent.remove_all_tasks()

    assert await runtime.leftovers() == []


async def test_running_tasks_are_adopted_without_any_manager(tmp_path: Path) -> None:
    manager, runtime, task = FakeManager(), SimulatedRuntime("h"), assigned()
    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, RUNNING)
    assert runtime.running_task_ids() == [task.id]

    nobody = FakeManager()
    nobody.error = Unavailable("no manager answers")
    async with an_agent(nobody, runtime, tmp_path):
        await nobody.until(lambda: nobody.attempts >= 3)
        assert runtime.running_task_ids() == [task.id]
        nobody.error = None

        await nobody.until_state(task, RUNNING)

    assert runtime.starts == [task.id]
    assert runtime.running_task_ids() == [task.id]


async def test_an_adopted_task_still_reports_its_end(tmp_path: Path) -> None:
    manager, runtime, task = FakeManager(), SimulatedRuntime("h"), assigned()
    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, RUNNING)
    runtime.end_task(task.id, 5)

    again = FakeManager()
    async with an_agent(again, runtime, tmp_path):
        status = await again.until_state(task, pb.TASK_STATE_FAILED)

    assert status.container_status.exit_code == 5


async def test_a_task_that_vanished_with_its_host_is_failed_and_not_run_again(tmp_path: Path) -> None:
    manager, runtime, task = FakeManager(), SimulatedRuntime("h"), assigned()
    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, RUNNING)
    runtime.lose_power()

    again = FakeManager()
    async with an_agent(again, runtime, tmp_path):
        status = await again.until_state(task, pb.TASK_STATE_FAILED)

    assert "restart" in status.err
    assert runtime.starts == [task.id]


async def test_a_task_that_the_manager_saw_running_is_not_run_again_by_a_node_that_lost_its_disk(
    tmp_path: Path,
) -> None:
    manager, runtime = FakeManager(), SimulatedRuntime("h")
    task = a_task(a_service(), state=RUNNING, node_id=NODE_ID)

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, pb.TASK_STATE_FAILED)

    assert runtime.starts == []


async def test_unassigned_tasks_are_removed_after_the_first_complete_assignment(tmp_path: Path) -> None:
    manager, runtime, orphan = FakeManager(), SimulatedRuntime("h"), assigned()
    async with an_agent(manager, runtime, tmp_path / "old"):
        manager.assign(orphan, complete=True)
        await manager.until_state(orphan, RUNNING)

    again = FakeManager()
    async with an_agent(again, runtime, tmp_path / "new"):
        await again.until(lambda: bool(again.hellos))
        assert runtime.running_task_ids() == [orphan.id]
        again.assign(complete=True)
        await _until_gone(runtime)


async def test_statuses_are_repeated_until_they_are_confirmed(tmp_path: Path) -> None:
    manager, task = FakeManager(), assigned()
    manager.confirms_reports = False

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, RUNNING)
        manager.hang_up()
        await manager.until(lambda: len(manager.hellos) == 2)
        before = len(manager.reports)
        await manager.until(lambda: len(manager.reports) > before)

        (update,) = manager.reports[before].updates
        assert (update.task_id, update.status.state) == (task.id, RUNNING)


async def test_a_new_heartbeat_period_takes_effect_at_once(tmp_path: Path) -> None:
    manager = FakeManager()
    manager.heartbeat_seconds = 3600.0

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        await manager.until(lambda: manager.heartbeats == 1)
        # On a busy machine the agent may miss the manager's answers, and begin another session.
        manager.heartbeat_seconds = 0.1
        manager.say(pb.ManagerMessage(session=pb.SessionInfo(heartbeat_period_ns=100_000_000)))

        await manager.until(lambda: manager.heartbeats >= 4)


async def test_task_resource_usage_is_reported_at_the_interval_set_by_the_manager(tmp_path: Path) -> None:
    manager, runtime, task = FakeManager(), SimulatedRuntime("h"), assigned()
    runtime.cpus_used = 0.5

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, RUNNING)
        for interval_seconds in (3600, 0.01):
            info = pb.SessionInfo(measured_service_ids=[task.service_id], heartbeat_period_ns=10**9)
            info.measure_interval_ns = int(interval_seconds * 1e9)
            manager.say(pb.ManagerMessage(session=info))

        await manager.until(lambda: any(report.tasks for report in manager.usages))

        used = next(report.tasks[0] for report in manager.usages if report.tasks)
        assert used.task_id == task.id
        assert used.nano_cpus > 0


async def test_the_agent_reconnects_if_its_heartbeats_are_not_acknowledged(tmp_path: Path) -> None:
    manager = FakeManager()
    manager.answers_heartbeats = False
    manager.heartbeat_seconds = 0.05

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        await manager.until(lambda: len(manager.hellos) >= 2)


async def test_the_agent_reconnects_when_a_follower_redirects_it_to_the_leader(tmp_path: Path) -> None:
    manager = FakeManager()
    manager.error = NotLeader("10.0.0.2:2377")

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        await manager.until(lambda: manager.attempts >= 2)


class AwayRuntime(SimulatedRuntime):
    """Answers while nothing is wrong, and once `answers` is set."""

    wrong = ""

    def __init__(self, hostname: str) -> None:
        super().__init__(hostname)
        self.answers = asyncio.Event()
        self.answers.set()

    async def describe(self) -> pb.NodeDescription:
        await self.answers.wait()
        if self.wrong:
            raise Unavailable(self.wrong)
        return await super().describe()


@pytest.mark.integration
async def test_a_node_reports_not_ready_until_its_runtime_responds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(readiness, "AWAY_SECONDS", 0.0)
    manager, runtime = FakeManager(), AwayRuntime("h")
    runtime.wrong = "permission denied"

    async with an_agent(manager, runtime, tmp_path) as agent:
        await manager.until(lambda: manager.reasons == ["permission denied"])
        assert agent.why_not_ready == "permission denied"
        assert manager.hellos == []

        runtime.wrong = ""
        await manager.until(lambda: len(manager.hellos) == 1)
        assert agent.why_not_ready == ""


async def test_a_slow_runtime_blocks_no_session_until_it_counts_as_hung(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(readiness, "TIMEOUT_SECONDS", 0.02)
    monkeypatch.setattr(agents, "RUNTIME_RETRY_SECONDS", 0.02)
    manager, runtime = FakeManager(), AwayRuntime("h")

    async with an_agent(manager, runtime, tmp_path) as agent:
        await manager.until(lambda: len(manager.hellos) == 1)
        runtime.answers.clear()
        manager.hang_up()
        await manager.until(lambda: len(manager.hellos) == 2)

        monkeypatch.setattr(readiness, "HUNG_SECONDS", 0.0)
        agent.describe_again()
        await manager.until(lambda: manager.reasons == ["the runtime (simulated) has not answered for 0 s"])

        runtime.answers.set()
        await manager.until(lambda: len(manager.hellos) == 3)


def test_a_slow_runtime_delays_only_the_first_attempt_to_reach_the_leader() -> None:
    async def seconds_waited() -> float:
        runtime = AwayRuntime("h")
        runtime.answers.clear()
        requested = readiness.Readiness(runtime, FakeManager())
        began = asyncio.get_running_loop().time()
        for _ in range(5):
            assert await requested.describe() is None
        await requested.close()
        return asyncio.get_running_loop().time() - began

    assert run_virtually(seconds_waited) == pytest.approx(readiness.TIMEOUT_SECONDS, abs=0.1)


def test_a_runtime_that_was_unreachable_is_not_ready_until_it_has_responded() -> None:
    async def start_slowly() -> None:
        runtime = AwayRuntime("h")
        checked = readiness.Readiness(runtime, FakeManager())
        runtime.wrong = "gone"
        assert await checked.describe() is None

        runtime.wrong = ""
        runtime.answers.clear()
        await asyncio.sleep(readiness.AWAY_SECONDS)
        with pytest.raises(readiness.NotReady, match="gone"):
            await checked.describe()

        runtime.answers.set()
        await asyncio.sleep(1)
        assert await checked.describe() is not None

    run_virtually(start_slowly)


async def test_a_long_runtime_outage_ends_the_session(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(readiness, "AWAY_SECONDS", 0.2)
    monkeypatch.setattr(agents, "RUNTIME_RETRY_SECONDS", 0.05)
    manager, runtime = FakeManager(), AwayRuntime("h")

    async with an_agent(manager, runtime, tmp_path) as agent:
        await manager.until(lambda: len(manager.hellos) == 1)
        runtime.wrong = "gone"
        agent.describe_again()

        await manager.until(lambda: "gone" in manager.reasons)


@pytest.mark.integration
async def test_the_agent_stops_if_the_manager_does_not_know_its_node(tmp_path: Path) -> None:
    manager = FakeManager()
    manager.error = NotFound("node is not part of this swarm")

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path) as agent:
        with pytest.raises(NotFound):
            await agent.run()


async def test_an_assignment_version_is_confirmed_only_after_the_proxy_has_applied_it(tmp_path: Path) -> None:
    manager, network = FakeManager(), _SlowProxy()

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, network):
        version = manager.assign(complete=True, services=[pb.ServiceEndpoints(service_id="s")])
        await manager.until(lambda: len(manager.hellos) == 1)
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await network.called.wait()
        assert manager.applied == []

        network.may_return.set()
        await manager.until(lambda: manager.applied == [version])

    assert [s.service_id for s in network.services] == ["s"]


async def test_an_assignment_that_the_kernel_refused_is_retried_and_then_confirmed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Refusing(NoProxy):
        refusals = 2

        async def apply(self, table: EndpointTable) -> None:
            if self.refusals:
                self.refusals -= 1
                raise FailedPrecondition("the kernel refused it")

    monkeypatch.setattr(agents, "TAKE_UP_AGAIN_SECONDS", 0.01)
    manager = FakeManager()

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, Refusing()):
        version = manager.assign(complete=True)
        await manager.until(lambda: manager.applied == [version])


async def test_the_network_gets_the_whole_endpoint_table_after_an_incremental_assignment(
    tmp_path: Path,
) -> None:
    manager, network = FakeManager(), _SlowProxy()
    network.may_return.set()

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, network):
        manager.assign(
            complete=True,
            services=[pb.ServiceEndpoints(service_id="s")],
            networks=[pb.Network(id="n1"), pb.Network(id="n2")],
            nodes=[pb.NodeAddress(node_id="one", address="192.0.2.1")],
        )
        version = manager.assign(
            removed_network_ids=["n1"], nodes=[pb.NodeAddress(node_id="two", address="192.0.2.2")]
        )
        await manager.until(lambda: version in manager.applied)

    assert [s.service_id for s in network.table.services] == ["s"]
    assert set(network.table.networks) == {"n2"}
    assert {i: n.address for i, n in network.table.nodes.items()} == {"one": "192.0.2.1", "two": "192.0.2.2"}


async def test_addresses_of_a_running_task_are_reported_as_the_network_exposes_them(tmp_path: Path) -> None:
    manager, task = FakeManager(), assigned()
    task.endpoint.ports.add(target_port=80, published_port=8080)

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, _SlowProxy()):
        manager.assign(task, complete=True)
        status = await manager.until_state(task, RUNNING)

    assert [a.address for a in status.endpoint_addresses] == ["192.0.2.1"]


@pytest.mark.integration
async def test_logs_are_sent_to_their_subscriber(tmp_path: Path) -> None:
    runtime = SimulatedRuntime("h", behaviour=lambda _: Behaviour(log_lines=("one", "two")))
    manager, task = FakeManager(), assigned()

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, RUNNING)
        manager.say(
            pb.ManagerMessage(
                log_subscription=pb.LogSubscription(
                    id="sub",
                    selector=pb.LogSelector(task_ids=[task.id, "unknown"]),
                    options=pb.LogOptions(stdout=True, stderr=True, tail=-1),
                )
            )
        )
        await manager.until(lambda: bool(manager.log_batches) and manager.log_batches[-1].last)

    lines = [line for batch in manager.log_batches for line in batch.lines]
    assert [line.data for line in lines] == [b"one", b"two"]
    assert {line.node_id for line in lines} == {NODE_ID}
    assert [batch.error for batch in manager.log_batches if batch.error] == [
        "task unknown is not on the node any more"
    ]


async def test_a_network_examination_returns_a_report_even_if_it_fails(tmp_path: Path) -> None:
    class Broken(NoProxy):
        async def diagnose(self, examination: pb.NetworkExamination) -> pb.NetworkReport:
            if examination.service_id == "broken":
                raise OSError("no such device")
            return pb.NetworkReport(balancer="nftables")

    manager = FakeManager()
    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, Broken()):
        await manager.until(lambda: bool(manager.hellos))
        for service_id in ("web", "broken"):
            examination = pb.NetworkExamination(id=service_id, service_id=service_id)
            manager.say(pb.ManagerMessage(network_examination=examination))
        await manager.until(lambda: len(manager.network_reports) == 2)

    by_id = {report.examination_id: report for report in manager.network_reports}
    assert by_id["web"].balancer == "nftables"
    assert by_id["web"].HasField("began") and by_id["web"].HasField("ended")
    assert list(by_id["broken"].errors) == ["cannot examine the networks: no such device"]


async def test_many_commands_may_wait_for_published_ports_at_once(tmp_path: Path) -> None:
    commands = 20
    all_ask = asyncio.Barrier(commands)

    class Busy(NoProxy):
        async def diagnose(self, examination: pb.NetworkExamination) -> pb.NetworkReport:
            await all_ask.wait()
            return pb.NetworkReport()

    manager = FakeManager()
    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, Busy()):
        await manager.until(lambda: bool(manager.hellos))
        for number in range(commands):
            examination = pb.NetworkExamination(id=str(number), service_id="web")
            manager.say(pb.ManagerMessage(network_examination=examination))

        await manager.until(lambda: len(manager.network_reports) == commands)


class _SlowProxy(NoProxy):
    def __init__(self) -> None:
        self.called = asyncio.Event()
        self.may_return = asyncio.Event()
        self.table = EndpointTable()
        self.services: list[pb.ServiceEndpoints] = []

    async def apply(self, table: EndpointTable) -> None:
        self.table = table
        self.services = list(table.services)
        self.called.set()
        await self.may_return.wait()

    async def expose(
        self, task: pb.Task, addresses: Sequence[pb.EndpointAddress]
    ) -> Sequence[pb.EndpointAddress]:
        return [
            pb.EndpointAddress(target_port=a.target_port, address="192.0.2.1", port=a.port) for a in addresses
        ]


async def _until_gone(runtime: SimulatedRuntime) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while await runtime.leftovers():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


@pytest.mark.parametrize("defect", [RuntimeError("defect"), asyncio.CancelledError()])
async def test_an_unexpected_exception_ends_the_session_but_not_the_agent(
    tmp_path: Path, defect: BaseException
) -> None:
    manager, task = FakeManager(), assigned()
    manager.error = defect

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        await manager.until(lambda: manager.attempts > 0)
        manager.error = None
        manager.assign(task, complete=True)

        await manager.until_state(task, RUNNING)


async def test_a_log_follower_gets_the_lines_of_a_task_not_yet_assigned_to_the_agent(tmp_path: Path) -> None:
    runtime = SimulatedRuntime("h", behaviour=lambda _: Behaviour(log_lines=("one",)))
    manager, task = FakeManager(), assigned()
    options = pb.LogOptions(stdout=True, tail=-1, follow=True)
    selector = pb.LogSelector(task_ids=[task.id])

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(complete=True)
        subscription = pb.LogSubscription(id="sub", selector=selector, options=options)
        manager.say(pb.ManagerMessage(log_subscription=subscription))
        # At once: if the connection breaks, the manager has to know what it was for.
        await manager.until(lambda: [batch.subscription_id for batch in manager.log_batches] == ["sub"])
        manager.assign(task)
        await manager.until(lambda: any(batch.lines for batch in manager.log_batches))

    assert [line.data for batch in manager.log_batches for line in batch.lines] == [b"one"]


async def test_a_task_starts_only_after_the_removed_task_of_its_slot_has_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_end, shutdown = asyncio.Event(), SimulatedController.shutdown

    async def held_shutdown(controller):
        await may_end.wait()
        await shutdown(controller)

    monkeypatch.setattr(SimulatedController, "shutdown", held_shutdown)
    runtime = SimulatedRuntime("h")
    manager, old, new = FakeManager(), assigned(), assigned()
    for task in (old, new):
        task.service_name, task.slot = "db", 1

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(old, complete=True)
        await manager.until_state(old, RUNNING)
        manager.assign(new, removed_task_ids=[old.id])
        await manager.until(lambda: "waiting" in manager.statuses.get(new.id, pb.TaskStatus()).message)
        assert runtime.running_task_ids() == [old.id]
        may_end.set()
        await manager.until_state(new, RUNNING)

    assert runtime.running_task_ids() == [new.id]


def test_a_task_starts_only_once_the_runtime_has_confirmed_the_end_of_its_predecessor(tmp_path, monkeypatch):
    terminate, is_engine_away = SimulatedController.terminate, True

    async def failing_terminate(controller):
        if is_engine_away:
            raise Unavailable("the engine does not answer")
        await terminate(controller)

    async def story():
        nonlocal is_engine_away
        manager, runtime, old, new = FakeManager(), SimulatedRuntime("h"), assigned(), assigned()
        for task in (old, new):
            task.service_name, task.slot = "db", 1
        async with an_agent(manager, runtime, tmp_path):
            manager.assign(old, complete=True)
            await manager.until_state(old, RUNNING)
            runtime.end_task(old.id, 1)
            await manager.until_state(old, pb.TASK_STATE_FAILED)

            manager.assign(new)
            await asyncio.sleep(60)
            assert runtime.starts == [old.id]
            assert "to confirm the end of it: the engine does not" in manager.statuses[new.id].wait_reason

            is_engine_away = False
            await manager.until_state(new, RUNNING)

    monkeypatch.setattr(SimulatedController, "terminate", failing_terminate)
    run_virtually(story)


@pytest.mark.parametrize(
    ("known", "volume"), [(RUNNING, ""), (RUNNING, "data"), (pb.TASK_STATE_ORPHANED, "")]
)
async def test_tasks_of_one_slot_overlap_only_without_volumes_and_if_managers_see_the_old_one_running(
    tmp_path: Path, known: pb.TaskState.ValueType, volume: str
) -> None:
    runtime = SimulatedRuntime("h", behaviour=lambda _: Behaviour(stop_seconds=3600))
    manager, old, new = FakeManager(), assigned(), assigned()
    for task in (old, new):
        task.service_id, task.service_name, task.slot = "s1", "web", 1
        if volume:
            task.spec.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source=volume, target="/data")

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(old, complete=True)
        await manager.until_state(old, RUNNING)
        old.desired_state, old.status.state = pb.TASK_STATE_SHUTDOWN, known
        manager.assign(old, new)

        if known == RUNNING and not volume:
            await manager.until_state(new, RUNNING)
        else:
            await manager.until(lambda: "waiting" in manager.statuses.get(new.id, pb.TaskStatus()).message)


async def test_single_writer_waits_for_the_stopping_task_of_another_slot(tmp_path):
    runtime = SimulatedRuntime("h", behaviour=lambda _: Behaviour(stop_seconds=3600))
    manager, old, new = FakeManager(), assigned(), assigned()
    for slot, task in enumerate((new, old), start=1):
        task.service_id, task.service_name, task.slot = "s1", "db", slot
        task.spec.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")
    new.spec.placement.single_writer = True

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(old, complete=True)
        await manager.until_state(old, RUNNING)
        old.desired_state = pb.TASK_STATE_REMOVE
        manager.assign(old, new)

        await manager.until(lambda: "waiting" in manager.statuses.get(new.id, pb.TaskStatus()).message)


def test_clean_up_of_an_interrupted_call_delays_later_calls_and_the_stop_but_no_session(tmp_path):
    steps = []

    class SlowDisk(SimulatedRuntime):
        async def volume_call(self, call, inputs):
            steps.append(f"{call.name} begun")
            try:
                yield pb.VolumeAnswer()
                await anext(inputs)
            finally:
                await run_to_completion(asyncio.sleep(5))
                steps.append(f"{call.name} removed")

    def copy(name):
        return pb.ManagerMessage(call=pb.AgentCall(id=name, volume=pb.VolumeCall(name=name)))

    async def story():
        manager = FakeManager()
        async with an_agent(manager, SlowDisk("h"), tmp_path):
            manager.say(copy("first"))
            await manager.until(lambda: len(manager.answers) == 1)
            manager.hang_up()
            await manager.until(lambda: len(manager.hellos) == 2)
            steps.append("new session")
            manager.say(copy("second"))
            await manager.until(lambda: len(manager.answers) == 2)
        assert steps == ["first begun", "new session", "first removed", "second begun", "second removed"]

    run_virtually(story)


async def _never(_task_id: str) -> None:
    """As long as a task takes that does not heed its stop signal."""
    await asyncio.Event().wait()


# ---- faults of the runtime and the network


@pytest.mark.parametrize(
    ("owner", "method", "error", "reason"),
    [
        (SimulatedController, "start", KeyError("defect"), "runtime failed: KeyError('defect')"),
        (NoProxy, "expose", OSError("no port"), "cannot make the task reachable: no port"),
    ],
)
async def test_an_unexpected_error_fails_its_task(tmp_path, monkeypatch, owner, method, error, reason):
    monkeypatch.setattr(owner, method, AsyncMock(side_effect=error))
    manager, task = FakeManager(), assigned()

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        manager.assign(task, complete=True)

        assert (await manager.until_state(task, pb.TASK_STATE_FAILED)).err == reason


async def test_a_task_that_cannot_be_stopped_is_killed_before_it_is_reported_as_ended(tmp_path, monkeypatch):
    monkeypatch.setattr(SimulatedController, "shutdown", AsyncMock(side_effect=Unavailable("no answer")))
    manager, task = FakeManager(), assigned()

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, RUNNING)
        manager.assign(_stopping(task))

        assert (await manager.until_state(task, SHUTDOWN)).container_status.pid == 0


async def test_a_failed_step_reports_its_last_lines_without_control_characters(tmp_path):
    lines = ("first", *["x"] * (taskmachine.OUTPUT_LINES - 1), "\x1b[31mno such table\x07", "")
    runtime = SimulatedRuntime(
        "h", behaviour=lambda _: Behaviour(run_seconds=0, exit_code=1, log_lines=lines)
    )
    manager, step, replica = FakeManager(), assigned(), assigned()
    step.one_off = pb.ONE_OFF_PRE_START

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(step, replica, complete=True)

        outputs = [(await manager.until_state(task, pb.TASK_STATE_FAILED)).output for task in (step, replica)]

    assert outputs == ["x\n" * (taskmachine.OUTPUT_LINES - 2) + "no such table", ""]


# ---- calls of the manager


def _exec(task: pb.Task, **fields: object) -> pb.ManagerMessage:
    return pb.ManagerMessage(call=pb.AgentCall(id="call", exec={"task_id": task.id, **fields}))


async def _answers(manager: FakeManager) -> list[pb.AgentAnswer]:
    await manager.until(
        lambda: any(each.refusal or each.exec.HasField("exit_code") for each in manager.answers)
    )
    return manager.answers


def _a_run() -> pb.Task:
    task = assigned(pb.TASK_STATE_COMPLETE)
    task.one_off = pb.ONE_OFF_RUN
    return task


def test_a_one_off_task_starts_only_for_its_client_who_gets_all_its_output(tmp_path):
    async def story():
        runtime = SimulatedRuntime(
            "h", behaviour=lambda _: Behaviour(run_seconds=1, exit_code=3, log_lines=("hi",))
        )
        manager, task = FakeManager(), _a_run()
        async with an_agent(manager, runtime, tmp_path):
            manager.assign(task, complete=True)
            await asyncio.sleep(60)
            assert (runtime.starts, manager.statuses[task.id].wait_reason) == (
                [],
                "waits for its client to connect",
            )

            manager.say(_exec(task, start=True))

            started, said, ended = (each.exec for each in await _answers(manager))
        assert (started.started.task_id, said.stdout, ended.exit_code) == (task.id, b"hi\n", 3)

    run_virtually(story)


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_one_off_task_ends_with_its_clients_session_or_daemon(tmp_path, is_restarted):
    manager, runtime, task = FakeManager(), SimulatedRuntime("h"), _a_run()

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, pb.TASK_STATE_READY)
        manager.say(_exec(task, start=True))
        await manager.until_state(task, RUNNING)
        if not is_restarted:
            manager.hang_up()
            await manager.until_state(task, SHUTDOWN)
    if is_restarted:
        async with an_agent(manager, runtime, tmp_path):
            await manager.until_state(task, SHUTDOWN)

    assert runtime.running_task_ids() == []


@pytest.mark.parametrize(
    ("task", "reason"),
    [(_a_run(), "no such user"), (assigned(pb.TASK_STATE_READY), "the task does not wait for a client")],
)
async def test_a_client_gets_the_reason_why_its_one_off_task_does_not_start(tmp_path, task, reason):
    manager, runtime = (
        FakeManager(),
        SimulatedRuntime("h", behaviour=lambda _: Behaviour(fail_start="no such user")),
    )

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, pb.TASK_STATE_READY)
        manager.say(_exec(task, start=True))

        assert [each.refusal for each in await _answers(manager)] == [reason]


@pytest.mark.parametrize(
    ("error", "rest"),
    [
        (None, [{"exit_code": 0}]),
        (TaskFailed("not found", exit_code=127), [{"stderr": b"not found\n"}, {"exit_code": 127}]),
    ],
)
async def test_a_detached_command_ends_its_call_at_once(tmp_path, monkeypatch, error, rest):
    monkeypatch.setattr(SimulatedController, "execute_detached", execute := AsyncMock(side_effect=error))
    manager, task, spec = FakeManager(), assigned(), pb.ExecSpec(command=["sleep"], detach=True)

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, RUNNING)
        manager.say(_exec(task, spec=spec))
        await _answers(manager)

    execute.assert_awaited_once_with(spec)
    assert [each.exec for each in manager.answers[1:]] == [pb.ExecOutput(**each) for each in rest]


async def test_an_unknown_call_from_a_newer_manager_is_refused(tmp_path):
    manager = FakeManager()

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        manager.say(pb.ManagerMessage(call=pb.AgentCall(id="call")))

        assert "does not support this" in (await _answers(manager))[0].refusal


# ---- what the daemon gives and asks


async def test_the_node_description_includes_the_fields_that_the_daemon_supplies(tmp_path):
    manager, infos, guest = FakeManager(), [], pb.Guest(endpoint_id="e1")
    tls_info, departure, expiry = pb.TLSInfo(trust_root="root"), pb.Departure(), NOW + timedelta(days=1)
    options = {
        "tls_info": lambda: tls_info,
        "certificate_dates": lambda: (NOW, expiry),
        "standalone_containers": AsyncMock(return_value=[guest]),
        "describe_network": lambda description: description.data_path.CopyFrom(pb.DataPath(interface="wg0")),
        "is_reboot_required": lambda: True,
        "on_session": infos.append,
    }

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, **options) as agent:
        await manager.until(lambda: manager.heartbeats > 0)
        agent.announce(departure)
        manager.hang_up()
        await manager.until(lambda: len(manager.hellos) == 2)

    first, described = (hello.description for hello in manager.hellos)
    assert (described.tls_info, list(described.guests), described.reboot_required) == (
        tls_info,
        [guest],
        True,
    )
    assert described.certificate_starts_at.seconds == NOW.timestamp()
    assert described.certificate_expires_at.seconds == expiry.timestamp()
    assert (first.HasField("departure"), described.HasField("departure")) == (False, True)
    assert described.data_path.interface == "wg0" and infos


def test_an_agent_tracks_how_long_it_has_been_without_a_session(tmp_path):
    async def story():
        manager = FakeManager()
        manager.error = Unavailable("no manager answers")
        async with an_agent(manager, SimulatedRuntime("h"), tmp_path) as agent:
            await asyncio.sleep(100)
            assert agent.cut_off_seconds == pytest.approx(100, abs=0.5)

            manager.error = None
            await asyncio.sleep(100)
            assert agent.cut_off_seconds == 0

    run_virtually(story)


def test_an_agent_is_idle_once_its_tasks_have_ended_and_their_statuses_are_confirmed(tmp_path):
    async def story():
        manager, task, found = FakeManager(), assigned(), []
        async with an_agent(manager, SimulatedRuntime("h"), tmp_path) as agent:
            for tasks, manager.confirms_reports in (([task], True), ([_stopping(task)], False)):
                manager.assign(*tasks, complete=True)
                await asyncio.sleep(2)
                found.append(agent.is_idle)
            manager.confirms_reports = True
            manager.hang_up()
            await asyncio.sleep(5)
            return [*found, agent.is_idle]

    assert run_virtually(story) == [False, False, True]


def test_the_daemon_can_report_its_node_as_not_ready_and_as_down(tmp_path):
    async def story():
        manager = FakeManager()
        async with an_agent(manager, SimulatedRuntime("h"), tmp_path) as agent:
            await manager.until(lambda: manager.heartbeats > 0)
            agent.set_unavailable_reason("no overlays")
            await manager.until(lambda: manager.reasons == ["no overlays"])
            agent.set_unavailable_reason("")
            await manager.until(lambda: len(manager.hellos) == 2)
        await agent.report_down("it has left")
        assert manager.reasons == ["no overlays", "it has left"]

    run_virtually(story)


@pytest.mark.parametrize("is_transferring", [False, True])
def test_the_heartbeat_timeout_is_longer_during_a_volume_transfer(tmp_path, is_transferring):
    class Receiving(SimulatedRuntime):
        async def volume_call(self, call, inputs):
            yield pb.VolumeAnswer()
            await anext(inputs)

    async def story():
        manager, clock = FakeManager(), asyncio.get_running_loop().time
        manager.answers_heartbeats = False
        async with an_agent(manager, Receiving("h"), tmp_path):
            if is_transferring:
                manager.say(pb.ManagerMessage(call=pb.AgentCall(id="copy", volume={"name": "data"})))
            await manager.until(lambda: len(manager.hellos) == 1)
            began = clock()
            await manager.until(lambda: len(manager.hellos) == 2)
            return clock() - began

    expected = agents.TRANSFER_SILENT_SECONDS if is_transferring else agents.SILENT_PERIODS
    assert run_virtually(story) == pytest.approx(expected, abs=1)


async def test_ports_that_the_node_publishes_for_a_task_are_reported_once_and_not_as_its_addresses(tmp_path):
    port = pb.PortConfig(target_port=80, published_port=8080, publish_mode=pb.PUBLISH_MODE_HOST)

    class Publishing(NoProxy):
        async def expose(self, task, addresses):
            return [
                pb.EndpointAddress(port=80, host_ports=[port], is_ipv6_only=each) for each in (False, True)
            ]

    manager, task = FakeManager(), assigned()
    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, Publishing()):
        manager.assign(task, complete=True)
        status = await manager.until_state(task, RUNNING)

    assert (list(status.port_status.ports), list(status.endpoint_addresses)) == (
        [port],
        [pb.EndpointAddress(port=80)],
    )
