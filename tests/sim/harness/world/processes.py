"""Processes of a simulated cluster: each has an event loop of its own inside the virtual one.

A process can be killed (nothing of it runs any more, no `finally` either), stopped and
continued as by SIGSTOP and SIGCONT, and slowed down as on a busy machine, while the
program in it is the real one. All share the virtual clock. Objects of asyncio belong to
the process in which they are first awaited; processes reach each other by `post` alone.
"""

import asyncio
import random
import sys
import weakref
from asyncio import events
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from tests.sim.harness.world.clock import LeanLoop

THREAD_SECONDS_MAX = 0.02
CLEANUP_ROUNDS_MAX = 200


class ProcessLoop(LeanLoop):
    """Runs when the world's loop calls it, and asks to be called when it has something to run."""

    def __init__(self, world: asyncio.AbstractEventLoop, rng: random.Random) -> None:
        super().__init__()
        self._world = world
        self.time = world.time  # type: ignore[method-assign]
        self._hooks = (self._asyncgen_firstiter_hook, self._asyncgen_finalizer_hook)  # type: ignore[attr-defined]
        self._rng = rng
        self._call: asyncio.Handle | None = None
        self._call_at = 0.0
        self._is_stepping = False
        self._made: weakref.WeakSet[asyncio.Task[Any]] = weakref.WeakSet()
        """asyncio only knows the tasks of all loops together, which are many in a large cluster."""
        self.frozen = False
        self.slow_seconds = 0.0
        """How long the process waits at most each time for its turn on the processor."""

    def _wake(self) -> None:
        if not self._is_stepping:
            self._schedule_step()

    def create_task(self, *args: Any, **kwargs: Any) -> asyncio.Task[Any]:  # type: ignore[override]
        task = super().create_task(*args, **kwargs)
        self._made.add(task)
        return task

    def run_in_executor(self, executor: object, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """What runs in a thread takes a moment and is done at its end."""
        future: asyncio.Future[Any] = self.create_future()

        def work() -> None:
            if future.cancelled():
                return
            try:
                future.set_result(func(*args))
            except Exception as error:
                future.set_exception(error)

        self.call_later(self._rng.uniform(0, THREAD_SECONDS_MAX), work)
        return future

    def resume(self) -> None:
        self.frozen = False
        self._schedule_step()

    def _schedule_step(self) -> None:
        if self._is_stepping or self.frozen:
            return
        if self._ready and not self.slow_seconds:  # type: ignore[attr-defined]
            self._schedule_step_at(0.0)
            return
        at = self._next_turn()
        if at is not None:
            self._schedule_step_at(at)

    def _schedule_step_at(self, at: float) -> None:
        """0.0 is as soon as possible, and costs the world no timer."""
        if self._call is not None:
            if self._call_at <= at:
                return
            self._call.cancel()
        self._call_at = at
        self._call = self._world.call_at(at, self.step) if at else self._world.call_soon(self.step)

    def _next_turn(self) -> float | None:
        ready, scheduled = self._ready, self._scheduled  # type: ignore[attr-defined]
        if ready:
            return self.time() + self._rng.uniform(0, self.slow_seconds)
        return max(self.time(), scheduled[0].when()) if scheduled else None

    def step(self) -> None:
        """One round of this loop."""
        self._call = None
        if self.frozen:
            return
        world, hooks = events._get_running_loop(), sys.get_asyncgen_hooks()
        events._set_running_loop(self)
        sys.set_asyncgen_hooks(*self._hooks)
        self._is_stepping = True
        try:
            self._run_once()  # type: ignore[attr-defined]
        finally:
            self._is_stepping = False
            events._set_running_loop(world)
            sys.set_asyncgen_hooks(*hooks)
        self._schedule_step()

    def dispose(self) -> None:
        """Cancels the remaining tasks and closes the loop, once the simulation is over."""
        self.frozen = False
        with _outside_of_tasks(self._world):
            for _ in range(CLEANUP_ROUNDS_MAX):
                tasks = [task for task in self._made if not task.done()]
                if not tasks:
                    break
                for task in tasks:
                    task.cancel()
                self.step()
        self.frozen = True
        self.close()


@contextmanager
def _outside_of_tasks(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Suspends the loop's current task for the block: a thread has only one, whatever its loops."""
    with ExitStack() as stack:
        if (task := asyncio.current_task(loop)) is not None:
            asyncio._leave_task(loop, task)
            stack.callback(asyncio._enter_task, loop, task)
        yield


class Process:
    """One run of a program on a host."""

    def __init__(
        self, host: str, *, rng: random.Random, failed: Callable[[str, BaseException], None] | None = None
    ) -> None:
        """`failed` hears of exceptions that nobody in the process has handled. Needs the world's loop."""
        self.host = host
        self.alive = True
        self._world = asyncio.get_running_loop()
        self._failed = failed
        self.loop = ProcessLoop(self._world, rng)
        self.loop.set_exception_handler(self._unhandled)
        # asyncio itself holds tasks weakly.
        self._tasks: set[asyncio.Task[None]] = set()

    def post(self, call: Callable[..., object], *args: object) -> None:
        """Schedules a call in the process, unless it is dead."""
        if self.alive:
            self.loop.call_soon(call, *args)

    def spawn(self, main: Callable[[], Coroutine[Any, Any, None]], name: str) -> None:
        """Runs a coroutine in the process; what it raises is a failure."""

        def begin() -> None:
            task = self.loop.create_task(main(), name=f"{self.host} {name}")
            self._tasks.add(task)
            task.add_done_callback(self._ended)

        self.post(begin)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._report_failure(task.get_name(), task.exception())

    def _unhandled(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self._report_failure(str(context.get("message")), context.get("exception"))

    def _report_failure(self, what: str, error: BaseException | None) -> None:
        if self._failed is not None and self.alive:
            self._failed(what, error if error is not None else RuntimeError(what))

    # ---- faults

    def kill(self) -> None:
        self.alive = False
        self.loop.frozen = True

    def pause(self) -> None:
        self.loop.frozen = True

    def resume(self) -> None:
        if self.alive:
            self.loop.resume()

    @property
    def is_paused(self) -> bool:
        return self.alive and self.loop.frozen

    def slow_down(self, seconds: float) -> None:
        """Waits up to so long for each turn; 0 ends it."""
        self.loop.slow_seconds = seconds

    def dispose(self) -> None:
        self.alive = False
        self.loop.dispose()
