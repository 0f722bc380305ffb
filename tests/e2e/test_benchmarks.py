"""Smoke tests of the benchmarks. No timing is asserted."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

STATUS_INCOMPLETE = 3


def test_the_scale_benchmark_creates_and_changes_services(tmp_path: Path) -> None:
    """It builds a leader by hand, so a change of the manager can break it unseen."""
    measured = figures(tmp_path, "scale", "--nodes", "5", "--services", "2", "--tasks", "10")

    assert len(measured["a change is planned, all"]) == 20


@pytest.mark.slow
def test_raft_snapshots_cause_no_leader_election(tmp_path: Path) -> None:
    """Taken by all at once, sent to a new manager, and taken up by one that was away."""
    measured = figures(tmp_path, "state50", "--bytes", str(1 << 20))

    assert measured["elections meanwhile"] == 0


def test_a_benchmark_lists_missing_comparison_tools_and_measures_the_rest(tmp_path: Path) -> None:
    found = tmp_path / "figures.json"
    command = [sys.executable, "-m", "benchmarks.start_time", "--rounds", "1", "--json", str(found)]
    sleep = shutil.which("sleep")
    assert sleep is not None
    (tmp_path / "sleep").symlink_to(sleep)
    environment = {**os.environ, "PATH": str(tmp_path), "DOCKER_HOST": f"unix://{tmp_path}/none.sock"}

    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert done.returncode == STATUS_INCOMPLETE, done.stderr
    assert "Not measured: docker ps: " in done.stdout
    assert json.loads(found.read_text())["figures"]["swarmlet service ls, elapsed"] > 0


def figures(directory: Path, benchmark: str, *size: str) -> dict[str, Any]:
    """What a benchmark measured, whether or not its targets were met."""
    found = directory / "figures.json"
    done = subprocess.run(
        [sys.executable, "-m", f"benchmarks.{benchmark}", *size, "--json", str(found)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert found.exists(), done.stdout
    measured: dict[str, Any] = json.loads(found.read_text())["figures"]
    return measured
