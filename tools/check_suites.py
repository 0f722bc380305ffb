"""Fails if a suite that CI is meant to run passed no test, or a story on data was skipped.

    python -m tools.check_suites REPORTS [SUITE...]

REPORTS is a directory with pytest's JUnit reports of these suites, by default of all.
"""

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from xml.etree import ElementTree

from tests.data_scenarios import DATA_STORIES
from tools.durations import cases_in

TESTS = Path(__file__).resolve().parent.parent / "tests"
ELSEWHERE = frozenset({"examples", "vagrant", "vms"})
"""These run only on demand."""
ON_DEMAND = "only with -m "
"""How `tests/conftest.py` begins the reason for a test that nobody asked for."""


def expected_suites(tests: Path = TESTS) -> set[str]:
    """Returns the directories below `tests` that have tests, and that `check.sh --rest` runs."""
    files = (path.relative_to(tests) for path in tests.glob("*/**/test_*.py"))
    return {path.parts[0] for path in files} - ELSEWHERE


def main(reports: Path, suites: Sequence[str] = ()) -> int:
    cases = cases_in(reports.glob("*.xml"))
    problems = list(_problems(cases, suites or sorted(expected_suites())))
    for problem in problems:
        sys.stderr.write(f"{problem}\n")
    return 1 if problems else 0


def _problems(cases: Sequence[ElementTree.Element], suites: Sequence[str]) -> Iterator[str]:
    stories = [path for path in DATA_STORIES if Path(path).parts[1] in suites]
    for path in dict.fromkeys([*(f"tests/{suite}" for suite in suites), *stories]):
        if not any(map(_has_passed, _cases_of(path, cases))):
            yield f"no test of {path} ran: all were skipped, or none was selected"
    for path in stories:
        for case in _cases_of(path, cases):
            skipped = case.find("skipped")
            if skipped is None:
                continue
            reason = skipped.get("message", "")
            if not reason.startswith(ON_DEMAND):
                yield f"{case.get('name')} of {path} guards data, and was skipped: {reason}"


def _cases_of(path: str, cases: Sequence[ElementTree.Element]) -> list[ElementTree.Element]:
    module = path.removesuffix(".py").replace("/", ".")
    return [case for case in cases if f"{case.get('classname')}.".startswith(f"{module}.")]


def _has_passed(case: ElementTree.Element) -> bool:
    return not {child.tag for child in case} & {"skipped", "failure", "error"}


if __name__ == "__main__":
    raise SystemExit(main(Path(sys.argv[1]), sys.argv[2:]))
