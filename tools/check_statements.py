"""Fails if code that decides over data assigns several values in one line, as in `a, b = x, y`.

    python tools/check_statements.py

Unpacking, as in `a, b = pair`, is allowed.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

SOURCES = Path(__file__).resolve().parent.parent / "swarmlet"
DATA_CODE = (
    "backups/*/*.py",
    "backups/jobs.py",
    "backups/snapshots.py",
    "control/operations/volume_*.py",
    "control/resources/volumes.py",
    "control/validation/import_guard.py",
    "manager/preview/**/*.py",
    "manager/returning_tasks.py",
    "manager/scheduler/*.py",
    "manager/volumes/*.py",
    "rules/data/*.py",
    "runtime/docker/volumes/*.py",
    "store/paths.py",
    "store/*volumes.py",
)


def main() -> int:
    problems = list(_problems())
    for problem in problems:
        sys.stderr.write(f"{problem}\n")
    return 1 if problems else 0


def _problems() -> Iterator[str]:
    for pattern in DATA_CODE:
        files = sorted(SOURCES.glob(pattern))
        if not files:
            yield f"no file matches swarmlet/{pattern}: correct DATA_CODE in tools/check_statements.py"
        for file in files:
            for line in _parallel_assignments(file.read_text()):
                yield f"{file.relative_to(SOURCES.parent)}:{line}: give each assignment a line of its own"


def _parallel_assignments(source: str) -> list[int]:
    """Returns the numbers of the lines like `a, b = x, y`."""
    assignments = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Assign))
    return [
        each.lineno
        for each in assignments
        if isinstance(each.targets[0], ast.Tuple) and isinstance(each.value, ast.Tuple)
    ]


if __name__ == "__main__":
    raise SystemExit(main())
