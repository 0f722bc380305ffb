"""Computes a task's status after an agent's report."""

import asyncio

from swarmlet.api import pb
from swarmlet.manager.dispatcher.statuses import Report, StatusWriter
from tests.builders import NOW, a_node, make_store


async def status_after(task: pb.Task, reported: pb.TaskStatus) -> pb.TaskStatus:
    """Returns the task's stored status once its node's report is confirmed."""
    store = make_store(a_node(id=task.node_id), task)
    writer = StatusWriter(store, now=lambda: NOW)
    confirmed = asyncio.Event()

    writing = asyncio.create_task(writer.run())
    writer.add(Report(task.node_id, [pb.TaskStatusUpdate(task_id=task.id, status=reported)], confirmed.set))
    async with asyncio.timeout(10):
        await confirmed.wait()
    writing.cancel()

    stored = store.view.tasks.get(task.id)
    assert stored is not None
    return stored.status
