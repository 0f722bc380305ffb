"""Fails if a suite that CI is meant to run passed no test, by pytest's JUnit report.

python -m tools.check_suites REPORT
"""

from __future__ import annotations

import sys
from pathlib import Path
from xml.etree import ElementTree

TESTS = Path(__file__).resolve().parent.parent / "tests"
ELSEWHERE = frozenset({"unit", "vm"})
"""The README's test command runs the first, and the second runs only on demand."""


def expected_suites(tests: Path = TESTS) -> set[str]:
    """Returns the directories below `tests` that have tests, and that `check.sh --rest` runs."""
    files = (path.relative_to(tests) for path in tests.glob("*/**/test_*.py"))
    return {path.parts[0] for path in files} - ELSEWHERE


def passed_suites(report: Path) -> set[str]:
    """Returns the suites in which at least one test passed."""
    return {
        case.attrib["classname"].split(".")[1]
        for case in ElementTree.parse(report).iter("testcase")
        if not {child.tag for child in case} & {"skipped", "failure", "error"}
    }


def main(report: Path) -> int:
    idle = sorted(expected_suites() - passed_suites(report))
    for suite in idle:
        sys.stderr.write(f"no test of tests/{suite} ran: all were skipped, or none was selected\n")
    return 1 if idle else 0


if __name__ == "__main__":
    raise SystemExit(main(Path(sys.argv[1])))
