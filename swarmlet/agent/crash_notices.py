"""Without a leader, tells the other nodes which of this node's tasks have crashed, and hears theirs.

Only the node that runs a task knows that it has ended, and only that node is believed. Nothing is passed on.
A notice counts while its sender repeats it, so silence always leads back to the leader's last table. A node
that has a leader neither sends nor listens.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final, Protocol

import structlog
from google.protobuf.message import DecodeError

from swarmlet.agent.leader_absence import ELECTION_SECONDS, LeaderAbsence
from swarmlet.agent.taskmachine import TaskMachine
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.network.connections.rules import is_probed
from swarmlet.network.reachability import Reachability
from swarmlet.network.table import EndpointTable
from swarmlet.transport.connection import Connection
from swarmlet.transport.framing import BrokenFrame, Frames, framed
from swarmlet.util.task_set import TaskSet, first_of

POLL_SECONDS: Final = 0.2
REPEAT_SECONDS: Final = 0.5
EXPIRY_SECONDS: Final = 5.0
CONNECT_SECONDS: Final = 5.0
NOTICE_BYTES_MAX: Final = 1 << 18

log = structlog.get_logger(__name__)


class NoticeChannel(Protocol):
    """Authenticated connections between nodes. Both methods raise SwarmletError and OSError."""

    async def listen(self, accept: Callable[[str], asyncio.Protocol]) -> None:
        """Accepts connections until cancelled. `accept` is called with the id of the calling node."""

    async def dial(self, node_id: str, protocol: Callable[[], asyncio.Protocol]) -> asyncio.BaseTransport:
        """Connects to that node, and nobody else. The caller limits the time."""


class CrashNotices:
    def __init__(
        self,
        node_id: str,
        channel: NoticeChannel,
        reachability: Reachability,
        *,
        machines: Callable[[], Iterable[TaskMachine]],
        reroute: Callable[[EndpointTable], Awaitable[None]],
    ) -> None:
        """`reroute` is called with the table of `reachability` whenever notices have changed it."""
        self._node_id = node_id
        self._channel = channel
        self._reachability = reachability
        self._machines = machines
        self._reroute = reroute
        self._own_notice = pb.CrashNotice()
        self._receivers: dict[str, _Receiver] = {}
        self._reroutes = TaskSet()

    async def run(self, absence: LeaderAbsence) -> None:
        """Exchanges notices during each absence of the leader, until cancelled."""
        try:
            while True:
                await absence.until_lasted(ELECTION_SECONDS)
                for finished_task in await first_of(absence.until_ended(), self._listen(), self._announce()):
                    if (error := finished_task.exception()) is not None:
                        log.error("cannot exchange notices of crashed tasks", exc_info=error)
                        await absence.until_ended()
                self._own_notice = pb.CrashNotice()
                self._close_receivers()
                self._apply()
        finally:
            self._close_receivers()
            await self._reroutes.cancel()

    async def _listen(self) -> None:
        while True:
            try:
                await self._channel.listen(self._accept)
            except (SwarmletError, OSError) as error:
                log.debug("cannot listen for notices of crashed tasks", error=str(error))
            await asyncio.sleep(REPEAT_SECONDS)

    def _accept(self, node_id: str) -> asyncio.Protocol:
        if node_id in self._receivers:
            self._receivers[node_id].abort()
        receiver = self._receivers[node_id] = _Receiver()
        return receiver

    def _close_receivers(self) -> None:
        while self._receivers:
            self._receivers.popitem()[1].abort()

    async def _announce(self) -> None:
        """Keeps this node's notice current, sends it while it names a task, and applies all notices."""
        while self._reachability.table is None:  # noqa: ASYNC110 - the saved one is being loaded
            await asyncio.sleep(POLL_SECONDS)
        table = self._reachability.table
        endpoints = (endpoint for service in table.services for endpoint in service.endpoints)
        listed = {
            task.task_id: task for task in endpoints if task.node_id == self._node_id and is_probed(task)
        }
        peer_ids = sorted({*table.nodes, *(table.nodes_without_overlays or ())} - {self._node_id})
        senders = TaskSet()
        try:
            while True:
                self._own_notice = _notice_of(self._machines(), listed)
                if not self._own_notice.ByteSize():
                    await senders.cancel()
                elif not senders.tasks:
                    for peer_id in peer_ids:
                        senders.spawn(self._send(peer_id))
                self._apply()
                await asyncio.sleep(POLL_SECONDS)
        finally:
            await senders.cancel()

    async def _send(self, node_id: str) -> None:
        """Repeats this node's notice to another node, until cancelled."""
        while True:
            # The node may be off, have a leader, or run the last release.
            with suppress(SwarmletError, OSError):
                await self._send_over(Connection(), node_id)
            await asyncio.sleep(REPEAT_SECONDS)

    async def _send_over(self, connection: Connection, node_id: str) -> None:
        """Connects, and repeats the notice until the connection ends."""
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                await self._channel.dial(node_id, lambda: connection)
            while connection.is_open:
                connection.write(framed(self._own_notice.SerializeToString()))
                await asyncio.sleep(REPEAT_SECONDS)
        finally:
            connection.abort()

    def _apply(self) -> None:
        """Marks the crashed tasks in the node's table, and reroutes in the background if that changes it."""
        notices = {node_id: receiver.notice() for node_id, receiver in self._receivers.items()}
        notices[self._node_id] = self._own_notice
        crashes = {node_id: notice for node_id, notice in notices.items() if notice.ByteSize()}
        if (table := self._reachability.note_crashes(crashes)) is not None:
            self._reroutes.spawn(self._reroute_to_newest(table))

    async def _reroute_to_newest(self, table: EndpointTable) -> None:
        await self._reroute(self._reachability.table or table)


class _Receiver(Connection):
    """Reads the notices of one other node."""

    def __init__(self) -> None:
        self._frames = Frames(bytes_max=NOTICE_BYTES_MAX)
        self._notice = pb.CrashNotice()
        self._expires_at = 0.0

    def notice(self) -> pb.CrashNotice:
        """Returns the last notice; an empty one if its sender has closed the connection, or is silent."""
        is_current = self.is_open and asyncio.get_running_loop().time() < self._expires_at
        return self._notice if is_current else pb.CrashNotice()

    def data_received(self, data: bytes) -> None:
        try:
            for message in self._frames.feed(data):
                self._notice = pb.CrashNotice.FromString(message)
                self._expires_at = asyncio.get_running_loop().time() + EXPIRY_SECONDS
        except BrokenFrame, DecodeError:
            self.abort()


def _notice_of(machines: Iterable[TaskMachine], listed: Mapping[str, pb.TaskEndpoint]) -> pb.CrashNotice:
    """Returns the notice of the tasks that do not serve as the leader's table has `listed` them."""
    notice = pb.CrashNotice()
    for machine in machines:
        task_id, status = machine.task.id, machine.status
        if task_id not in listed:
            continue
        if machine.has_exited:
            notice.ended_task_ids.append(task_id)
        elif machine.is_restarting:
            notice.starting_task_ids.append(task_id)
        elif status.HasField("restarts_in_place") and status.endpoint_addresses != listed[task_id].addresses:
            notice.readdressed.add(task_id=task_id, addresses=status.endpoint_addresses)
    return notice
