"""Logs, fanned in from agents in memory."""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, ResourceExhausted
from swarmlet.control.streams.logs import LogSubject
from swarmlet.manager.calls import logbroker
from swarmlet.manager.calls.logbroker import LogBroker
from swarmlet.manager.dispatcher import session_registry
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.store.store import Store
from swarmlet.util.task_set import cancel
from tests.builders import NOW, a_node, a_service, a_task, make_store
from tests.unit.manager.dispatcher.fakes import TIMEOUT_SECONDS, FakeAgent, leading

OPTIONS = pb.LogOptions(stdout=True, tail=-1)
FOLLOW = pb.LogOptions(stdout=True, tail=-1, follow=True)


class Reader:
    """Collects what service_logs yields."""

    def __init__(
        self, broker: LogBroker, subject: str | LogSubject, options: pb.LogOptions = OPTIONS
    ) -> None:
        """`subject` may be the id of a service."""
        self.lines: list[bytes] = []
        self.warnings: list[str] = []
        self.more = asyncio.Event()
        self._broker = broker
        self.done = asyncio.create_task(
            self._read(LogSubject(service_id=subject) if isinstance(subject, str) else subject, options)
        )

    async def _read(self, subject: LogSubject, options: pb.LogOptions) -> None:
        async for response in self._broker.service_logs(subject, options):
            self.lines += [line.data for line in response.lines]
            self.warnings += response.warnings
            self.more.set()

    async def finished(self) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await self.done


def _broker(store: Store, dispatcher: Dispatcher) -> LogBroker:
    return LogBroker(store, dispatcher.sessions, now=lambda: NOW, rng=random.Random(2))


async def _batches(agent: FakeAgent, index: int, lines: Sequence[bytes]) -> AsyncIterator[pb.LogBatch]:
    subscription_id = agent.subscriptions[index].id
    yield pb.LogBatch(
        subscription_id=subscription_id,
        lines=[pb.LogLine(data=data, node_id=agent.node_id) for data in lines],
    )
    yield pb.LogBatch(subscription_id=subscription_id, last=True)


async def test_the_log_stream_merges_the_lines_of_all_nodes_and_ends() -> None:
    nodes = [a_node("a"), a_node("b")]
    service = a_service()
    tasks = [a_task(service, slot=i + 1, node_id=node.id) for i, node in enumerate(nodes)]
    store = make_store(*nodes, service, *tasks)

    async with leading(store) as dispatcher:
        broker = _broker(store, dispatcher)
        agents = [await FakeAgent(dispatcher, node.id).connect() for node in nodes]
        reader = Reader(broker, service.id)
        for agent, line in zip(agents, (b"one", b"two"), strict=True):
            await agent.until(lambda agent=agent: bool(agent.subscriptions))  # type: ignore[misc]
            await broker.publish(agent.node_id, _batches(agent, 0, [line]))
        await reader.finished()

        assert sorted(reader.lines) == [b"one", b"two"]
        assert reader.warnings == []
        for agent in agents:
            await agent.close()


async def test_an_unavailable_node_causes_an_incomplete_log_warning() -> None:
    node = a_node("gone", state=pb.NODE_STATE_DOWN)
    service = a_service()
    store = make_store(node, service, a_task(service, node_id=node.id))

    async with leading(store) as dispatcher:
        reader = Reader(_broker(store, dispatcher), service.id)
        await reader.finished()

    assert reader.warnings == ["incomplete log stream: node gone is not available (web.1)"]


async def test_logs_are_complete_if_a_node_reconnects_quickly() -> None:
    node = a_node()
    service = a_service()
    store = make_store(node, service, a_task(service, node_id=node.id))

    async with leading(store) as dispatcher:
        broker = _broker(store, dispatcher)
        agent = await FakeAgent(dispatcher, node.id).connect()
        reader = Reader(broker, service.id)
        await agent.until(lambda: bool(agent.subscriptions))
        await agent.close()
        again = await FakeAgent(dispatcher, node.id).connect()
        await again.until(lambda: bool(again.subscriptions))
        await broker.publish(again.node_id, _batches(again, 0, [b"late"]))
        await reader.finished()
        await again.close()

    assert (reader.lines, reader.warnings) == ([b"late"], [])


async def test_a_broken_log_connection_is_subscribed_again_without_a_warning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(logbroker, "SESSION_END_SECONDS", 0.05)
    node = a_node()
    service = a_service()
    store = make_store(node, service, a_task(service, node_id=node.id))

    async def broken(agent: FakeAgent) -> AsyncIterator[pb.LogBatch]:
        yield pb.LogBatch(subscription_id=agent.subscriptions[0].id)
        raise ConnectionError

    async with leading(store) as dispatcher:
        broker = _broker(store, dispatcher)
        agent = await FakeAgent(dispatcher, node.id).connect()
        reader = Reader(broker, service.id)
        await agent.until(lambda: bool(agent.subscriptions))
        with pytest.raises(ConnectionError):
            await broker.publish(node.id, broken(agent))
        await agent.until(lambda: len(agent.subscriptions) == 3)
        await broker.publish(node.id, _batches(agent, 2, [b"late"]))
        await reader.finished()
        await agent.close()

    assert agent.subscriptions[1].close
    assert (reader.lines, reader.warnings) == ([b"late"], [])


async def test_a_node_that_disconnects_causes_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_registry, "RETURN_TIMEOUT_SECONDS", 0.05)
    node = a_node()
    service = a_service()
    store = make_store(node, service, a_task(service, node_id=node.id))

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        reader = Reader(_broker(store, dispatcher), service.id)
        await agent.until(lambda: bool(agent.subscriptions))
        await agent.close()
        await reader.finished()

    assert reader.warnings == ["incomplete log stream: node h was disconnected (web.1)"]


async def test_following_logs_includes_new_tasks_and_ends_when_the_service_is_removed() -> None:
    node = a_node()
    service = a_service()
    store = make_store(node, service)
    task = a_task(service, node_id=node.id)

    async with leading(store) as dispatcher:
        broker = _broker(store, dispatcher)
        agent = await FakeAgent(dispatcher, node.id).connect()
        reader = Reader(broker, service.id, FOLLOW)
        await store.update(lambda tx: tx.create(task))
        await agent.until(lambda: bool(agent.subscriptions))
        await broker.publish(node.id, _batches(agent, 0, [b"new"]))
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await reader.more.wait()
        assert reader.lines == [b"new"]
        assert not reader.done.done()

        await store.update(lambda tx: tx.delete(pb.Service, service.id))
        await reader.finished()
        await agent.close()


async def test_following_the_logs_of_a_crash_loop_stops_tracking_deleted_tasks() -> None:
    node, service = a_node(), a_service()
    steady = a_task(service, node_id=node.id)
    store = make_store(node, service, steady)

    async with leading(store) as dispatcher:
        reading = logbroker._Reader(_broker(store, dispatcher), FOLLOW)
        for _ in range(20):
            task = a_task(service, slot=2, node_id=node.id)
            await store.update(lambda tx, task=task: tx.create(task))
            reading.add([steady, task], FOLLOW)
            await store.update(lambda tx, task=task: tx.delete(pb.Task, task.id))
        subscriptions = sum(steady.id in part.task_ids for part in reading._parts)
        reading.close()

    assert len(reading._known) <= 5
    assert subscriptions == 1


async def test_following_logs_examines_only_the_tasks_that_change(monkeypatch: pytest.MonkeyPatch) -> None:
    node = a_node()
    service = a_service()
    store = make_store(node, service, a_task(service, slot=1, node_id=node.id))
    looked_at: list[str] = []

    def may_have_logs(_view: object, task: pb.Task) -> bool:
        looked_at.append(task.name)
        return True

    monkeypatch.setattr(logbroker, "_may_have_logs", may_have_logs)

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        reader = Reader(_broker(store, dispatcher), service.id, FOLLOW)
        await agent.until(lambda: len(agent.subscriptions) == 1)
        looked_at.clear()
        await store.update(lambda tx: tx.create(a_task(service, slot=2, node_id=node.id)))
        await agent.until(lambda: len(agent.subscriptions) == 2)
        reader.done.cancel()
        await agent.close()

    assert looked_at == ["web.2"]


async def test_a_log_reader_that_disconnects_ends_the_subscription() -> None:
    node = a_node()
    service = a_service()
    store = make_store(node, service, a_task(service, node_id=node.id))

    async with leading(store) as dispatcher:
        broker = _broker(store, dispatcher)
        agent = await FakeAgent(dispatcher, node.id).connect()
        reader = Reader(broker, service.id, FOLLOW)
        await agent.until(lambda: bool(agent.subscriptions))
        reader.done.cancel()
        await agent.until(lambda: len(agent.subscriptions) == 2)

        assert agent.subscriptions[1].close
        with pytest.raises(NotFound):
            await broker.publish(node.id, _batches(agent, 0, [b"late"]))
        await agent.close()


async def test_logs_of_a_service_that_does_not_exist_are_not_found() -> None:
    store = make_store()

    async with leading(store) as dispatcher:
        with pytest.raises(NotFound):
            await Reader(_broker(store, dispatcher), "nothing").finished()


async def test_following_logs_resumes_after_a_reconnect_without_duplicate_lines() -> None:
    node = a_node()
    service = a_service()
    task = a_task(service, node_id=node.id)
    store = make_store(node, service, task)

    def lines(agent: FakeAgent, *texts: str) -> AsyncIterator[pb.LogBatch]:
        async def batches() -> AsyncIterator[pb.LogBatch]:
            batch = pb.LogBatch(subscription_id=agent.subscriptions[0].id)
            for second, text in enumerate(texts):
                line = batch.lines.add(task_id=task.id, data=text.encode())
                line.timestamp.FromDatetime(NOW + timedelta(seconds=second))
            yield batch

        return batches()

    async with leading(store) as dispatcher:
        broker = _broker(store, dispatcher)
        agent = await FakeAgent(dispatcher, node.id).connect()
        reader = Reader(broker, service.id, FOLLOW)
        await agent.until(lambda: bool(agent.subscriptions))
        await broker.publish(node.id, lines(agent, "one", "two"))
        await agent.close()
        again = await FakeAgent(dispatcher, node.id).connect()
        await again.until(lambda: bool(again.subscriptions))
        await broker.publish(node.id, lines(again, "one", "two", "three"))
        await store.update(lambda tx: tx.delete(pb.Service, service.id))
        await again.close()
        await reader.finished()

    assert task.id in again.subscriptions[0].options.since_of_task
    assert reader.lines == [b"one", b"two", b"three"]
    assert reader.warnings[0] == "incomplete log stream: node h was disconnected (web.1)"


async def test_no_log_line_is_lost_while_a_slow_reader_causes_backpressure_on_a_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(logbroker, "QUEUE_BATCHES_MAX", 1)
    node = a_node()
    service = a_service()
    task = a_task(service, node_id=node.id)
    store = make_store(node, service, task)
    texts = [b"one", b"two", b"three"]

    async def batches(agent: FakeAgent) -> AsyncIterator[pb.LogBatch]:
        subscription_id = agent.subscriptions[0].id
        for second, text in enumerate(texts):
            line = pb.LogLine(task_id=task.id, data=text)
            line.timestamp.FromDatetime(NOW + timedelta(seconds=second))
            yield pb.LogBatch(subscription_id=subscription_id, lines=[line])
        yield pb.LogBatch(subscription_id=subscription_id, last=True)

    async with leading(store) as dispatcher, asyncio.timeout(TIMEOUT_SECONDS):
        broker = _broker(store, dispatcher)
        agent = await FakeAgent(dispatcher, node.id).connect()
        responses = broker.service_logs(LogSubject(service_id=service.id), OPTIONS)
        read = [await _first_line(responses, broker, agent, batches(agent))]
        again = await FakeAgent(dispatcher, node.id).connect()
        await again.until(lambda: bool(again.subscriptions))
        publishing = asyncio.create_task(broker.publish(node.id, batches(again)))
        read += [line.data async for response in responses for line in response.lines]
        await publishing
        await again.close()

    assert read == texts


async def _first_line(
    responses: AsyncGenerator[pb.ServiceLogsResponse],
    broker: LogBroker,
    agent: FakeAgent,
    batches: AsyncIterator[pb.LogBatch],
) -> bytes:
    """Reads no more, so that the node has to wait, until its connection is lost."""
    reading = asyncio.ensure_future(anext(responses))
    await agent.until(lambda: bool(agent.subscriptions))
    publishing = asyncio.create_task(broker.publish(agent.node_id, batches))
    (line,) = (await reading).lines
    await asyncio.sleep(0.05)
    publishing.cancel()
    await asyncio.wait([publishing])
    await agent.close()
    return line.data


async def test_an_unreadable_log_causes_only_one_warning_across_reconnects() -> None:
    node = a_node()
    service = a_service()
    store = make_store(node, service, a_task(service, node_id=node.id))
    error = "logs of task web.1 cannot be read: its container is gone"

    async def batches(agent: FakeAgent) -> AsyncIterator[pb.LogBatch]:
        yield pb.LogBatch(subscription_id=agent.subscriptions[0].id, error=error)

    async with leading(store) as dispatcher:
        broker = _broker(store, dispatcher)
        reader = Reader(broker, service.id, FOLLOW)
        for _ in range(2):
            agent = await FakeAgent(dispatcher, node.id).connect()
            await agent.until(lambda agent=agent: bool(agent.subscriptions))  # type: ignore[misc]
            await broker.publish(node.id, batches(agent))
            await agent.close()
        await store.update(lambda tx: tx.delete(pb.Service, service.id))
        await reader.finished()

    assert sorted(reader.warnings) == [
        f"incomplete log stream: node h says: {error}",
        "incomplete log stream: node h was disconnected (web.1)",
    ]


async def test_following_a_stack_includes_services_that_are_added_later() -> None:
    node = a_node()
    labels = {"stack": "shop"}
    web, db, other = a_service("web", labels=labels), a_service("db", labels=labels), a_service("other")
    tasks = [a_task(service, node_id=node.id) for service in (web, db, other)]
    store = make_store(node, web, tasks[0], other, tasks[2])

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        subject = LogSubject(service_label="stack=shop")
        reader = Reader(_broker(store, dispatcher), subject, FOLLOW)
        await agent.until(lambda: len(agent.subscriptions) == 1)
        await store.update(lambda tx: tx.create(db))
        await store.update(lambda tx: tx.create(tasks[1]))
        await agent.until(lambda: len(agent.subscriptions) == 2)
        for service in (web, db):
            await store.update(lambda tx, service=service: tx.delete(pb.Service, service.id))  # type: ignore[misc]
        await agent.close()
        await reader.finished()

    assert [list(each.selector.task_ids) for each in agent.subscriptions[:2]] == [[t.id] for t in tasks[:2]]


@pytest.mark.parametrize("has_session", [True, False], ids=["cut off", "restarting"])
async def test_unresponsive_ready_nodes_are_named_in_the_log_stream_and_not_awaited(
    monkeypatch: pytest.MonkeyPatch, has_session: bool
) -> None:
    monkeypatch.setattr(logbroker, "RESPONSE_SECONDS", 0.05)
    nodes = [a_node("a"), a_node("b")]
    service = a_service()
    # In one slot, as after a replacement.
    store = make_store(*nodes, service, *(a_task(service, node_id=node.id) for node in nodes))

    async with leading(store) as dispatcher:
        agents = [await FakeAgent(dispatcher, node.id).connect() for node in nodes if has_session]
        reader = Reader(_broker(store, dispatcher), service.id)
        await reader.finished()
        for agent in agents:
            await agent.close()

    assert set(reader.warnings) == {
        f"incomplete log stream: node {store.view.hostname(node.id)} does not respond (web.1)"
        for node in nodes
    }


async def test_following_warns_of_an_unresponsive_node_and_delivers_its_lines_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(logbroker, "RESPONSE_SECONDS", 0.01)
    monkeypatch.setattr(logbroker, "HISTORY_SECONDS", 0.02)
    node, service = a_node(), a_service()
    store = make_store(node, service, a_task(service, node_id=node.id))

    async with leading(store) as dispatcher, asyncio.timeout(TIMEOUT_SECONDS):
        broker = _broker(store, dispatcher)
        agent = await FakeAgent(dispatcher, node.id).connect()
        responses = broker.service_logs(LogSubject(service_id=service.id), FOLLOW)
        warning = await anext(responses)
        end_of_history = await anext(responses)
        await agent.until(lambda: bool(agent.subscriptions))
        await broker.publish(node.id, _batches(agent, 0, [b"late"]))
        await store.update(lambda tx: tx.delete(pb.Service, service.id))
        rest = [response async for response in responses]
        await agent.close()

    assert warning.warnings == ["incomplete log stream: node h does not respond (web.1)"]
    assert (warning.is_history, end_of_history.is_history) == (True, False)
    assert [line.data for response in rest for line in response.lines] == [b"late"]
    assert not any(response.is_incomplete for response in rest)


async def test_following_logs_ends_as_incomplete_if_a_node_never_reconnects() -> None:
    node, service = a_node(state=pb.NODE_STATE_DOWN), a_service()
    store = make_store(node, service, a_task(service, node_id=node.id))

    async with leading(store) as dispatcher, asyncio.timeout(TIMEOUT_SECONDS):
        responses = _broker(store, dispatcher).service_logs(LogSubject(service_id=service.id), FOLLOW)
        await anext(responses)
        await store.update(lambda tx: tx.delete(pb.Service, service.id))
        rest = [response async for response in responses]

    assert rest[-1].is_incomplete


async def test_the_log_history_phase_lasts_until_every_node_has_sent_its_existing_lines() -> None:
    nodes = [a_node("a"), a_node("b")]
    service = a_service()
    store = make_store(*nodes, service, *(a_task(service, node_id=node.id) for node in nodes))

    async def batch(agent: FakeAgent, text: bytes, *, more: bool) -> AsyncIterator[pb.LogBatch]:
        lines = [pb.LogLine(data=text)]
        yield pb.LogBatch(subscription_id=agent.subscriptions[0].id, lines=lines, has_more_history=more)

    async with leading(store) as dispatcher, asyncio.timeout(TIMEOUT_SECONDS):
        broker = _broker(store, dispatcher)
        a, b = [await FakeAgent(dispatcher, node.id).connect() for node in nodes]
        responses = broker.service_logs(LogSubject(service_id=service.id), FOLLOW)
        first = asyncio.ensure_future(anext(responses))
        await a.until(lambda: bool(a.subscriptions))
        await b.until(lambda: bool(b.subscriptions))
        await broker.publish(a.node_id, batch(a, b"a1", more=False))
        await broker.publish(b.node_id, batch(b, b"b1", more=True))
        await broker.publish(b.node_id, batch(b, b"b2", more=False))
        await broker.publish(a.node_id, batch(a, b"new", more=False))
        read = [await first, *[await anext(responses) for _ in range(4)]]
        await responses.aclose()
        await a.close()
        await b.close()

    assert [([line.data for line in each.lines], each.is_history) for each in read] == [
        ([b"a1"], True),
        ([b"b1"], True),
        ([b"b2"], True),
        ([], False),
        ([b"new"], False),
    ]


async def test_tasks_of_a_removed_node_do_not_make_the_logs_incomplete() -> None:
    service = a_service()
    store = make_store(service, a_task(service, state=pb.TASK_STATE_ORPHANED, node_id="removed"))

    async with leading(store) as dispatcher:
        reader = Reader(_broker(store, dispatcher), service.id)
        await reader.finished()

    assert reader.warnings == []


async def test_the_tail_does_not_cut_the_lines_of_a_task_that_is_created_later() -> None:
    node, service = a_node(), a_service()
    store = make_store(node, service)
    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        reader = Reader(_broker(store, dispatcher), service.id, pb.LogOptions(stdout=True, follow=True))
        await asyncio.sleep(0)
        await store.update(lambda tx: tx.create(a_task(service, node_id=node.id)))
        await agent.until(lambda: bool(agent.subscriptions))
        await cancel(reader.done)
        await agent.close()

    assert agent.subscriptions[0].options.tail == -1


async def test_a_new_reader_is_refused_while_too_many_have_stopped_reading(monkeypatch):
    monkeypatch.setattr(logbroker, "QUEUE_BATCHES_MAX", 1)
    monkeypatch.setattr(logbroker, "STALLED_READERS_MAX", 1)
    node, service = a_node(), a_service()
    task = a_task(service, node_id=node.id)
    store, subject = make_store(node, service, task), LogSubject(service_id=service.id)

    is_full = asyncio.Event()

    async def batches():
        for second in range(3):
            line = pb.LogLine(task_id=task.id, data=b"text", timestamp=NOW + timedelta(seconds=second))
            yield pb.LogBatch(subscription_id=agent.subscriptions[0].id, lines=[line])
            if second == 1:
                is_full.set()

    async with leading(store) as dispatcher, asyncio.timeout(TIMEOUT_SECONDS):
        broker = _broker(store, dispatcher)
        agent = await FakeAgent(dispatcher, node.id).connect()
        stalled = broker.service_logs(subject, OPTIONS)
        first_read = asyncio.ensure_future(anext(stalled))
        await agent.until(lambda: bool(agent.subscriptions))
        publishing = asyncio.create_task(broker.publish(node.id, batches()))
        await asyncio.gather(first_read, is_full.wait())

        with pytest.raises(ResourceExhausted, match="end some of them"):
            await anext(broker.service_logs(subject, OPTIONS))

        await cancel(publishing)
        await stalled.aclose()
        reader = Reader(broker, subject)
        await agent.until(lambda: sum(not subscription.close for subscription in agent.subscriptions) > 1)
        await cancel(reader.done)
