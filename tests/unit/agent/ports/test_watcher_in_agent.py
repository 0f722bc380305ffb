"""A task is ready while its expected ports accept connections, and runs once its routed ports listen."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from swarmlet.api import pb
from tests.sim.harness.world.clock import run_virtually
from tests.simulated import Behaviour, SimulatedRuntime
from tests.simulated_sockets import SimulatedSockets, simulate_sockets
from tests.unit.agent.fakes import FakeManager, an_agent, assigned

STARTING, RUNNING, FAILED = pb.TASK_STATE_STARTING, pb.TASK_STATE_RUNNING, pb.TASK_STATE_FAILED


@pytest.fixture
def server(monkeypatch):
    sockets = SimulatedSockets()
    simulate_sockets(monkeypatch, lambda _: sockets)
    return sockets


def routed(*ports):
    task = assigned()
    task.endpoint.spec.routes.extend(pb.Route(host=f"{port}.test", target_port=port) for port in ports)
    task.networks_attachments.add(addresses=["10.0.0.5/24"]).network.spec.ingress = True
    return task


def status_after(seconds, task, directory, runtime=None):
    async def main():
        manager = FakeManager()
        async with an_agent(manager, runtime or SimulatedRuntime("h"), directory):
            manager.assign(task, complete=True)
            await asyncio.sleep(seconds)
        return manager.statuses[task.id]

    return run_virtually(main)


@pytest.mark.integration
def test_a_slow_starter_runs_once_all_its_ports_are_open_also_after_a_restart_of_the_daemon(server, tmp_path):
    async def main():
        manager, runtime, task = FakeManager(), SimulatedRuntime("h"), routed(80, 9000)
        server.ports.add(80)
        for _ in range(2):
            async with an_agent(manager, runtime, tmp_path):
                manager.assign(task, complete=True)
                await asyncio.sleep(100)
                status = manager.statuses[task.id]
                assert (status.state, status.closed_ports.ports) == (STARTING, [9000])
        async with an_agent(manager, runtime, tmp_path):
            manager.assign(task, complete=True)
            server.ports.add(9000)
            assert not (await manager.until_state(task, RUNNING)).HasField("closed_ports")

    run_virtually(main)


@pytest.mark.parametrize(("opens_after", "noticed_within"), [(0.1, 0.1), (60, 1)])
def test_a_task_becomes_running_soon_after_its_routed_port_opens(
    server, tmp_path, opens_after, noticed_within
):
    async def main():
        manager, task = FakeManager(), routed(80)
        async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
            manager.assign(task, complete=True)
            await manager.until_state(task, STARTING)
            await asyncio.sleep(opens_after)
            server.ports.add(80)
            await asyncio.sleep(noticed_within)
            return manager.statuses[task.id].state

    assert run_virtually(main) == RUNNING


def test_a_task_whose_port_never_opens_is_stopped_and_names_both_ports(server, tmp_path):
    runtime = SimulatedRuntime("h")
    server.ports.add(80)

    status = status_after(125, routed(8080), tmp_path, runtime)

    assert (status.state, status.closed_ports.ports) == (FAILED, [8080])
    assert (
        status.err == "task: after 120 s, nothing accepts connections on port 8080 (the task listens on 80)"
    )
    assert runtime.running_task_ids() == []


@pytest.mark.integration
@pytest.mark.parametrize(
    ("start_period", "after", "state"),
    [(600, 590, STARTING), (600, 610, FAILED), (1, 25, STARTING), (1, 35, FAILED)],
)
def test_the_start_period_sets_how_long_a_task_may_take_to_open_its_port(
    server, tmp_path, start_period, after, state
):
    task = routed(80)
    task.spec.container_spec.healthcheck.start_period_ns = start_period * 10**9

    assert status_after(after, task, tmp_path).state == state


@pytest.mark.parametrize(
    ("exit_code", "state", "err"), [(0, pb.TASK_STATE_COMPLETE, ""), (3, FAILED, "task: non-zero exit (3)")]
)
def test_a_task_that_exits_before_it_listens_reports_its_exit_and_no_closed_port(
    server, tmp_path, exit_code, state, err
):
    runtime = SimulatedRuntime("h", behaviour=lambda _: Behaviour(run_seconds=5, exit_code=exit_code))

    status = status_after(10, routed(80), tmp_path, runtime)

    assert (status.state, status.err, status.closed_ports.ports) == (state, err, [])


def test_a_task_that_was_started_unchecked_keeps_running_and_its_closed_port_is_reported(server, tmp_path):
    async def main():
        manager, runtime, task = FakeManager(), SimulatedRuntime("h"), routed(80)
        server.ports.add(80)
        async with an_agent(manager, runtime, tmp_path):
            manager.assign(task, complete=True)
            await manager.until_state(task, RUNNING)
        server.ports.clear()

        async with an_agent(manager, runtime, tmp_path):
            await asyncio.sleep(600)
            status = manager.statuses[task.id]
            assert (status.state, status.closed_ports.ports) == (RUNNING, [80])
            server.ports.add(80)
            await manager.until(lambda: not manager.statuses[task.id].HasField("closed_ports"))

    run_virtually(main)


def test_routes_are_awaited_if_their_port_has_no_visible_listener(server, tmp_path):
    server.is_hidden = True
    assert status_after(10, routed(80), tmp_path / "closed").state == STARTING

    server.ports.add(80)
    status = status_after(10, routed(80), tmp_path / "open")

    assert (status.state, status.HasField("not_ready"), server.probes) == (RUNNING, False, [80])


def expecting(**ports):
    task = assigned()
    task.expected_ports.CopyFrom(pb.ExpectedPorts(**ports))
    return task


@asynccontextmanager
async def watched(task, directory, manager=None, runtime=None):
    """Runs the task, and yields a function that returns its status after some more seconds."""
    manager = manager or FakeManager()

    async def after(seconds):
        await asyncio.sleep(seconds)
        return manager.statuses[task.id]

    async with an_agent(manager, runtime or SimulatedRuntime("h"), directory):
        manager.assign(task, complete=True)
        yield after


def test_a_port_gets_one_probe_through_restarts_of_the_daemon_and_of_its_listener(server, tmp_path):
    async def main():
        manager, runtime, task = FakeManager(), SimulatedRuntime("h"), expecting(required=[3306])
        steps = [([], False), ([3306], False), ([3306], False), ([3306], True), ([], True), ([3306], True)]
        for ports, accepts in steps:
            server.ports, server.accepts = set(ports), accepts
            async with watched(task, tmp_path, manager, runtime) as after:
                status = await after(60)
            assert status.state == RUNNING
            assert status.HasField("not_ready") == (not (ports and accepts))
            assert status.not_ready.is_starting == (not accepts)

    run_virtually(main)
    assert server.probes == [3306]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("loopback_ports", "start_period", "limit"),
    [([], 0, 600), ([], 900, 900), ([80], 0, 60), ([80], 90, 90), ([81], 0, 600)],
)
def test_a_slow_task_becomes_overdue_and_is_not_killed(server, tmp_path, loopback_ports, start_period, limit):
    async def main():
        task = expecting(required=[80])
        task.spec.container_spec.healthcheck.start_period_ns = start_period * 10**9
        server.loopback_ports.update(loopback_ports)
        async with watched(task, tmp_path) as after:
            assert not (await after(limit - 2)).not_ready.is_overdue
            assert (await after(4)).not_ready.is_overdue
            server.ports.add(80)
            status = await after(1)
            assert (status.state, status.HasField("not_ready")) == (RUNNING, False)

    run_virtually(main)


@pytest.mark.parametrize("fault", ["closed", "frozen"])
def test_a_port_fault_and_its_recovery_are_reported_within_five_seconds(server, tmp_path, fault):
    async def main():
        server.ports.add(80)
        async with watched(expecting(required=[80]), tmp_path) as after:
            for seconds in (100, 10.4, 10.8):
                assert not (await after(seconds)).HasField("not_ready")
                server.ports, server.accepts, server.queue = {80} if fault == "frozen" else set(), False, [1]
                assert "port 80" in (await after(4.6)).not_ready.reason
                server.ports, server.accepts = {80}, True
                assert not (await after(2)).HasField("not_ready")

    run_virtually(main)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("request_seconds", "arrivals", "stalls"), [(0.1, 1, 0), (2, 1, 0), (1, 3, 0), (8, 1, 1)]
)
def test_a_busy_server_whose_queue_moves_stays_ready(server, tmp_path, request_seconds, arrivals, stalls):
    async def main():
        server.ports.add(80)
        async with watched(expecting(required=[80]), tmp_path) as after:
            await after(10)
            server.accepts, server.queue = False, [object() for _ in range(5)]
            began = set()
            for _ in range(100):
                began.add((await after(request_seconds)).not_ready.since.ToNanoseconds())
                server.queue = [*server.queue[1:], *(object() for _ in range(arrivals))]
            return len(began - {0})

    assert run_virtually(main) == stalls


@pytest.mark.parametrize(("ports", "abandoned"), [([8080], [80]), ([], []), ([9010, 41000], [])])
def test_an_unpublished_port_is_abandoned_only_if_the_task_opens_a_new_port(
    server, tmp_path, ports, abandoned
):
    async def main():
        server.ports.update(ports)
        async with watched(expecting(movable=[80], unused=[9010, 40000]), tmp_path) as after:
            status = await after(4)
            assert (status.observed_ports.abandoned, status.HasField("not_ready")) == (
                abandoned,
                not abandoned,
            )

    run_virtually(main)


@pytest.mark.integration
def test_a_program_that_keeps_opening_random_ports_does_not_cause_endless_reports(server, tmp_path):
    async def main():
        async with watched(expecting(required=[21]), tmp_path) as after:
            statuses = set()
            for port in range(40000, 40100):
                server.ports = {21, port}
                statuses.add((await after(30)).SerializeToString())
            return len(statuses)

    assert run_virtually(main) <= 20


def test_running_means_ready_where_sockets_cannot_be_observed(monkeypatch, tmp_path):
    simulate_sockets(monkeypatch, lambda _: None)

    status = status_after(1, expecting(required=[80]), tmp_path)

    assert (status.state, status.HasField("not_ready")) == (RUNNING, False)
