"""A package that we import is declared, not only installed for another one; and the lock file fits."""

import ast
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
RUNNING = [Requirement(text) for text in PROJECT["dependencies"]]
DEVELOPING = [*RUNNING, *map(Requirement, PROJECT["optional-dependencies"]["dev"])]


def imported_by(*directories):
    for file in (file for each in directories for file in (ROOT / each).rglob("*.py")):
        for node in ast.walk(ast.parse(file.read_bytes())) if "node_modules" not in file.parts else ():
            if isinstance(node, ast.Import):
                yield from (alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and not node.level:
                yield node.module.partition(".")[0]


def test_every_imported_package_is_declared():
    providers = packages_distributions()

    for directories, declared in ((["swarmlet"], RUNNING), (["tests", "benchmarks", "tools"], DEVELOPING)):
        names = {"swarmlet", *(canonicalize_name(each.name) for each in declared)}
        foreign = set(imported_by(*directories)) & providers.keys() - {"tests", "benchmarks", "tools"}
        assert {
            module for module in foreign if names.isdisjoint(map(canonicalize_name, providers[module]))
        } == set()


def test_lock_file_has_an_allowed_version_of_every_dependency():
    lines = (ROOT / "requirements.lock").read_text().splitlines()
    locked = [Requirement(line) for line in lines if not line.startswith("#")]

    for desired in DEVELOPING:
        versions = [
            spec.version
            for each in locked
            if each.name == canonicalize_name(desired.name)
            for spec in each.specifier
        ]
        assert versions and all(version in desired.specifier for version in versions), desired
