"""Searches the managers' life cycle: `python -m tests.e2e.lifecycle FIRST_SEED COUNT`.

Prints the acts of each history that fails, and how often each act ran. The daemons log to standard error.
"""

import asyncio
import sys
from collections import Counter

from swarmlet.node.logs import configure_logging
from tests.e2e.lifecycle.search import play


async def main(first: int, count: int) -> int:
    acts, failures = Counter(), 0
    for seed in range(first, first + count):
        log = []
        try:
            await play(seed, log)
        except Exception as error:
            failures += 1
            sys.stdout.write("\n  ".join([f"seed {seed}: {error!r}", *log]) + "\n")
        acts.update(line.split()[0] for line in log)
    sys.stdout.write(f"{failures} of {count} seeds failed; acts: {dict(acts.most_common())}\n")
    return bool(failures)


if __name__ == "__main__":
    configure_logging("info", "text")
    sys.exit(asyncio.run(main(*map(int, sys.argv[1:]))))
