"""Control on every manager: reads its own state once that is current, and forwards writes to the leader.

A read waits until this manager has applied everything that was committed before the read began;
only the leader, once it has confirmed that it still leads, knows up to which entry that is.

A write is repeated, with the same operation id, until a leader has answered or the deadline has
passed; the store ensures that it is done only once. After a write on another manager the answer
waits until the change is visible here, so that callers read their own writes.
"""

import asyncio
import copy
import functools
import random
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import TYPE_CHECKING, Any

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable, UnknownOutcome
from swarmlet.api.ids import new_id
from swarmlet.api.wire import AUTHOR_METADATA
from swarmlet.control.interface import (
    SELF,
    CallOptions,
    Committed,
    ControlInterface,
    Handling,
    Operation,
    Repeatable,
    Stream,
    Unary,
)
from swarmlet.control.serving.grpc import ConnectionLost, call, duplex, stream
from swarmlet.control.serving.quorum_errors import QuorumLost, is_certainly_lost, no_leader
from swarmlet.store.authors import NODE
from swarmlet.util.task_set import cancel

if TYPE_CHECKING:
    from swarmlet.control.control import Control
    from swarmlet.control.streams.logs import LogSource
    from swarmlet.raft.consensus import Consensus

log = structlog.get_logger(__name__)

DEADLINE_SECONDS = 10.0
PAUSE_SECONDS = 0.2
"""The longest wait for a change of leader before the known one is tried again."""
APPLIED_SECONDS = 5.0
"""The longest wait until a committed write is visible here."""
WRITE_SECONDS = 1.0
"""The part of the caller's timeout that a wait reserves for the write after it."""

LAGS_BEHIND = (
    "This manager has not caught up with the swarm's leader in time; try again or ask another manager. "
    "--stale shows its last known state"
)
MAY_BE_DONE = "This was a second attempt: a leader that was lost meanwhile may have carried out the first"

type Connect = Callable[[pb.RaftMember], Any]
"""From a manager to a Control stub that reaches it (generated, or with the same methods)."""

_RETRIED = (NotLeader, Unavailable, UnknownOutcome)


@dataclass(eq=False, repr=False)
class ForwardingControl(ControlInterface):
    """Control as users reach it on any manager. Calls may run at the same time.

    A call that no leader answers ends after DEADLINE_SECONDS, or the caller's shorter limit, with
    Unavailable or UnknownOutcome in the words of `quorum_errors`.
    """

    control: Control
    _: KW_ONLY
    consensus: Consensus
    connect: Connect
    rng: random.Random
    own_logs: LogSource | None = None
    """For the tasks on this node, which need no leader."""
    options: CallOptions = field(default_factory=CallOptions)

    def with_options(self, options: CallOptions) -> ForwardingControl:
        """Returns a copy of this control that applies the caller's options to each call."""
        return replace(self, options=options)

    def _handler[Q, A](self, operation: Operation[Q, A]) -> Callable[[Q], A]:
        """Returns the method that serves an operation, according to its `Handling`."""
        handlers: dict[Handling, Callable[..., Any]] = {
            Handling.READ: self._read,
            Handling.FOLLOW: self._follow,
            Handling.WRITE: self._write,
            Handling.COLLECT: self._collect,
            Handling.DUPLEX: self._stream_duplex,
        }
        return functools.partial(handlers[operation.handling], operation)

    async def _read[Q, R](self, operation: Unary[Q, R], request: Q) -> R:
        """Serves a read from this manager's state, after a read barrier."""
        await self.read_barrier()
        return await operation.of(self.control)(request)

    async def _follow[Q, R](self, operation: Stream[Q, R], request: Q) -> AsyncGenerator[R]:
        """Serves a stream from this manager's state, after a read barrier."""
        await self.read_barrier()
        async with aclosing(operation.of(self.control)(request)) as responses:
            async for response in responses:
                yield response

    async def _write[C: Repeatable, D: Committed](self, operation: Unary[C, D], request: C) -> D:
        """Sends a write to the leader, and retries it with the same operation id until the deadline."""
        requested = copy.deepcopy(self._resolve_self(request))
        requested.operation_id = request.operation_id or new_id(self.rng)
        deadline = self._deadline()
        is_uncertain = False
        change_count = 0
        while True:
            try:
                return await self._attempt(operation, requested, deadline)
            except _RETRIED as error:
                is_uncertain |= isinstance(error, (UnknownOutcome, ConnectionLost))
                log.debug("a write is tried again", method=operation.rpc, reason=error.message)
            change_count = await self._pause(change_count, deadline, is_uncertain=is_uncertain)

    async def _collect[Q, R](self, operation: Stream[Q, R], request: Q) -> AsyncGenerator[R]:
        """Yields the leader's responses. Raises Unavailable if the leader is lost after the first one."""
        deadline = self._deadline()
        change_count = 0
        has_begun = may_be_done = False
        request = self._resolve_self(request)
        while True:
            try:
                async with aclosing(self._stream_from_leader(operation, request)) as responses:
                    async for response in responses:
                        has_begun = True
                        yield response
                return
            except _RETRIED as error:
                if has_begun:
                    raise Unavailable(
                        f"the manager that collected the {operation.collected} was lost; try again"
                    ) from error
                may_be_done |= operation.is_change and isinstance(error, (UnknownOutcome, ConnectionLost))
                change_count = await self._pause(change_count, deadline, is_uncertain=False)
            except SwarmletError as error:
                # These calls have no operation id, so a retry may be refused for what the first attempt did.
                if may_be_done and not has_begun:
                    error.args = (f"{error.message}\n{MAY_BE_DONE}",)
                raise

    def _stream_from_leader[Q, R](self, operation: Stream[Q, R], request: Q) -> AsyncGenerator[R]:
        if self.consensus.is_leader:
            return self._own(operation)(request)
        return stream(self._remote(self._other_leader(), operation), request)

    async def remove_network(self, request: pb.RemoveNetworkRequest) -> pb.RemoveNetworkResponse:
        """Removes a network once its stopping tasks are gone: scripts remove it right after its services.

        The wait is here, so that it outlasts a leader, and works with an older one.
        """
        # Workers load this module too, and have no store.
        from swarmlet.control.network_users import wait_for_stopping_tasks

        if not request.no_wait:
            await self.read_barrier()
            seconds = self.options.timeout_seconds - WRITE_SECONDS
            await wait_for_stopping_tasks(self.control.store, request.network_id, seconds)
        return await self._write(ControlInterface.remove_network, request)

    def service_logs(self, request: pb.ServiceLogsRequest) -> AsyncGenerator[pb.ServiceLogsResponse]:
        """Collects the logs on the leader. Without one, a caller who accepts that gets this node's part."""
        from swarmlet.control.streams.logs import read_logs

        if self.options.may_be_stale and self.consensus.leader is None and self.own_logs is not None:
            return read_logs(self.control.store.view, self.own_logs, request)
        return self._collect(ControlInterface.service_logs, request)

    async def exec(self, requests: AsyncIterator[pb.ExecRequest]) -> AsyncGenerator[pb.ExecOutput]:
        """Relays a command to the leader. Without a majority, the error names the engine's command."""
        from swarmlet.control.streams.executions import engine_advice

        try:
            await self._await_leader()
        except QuorumLost as error:
            advice = engine_advice(self.control.store.view, await anext(requests, pb.ExecRequest()))
            error.args = (f"{error.message}\n{advice}".rstrip(),)
            raise
        async with aclosing(self._stream_duplex(ControlInterface.exec, requests)) as outputs:
            async for output in outputs:
                yield output

    async def read_index(self, request: pb.ReadIndexRequest) -> pb.ReadIndexResponse:
        return pb.ReadIndexResponse(index=await self._agreed_index(self._deadline()))

    async def _stream_duplex[Q, R](
        self, operation: Stream[AsyncIterator[Q], R], requests: AsyncIterator[Q]
    ) -> AsyncGenerator[R]:
        """Relays a bidirectional stream to the leader. Never retries: a command must not start twice."""
        leader = await self._await_leader()
        try:
            if self.consensus.is_leader:
                outputs = self._own(operation)(requests)
            else:
                resolved = (self._resolve_self(request) async for request in requests)
                outputs = duplex(self._remote(leader, operation), resolved)
            async with aclosing(outputs):
                async for output in outputs:
                    yield output
        except NotLeader as error:
            raise Unavailable("the swarm's leader has just changed") from error
        except ConnectionLost as error:
            raise UnknownOutcome("the manager that relayed the command was lost") from error

    async def _await_leader(self) -> pb.RaftMember:
        """Returns the leader, once there is one that can serve calls. Raises like `_pause`."""
        deadline = self._deadline()
        change_count = 0
        while (leader := self.consensus.leader) is None or (
            leader.node_id == self.consensus.node_id and not self.consensus.is_leader
        ):
            change_count = await self._pause(change_count, deadline, is_uncertain=False)
        return leader

    def _resolve_self[Q](self, request: Q) -> Q:
        """Returns the request with "self" replaced by this node's id, since the leader would use its own."""
        for name in ("node", "node_id"):
            if getattr(request, name, None) == SELF:
                request = copy.deepcopy(request)
                setattr(request, name, self.consensus.node_id)
        return request

    def _own[Q, A](self, operation: Operation[Q, A]) -> Callable[[Q], A]:
        """Returns the operation's method on this manager's own control, audited for the caller."""
        return operation.of(self.control.by(self._author()))

    def _remote[Q, A](self, leader: pb.RaftMember, operation: Operation[Q, A]) -> Any:
        """Returns the operation's method on a stub for the leader. A change sends its author as metadata."""
        method = getattr(self.connect(leader), operation.rpc)
        if not operation.is_change:
            return method
        return functools.partial(method, metadata=[(AUTHOR_METADATA, self._author().SerializeToString())])

    def _author(self) -> pb.Author:
        """Returns the author to record: the caller with this node's hostname, or else this node itself."""
        hostname = self.control.store.view.hostname(self.consensus.node_id)
        if (author := self.options.author) is None:
            return pb.Author(kind=NODE, name=hostname)
        return pb.Author(kind=author.kind, name=author.name, node=hostname)

    def _deadline(self) -> float:
        """Returns the event loop time at which a call that starts now times out."""
        return asyncio.get_running_loop().time() + min(DEADLINE_SECONDS, self.options.timeout_seconds)

    async def read_barrier(self) -> None:
        """Waits until this manager has applied everything that was committed before the call."""
        if self.options.may_be_stale:
            return
        deadline = self._deadline()
        index = await self._agreed_index(deadline)
        try:
            async with asyncio.timeout_at(deadline):
                await self.consensus.wait_applied(index)
        except TimeoutError:
            raise Unavailable(LAGS_BEHIND) from None

    async def _agreed_index(self, deadline: float) -> int:
        """Returns an applied Raft index of the leader that is no older than this call."""
        change_count = 0
        while True:
            try:
                async with asyncio.timeout_at(deadline):
                    return await self._request_read_index(deadline)
            except TimeoutError:
                log.debug("no leader confirmed a read in time")
            except _RETRIED as error:
                log.debug("a read is tried again", reason=error.message)
            change_count = await self._pause(change_count, deadline, is_uncertain=False)

    async def _request_read_index(self, deadline: float) -> int:
        request = pb.ReadIndexRequest()
        if self.consensus.is_leader:
            return (await self.control.read_index(request)).index
        leader = self._other_leader()
        return (await self._attempt_elsewhere(leader, ControlInterface.read_index, request, deadline)).index

    async def _attempt[C: Repeatable, D: Committed](
        self, operation: Unary[C, D], request: C, deadline: float
    ) -> D:
        """Tries a write once on the leader, and waits up to APPLIED_SECONDS until it is visible here."""
        if not self.consensus.is_leader:
            response = await self._attempt_elsewhere(self._other_leader(), operation, request, deadline)
            await self._wait_applied(response.index)
            return response
        try:
            async with asyncio.timeout_at(deadline):
                return await self._own(operation)(request)
        except TimeoutError:
            raise no_leader(self.consensus, self.control.store.view, is_uncertain=True) from None

    async def _attempt_elsewhere[Q, R](
        self, leader: pb.RaftMember, operation: Unary[Q, R], request: Q, deadline: float
    ) -> R:
        """Calls `leader`, but only until another manager leads: the old leader may be gone without a sign.

        A read, which can be repeated, is also abandoned once there is no leader.
        """
        remaining = max(deadline - asyncio.get_running_loop().time(), 0.001)
        method: Callable[..., Awaitable[R]] = self._remote(leader, operation)
        response = asyncio.ensure_future(call(method, request, timeout=remaining))
        waits: list[asyncio.Future[Any]] = [response]
        try:
            # Nearly every answer comes before it is worth looking out for another leader.
            await asyncio.wait(waits, timeout=PAUSE_SECONDS)
            if not response.done():
                or_leaderless = operation.handling is Handling.READ
                waits.append(asyncio.ensure_future(self._until_replaced(leader, or_leaderless=or_leaderless)))
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            if response.done():
                return response.result()
            raise UnknownOutcome("another manager leads now")
        finally:
            await cancel(*waits)

    async def _until_replaced(self, leader: pb.RaftMember, *, or_leaderless: bool) -> None:
        """Returns once a manager other than `leader` leads; with `or_leaderless`, also once none leads."""
        change_count = 0
        while True:
            current = self.consensus.leader
            if or_leaderless if current is None else current.node_id != leader.node_id:
                return
            change_count = await self.consensus.leadership(change_count)

    def _other_leader(self) -> pb.RaftMember:
        """Returns the leader if it is another manager. Raises NotLeader otherwise."""
        leader = self.consensus.leader
        if leader is None or leader.node_id == self.consensus.node_id:
            # This manager is elected, but not up to date yet; or there is no leader.
            raise NotLeader
        return leader

    async def _pause(self, change_count: int, deadline: float, *, is_uncertain: bool) -> int:
        """Waits until leadership changes, for PAUSE_SECONDS at most. Returns the new `change_count`.

        Raises the error of `no_leader` after the deadline, or if the quorum is certainly lost.
        """
        time = asyncio.get_running_loop().time
        if time() < deadline and not is_certainly_lost(self.consensus):
            try:
                async with asyncio.timeout_at(min(time() + PAUSE_SECONDS, deadline)):
                    return await self.consensus.leadership(change_count)
            except TimeoutError:
                # No attempt at the deadline itself: it could not be answered in time, but might be carried
                # out.
                if time() < deadline:
                    return change_count
        raise no_leader(self.consensus, self.control.store.view, is_uncertain=is_uncertain)

    async def _wait_applied(self, index: int) -> None:
        try:
            async with asyncio.timeout(APPLIED_SECONDS):
                await self.consensus.wait_applied(index)
        except TimeoutError, SwarmletError:
            # The write is done: an error because this manager lags behind would suggest that it is not.
            log.warning("a write is not visible here yet", index=index)
