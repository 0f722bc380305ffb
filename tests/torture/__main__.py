"""`python -m tests.torture`: faults on real daemons until the time is over, or power cuts.

Exit status 1 when something did not hold; the seed repeats the plan of faults, though
not to the instant what real processes make of it.
"""

import argparse
import asyncio
import os
import signal
import sys
from pathlib import Path

from tests.torture.disks import DiskMissing
from tests.torture.faults import SECONDS
from tests.torture.power_cuts import cut_many
from tests.torture.rig import CALM_TIMEOUT_SECONDS, Settings
from tests.torture.torture import Outcome, torture


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.torture", description=__doc__)
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--minutes", type=float, default=0.0, help="how long faults go on")
    length.add_argument("--seconds", type=float, default=60.0)
    length.add_argument(
        "--power-cuts", type=int, metavar="N", help="cut power until nodes have lost it N times instead"
    )
    parser.add_argument("--seed", type=int, default=int.from_bytes(os.urandom(4), "big"))
    parser.add_argument("--managers", type=int, default=3)
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument(
        "--calm-seconds",
        type=float,
        default=CALM_TIMEOUT_SECONDS,
        help="how long a healed cluster may take to be whole; more on a busy machine (default: %(default)s)",
    )
    parser.add_argument(
        "--keep-logs", type=Path, metavar="DIR", help="keep the daemons' logs in an existing directory"
    )
    parser.add_argument(
        "--kinds", help=f"only these kinds of faults, with commas between ({', '.join(SECONDS)})"
    )
    parser.add_argument("--story", action="store_true", help="print what is done as it is done")
    options = parser.parse_args()
    sys.stderr.write(f"seed {options.seed}\n")
    try:
        outcome = asyncio.run(_run(options))
    except DiskMissing as reason:
        sys.stderr.write(f"{reason}\n")
        return 2
    report(outcome, with_story=not options.story)
    return 1 if outcome.violations else 0


async def _run(options: argparse.Namespace) -> Outcome:
    """Told to end once, it ends with the reckoning; told again, at once. It leaves nothing behind."""
    enough = asyncio.Event()
    running = asyncio.current_task()
    assert running is not None

    def end() -> None:
        if enough.is_set():
            running.cancel()
        enough.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, end)
    settings = Settings(
        options.seed,
        managers=options.managers,
        workers=options.workers,
        calm_seconds=options.calm_seconds,
        tell=_tell if options.story else lambda _: None,
        is_enough=enough.is_set,
        keep_logs=options.keep_logs,
    )
    if options.power_cuts:
        return await cut_many(settings, options.power_cuts)
    seconds = options.minutes * 60 or options.seconds
    return await torture(settings, seconds=seconds, kinds=options.kinds.split(",") if options.kinds else ())


def _tell(line: str) -> None:
    sys.stderr.write(f"{line}\n")


def report(outcome: Outcome, *, with_story: bool) -> None:
    if outcome.violations and with_story:
        sys.stdout.write("\n".join(outcome.story) + "\n\n")
    for violation in outcome.violations:
        sys.stdout.write(f"VIOLATION {violation}\n\n")
    sys.stdout.write(f"{outcome}\n")


if __name__ == "__main__":
    raise SystemExit(main())
