"""A session as a gRPC stream, as `manager.grpc` serves it; translates gRPC's errors to Swarmlet's."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
import grpc.aio

from swarmlet.agent.stream_session import SESSION_ENDED
from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable, from_code
from swarmlet.api.v1 import dispatcher_pb2_grpc
from swarmlet.api.wire import LEADER_TRAILER
from swarmlet.transport.grpc_streams import raise_if_cancelled
from swarmlet.util.task_set import TaskSet

_State = grpc.ChannelConnectivity


class StreamRequired(Unavailable):
    """The manager's swarm is too large for sessions over gRPC."""


class GrpcSession:
    """Implements `link.LinkSession`. `learn` is called with each SessionInfo that arrives.

    The session has its own channel, so that logs cannot delay heartbeats. `begin` starts a session on the
    channel, and can be called again after a manager has refused a session.
    """

    transport = pb.SESSION_TRANSPORT_UNSPECIFIED

    def __init__(
        self, channel: grpc.aio.Channel, learn: Callable[[pb.SessionInfo], None], closing: TaskSet
    ) -> None:
        """`closing` holds the background task in which `abort` closes the channel."""
        self.channel = channel
        self._learn = learn
        self._closing = closing
        self._call: grpc.aio.StreamStreamCall[pb.AgentMessage, pb.ManagerMessage]
        self._writing = asyncio.Lock()

    async def connect(self) -> None:
        """Waits until the channel has connected or failed. The session raises a failure later."""
        while (state := self.channel.get_state(try_to_connect=True)) in (_State.IDLE, _State.CONNECTING):
            await self.channel.wait_for_state_change(state)

    @property
    def is_open(self) -> bool:
        """Whether the channel is connected.

        A channel that has lost its connection is not used again: its certificate may be outdated.
        """
        return self.channel.get_state() is _State.READY

    def begin(self) -> None:
        """Starts a new Session call on the channel."""
        stub: Any = dispatcher_pb2_grpc.DispatcherStub(self.channel)
        self._call = stub.Session()

    def abort(self) -> None:
        """Closes the channel, which cancels the call."""
        self._closing.spawn(self.channel.close(None))

    async def send(self, message: pb.AgentMessage) -> None:
        # gRPC takes one write at a time.
        async with self._writing:
            try:
                await self._call.write(message)
            except grpc.aio.AioRpcError as error:
                raise translate(error) from error
            except (grpc.aio.UsageError, asyncio.InvalidStateError) as error:
                raise await self._end() from error
            except asyncio.CancelledError:
                raise_if_cancelled()
                raise Unavailable(SESSION_ENDED) from None

    async def __aiter__(self) -> AsyncIterator[pb.ManagerMessage]:
        try:
            async for message in self._call:
                if message.HasField("session"):
                    self._learn(message.session)
                elif message.end.transport == pb.SESSION_TRANSPORT_STREAM:
                    raise StreamRequired("this swarm is too large for sessions over gRPC")
                yield message
        except grpc.aio.AioRpcError as error:
            raise translate(error) from error
        except asyncio.CancelledError:
            raise_if_cancelled()
            raise Unavailable(SESSION_ENDED) from None

    async def _end(self) -> SwarmletError:
        """Returns the error with which the call has ended, for a write that came too late."""
        if not self._call.done():
            return Unavailable(SESSION_ENDED)
        return _error_of(
            await self._call.code(), await self._call.details(), await self._call.trailing_metadata()
        )


def translate(error: grpc.aio.AioRpcError) -> SwarmletError:
    """Returns the Swarmlet error for a failed gRPC call: NotLeader if it has a leader hint, else by code."""
    return _error_of(error.code(), error.details(), error.trailing_metadata())


def _error_of(code: grpc.StatusCode, details: str | None, trailers: Any) -> SwarmletError:
    """Returns the Swarmlet error for the status with which a gRPC call has ended.

    A leader hint in `trailers` gives NotLeader. The code OK gives Unavailable: the manager ended the session.
    """
    for key, value in trailers or ():
        if key == LEADER_TRAILER:
            return NotLeader(value.decode() if isinstance(value, bytes) else value)
    if code == grpc.StatusCode.OK:
        return Unavailable("the manager ended the session")
    return from_code(code, details or code.name)
