"""One timer for the polls of all idle tasks: waking a coroutine for each costs more than its poll."""

import asyncio
from collections.abc import Callable

type Condition = Callable[[float], bool]
"""Takes the loop's time."""

_timers: dict[tuple[asyncio.AbstractEventLoop, float], _Timer] = {}


def seconds_to_tick(now: float, period_seconds: float) -> float:
    """Returns the time until the next multiple of the period, so that all tasks poll at the same moments."""
    return period_seconds - (now + 0.01) % period_seconds + 0.01


async def poll_until(condition: Condition, period_seconds: float) -> None:
    """Returns at the first tick at which the condition holds. Raises what that raises."""
    loop = asyncio.get_running_loop()
    key = loop, period_seconds
    timer = _timers[key] = _timers.get(key) or _Timer(loop, period_seconds)
    waiter = loop.create_future()
    timer.waiters[waiter] = condition
    try:
        await waiter
    finally:
        del timer.waiters[waiter]
        if not timer.waiters:
            _timers.pop(key).handle.cancel()


class _Timer:
    def __init__(self, loop: asyncio.AbstractEventLoop, period_seconds: float) -> None:
        self.waiters: dict[asyncio.Future[None], Condition] = {}
        self._loop = loop
        self._period_seconds = period_seconds
        self._tick()

    def _tick(self) -> None:
        now = self._loop.time()
        self.handle = self._loop.call_later(seconds_to_tick(now, self._period_seconds), self._tick)
        for waiter, condition in self.waiters.items():
            try:
                if not waiter.done() and condition(now):
                    waiter.set_result(None)
            except Exception as error:
                waiter.set_exception(error)
