"""Random schedules from fixed seeds, and what the search must do. `tools/search.sh` plays fresh ones."""

import os
import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.sim.harness.runs.cluster_runs import ClusterRun
from tests.sim.harness.runs.cluster_schedule import cluster_schedule
from tests.sim.harness.runs.raft_runs import raft_run, raft_schedule
from tests.sim.harness.runs.schedule import Schedule
from tests.sim.harness.runs.search import gist
from tests.sim.harness.runs.shrink import Shrinking
from tests.sim.harness.world.clock import run_virtually

ROOT = Path(__file__).parents[3]
# Several defects, each made smaller, must not take longer than a test may.
SHRINKING = ("--shrink-minutes", "1", "--out", tempfile.gettempdir())
QUICK_SEEDS = [
    ("raft", "0-1"),
    ("weak-power", "0-1"),
    ("weather", "0-1"),
    ("cluster", "9-9"),
    ("placement", "127-127"),
    ("gaps", "0-0"),
    ("leaderless", "0-2"),
    ("operator", "0-0"),
    ("history", "0-5"),
    ("spread", "7-9"),
]
MORE_SEEDS = [
    ("raft", "2-9"),
    ("weak-power", "2-4"),
    ("weather", "2-4"),
    ("cluster", "8-8"),
    ("placement", "7-9"),
    ("gaps", "1-3"),
    ("operator", "1-3"),
    ("history", "6-23"),
    ("history", "24-35"),
    ("spread", "10-49"),
]


def search(*arguments: str) -> subprocess.CompletedProcess[str]:
    # A process of its own, with the hash seed with which the printed line replays a violation.
    return subprocess.run(
        [sys.executable, "-m", "tests.sim", *SHRINKING, *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    ("kind", "seeds"),
    [
        *QUICK_SEEDS,
        *(pytest.param(*seeds, marks=pytest.mark.slow) for seeds in MORE_SEEDS),
    ],
)
def test_known_fault_schedules_violate_no_invariant(kind: str, seeds: str) -> None:
    # Further processes take longer to start than the quick seeds to play.
    jobs = "2" if (kind, seeds) in MORE_SEEDS else "1"

    known = search("--kind", kind, "--seeds", seeds, "--jobs", jobs)

    assert known.returncode == 0, known.stdout + known.stderr


def test_a_violation_is_reported_with_a_shrunk_schedule_that_reproduces_it(tmp_path: Path) -> None:
    broken = ("--without", "callers_told_that_it_was_not_done")

    found = search(
        "--kind", "raft", "--seeds", "1-3", "--shrink-minutes", "0.05", "--out", str(tmp_path), *broken
    )

    assert found.returncode == 1, found.stdout + found.stderr
    (kept,) = tmp_path.iterdir()
    whole, smaller = re.findall(r"replay: python -m tests\.sim (.+)", found.stdout)[:2]
    assert whole.startswith("--kind raft --seeds ")
    assert smaller == shlex.join(["--replay", str(kept), *broken])
    again = search(*shlex.split(smaller))
    assert again.returncode == 1, again.stdout + again.stderr
    assert "was refused for certain and is there" in again.stdout


def test_a_raft_seed_replays_the_same_history() -> None:
    first, second = (run_virtually(lambda: raft_run(7)) for _ in range(2))

    assert first.acknowledged == second.acknowledged
    assert first.leaders == second.leaders


def test_a_cluster_seed_replays_the_same_history() -> None:
    schedule = cluster_schedule(8)
    runs = [run_virtually(lambda: ClusterRun(schedule).go()) for _ in range(2)]

    assert runs[0].history == runs[1].history


def test_a_schedule_survives_a_json_round_trip() -> None:
    for schedule in (raft_schedule(7), cluster_schedule(7)):
        assert Schedule.from_json(schedule.to_json()) == schedule


def test_violations_are_compared_without_their_node_names_and_numbers() -> None:
    assert gist("n0 and n1 applied different entries at 7") == gist(
        "n2 and n0 applied different entries at 90"
    )
    assert gist("n0 and n1 applied different entries at 7") != gist("acknowledged write b'7' is lost")


def test_shrinking_keeps_only_the_steps_that_cause_the_violation() -> None:
    schedule = raft_schedule(7)
    culprits = [schedule.faults[2], schedule.faults[9], schedule.wishes[40]]

    def violations(candidate: Schedule) -> list[str]:
        return ["it happens"] if all(step in candidate.steps for step in culprits) else []

    found = Shrinking(schedule, ["it happens"], seconds=60.0, violates=violations).run()

    assert sorted(map(str, found.steps)) == sorted(map(str, culprits))
