"""An event loop whose time jumps to the next timer: hours of a cluster's life in seconds."""

import asyncio
import heapq
import itertools
from asyncio import base_events
from collections.abc import Callable, Coroutine
from typing import Any
from unittest import mock

from swarmlet.raft.state import EngineState

STEP_SECONDS = 1e-6


class NumberedTask(asyncio.Task[Any]):
    """A task that hashes by its number and not by its address, so that set order is reproducible."""

    def __init__(self, number: int, *args: Any, **options: Any) -> None:
        self._number = number
        super().__init__(*args, **options)

    def __hash__(self) -> int:
        return self._number


class LeanLoop(asyncio.BaseEventLoop):
    """asyncio's loop without files and debug checks, which took a third of a simulation's time.

    It runs the same callbacks in the same order.
    """

    get_debug = bool
    """asyncio calls this for every handle and future; `bool()` is False, and needs no frame."""

    def __init__(self) -> None:
        super().__init__()
        numbers = itertools.count()
        self.set_task_factory(
            lambda of, main, **options: NumberedTask(next(numbers), main, loop=of, **options)
        )

    def call_soon(self, callback, *args, context=None):
        if self._closed:
            raise RuntimeError("Event loop is closed")
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        self._wake()
        return handle

    def call_at(self, when, callback, *args, context=None):
        if self._closed:
            raise RuntimeError("Event loop is closed")
        timer = _Timer(when, callback, args, self, context)
        heapq.heappush(self._scheduled, timer)
        timer._scheduled = True
        self._wake()
        return timer

    def _wake(self) -> None:
        """Called when there is something new to run."""

    def _write_to_self(self) -> None:
        self._wake()

    def _wait(self) -> None:
        """Called before each round, in the place of the selector."""

    def _run_once(self) -> None:
        scheduled, ready = self._scheduled, self._ready
        if self._timer_cancelled_count:
            self._drop_cancelled_timers()
        self._wait()
        end = self.time() + self._clock_resolution
        while scheduled and scheduled[0]._when < end:
            timer = heapq.heappop(scheduled)
            timer._scheduled = False
            ready.append(timer)
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()

    def _drop_cancelled_timers(self) -> None:
        scheduled = self._scheduled
        is_large = len(scheduled) > base_events._MIN_SCHEDULED_TIMER_HANDLES
        if is_large and self._timer_cancelled_count > len(scheduled) / 2:
            scheduled[:] = [timer for timer in scheduled if not timer._cancelled]
            heapq.heapify(scheduled)
            self._timer_cancelled_count = 0
        while scheduled and scheduled[0]._cancelled:
            self._timer_cancelled_count -= 1
            heapq.heappop(scheduled)._scheduled = False


class _Timer(asyncio.TimerHandle):
    __slots__ = ()

    def __lt__(self, other):
        return self._when < other._when


class NothingLeft(Exception):
    """A deadlock: all tasks are waiting, and no timer is pending."""


class VirtualLoop(LeanLoop):
    """No real time passes in it. Only for programs without sockets and processes."""

    def __init__(self) -> None:
        self._now = 1000.0
        super().__init__()

    def time(self) -> float:
        return self._now

    def run_in_executor(self, executor: object, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Without a thread: the clock would not wait for one, and jump to a timeout or raise NothingLeft."""

        async def work() -> Any:
            return func(*args)

        return self.create_task(work())

    def stand_still(self, seconds: float) -> None:
        """Advances the clock without running anything, so that due timers fire late."""
        self._now += seconds

    def _wait(self) -> None:
        if self._ready or self._stopping:
            self._advance(0)
        elif self._scheduled:
            seconds = max(0, self._scheduled[0]._when - self.time())
            self._advance(min(seconds, base_events.MAXIMUM_SELECT_TIMEOUT))
        else:
            self._advance(None)

    def _advance(self, seconds: float | None) -> None:
        if seconds is None:
            raise NothingLeft
        # Time passes while code runs: loops that end by the clock must end.
        self._now += seconds + STEP_SECONDS


def run_virtually[R](main: Callable[[], Coroutine[Any, Any, R]]) -> R:
    """Runs `main` on a loop of its own, with every raft engine of the process on its clock."""
    loop = VirtualLoop()
    try:
        with mock.patch.object(EngineState, "now", lambda _: loop.time()):
            return loop.run_until_complete(main())
    finally:
        _cancel_all(loop)
        loop.close()


def _cancel_all(loop: asyncio.AbstractEventLoop) -> None:
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task.cancel()
    if tasks:
        loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
