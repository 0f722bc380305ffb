"""Sends the logs of this node's tasks to a manager that asked for them.

One reader per subscription; its batches are bounded in lines and bytes, and its queue
in lines, so a slow manager slows the reading and nothing piles up.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import structlog

from swarmlet.agent.link import ManagerLink
from swarmlet.agent.router.access_log import redacted
from swarmlet.agent.worker import Worker
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.logposition import options_for
from swarmlet.api.tasktemplates import container_name
from swarmlet.rules.routes.router import is_router
from swarmlet.runtime.base import LogRecord
from swarmlet.util.task_set import cancel

BATCH_LINES_MAX = 200
BATCH_BYTES_MAX = 256 * 1024
QUEUE_LINES_MAX = 2 * BATCH_LINES_MAX

_Lines = asyncio.Queue[pb.LogLine | str | None]
"""Lines, reasons why there are none of some task, and None at the end."""

log = structlog.get_logger(__name__)


class LogPublisher:
    """All subscriptions of one session."""

    def __init__(self, node_id: str, link: ManagerLink, worker: Worker) -> None:
        self._node_id = node_id
        self._link = link
        self._worker = worker
        self._readers: dict[str, asyncio.Task[None]] = {}

    def subscribe(self, subscription: pb.LogSubscription) -> None:
        """Begins to send the logs, or stops if the subscription says close."""
        known = self._readers.pop(subscription.id, None)
        if known is not None:
            known.cancel()
        if not subscription.close:
            reader = asyncio.create_task(self._publish(subscription))
            self._readers[subscription.id] = reader
            reader.add_done_callback(lambda _: self._readers.pop(subscription.id, None))

    async def close(self) -> None:
        await cancel(*self._readers.values())

    async def _publish(self, subscription: pb.LogSubscription) -> None:
        lines: _Lines = asyncio.Queue(QUEUE_LINES_MAX)
        reading = asyncio.create_task(self._read_all(subscription, lines))
        try:
            await self._link.publish_logs(_batches(subscription.id, lines))
        except SwarmletError as error:
            # The reader has gone, or the session has ended.
            log.debug("log subscription ended", subscription=subscription.id, error=str(error))
        finally:
            await cancel(reading)

    async def _read_all(self, subscription: pb.LogSubscription, lines: _Lines) -> None:
        reads = [
            self._read(task_id, subscription.options, lines) for task_id in subscription.selector.task_ids
        ]
        await asyncio.gather(*reads)
        await lines.put(None)

    async def _read(self, task_id: str, options: pb.LogOptions, lines: _Lines) -> None:
        machine = await self._worker.assigned(task_id)
        if machine is None:
            await lines.put(f"task {task_id} is not on the node any more")
            return
        if options.follow:
            await machine.reached(pb.TASK_STATE_STARTING)
        elif machine.status.state < pb.TASK_STATE_STARTING:
            return
        try:
            async for record in machine.controller.logs(options_for(task_id, options)):
                await lines.put(_line(self._node_id, machine.task, record))
        except Exception as error:
            log.warning("cannot read logs", task=task_id, error=str(error))
            await lines.put(f"logs of task {container_name(machine.task)} cannot be read: {error}")


async def _batches(subscription_id: str, lines: _Lines) -> AsyncIterator[pb.LogBatch]:
    """Sends what there is without waiting for more; an error is the last thing in its batch.

    The first is empty: it tells the manager whose lines are missing if the connection breaks.
    """
    yield pb.LogBatch(subscription_id=subscription_id)
    while True:
        batch = pb.LogBatch(subscription_id=subscription_id)
        size_bytes = 0
        line = await lines.get()
        while isinstance(line, pb.LogLine):
            batch.lines.append(line)
            size_bytes += len(line.data)
            if len(batch.lines) >= BATCH_LINES_MAX or size_bytes >= BATCH_BYTES_MAX or lines.empty():
                break
            line = lines.get_nowait()
        if isinstance(line, str):
            batch.error = line
        batch.last = line is None
        yield batch
        if batch.last:
            return


def _line(node_id: str, task: pb.Task, record: LogRecord) -> pb.LogLine:
    line = pb.LogLine(
        task_id=task.id,
        node_id=node_id,
        service_id=task.service_id,
        stream=record.stream,
        data=redacted(record.data) if is_router(task) else record.data,
        details=record.details,
        has_carriage_return=record.has_carriage_return,
    )
    line.timestamp.FromDatetime(record.timestamp)
    return line
