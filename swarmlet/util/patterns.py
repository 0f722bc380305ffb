"""Searches names with a user's regular expressions, as the Docker Engine's filters do.

Python's `re` can take exponential time, and holds the interpreter's lock meanwhile, so a thread would not
protect the event loop. All but plain searches therefore run in a process that ends itself at a time limit.
"""

import asyncio
import json
import re
import signal
import subprocess
import sys
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

CPU_SECONDS_MAX: Final = 1.0

_PLAIN: Final = re.compile(r"\^?[\w./-]{0,255}\$?")
_FROM_GO: Final = {
    "[:alnum:]": "0-9A-Za-z",
    "[:alpha:]": "A-Za-z",
    "[:digit:]": "0-9",
    "[:lower:]": "a-z",
    "[:upper:]": "A-Z",
    "[:word:]": r"\w",
    "[:xdigit:]": "0-9A-Fa-f",
    r"\z": r"\Z",
}
_SEARCH: Final = """
import contextlib, json, re, signal, sys
seconds, patterns, names = json.load(sys.stdin)
signal.setitimer(signal.ITIMER_PROF, seconds)
found = set()
for pattern in patterns:
    with contextlib.suppress(re.error, OverflowError, RecursionError, ValueError):
        found.update(filter(re.compile(pattern).search, names))
json.dump(list(found), sys.stdout)
"""
_searches = ThreadPoolExecutor(1, "patterns")
"""One at a time, so that many requests take neither all processors nor the loop's own threads."""


async def search_names(patterns: Sequence[str], names: Collection[str]) -> set[str]:
    """Returns the names in which one of the patterns is found; an invalid one finds none.

    Raises TimeoutError after CPU_SECONDS_MAX.
    """
    if not names:
        return set()
    if len(patterns) == 1 and _PLAIN.fullmatch(patterns[0]):
        return set(filter(re.compile(patterns[0]).search, names))
    return await asyncio.get_running_loop().run_in_executor(_searches, _search_in_process, patterns, [*names])


def _search_in_process(patterns: Sequence[str], names: Sequence[str]) -> set[str]:
    for in_go, in_python in _FROM_GO.items():
        patterns = [pattern.replace(in_go, in_python) for pattern in patterns]
    request = json.dumps([CPU_SECONDS_MAX, patterns, names]).encode()
    command = [sys.executable, "-I", "-S", "-c", _SEARCH]
    result = subprocess.run(command, input=request, capture_output=True, check=False)
    if result.returncode == -signal.SIGPROF:
        raise TimeoutError
    result.check_returncode()
    return set(json.loads(result.stdout))
