"""Runs rounds of acts until both the time and the number of acts are reached, and prints the verdict."""

# ruff: noqa: T201

import argparse
import json
import os
import signal
import sys
import tempfile
from pathlib import Path
from statistics import median
from time import monotonic

from tests.long_run import gauges, verdict
from tests.long_run.acts import Acts
from tests.network.backup_lab import running_site


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.long_run", description=__doc__)
    parser.add_argument("--minutes", type=float, default=45)
    parser.add_argument("--acts", type=int, default=600)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the values of all rounds to FILE")
    options = parser.parse_args()
    # Told to stop, it must still remove its lab.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    rounds, count, minutes = [], 0, 0.0
    with (
        tempfile.TemporaryDirectory(prefix="swarmlet-long-", dir="/tmp") as directory,
        running_site(Path(directory), "--managers=1", "--workers=2") as site,
    ):
        acts = Acts(site, Path(directory))
        acts.prepare()
        began = monotonic()
        while minutes < options.minutes or count < options.acts or len(rounds) < verdict.ROUNDS_MIN:
            for act in acts.round:
                act()
            rounds.append(gauges.measure(site.lab, acts.recent_pushes()))
            count, minutes = count + len(acts.round), (monotonic() - began) / 60
            print(f"{count} acts in {minutes:.1f} min, load {os.getloadavg()[0]:.1f}", flush=True)
            if options.json:
                options.json.write_text(json.dumps(rounds, indent=1))
        crashes = [log for log in site.lab.directory.glob("*/daemon.log") if b"Traceback" in log.read_bytes()]
        for log in crashes:
            print(f"{log.parent.name} has logged a traceback:\n{log.read_text(errors='replace')}")
    return 0 if report(rounds) and not crashes else 1


def report(rounds: list[dict[str, float]]) -> bool:
    """Prints a line for each gauge, and returns whether all are level."""
    is_level = True
    print(f"{'':36}{'first':>8}{'last third':>12}{'growth':>8}{'at most':>9}")
    for gauge in sorted(set().union(*rounds)):
        values = [each.get(gauge, 0) for each in rounds]
        level, growth = median(verdict.last_third(values)), verdict.growth(values)
        grows = growth > (limit := gauges.growth_max(gauge))
        print(f"{gauge:36}{values[0]:8.1f}{level:12.1f}{growth:+8.1f}{limit:9}{'  GROWS' * grows}")
        is_level &= not grows
    return is_level


if __name__ == "__main__":
    sys.exit(main())
