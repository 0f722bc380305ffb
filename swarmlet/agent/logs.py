"""Sends the logs of this node's tasks to a manager that asked for them.

Each subscription has one reader. Its batches are bounded in lines and bytes, and its queue in lines, so a
slow manager slows the reading and nothing piles up. A hung engine would block a reader without any error, so
the runtime is pinged meanwhile.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial

import structlog

from swarmlet.agent.extensions import TaskHooks
from swarmlet.agent.link import ManagerLink
from swarmlet.agent.worker import Worker
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.logposition import options_for, without_tail
from swarmlet.api.tasktemplates import container_name
from swarmlet.runtime.base import LogRecord, Runtime, TaskController
from swarmlet.util.task_set import cancel

BATCH_LINES_MAX = 200
BATCH_BYTES_MAX = 256 * 1024
QUEUE_LINES_MAX = 2 * BATCH_LINES_MAX
PING_SECONDS = 5.0
"""The pause between two pings of the runtime, and how long one may take."""


class _EndOfHistory:
    """With follow, the queue marker after all lines that existed when the subscription began."""


type _Lines = asyncio.Queue[pb.LogLine | str | _EndOfHistory | None]
"""A queue of log lines. A string says why logs cannot be read, and None ends the stream."""

log = structlog.get_logger(__name__)


class LogPublisher:
    """Sends task logs to the manager, for all log subscriptions of one session."""

    def __init__(self, node_id: str, link: ManagerLink, worker: Worker, runtime: Runtime) -> None:
        self._node_id = node_id
        self._link = link
        self._worker = worker
        self._runtime = runtime
        self._readers: dict[str, asyncio.Task[None]] = {}

    def subscribe(self, subscription: pb.LogSubscription) -> None:
        """Begins to send the logs, or stops if the subscription says close."""
        previous_reader = self._readers.pop(subscription.id, None)
        if previous_reader is not None:
            previous_reader.cancel()
        if not subscription.close:
            reader = asyncio.create_task(self._publish(subscription))
            self._readers[subscription.id] = reader
            reader.add_done_callback(partial(self._forget, subscription.id))

    def _forget(self, subscription_id: str, reader: asyncio.Task[None]) -> None:
        """Forgets a reader that has ended, unless another has taken its place."""
        if self._readers.get(subscription_id) is reader:
            del self._readers[subscription_id]

    async def close(self) -> None:
        """Stops sending logs for all subscriptions."""
        await cancel(*self._readers.values())

    async def _publish(self, subscription: pb.LogSubscription) -> None:
        """Streams the logs of the subscription's tasks to the manager."""
        try:
            async with self.reading(subscription) as batches:
                await self._link.publish_logs(batches)
        except SwarmletError as error:
            # The reader has gone, or the session has ended.
            log.debug("log subscription ended", subscription=subscription.id, error=str(error))

    @asynccontextmanager
    async def reading(self, subscription: pb.LogSubscription) -> AsyncGenerator[AsyncIterator[pb.LogBatch]]:
        """Reads the logs of the subscription's tasks within the block. It needs no session."""
        lines: _Lines = asyncio.Queue(QUEUE_LINES_MAX)
        reading = asyncio.create_task(self._read_all(subscription, lines))
        pinging = asyncio.create_task(self._report_hang(subscription.options, lines))
        try:
            yield _batches(subscription, lines)
        finally:
            await cancel(reading, pinging)

    async def _report_hang(self, options: pb.LogOptions, lines: _Lines) -> None:
        """Queues an error if the runtime stops responding. Without follow, also ends the stream."""
        try:
            while True:
                # A runtime that is not running makes the reads fail, with a better reason.
                with suppress(SwarmletError):
                    async with asyncio.timeout(PING_SECONDS):
                        await self._runtime.ping()
                await asyncio.sleep(PING_SECONDS)
        except TimeoutError:
            await lines.put(f"its engine has not responded for {PING_SECONDS:.0f} s")
        if not options.follow:
            await lines.put(None)

    async def _read_all(self, subscription: pb.LogSubscription, lines: _Lines) -> None:
        """Queues the log lines of all selected tasks concurrently, and then None."""
        options = subscription.options
        caught_up = {task_id: asyncio.Event() for task_id in subscription.selector.task_ids}

        async def read(task_id: str) -> None:
            await self._read(task_id, options_for(task_id, options), lines, caught_up[task_id])
            caught_up[task_id].set()

        marking = [_mark_end_of_history(caught_up.values(), lines)] if options.follow else []
        await asyncio.gather(*map(read, caught_up), *marking)
        await lines.put(None)

    async def _read(
        self, task_id: str, options: pb.LogOptions, lines: _Lines, caught_up: asyncio.Event
    ) -> None:
        """Queues the log lines of one task, or the reason why they cannot be read.

        With follow, sets `caught_up` once the task's existing lines are in the queue.
        """
        machine = await self._worker.assigned(task_id)
        if machine is None:
            await lines.put(f"task {task_id} is not on the node any more")
            return
        if machine.status.state < pb.TASK_STATE_STARTING:
            if not options.follow:
                return
            caught_up.set()
            await machine.reached(pb.TASK_STATE_STARTING)
            options = without_tail(options)
        try:
            # An engine's stream does not show where the existing lines end.
            last = await _last_existing(machine.controller, options) if options.follow else None
            if last is None:
                caught_up.set()
            async for record in machine.controller.logs(options):
                await lines.put(_line(self._node_id, machine.task, record, self._worker.hooks))
                if last is not None and _has_reached(record, last):
                    caught_up.set()
        except Exception as error:
            log.warning("cannot read logs", task=task_id, error=str(error))
            await lines.put(f"logs of task {container_name(machine.task)} cannot be read: {error}")


async def _batches(subscription: pb.LogSubscription, lines: _Lines) -> AsyncIterator[pb.LogBatch]:
    """Yields the queued lines in batches, without waiting to fill one. An error ends its batch.

    The first batch is empty: it lets the manager know whose lines are missing if the connection breaks.
    """
    has_more_history = subscription.options.follow
    yield pb.LogBatch(subscription_id=subscription.id, has_more_history=has_more_history)
    while True:
        batch = pb.LogBatch(subscription_id=subscription.id)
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
        if isinstance(line, _EndOfHistory):
            has_more_history = False
        batch.has_more_history = has_more_history
        batch.last = line is None
        yield batch
        if batch.last:
            return


async def _last_existing(controller: TaskController, options: pb.LogOptions) -> LogRecord | None:
    """Returns the newest existing log line that the options select, if any."""
    if options.tail == 0:
        return None
    request = pb.LogOptions()
    request.CopyFrom(options)
    request.follow = False
    request.tail = 1
    records = [record async for record in controller.logs(request)]
    return records[-1] if records else None


def _has_reached(record: LogRecord, last: LogRecord) -> bool:
    """Whether `record` is the line `last`, or a later one."""
    # Several lines can have the same time.
    return record.timestamp > last.timestamp or (record.timestamp, record.data) == (last.timestamp, last.data)


async def _mark_end_of_history(caught_up: Iterable[asyncio.Event], lines: _Lines) -> None:
    """Queues the end-of-history marker once all tasks' existing lines are queued."""
    for event in caught_up:
        await event.wait()
    await lines.put(_EndOfHistory())


def _line(node_id: str, task: pb.Task, record: LogRecord, hooks: TaskHooks) -> pb.LogLine:
    """Converts a task's log record to a LogLine, redacted by the hooks."""
    line = pb.LogLine(
        task_id=task.id,
        node_id=node_id,
        service_id=task.service_id,
        stream=record.stream,
        data=hooks.redact(task, record.data),
        details=record.details,
        has_carriage_return=record.has_carriage_return,
    )
    line.timestamp.FromDatetime(record.timestamp)
    return line
