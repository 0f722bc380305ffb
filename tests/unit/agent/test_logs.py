"""How the agent streams logs: the end-of-history marker, batch limits, and a hung engine."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmlet.agent import logs
from swarmlet.api import pb
from swarmlet.runtime.base import LogRecord
from tests import simulated
from tests.simulated import Behaviour, SimulatedRuntime
from tests.unit.agent.fakes import FakeManager, an_agent, assigned


async def _subscribe(manager: FakeManager, options: pb.LogOptions) -> None:
    task = assigned()
    manager.assign(task, complete=True)
    await manager.until_state(task, pb.TASK_STATE_RUNNING)
    subscription = pb.LogSubscription(id="sub", selector=pb.LogSelector(task_ids=[task.id]), options=options)
    manager.say(pb.ManagerMessage(log_subscription=subscription))


@pytest.mark.parametrize(("existing", "tail", "sent"), [(1000, -1, 1000), (9, 3, 3), (9, 0, 0), (0, -1, 0)])
async def test_the_history_ends_after_the_last_existing_line(
    tmp_path: Path, existing: int, tail: int, sent: int
) -> None:
    texts = tuple(map(str, range(existing)))
    manager, runtime = FakeManager(), SimulatedRuntime("h", behaviour=lambda _: Behaviour(log_lines=texts))

    async with an_agent(manager, runtime, tmp_path):
        await _subscribe(manager, pb.LogOptions(stdout=True, tail=tail, follow=True))
        await manager.until(lambda: not all(batch.has_more_history for batch in manager.log_batches))

    *history, end = manager.log_batches
    assert history
    assert all(batch.has_more_history for batch in history)
    assert sum(len(batch.lines) for batch in manager.log_batches) == sent
    assert not end.last


async def test_the_tail_does_not_cut_the_lines_of_a_task_that_starts_later(tmp_path: Path) -> None:
    manager, runtime = FakeManager(), SimulatedRuntime("h", behaviour=lambda _: Behaviour(log_lines=("a",)))
    task = assigned(pb.TASK_STATE_READY)
    options = pb.LogOptions(stdout=True, tail=0, follow=True)
    subscription = pb.LogSubscription(id="sub", selector={"task_ids": [task.id]}, options=options)

    async with an_agent(manager, runtime, tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, pb.TASK_STATE_READY)
        manager.say(pb.ManagerMessage(log_subscription=subscription))
        await manager.until(lambda: not all(batch.has_more_history for batch in manager.log_batches))
        task.desired_state = pb.TASK_STATE_RUNNING
        manager.assign(task)
        await manager.until(lambda: any(batch.lines for batch in manager.log_batches))

    assert sum(len(batch.lines) for batch in manager.log_batches) == 1


async def test_the_end_of_the_log_history_is_found_by_reading_one_line_of_the_requested_streams(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manager, runtime = (
        FakeManager(),
        SimulatedRuntime("h", behaviour=lambda _: Behaviour(log_lines=("a", "b"))),
    )
    read, asked = simulated.SimulatedController.logs, []
    monkeypatch.setattr(
        simulated.SimulatedController,
        "logs",
        lambda own, options: asked.append(options) or read(own, options),
    )

    async with an_agent(manager, runtime, tmp_path):
        await _subscribe(manager, pb.LogOptions(stderr=True, tail=-1, follow=True))
        await manager.until(lambda: not all(batch.has_more_history for batch in manager.log_batches))

    assert asked[0] == pb.LogOptions(stderr=True, tail=1)
    assert not any(batch.lines for batch in manager.log_batches)


@pytest.mark.parametrize(
    ("line_bytes", "lines_max"), [(1, logs.BATCH_LINES_MAX), (logs.BATCH_BYTES_MAX // 2, 2)]
)
async def test_a_batch_is_bounded_both_in_lines_and_in_bytes(
    tmp_path: Path, line_bytes: int, lines_max: int
) -> None:
    texts = ("x" * line_bytes,) * (2 * lines_max + 1)
    manager, runtime = FakeManager(), SimulatedRuntime("h", behaviour=lambda _: Behaviour(log_lines=texts))

    async with an_agent(manager, runtime, tmp_path):
        await _subscribe(manager, pb.LogOptions(stdout=True, tail=-1))
        await manager.until(lambda: any(batch.last for batch in manager.log_batches))

    sizes = [len(batch.lines) for batch in manager.log_batches]
    assert (max(sizes), sum(sizes)) == (lines_max, len(texts))


@pytest.mark.parametrize("follow", [False, True])
async def test_a_hung_engine_is_reported_and_only_a_log_follower_waits_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, follow: bool
) -> None:
    manager, runtime = FakeManager(), SimulatedRuntime("h", behaviour=lambda _: Behaviour(log_lines=("one",)))
    responds = asyncio.Event()
    read = simulated.SimulatedController.logs

    async def read_later(
        controller: simulated.SimulatedController, options: pb.LogOptions
    ) -> AsyncIterator[LogRecord]:
        await responds.wait()
        async for record in read(controller, options):
            yield record

    monkeypatch.setattr(logs, "PING_SECONDS", 0.01)
    monkeypatch.setattr(runtime, "ping", responds.wait)
    monkeypatch.setattr(simulated.SimulatedController, "logs", read_later)

    async with an_agent(manager, runtime, tmp_path):
        await _subscribe(manager, pb.LogOptions(stdout=True, tail=-1, follow=follow))
        await manager.until(lambda: any(batch.error for batch in manager.log_batches))
        if follow:
            responds.set()
        await manager.until(lambda: any(batch.lines or batch.last for batch in manager.log_batches))

    assert manager.log_batches[1].error.startswith("its engine has not responded")
    assert any(batch.lines for batch in manager.log_batches) == follow
    assert any(batch.last for batch in manager.log_batches) != follow


async def test_a_subscription_that_was_renewed_can_still_be_closed() -> None:
    readers: asyncio.Queue[asyncio.Task] = asyncio.Queue()

    async def publish_logs(_batches) -> None:
        readers.put_nowait(asyncio.current_task())
        await asyncio.Future()

    publisher = logs.LogPublisher(
        "n", SimpleNamespace(publish_logs=publish_logs), None, SimulatedRuntime("h")
    )
    publisher.subscribe(pb.LogSubscription(id="sub"))
    first = await readers.get()
    publisher.subscribe(pb.LogSubscription(id="sub"))
    second = await readers.get()
    await asyncio.wait([first])

    await publisher.close()

    assert second.cancelled()
