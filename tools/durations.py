"""Prints the ten slowest files of a run of tests, and its totals, from pytest's JUnit reports.

    python -m tools.durations [--store] REPORT...

With `--store` it also writes the times to tests/durations.json, by which later runs start the longest first.
"""

import argparse
import json
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parent.parent
STORED = ROOT / "tests/durations.json"
SHOWN = 10
STORED_SECONDS_MIN = 10


def stored() -> dict[str, int]:
    """Returns the seconds that the long files took in the run that was stored."""
    return json.loads(STORED.read_text())


def cases_in(reports: Iterable[Path]) -> list[ElementTree.Element]:
    return [case for report in reports for case in ElementTree.parse(report).iter("testcase")]


def seconds_by_file(cases: Iterable[ElementTree.Element]) -> Counter[str]:
    """Adds up the times of each file's tests, with their fixtures."""
    seconds: Counter[str] = Counter()
    for case in cases:
        # A class's name follows the module's. Tests that run under QEMU have only their directory.
        modules = [name for name in case.get("classname", "").split(".") if not name[:1].isupper()]
        path = "/".join(modules)
        seconds[path if (ROOT / path).is_dir() else f"{path}.py"] += float(case.get("time", 0))
    return seconds


def totals(cases: Sequence[ElementTree.Element]) -> str:
    """Returns a line like "12 passed, 0 failed, 1 skipped"."""
    outcomes = [{child.tag for child in case} for case in cases]
    failed = sum(bool(outcome & {"failure", "error"}) for outcome in outcomes)
    skipped = sum("skipped" in outcome and not outcome & {"failure", "error"} for outcome in outcomes)
    return f"{len(cases) - failed - skipped} passed, {failed} failed, {skipped} skipped"


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.durations", description=__doc__)
    parser.add_argument("--store", action="store_true")
    parser.add_argument("reports", type=Path, nargs="+", metavar="REPORT")
    options = parser.parse_args(arguments)
    cases = cases_in(options.reports)
    seconds = seconds_by_file(cases)
    lines = [f"{own:6.0f} s  {file}" for file, own in seconds.most_common(SHOWN)]
    sys.stdout.write("\n".join([*lines, totals(cases), ""]))
    if options.store:
        long = {file: round(own) for file, own in seconds.most_common() if own >= STORED_SECONDS_MIN}
        STORED.write_text(json.dumps(long, indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
