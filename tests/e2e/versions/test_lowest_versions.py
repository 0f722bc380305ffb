"""Swarmlet runs with the oldest versions of its dependencies that pyproject.toml allows."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

PROJECT = Path(__file__).parents[3] / "pyproject.toml"


def lowest(dependency):
    requirement = Requirement(dependency)
    (version,) = (s.version for s in requirement.specifier if s.operator in (">=", "=="))
    return f"{requirement.name}=={version}"


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_cluster_runs_with_the_oldest_releases_that_are_allowed(tmp_path):
    oldest = [lowest(each) for each in tomllib.loads(PROJECT.read_text())["project"]["dependencies"]]
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--no-deps"]
    installed = subprocess.run([*pip, "--target", tmp_path, *oldest], capture_output=True, text=True)
    if installed.returncode != 0 and "CI" not in os.environ:
        pytest.skip(f"no package index: {installed.stderr.splitlines()[-1]}")
    assert installed.returncode == 0, installed.stderr
    search_path = os.pathsep.join((str(tmp_path), str(PROJECT.parent)))
    environment = {**os.environ, "PYTHONPATH": search_path, "SWARMLET_LAB_DIR": str(tmp_path / "lab")}

    def run(*words, **more):
        command = [sys.executable, "-m", "swarmlet", *words]
        done = subprocess.run(command, env={**environment, **more}, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    try:
        run("lab", "up", "--managers", "1", "--runtime", "process")
        exported = run("lab", "env").split()
        host = next(
            word.removeprefix("SWARMLET_HOST=") for word in exported if word.startswith("SWARMLET_HOST=")
        )

        listed = run("node", "ls", "--format", "{{.ManagerStatus}}", SWARMLET_HOST=host.strip("'\""))

        assert listed == "Leader\n"
    finally:
        run("lab", "down")
