"""An event loop whose time jumps to the next timer: hours of a cluster's life in seconds."""

from __future__ import annotations

import asyncio
import itertools
import selectors
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar
from unittest import mock

from swarmlet.raft.state import EngineState

R = TypeVar("R")

STEP_SECONDS = 1e-6


class NumberedTask(asyncio.Task[Any]):
    """Has the same place in sets in every run of a seed; that of others depends on their addresses."""

    def __init__(self, number: int, *args: Any, **options: Any) -> None:
        self._number = number
        super().__init__(*args, **options)

    def __hash__(self) -> int:
        return self._number


def number_tasks(loop: asyncio.AbstractEventLoop) -> None:
    numbers = itertools.count()
    loop.set_task_factory(lambda of, main, **options: NumberedTask(next(numbers), main, loop=of, **options))


class NothingLeft(Exception):
    """Every task waits for something that nobody will do."""


class VirtualLoop(asyncio.SelectorEventLoop):
    """No real time passes in it. Only for programs without sockets and processes."""

    def __init__(self) -> None:
        self._now = 1000.0
        super().__init__(_JumpingSelector(self._advance))
        number_tasks(self)

    def time(self) -> float:
        return self._now

    def run_in_executor(self, executor: object, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Without a thread: the clock would not wait for one, and jump to a timeout or raise NothingLeft."""

        async def work() -> Any:
            return func(*args)

        return self.create_task(work())

    def stand_still(self, seconds: float) -> None:
        """Time passes in which nothing runs here: what was due meanwhile comes late."""
        self._now += seconds

    def _advance(self, seconds: float | None) -> None:
        if seconds is None:
            raise NothingLeft
        # Time passes while code runs: loops that end by the clock must end.
        self._now += seconds + STEP_SECONDS


class _JumpingSelector(selectors.SelectSelector):
    def __init__(self, advance: Callable[[float | None], None]) -> None:
        super().__init__()
        self._advance = advance

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        # Nothing real is waited for, so nothing real is asked.
        self._advance(timeout)
        return []


def run_virtually(main: Callable[[], Coroutine[Any, Any, R]]) -> R:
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
