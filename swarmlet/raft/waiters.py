"""Futures of callers that wait for a result of a later round of the protocol.

Used by `node` only, on its loop. None waits for ever: `stop` answers all that are left.
"""

import asyncio
from collections.abc import Callable

from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable
from swarmlet.raft.core import Core
from swarmlet.raft.state import LEADER


class Waiters:
    """Callers that wait for a leadership change, an applied entry, a linearizable read or a round."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._changes = 0
        self._last_leadership: object = None
        self._for_change: dict[asyncio.Future[None], None] = {}
        self._for_round: list[tuple[int, int, asyncio.Future[None]]] = []
        """The round that must be confirmed (0: none) and the index that must be applied."""
        self._stopped: SwarmletError | None = None

    def __bool__(self) -> bool:
        """Whether any caller waits for a protocol round, other than for a change of leadership."""
        return bool(self._for_round)

    async def leadership(self, change_count: int) -> int:
        """Waits until the count of leadership changes is above `change_count`, and returns the count."""
        while self._changes <= change_count:
            waiter = _new_future()
            self._for_change[waiter] = None
            try:
                await waiter
            finally:
                # Cancelled waits would pile up: the same manager may lead for years.
                self._for_change.pop(waiter, None)
        return self._changes

    async def applied(self, index: int) -> None:
        """Waits until the entry at `index` is applied. Raises Unavailable if this manager stops before."""
        if self._core.applied_index < index:
            await self._round(0, index)

    async def read(self) -> None:
        """Waits until a read is linearizable. Raises NotLeader or Unavailable; the caller limits the time."""
        await self._round(*self._core.begin_read())

    async def next_round(self) -> None:
        """Waits for the end of the next round. Raises Unavailable if this manager stops before."""
        await self._round(0, 0)

    async def _round(self, confirmed: int, applied: int) -> None:
        """Waits until a majority has confirmed round `confirmed`, and index `applied` is applied."""
        if self._stopped is not None:
            raise self._stopped
        waiter = _new_future()
        self._for_round.append((confirmed, applied, waiter))
        await waiter

    def round_done(self, leadership: object, not_leader: Callable[[], NotLeader]) -> None:
        """Answers the callers whose wait ends with this round. `not_leader` makes the error for reads."""
        if self._for_round:
            leads = self._core.state == LEADER
            confirmed = self._core.confirmed_round() if leads else 0
            waiting, self._for_round = self._for_round, []
            for round_, index, waiter in waiting:
                if waiter.done():
                    continue
                if round_ and not leads:
                    waiter.set_exception(not_leader())
                elif round_ <= confirmed and index <= self._core.applied_index:
                    waiter.set_result(None)
                else:
                    self._for_round.append((round_, index, waiter))
        self.leadership_is(leadership)

    def answer_reads(self, leadership: object, not_leader: Callable[[], NotLeader]) -> None:
        """Completes or fails pending reads during a sync. Callers that wait for the round keep waiting."""
        others = [waiting for waiting in self._for_round if not waiting[0]]
        self._for_round = [waiting for waiting in self._for_round if waiting[0]]
        self.round_done(leadership, not_leader)
        self._for_round += others

    def leadership_is(self, leadership: object) -> None:
        """Records the current leadership, and wakes its waiters if it has changed."""
        if leadership != self._last_leadership:
            self._last_leadership = leadership
            self._changes += 1
            for_change, self._for_change = self._for_change, {}
            for waiter in for_change:
                if not waiter.done():
                    waiter.set_result(None)

    def stop(self) -> None:
        """Fails current and future waits for a round, a read or an entry with Unavailable."""
        self._stopped = Unavailable("this manager is stopping")
        for _, _, waiter in self._for_round:
            if not waiter.done():
                waiter.set_exception(self._stopped)
        self._for_round.clear()


def _new_future() -> asyncio.Future[None]:
    return asyncio.get_running_loop().create_future()
