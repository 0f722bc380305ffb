"""Containers whose start hangs in the engine keep no other task from starting."""

import asyncio

import pytest

from swarmlet.runtime.docker.api import engine as docker_engine
from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.mockengine import mock_engine
from tests.unit.runtime.builders import RESOURCES, make_task, no_progress

RUNNING = {"State": {"Status": "running", "Running": True, "Pid": 0, "ExitCode": 0}}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("step", "route"), [("start", "POST /containers/{}/start"), ("prepare", "GET /containers/{}/json")]
)
async def test_a_task_starts_while_the_requests_of_a_hundred_others_hang(tmp_path, monkeypatch, step, route):
    monkeypatch.setattr(docker_engine, "LOCKED_SECONDS", 0.05)
    loop, hung = asyncio.get_running_loop(), []

    def controller(name):
        task = make_task()
        task.id = name
        runtime.keep(name, name)
        return runtime.controller(task, RESOURCES, no_progress)

    async def add_hung(name):
        has_arrived = asyncio.Event()

        def hang(request):
            loop.call_soon_threadsafe(has_arrived.set)
            request.hang()

        engine.answers[route.format(name)] = hang
        hung.append(asyncio.create_task(getattr(controller(name), step)()))
        await has_arrived.wait()

    with mock_engine(tmp_path / "d.sock") as engine:
        runtime = DockerRuntime(engine.url, owner="node1", hostname="host1")
        engine.answers["POST /containers/fine/start"] = lambda request: request.say(200, {})
        engine.answers["GET /containers/fine/json"] = lambda request: request.say(200, RUNNING)
        try:
            async with asyncio.timeout(20):
                await runtime.ready()
                for number in range(100):
                    await add_hung(f"hung{number}")

                await controller("fine").start()

            assert runtime.container("fine").is_running
            assert not any(task.done() for task in hung)
        finally:
            await runtime.close()
            await asyncio.gather(*hung, return_exceptions=True)
