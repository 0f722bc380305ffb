"""Runs real programs through releases, a rollback and a drain, and prints a table. Needs root.

python -m tests.programs                        all cases, on this checkout
python -m tests.programs node mysql             some of them
python -m tests.programs --against 828cfa1c     and then on that release, with its daemons and commands
python -m tests.programs --only 828cfa1c        only on that release

The table has failed and sent requests, the longest outage, the command's exit status ("cut" if it was cut
off) and time, and how many polls of `status` raised a false alarm. The exit status is 1 if this checkout
misses an expectation, and 2 if nothing can run.
"""

import argparse
import logging
import signal
import sys
import tempfile
from pathlib import Path

import pytest

from swarmlet.api.errors import SwarmletError
from tests.programs import runner
from tests.programs.cases import CASES
from tests.programs.results import table
from tests.released import sources

CHECKOUT = "this checkout"


def main() -> int:
    given = _arguments()
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%X")
    runner.log.setLevel(logging.DEBUG if given.verbose else logging.INFO)
    # So that the lab is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    cases = []
    for name in dict.fromkeys(given.cases or CASES):
        if reason := runner.why_not(CASES[name]):
            runner.log.warning("%s is skipped: %s", name, reason)
        else:
            cases.append(CASES[name])
    if not cases:
        return 2
    with tempfile.TemporaryDirectory() as directory:
        releases = {} if given.only else {CHECKOUT: sources.ROOT}
        try:
            if commit := given.only or given.against:
                releases[commit] = Path(directory, "source")
                sources.extract(commit, releases[commit], "swarmlet")
            runs = {title: runner.run(cases, source, given.jobs) for title, source in releases.items()}
        except (SwarmletError, pytest.skip.Exception) as reason:
            runner.log.error("%s", reason)
            return 2
    misses = "".join(result.report() for result in runs.get(CHECKOUT, ()))
    sys.stdout.write(f"{misses}\n{table(runs)}")
    return 1 if misses else 0


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.programs", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help="\n".join(CASES))
    release = parser.add_mutually_exclusive_group()
    release.add_argument("--against", metavar="COMMIT", help="also run an earlier release")
    release.add_argument("--only", metavar="COMMIT", help="run only an earlier release")
    parser.add_argument("--jobs", type=int, default=runner.JOBS, help="cases side by side (%(default)s)")
    parser.add_argument("--verbose", action="store_true", help="print each command's output, and all alarms")
    given = parser.parse_args()
    if unknown := set(given.cases) - set(CASES):
        parser.error(f"no such case: {', '.join(sorted(unknown))}")
    if given.jobs < 1:
        parser.error("--jobs must be at least 1")
    return given


if __name__ == "__main__":
    raise SystemExit(main())
