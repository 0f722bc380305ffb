"""Waits for conditions, and for work on several hosts at once."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import TypeVar

from swarmlet.client.errors import CliError, failures_of

_POLL_SECONDS = 0.5
_PARALLEL_MAX = 8
"""Each may need a session with a manager, and sshd allows ten on one connection."""

Item = TypeVar("Item")


def wait_until(why_not: Callable[[], str], timeout_seconds: float) -> None:
    """Waits until `why_not` returns nothing. Raises CliError with its last text."""
    deadline = time.monotonic() + timeout_seconds
    while reason := why_not():
        if time.monotonic() > deadline:
            raise CliError(f"{reason} after {timeout_seconds:.0f} s")
        time.sleep(_POLL_SECONDS)


def parallel_failures_of(act: Callable[[Item], object], items: Sequence[Item]) -> list[str]:
    """Like `failures_of`, with a thread for each item."""
    slots = threading.Semaphore(_PARALLEL_MAX)

    def run(item: Item, result: Future[object]) -> None:
        with slots:
            try:
                result.set_result(act(item))
            except BaseException as error:
                result.set_exception(error)

    results: list[Future[object]] = [Future() for _ in items]
    for arguments in zip(items, results, strict=True):
        # Not an executor: after Ctrl-C the command would wait for its threads.
        threading.Thread(target=run, args=arguments, daemon=True).start()
    return failures_of(Future.result, results)
