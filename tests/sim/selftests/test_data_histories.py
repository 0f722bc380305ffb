"""Histories of data that must pass, and faults of the product that their checks must notice."""

from unittest import mock

import pytest

from swarmlet.backups import snapshots
from swarmlet.backups.scheduled.runner import BackupRunner
from swarmlet.control.operations import volume_companions, volume_moves
from swarmlet.manager.scheduler import predecessors
from tests.sim.harness.runs.data_runs import data_schedule
from tests.sim.harness.runs.schedule import Step
from tests.sim.harness.runs.search import play

BACK_UP = ("back_up", {"service": "db"})
RESTORE = ("restore", {"volume": "data", "back": 0, "node": ""})
MOVE_STOPPED = ("move_stopped", {"volume": "data"})
LOSE_FIRST_REPLICA = ("lose_node", {"volume": "data-1", "is_backup_due": True})


def choose(name):
    return "choose", {"name": name}


def create(layout):
    return "create", {"layout": layout, "method": "live"}


def violations_of(*acts):
    outcome = play(data_schedule(0).with_steps([Step(float(at), *act) for at, act in enumerate(acts)]))
    assert outcome.violations or len(outcome.played.steps) == len(acts)
    return "\n".join(outcome.violations)


@pytest.mark.parametrize("seed", range(3))
def test_a_randomly_generated_data_history_passes_its_checks(seed):
    assert play(data_schedule(seed)).violations == []


@pytest.mark.parametrize(
    ("fault", "acts", "check"),
    [
        (
            mock.patch.object(snapshots, "newest", lambda found, _: next(iter(found), None)),
            [create("one volume"), BACK_UP, RESTORE],
            "newest backup is chosen",
        ),
        (
            mock.patch.object(BackupRunner, "_remember_retry", lambda *_: None),
            [create("replicas"), LOSE_FIRST_REPLICA, ("return_node", {"retries": 3})],
            "retention keeps the requested backups",
        ),
        (
            mock.patch.object(volume_moves, "idle_tasks", lambda *_: []),
            [choose("constraint"), create("one volume"), ("remove_unused_labels", {}), MOVE_STOPPED],
            "service runs afterwards",
        ),
        (
            mock.patch.object(volume_companions, "idle_tasks", lambda *_: []),
            [create("two volumes"), MOVE_STOPPED],
            "service runs afterwards",
        ),
        (
            mock.patch.object(predecessors, "_written_on", lambda *_: ""),
            [
                choose("unpinned"),
                choose("sticky"),
                create("one volume"),
                ("stop_and_start", {"volume": "data"}),
            ],
            "service reads its rows",
        ),
    ],
)
def test_a_history_check_fails_only_when_a_fault_is_injected(fault, acts, check):
    with fault:
        assert check in violations_of(*acts)
    assert not violations_of(*acts)
