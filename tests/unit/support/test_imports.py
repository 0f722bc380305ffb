"""Shared test code lives in support modules, so that a test module can change without breaking others."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
# Parsing all files would take seconds.
IMPORT = re.compile(r"^ *(?:from (tests[\w.]*) import (\([^)]*\)|.*)|import (tests[\w.]*))", re.MULTILINE)


def imported_names(path):
    for package, names, module in IMPORT.findall(path.read_text()):
        yield package or module
        yield from (f"{package}.{name}" for name in re.findall(r"\w+", names))


def test_nothing_imports_a_test_module_or_a_conftest():
    paths = [path for folder in ("tests", "benchmarks", "tools") for path in (ROOT / folder).rglob("*.py")]
    forbidden = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for path in paths
        if path.name.startswith("test_") or path.name == "conftest.py"
    }

    found = [(path, name) for path in paths for name in imported_names(path) if name in forbidden]

    assert found == []
