"""A task with routes runs only once their ports accept connections."""

import asyncio
import socket
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from swarmlet.agent import routed_ports
from swarmlet.api import pb
from tests.sim.harness.world.clock import run_virtually
from tests.simulated import Behaviour, SimulatedController, SimulatedRuntime
from tests.unit.agent.fakes import FakeManager, an_agent, assigned

STARTING, RUNNING, FAILED = pb.TASK_STATE_STARTING, pb.TASK_STATE_RUNNING, pb.TASK_STATE_FAILED


class Server:
    def __init__(self):
        self.ports = set()

    async def accepts(self, port):
        return port in self.ports

    async def listening(self):
        return list(map(str, sorted(self.ports)))


@pytest.fixture
def server(monkeypatch):
    found = Server()

    @asynccontextmanager
    async def probing(*_):
        yield found

    monkeypatch.setattr(routed_ports, "probing", probing)
    monkeypatch.setattr(SimulatedController, "network_namespace", lambda _: Path("net"))
    return found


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
            server.ports.add(9000)
            assert not (await manager.until_state(task, RUNNING)).HasField("closed_ports")

    run_virtually(main)


@pytest.mark.parametrize(("opens_after", "noticed_within"), [(0.1, 0.1), (60, 1)])
def test_a_quick_starter_is_not_kept_waiting_and_a_slow_one_hardly(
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


@pytest.mark.parametrize(
    ("start_period", "after", "state"),
    [(600, 590, STARTING), (600, 610, FAILED), (1, 25, STARTING), (1, 35, FAILED)],
)
def test_the_start_period_sets_the_time_that_a_task_has(server, tmp_path, start_period, after, state):
    task = routed(80)
    task.spec.container_spec.healthcheck.start_period_ns = start_period * 10**9

    assert status_after(after, task, tmp_path).state == state


@pytest.mark.parametrize(
    ("exit_code", "state", "err"), [(0, pb.TASK_STATE_COMPLETE, ""), (3, FAILED, "task: non-zero exit (3)")]
)
def test_a_task_that_ends_before_it_listens_ends_for_its_own_reason(server, tmp_path, exit_code, state, err):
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


class OwnNamespace:
    async def run(self, work):
        return work()


async def test_the_probe_tells_a_listening_socket_from_a_closed_one_and_names_its_address():
    probe = routed_ports.PortProbe(OwnNamespace(), "127.0.0.1")
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))

        assert [await probe.accepts(each.getsockname()[1]) for each in (listener, closed)] == [True, False]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(routed_ports, "LISTENING_MAX", None)
            listening = await probe.listening()
        assert [f"127.0.0.1:{each.getsockname()[1]}" in listening for each in (listener, closed)] == [
            True,
            False,
        ]
