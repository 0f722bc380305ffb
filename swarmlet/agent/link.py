"""The interface of the agent's connection to managers.

`manager_client` implements it, and the tests have an in-memory implementation.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from swarmlet.api import pb


class LinkSession(Protocol):
    """One stream to one manager.

    After the stream has ended, sending raises SwarmletError. Iterating raises only if the stream has failed.
    """

    transport: pb.SessionTransport.ValueType
    """The transport to report in the hello; unspecified if the agent cannot switch transports."""

    async def send(self, message: pb.AgentMessage) -> None:
        """Sends one message to the session's manager. Raises SwarmletError if the session has ended."""

    def __aiter__(self) -> AsyncIterator[pb.ManagerMessage]: ...


class ManagerLink(Protocol):
    def session(self) -> AbstractAsyncContextManager[LinkSession]:
        """Opens a session with one manager: the leader if known, else a random one.

        Raises, here or from the session, NotLeader (with the leader's address if that manager knows it),
        NotFound (this node is not part of the swarm), Unavailable and other SwarmletErrors. The caller waits
        before the next attempt.
        """

    async def report_networks(self, report: pb.NetworkReport) -> None:
        """Sends a network diagnosis to the current session's manager. Raises SwarmletError."""

    async def call_hook(self, call: pb.HookCall) -> None:
        """Passes the call of a service's hook on to the leader. Raises SwarmletError."""

    async def answer(
        self, responses: AsyncIterator[pb.AgentAnswer], take: Callable[[pb.ExecInput], Awaitable[None]]
    ) -> None:
        """Answers a call from the manager of the present session; `take` is called with the caller's input.

        Returns when all answers were sent. Raises SwarmletError, also if the caller has ended the call.
        """

    async def publish_logs(self, batches: AsyncIterator[pb.LogBatch]) -> None:
        """Sends batches to the manager of the present session until the iterator ends."""
