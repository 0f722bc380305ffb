"""Reports of many agents on their way into the store."""

import asyncio
import time
from collections import Counter
from functools import partial
from unittest.mock import Mock

import pytest

from swarmlet.api import pb, taskstate
from swarmlet.api.errors import Unavailable
from swarmlet.manager.dispatcher import statuses
from swarmlet.manager.dispatcher.statuses import REPORTS_AT_A_TIME, Descriptions, Report, StatusWriter
from swarmlet.store.store import Transaction
from swarmlet.store.time_slicer import SHARED_SECONDS
from swarmlet.util.task_set import cancel
from tests.builders import NOW, HeldProposer, LocalProposer, a_node, a_service, a_task, make_store
from tests.unit.manager.dispatcher.fakes import FakeAgent, leading
from tests.unit.manager.dispatcher.statuses import status_after


class OftenWithoutLeader(LocalProposer):
    """Refuses every third transaction."""

    asked = 0

    async def propose(self, data: bytes) -> object:
        self.asked += 1
        if self.asked % 3 == 0:
            raise Unavailable("there is no leader")
        return await super().propose(data)


async def test_each_of_many_reports_is_confirmed_once_when_it_is_stored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(statuses, "RETRY_SECONDS", 0.0)
    monkeypatch.setattr(statuses, "REPORTS_WAITING_MAX", 3 * REPORTS_AT_A_TIME)
    node, service = a_node(), a_service()
    tasks = [
        a_task(service, slot, pb.TASK_STATE_ASSIGNED, node_id=node.id)
        for slot in range(1, 3 * REPORTS_AT_A_TIME)
    ]
    store = make_store(node, service, *tasks)
    store.attach(OftenWithoutLeader(store))
    writer = StatusWriter(store, now=lambda: NOW)
    confirmed: Counter[str] = Counter()

    def confirm(task_id: str) -> None:
        stored = store.view.tasks.get(task_id)
        assert stored is not None
        assert stored.status.state == pb.TASK_STATE_RUNNING
        confirmed[task_id] += 1

    for task in tasks:
        update = pb.TaskStatusUpdate(task_id=task.id, status=pb.TaskStatus(state=pb.TASK_STATE_RUNNING))
        writer.add(Report(node.id, [update], partial(confirm, task.id)))
    writing = asyncio.create_task(writer.run())
    async with asyncio.timeout(10):
        while len(confirmed) < len(tasks):  # noqa: ASYNC110 - what is waited for is in this process
            await asyncio.sleep(0.005)
    writing.cancel()

    assert set(confirmed.values()) == {1}


async def test_only_the_latest_status_of_each_task_in_a_backlog_is_stored() -> None:
    service, nodes = a_service(), [a_node(f"node{number}") for number in range(REPORTS_AT_A_TIME)]
    tasks = [a_task(service, n, pb.TASK_STATE_ASSIGNED, node_id=node.id) for n, node in enumerate(nodes, 1)]
    store = make_store(service, *nodes, *tasks)
    writer = StatusWriter(store, now=lambda: NOW)
    for state in (pb.TASK_STATE_STARTING, pb.TASK_STATE_RUNNING):
        for task in tasks:
            update = pb.TaskStatusUpdate(task_id=task.id, status=pb.TaskStatus(state=state))
            writer.add(Report(task.node_id, [update], lambda: None))

    stored = []
    with store.watching() as watcher:
        writing = asyncio.create_task(writer.run())
        while len(stored) < len(tasks):
            stored += [change.new.status.state for change in await watcher.next()]
        await cancel(writing)

    assert set(stored) == {pb.TASK_STATE_RUNNING}


async def test_a_description_from_a_closed_session_does_not_replace_a_newer_one() -> None:
    node = a_node("before")
    store = make_store(node)
    session = Mock(node_id=node.id, closed=asyncio.Event())

    def come_back(transaction: Transaction) -> None:
        with transaction.edit(transaction.view.nodes.get(node.id) or node) as changed:
            changed.description.hostname = "present"

    store.attach(proposer := HeldProposer(store))
    descriptions = Descriptions(store)
    returning = asyncio.create_task(store.update(come_back))
    descriptions.take(session, pb.NodeDescription(hostname="old"))
    await proposer.until_idle()

    session.closed.set()
    await proposer.commit_all()
    await returning
    await asyncio.gather(*descriptions._storing.tasks)

    assert store.view.hostname(node.id) == "present"


async def test_a_report_that_arrives_after_leadership_has_ended_is_dropped() -> None:
    node, service = a_node(), a_service()
    task = a_task(service, state=pb.TASK_STATE_ASSIGNED, node_id=node.id)
    store = make_store(node, service, task)
    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        # The agent hears of the end a little later.
        for _ in range(20):
            dispatcher.store.time_slicer.soon(lambda: time.sleep(SHARED_SECONDS))

    agent.report(task.id, pb.TASK_STATE_RUNNING)
    await agent.until(lambda: agent.error is not None)
    again = asyncio.create_task(dispatcher.run())
    await dispatcher.begun()
    await asyncio.sleep(0.05)
    again.cancel()

    stored = store.view.tasks.get(task.id)
    assert stored is not None and stored.status.state == pb.TASK_STATE_ASSIGNED
    await agent.close()


async def test_a_shutdown_report_keeps_the_error_of_a_misplaced_task() -> None:
    task = a_task(a_service(), state=pb.TASK_STATE_RUNNING, node_id="n1")
    task.desired_state = pb.TASK_STATE_SHUTDOWN
    task.status.err = taskstate.MISPLACED

    status = await status_after(task, pb.TaskStatus(state=pb.TASK_STATE_SHUTDOWN))

    assert (status.state, status.err) == (pb.TASK_STATE_SHUTDOWN, taskstate.MISPLACED)


async def test_a_shutdown_report_keeps_the_error_that_the_node_was_silent() -> None:
    task = a_task(a_service(), desired=pb.TASK_STATE_SHUTDOWN, node_id="n1")
    task.node_lost_at.FromDatetime(NOW)
    task.status.err = "node was silent for 1m3s"

    status = await status_after(task, pb.TaskStatus(state=pb.TASK_STATE_SHUTDOWN))

    assert status.err == "node was silent for 1m3s"


async def test_a_failure_during_a_partition_is_stored_for_a_task_without_restarts() -> None:
    task = a_task(a_service(), desired=pb.TASK_STATE_SHUTDOWN, node_id="n1", may_return=True)
    task.spec.restart_policy.condition = pb.RESTART_CONDITION_NONE

    status = await status_after(task, pb.TaskStatus(state=pb.TASK_STATE_FAILED, err="exit 1"))

    assert (status.state, status.err) == (pb.TASK_STATE_FAILED, "exit 1")


async def test_a_failed_task_stays_failed_when_its_node_reports_the_failure_again() -> None:
    """As every node does for a new leader; the task has been replaced by then."""
    task = a_task(a_service(), state=pb.TASK_STATE_FAILED, node_id="n1")
    task.desired_state = pb.TASK_STATE_SHUTDOWN
    reported = pb.TaskStatus()
    reported.CopyFrom(task.status)

    assert (await status_after(task, reported)).state == pb.TASK_STATE_FAILED
