"""Waits for conditions, and for work on several hosts at once."""

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future

from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, failures_of
from swarmlet.client.options import GlobalOptions

_POLL_SECONDS = 0.5
_ELECTION_TIMEOUT_SECONDS = 90.0
_PARALLEL_MAX = 8
"""The limit of parallel hosts: each may need a session with a manager, and sshd allows ten per login."""


def connect_patiently(options: GlobalOptions) -> Client:
    """Returns a client whose calls outlast an election, and the restart of its manager."""
    seconds = max(options.timeout_seconds, _ELECTION_TIMEOUT_SECONDS)
    return options._replace(timeout_seconds=seconds, is_patient=True).connect()


def wait_until(
    why_not: Callable[[], str], timeout_seconds: float, work_left: Callable[[], int] = int
) -> None:
    """Waits until `why_not` returns nothing. Raises CliError with its last text.

    The timeout begins again whenever `work_left` returns less than before.
    """
    deadline, work_count = time.monotonic() + timeout_seconds, 0
    while reason := why_not():
        before, work_count = work_count, work_left()
        if work_count < before:
            deadline = time.monotonic() + timeout_seconds
        elif time.monotonic() > deadline:
            raise CliError(f"{reason} after {timeout_seconds:.0f} s")
        time.sleep(_POLL_SECONDS)


def reporter(say: Callable[[str], None]) -> Callable[[list[str]], None]:
    """Returns a function that says each reason of a wait once."""
    said: set[str] = set()

    def report(waits: list[str]) -> None:
        for text in waits:
            if text not in said:
                said.add(text)
                say(f"waiting: {text}")

    return report


def parallel_failures_of[Item](act: Callable[[Item], object], items: Sequence[Item]) -> list[str]:
    """Calls `act` for the items in parallel threads, and returns the text of each CliError."""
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
