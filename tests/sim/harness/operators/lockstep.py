"""Runs blocking programs, such as commands, on the virtual clock.

Each of their threads is a real one, but only one runs at a time, and only while its simulated process has
its turn. So a seed still has one history. `stand_ins` replaces the blocking parts of `time`, `threading`
and `queue`.
"""

import asyncio
import queue
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from types import ModuleType, SimpleNamespace
from typing import Any

from tests.sim.harness.world.cluster_hosts import EPOCH
from tests.simulated import Signal

HANG_SECONDS = 60.0
"""Real time after which a thread is taken to be blocked in something that is not simulated."""

_current = threading.local()


class _Exited(BaseException):
    """Ends the threads that are left when their program's main thread has ended."""


async def run_blocking[R](main: Callable[[], R]) -> R:
    """Returns what `main` returns. Raises what it raises, or what one of its other threads has raised."""
    program = _Program()
    try:
        result: R = await _Thread(program, main).drive()
    finally:
        for task in program.tasks:
            task.cancel()
        ends = await asyncio.gather(*program.tasks, return_exceptions=True)
    for end in ends:
        if isinstance(end, Exception):
            raise end
    return result


def block_on[R](work: Callable[[], Awaitable[R]]) -> R:
    """Blocks the calling thread of a program until `work` has ended on the process's loop."""
    result: R = _current.thread.block_on(work)
    return result


def current_thread() -> _Thread:
    """The calling thread of a program."""
    thread: _Thread = _current.thread
    return thread


def stand_ins() -> dict[ModuleType | type, object]:
    """What a program's modules must get in the place of the standard library's modules and classes."""

    def like(module: ModuleType, **names: object) -> object:
        return SimpleNamespace(**{**vars(module), **names})

    return {
        time: like(time, monotonic=_monotonic, time=wall_clock, sleep=_sleep),
        threading: like(threading, Thread=Thread, Event=Event),
        queue: like(queue, Queue=Queue, SimpleQueue=Queue),
        queue.SimpleQueue: Queue,
    }


def wall_clock() -> float:
    return EPOCH.timestamp() + _monotonic()


def _monotonic() -> float:
    return asyncio.get_running_loop().time()


def _sleep(seconds: float) -> None:
    block_on(lambda: asyncio.sleep(seconds))


class Thread:
    def __init__(self, *, target: Callable[..., object], args: Sequence[object] = (), **_: object) -> None:
        self._main = lambda: target(*args)

    def start(self) -> None:
        program = _current.thread.program
        program.tasks.append(program.loop.create_task(_Thread(program, self._main).drive()))


class Event:
    def __init__(self) -> None:
        self._signal = Signal()
        self.set, self.is_set = self._signal.set, self._signal.is_set

    def wait(self, timeout: float | None = None) -> bool:
        if not self.is_set() and timeout != 0:
            with suppress(TimeoutError):
                block_on(lambda: asyncio.wait_for(self._signal.wait(), timeout))
        return self.is_set()


class Queue:
    """For one reader, and without a limit."""

    def __init__(self, maxsize: int = 0) -> None:
        self._items: deque[Any] = deque()
        self._arrival = Event()

    def put(self, item: Any) -> None:
        self._items.append(item)
        self._arrival.set()

    def get(self, timeout: float | None = None) -> Any:
        if not self._items:
            self._arrival = Event()
            if not self._arrival.wait(timeout):
                raise queue.Empty
        return self._items.popleft()


class _Program:
    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.tasks: list[asyncio.Task[object]] = []
        """One for each thread but the main one."""


class _Thread:
    """A real thread that takes turns with the loop's: each waits for a message while the other runs."""

    def __init__(self, program: _Program, main: Callable[[], object]) -> None:
        self.program = program
        self._main = main
        self._to_thread: queue.SimpleQueue[tuple[Any, BaseException | None]] = queue.SimpleQueue()
        self._to_loop: queue.SimpleQueue[Callable[[], Awaitable[Any]] | None] = queue.SimpleQueue()
        self._result: object = None
        self._error: BaseException | None = None

    async def drive(self) -> Any:
        """Runs the thread to its end, and awaits on its behalf what it blocks on."""
        threading.Thread(target=self._run, daemon=True).start()
        work = self._to_loop.get(timeout=HANG_SECONDS)
        try:
            while work is not None:
                try:
                    outcome = (await work(), None)
                except Exception as error:
                    outcome = (None, error)
                work = self._resume(*outcome)
        finally:
            while work is not None:
                work = self._resume(None, _Exited())
        if self._error is not None:
            raise self._error
        return self._result

    def block_on(self, work: Callable[[], Awaitable[Any]]) -> Any:
        self._to_loop.put(work)
        result, error = self._to_thread.get()
        if error is not None:
            raise error
        return result

    def _resume(self, result: Any, error: BaseException | None) -> Callable[[], Awaitable[Any]] | None:
        self._to_thread.put((result, error))
        return self._to_loop.get(timeout=HANG_SECONDS)

    def _run(self) -> None:
        _current.thread = self
        asyncio.events._set_running_loop(self.program.loop)
        try:
            self._result = self._main()
        except BaseException as error:
            self._error = error
        self._to_loop.put(None)
