"""Checks that this node's runtime responds, and reports to the managers if it cannot run tasks.

Used by the agent. Slow responses and short outages, such as a restart of the engine, are tolerated. Only a
response ends an outage: an engine that is starting accepts connections long before it responds.
"""

import asyncio
from contextlib import suppress
from functools import partial

import structlog

from swarmlet.agent.link import ManagerLink
from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, NotFound, SwarmletError, Unavailable
from swarmlet.rules.nodes import copies
from swarmlet.runtime.base import Runtime
from swarmlet.util.task_set import cancel

TIMEOUT_SECONDS = 2.0
"""How long `describe` waits for the runtime. A later response is used by the next call."""
AWAY_SECONDS = 10.0
"""How long a runtime may be unreachable before the node counts as not ready."""
HUNG_SECONDS = 60.0
"""How long the runtime may take for one answer before the node counts as not ready."""
REPORT_SECONDS = 3.0
REPORT_AGAIN_SECONDS = 10.0
"""How long until the same reason is reported again.

Meanwhile the leader may have changed, or the node may have been marked down for a different reason.
"""

log = structlog.get_logger(__name__)


class NotReady(Unavailable):
    """The container runtime does not respond. The message is the runtime's error."""


class Readiness:
    """Tracks whether the node's runtime responds. Call `close` at the end."""

    def __init__(self, runtime: Runtime, link: ManagerLink, *, address: str = "", boot_id: str = "") -> None:
        self._report = partial(pb.NotReady, address=address, boot_id=boot_id)
        self._runtime = runtime
        self._link = link
        self.reason = ""
        """Why the runtime does not answer; empty while it does."""
        self.obstacle = ""
        """A reason other than the runtime why the node is not ready; see `Agent.set_unavailable_reason`."""
        self._requesting: asyncio.Task[pb.NodeDescription] | None = None
        self._requested_at = 0.0
        self._away_since: float | None = None
        self._reported = ""
        self._reported_at = 0.0

    @property
    def is_in_doubt(self) -> bool:
        """Whether the last runtime query failed or is pending, so `describe` is due again soon."""
        return bool(self.reason) or self._requesting is not None

    async def describe(self, timeout_seconds: float | None = None) -> pb.NodeDescription | None:
        """Returns the runtime's description of the node; None while it is slow or briefly down.

        Raises NotReady.
        """
        if self.obstacle:
            self.reason = self.obstacle
            raise NotReady(self.reason)
        loop = asyncio.get_running_loop()
        if self._requesting is None:
            self._requesting = asyncio.create_task(self._runtime.describe())
            self._requested_at = loop.time()
        # The timeout counts from the runtime query, not from each call: a node that looks for a new leader
        # has only a few seconds for all of its attempts.
        deadline = self._requested_at + (timeout_seconds or TIMEOUT_SECONDS)
        await asyncio.wait([self._requesting], timeout=deadline - loop.time())
        if not self._requesting.done():
            if loop.time() - self._requested_at < HUNG_SECONDS:
                self._raise_if_away_for_long()
                return None
            self._wrong(f"the runtime ({self._runtime.name}) has not answered for {HUNG_SECONDS:.0f} s")
            raise NotReady(self.reason)
        requested, self._requesting = self._requesting, None
        try:
            description = requested.result()
        except Exception as error:
            self._wrong(str(error))
            self._away_since = self._requested_at if self._away_since is None else self._away_since
            self._raise_if_away_for_long()
            return None
        if self.reason:
            log.info("the runtime answers again", runtime=self._runtime.name)
        self.reason, self._reported, self._away_since = "", "", None
        return description

    async def report_reason(self) -> None:
        """Reports to the managers why the node is not ready, unless that was done recently.

        Raises NotFound or AlreadyExists, as `Agent.run` does.
        """
        now = asyncio.get_running_loop().time()
        if self.reason == self._reported and now - self._reported_at < REPORT_AGAIN_SECONDS:
            return
        try:
            await self._send(pb.AgentMessage(not_ready=self._report(reason=self.reason)))
        except NotFound, AlreadyExists:
            raise
        except (SwarmletError, TimeoutError) as error:
            log.debug("could not tell the managers that this node is not ready", error=repr(error))
            return
        self._reported, self._reported_at = self.reason, now

    async def report_copy(self) -> None:
        """Reports to the leader periodically that this server is a clone of the node, until cancelled."""
        while True:
            # A manager that does not lead names the leader for the next attempt.
            for _ in range(3):
                with suppress(SwarmletError, TimeoutError):
                    with suppress(AlreadyExists):
                        await self._send(pb.AgentMessage(copy=self._report()))
                    break
            await asyncio.sleep(copies.REPORT_SECONDS)

    async def _send(self, first: pb.AgentMessage) -> None:
        """Opens a session for this one message, and waits until the manager ends it."""
        async with asyncio.timeout(REPORT_SECONDS), self._link.session() as session:
            await session.send(first)
            async for _ in session:
                pass

    async def close(self) -> None:
        """Cancels the pending query to the container runtime, if there is one."""
        await cancel(self._requesting)

    def _raise_if_away_for_long(self) -> None:
        """Raises NotReady if the runtime has been unreachable for AWAY_SECONDS."""
        now = asyncio.get_running_loop().time()
        if self._away_since is not None and now - self._away_since >= AWAY_SECONDS:
            raise NotReady(self.reason)

    def _wrong(self, reason: str) -> None:
        """Records why the runtime does not respond, and logs a new reason."""
        if reason != self.reason:
            self.reason = reason
            log.warning("the runtime does not answer", runtime=self._runtime.name, error=reason)
