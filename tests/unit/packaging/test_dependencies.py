"""A package that we import is declared, not only installed for another one; and the lock file fits."""

import ast
import subprocess
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from swarmlet.install.release.lock import MACHINES, lock_for

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
RUNNING = [Requirement(text) for text in PROJECT["dependencies"]]
EXTRAS = {name: [*map(Requirement, texts)] for name, texts in PROJECT["optional-dependencies"].items()}
DEVELOPING = [
    *RUNNING,
    *(each for extra in ("dev", "ci", "deploy", "docs") for each in EXTRAS[extra] if each.name != "swarmlet"),
]
LINUX = {"sys_platform": "linux", "platform_machine": "x86_64"}
INTEL_MAC = {"sys_platform": "darwin", "platform_machine": "x86_64"}


def statements(node):
    """Like `ast.walk`, but without the expressions, which are most of a tree."""
    yield node
    for part in ("body", "orelse", "finalbody", "handlers", "cases"):
        for inner in getattr(node, part, ()):
            yield from statements(inner)


def imported_by(*directories):
    for file in (file for each in directories for file in (ROOT / each).rglob("*.py")):
        for node in statements(ast.parse(file.read_bytes())) if "node_modules" not in file.parts else ():
            if isinstance(node, ast.Import):
                yield from (alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and not node.level:
                yield node.module.partition(".")[0]


@pytest.mark.integration
def test_every_imported_package_is_declared():
    providers = packages_distributions()

    for directories, declared in (
        (["swarmlet"], RUNNING),
        (["tests"], DEVELOPING),
        (["benchmarks"], [*DEVELOPING, *EXTRAS["benchmarks"]]),
        (["tools"], [*DEVELOPING, *EXTRAS["mutation"]]),
    ):
        names = {"swarmlet", *(canonicalize_name(each.name) for each in declared)}
        foreign = set(imported_by(*directories)) & providers.keys() - {"tests", "benchmarks", "tools"}
        assert {
            module for module in foreign if names.isdisjoint(map(canonicalize_name, providers[module]))
        } == set()


def pins_in(name, environment):
    pins = [Requirement(line) for line in (ROOT / name).read_text().splitlines() if not line.startswith("#")]
    return {each.name: next(iter(each.specifier)).version for each in on(environment, pins)}


def on(environment, requirements):
    return [each for each in requirements if each.marker is None or each.marker.evaluate(environment)]


@pytest.mark.parametrize("environment", [LINUX, INTEL_MAC])
def test_the_lock_file_has_an_allowed_version_of_every_dependency(environment):
    pins = pins_in("requirements.lock", environment)

    for desired in on(environment, DEVELOPING):
        assert pins[canonicalize_name(desired.name)] in desired.specifier, desired


@pytest.mark.parametrize("machine", MACHINES)
def test_servers_get_every_dependency_in_the_version_that_is_tested(machine):
    environment = {**LINUX, "platform_machine": machine}
    lock = lock_for(machine)
    files = (name.removesuffix(".tar.gz").split("-") for name in lock.libraries)
    versions = {canonicalize_name(name): version for name, version, *_ in files}

    assert versions.items() <= pins_in("requirements.lock", environment).items(), "run tools/lock_release.py"
    declared = {canonicalize_name(requirement.name) for requirement in on(environment, RUNNING)}
    assert declared - versions.keys() == {"pip", "py-rattler"}
    assert lock.python == f"python{(ROOT / '.python-version').read_text().strip()}"


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_dependencies_have_wheels_for_intel_macs(tmp_path):
    # pip evaluates markers for this machine. PySyncObj has no wheel, but is plain Python.
    needed = [f"{each.name}{each.specifier}" for each in on(INTEL_MAC, RUNNING) if each.name != "pysyncobj"]
    pip = [sys.executable, "-m", "pip", "download", "-q", f"--dest={tmp_path}"]

    subprocess.run([*pip, "--platform=macosx_12_0_x86_64", "--only-binary=:all:", *needed], check=True)
    # An ordinary installation takes the newest version, also if that has no wheel for the platform.
    for_linux = tmp_path / "linux"
    compiled = {path.name.split("-")[0]: path.name.split("-")[1] for path in tmp_path.glob("*macosx*")}
    ranges = [each for each in needed if Requirement(each).name in compiled]
    newest = [
        *pip,
        f"--dest={for_linux}",
        "--platform=manylinux_2_28_x86_64",
        "--platform=manylinux2014_x86_64",
    ]
    subprocess.run([*newest, "--only-binary=:all:", "--no-deps", *(ranges + list(compiled))], check=True)

    assert dict(path.name.split("-")[:2] for path in for_linux.iterdir()) == compiled
