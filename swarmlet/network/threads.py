"""The data plane's threads: a call never waits for one, and they end when they are idle.

asyncio's few default threads also sync files and prepare containers, which must not delay a change of the
load balancers. A `ThreadPoolExecutor` would keep all threads of its largest burst. Callers bound their calls.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from functools import partial
from queue import Empty, SimpleQueue

IDLE_SECONDS = 10.0
AT_ONCE_MAX = 4
"""How many namespaces' threads work at a time. They compete with the event loop for the interpreter lock."""
NFTABLES_AT_ONCE_MAX = 16
"""The same for writes to nftables, which mostly wait in the kernel."""


type _Inbox = SimpleQueue[Callable[[], None]]


class CachedThreadPool(Executor):
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._idle: list[_Inbox] = []
        """A stack, so that light work keeps only one thread alive."""

    def submit[**P, T](self, work: Callable[P, T], /, *args: P.args, **options: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        with self._lock:
            inbox = self._idle.pop() if self._idle else None
        if inbox is None:
            inbox = SimpleQueue()
            threading.Thread(target=self._serve, args=(inbox,), name="network", daemon=True).start()
        inbox.put(partial(resolve, future, partial(work, *args, **options)))
        return future

    def _serve(self, inbox: _Inbox) -> None:
        """Runs the jobs of one worker thread, until it has been idle for IDLE_SECONDS."""
        while True:
            try:
                inbox.get(timeout=IDLE_SECONDS)()
            except Empty:
                with self._lock:
                    # Otherwise `submit` has just chosen this thread.
                    if inbox in self._idle:
                        self._idle.remove(inbox)
                        return
            else:
                with self._lock:
                    self._idle.append(inbox)


POOL = CachedThreadPool()


async def in_thread[**P, T](work: Callable[P, T], /, *args: P.args, **options: P.kwargs) -> T:
    """Like `asyncio.to_thread`, in the data plane's own thread pool."""
    return await asyncio.get_running_loop().run_in_executor(POOL, partial(work, *args, **options))


def limited[S, T](
    work: Callable[[S], Awaitable[T]], at_once: int = AT_ONCE_MAX
) -> Callable[[S], Awaitable[T]]:
    """Returns `work`, limited to `at_once` concurrent calls."""
    semaphore = asyncio.Semaphore(at_once)

    async def call_with_semaphore(item: S) -> T:
        async with semaphore:
            return await work(item)

    return call_with_semaphore


def resolve[T](future: Future[T], work: Callable[[], T]) -> None:
    """Runs `work` unless the future is cancelled, and sets the result or the exception."""
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)
            # The traceback refers to this frame, which would make a cycle.
            del future, work
