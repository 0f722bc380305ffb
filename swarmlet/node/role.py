"""Gives a node the role that the leader wants it to have."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError

RETRY_SECONDS = 1.0
PROMOTION_SECONDS = 5.0
"""How long a promotion may fail before that is reported. An election ends sooner."""
ERROR_LENGTH_MAX = 1_000

log = structlog.get_logger(__name__)


class ManagerPortTaken(FailedPrecondition):
    """A manager cannot listen on one of its ports."""


@dataclass(eq=False)
class Promotion:
    """Tracks why this node has no vote, while the leader wants it to be a manager."""

    changed: Callable[[], None]
    """Called when `error` has changed."""
    error: str = field(init=False, default="")
    _since: float | None = field(init=False, default=None)

    @property
    def is_pending(self) -> bool:
        return self._since is not None

    def follow(self, info: pb.SessionInfo) -> None:
        """Begins or ends the promotion, by the leader's information about this node."""
        has_vote = any(manager.node_id == info.node.id for manager in info.managers)
        if has_vote or info.node.spec.role != pb.NODE_ROLE_MANAGER:
            self._since = None
            self._set_error("")
        elif self._since is None:
            self._since = asyncio.get_running_loop().time()

    def note_failure(self, error: Exception) -> None:
        """Records why an attempt to become a manager has failed."""
        if self._since is not None and asyncio.get_running_loop().time() - self._since >= PROMOTION_SECONDS:
            self._set_error(str(error)[:ERROR_LENGTH_MAX])

    def _set_error(self, error: str) -> None:
        if error != self.error:
            self.error = error
            self.changed()


@dataclass(eq=False, kw_only=True)
class RoleFollower:
    """Renews the certificate and starts the manager when the leader wants the node in another role."""

    certified: Callable[[], pb.NodeRole.ValueType]
    has_manager: Callable[[], bool]
    renew: Callable[[], Awaitable[None]]
    """Gets a certificate in the role that the leader wants then."""
    begin_manager: Callable[[], Awaitable[None]]
    failed: Callable[[Exception], None] = lambda _: None
    changing: asyncio.Lock = field(init=False, default_factory=asyncio.Lock)
    """Hold it while the manager's half is being stopped: the next one needs its ports and files."""
    _needs_check: asyncio.Event = field(init=False, default_factory=asyncio.Event)
    _is_renewed: bool = field(init=False, default=False)

    def __post_init__(self) -> None:
        self.wanted = self.certified()

    def wants(self, role: pb.NodeRole.ValueType) -> None:
        """Records the role that the leader wants this node to have."""
        self.wanted = role
        self._needs_check.set()

    def manager_ended(self) -> None:
        """Makes the follower check the role again, after the raft group has removed this manager."""
        self._is_renewed = False
        self._needs_check.set()

    async def run(self) -> None:
        """Reconciles the node's role after each change, until cancelled. Retries after errors."""
        while True:
            await self._needs_check.wait()
            self._needs_check.clear()
            async with self.changing:
                is_done = await self._reconcile()
            if not is_done:
                await asyncio.sleep(RETRY_SECONDS)
                self._needs_check.set()

    async def _reconcile(self) -> bool:
        """Gets a certificate for the desired role, and starts the manager if needed; False after an error."""
        # A manager keeps its role until the raft group has removed it.
        if self.has_manager() or pb.NODE_ROLE_MANAGER not in (self.wanted, self.certified()):
            return True
        try:
            # If only the manager's start has failed, the certificate is still the right one.
            if not (self._is_renewed and self.certified() == self.wanted):
                await self.renew()
                self._is_renewed = True
            if self.certified() == pb.NODE_ROLE_MANAGER:
                await self.begin_manager()
        except (SwarmletError, OSError) as error:
            log.warning("role not changed yet", desired_role=pb.NodeRole.Name(self.wanted), error=str(error))
            self.failed(error)
            return False
        return True
