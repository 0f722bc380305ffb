"""Code that decides over data has one statement to a line."""

import ast
from pathlib import Path

import pytest

SOURCES = Path(__file__).parents[2] / "swarmlet"
DATA_CODE = (
    "control/operations/dump_*.py",
    "control/operations/restore_plans.py",
    "control/operations/scratch_volumes.py",
    "control/operations/snapshots.py",
    "control/operations/volume_*.py",
    "control/resources/volumes.py",
    "control/validation/import_guard.py",
    "manager/backups/*.py",
    "manager/losses/*.py",
    "manager/returning_tasks.py",
    "manager/scheduler/*.py",
    "manager/volume_*.py",
    "rules/backups/*.py",
    "rules/storage.py",
    "rules/volumes.py",
    "rules/writers.py",
    "runtime/docker/volumes/*.py",
    "store/paths.py",
    "store/*volumes.py",
)


@pytest.mark.parametrize("pattern", DATA_CODE)
def test_no_line_assigns_several_values_at_once(pattern):
    files = sorted(SOURCES.glob(pattern))

    found = [f"{file.name}:{line}" for file in files for line in parallel_assignments(file.read_text())]

    assert files
    assert found == []


def test_unpacking_is_no_parallel_assignment():
    assert parallel_assignments("a, b = pair\na, b = 1, 2\npair = 1, 2") == [2]


def parallel_assignments(source):
    """The numbers of the lines like `a, b = x, y`."""
    assignments = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Assign))
    return [
        each.lineno
        for each in assignments
        if isinstance(each.targets[0], ast.Tuple) and isinstance(each.value, ast.Tuple)
    ]
