"""Correcting stored times for the clock steps that happened after them."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.tables import Tables
from tests.builders import NOW

AHEAD_AND_BACK = [(10, 0, 600), (20, 700, -600)]
"""The index, what the clock showed, and the step."""


def at(seconds):
    return NOW + timedelta(seconds=seconds)


def steps_of(*steps):
    view, cluster = Tables(), pb.Cluster(id="c")
    for index, before, by in steps:
        cluster.clock_steps.add(index=index, by_ns=by * 10**9).at.FromDatetime(at(before))
    view.clusters.put(cluster)
    return ClockSteps(view)


def a_task(created, updated, index):
    task = pb.Task(version=pb.Version(index=index))
    task.created_at.FromDatetime(at(created))
    task.updated_at.FromDatetime(at(updated))
    return task


@pytest.mark.parametrize(
    ("steps", "task", "created"),
    [
        ([], (-5, -5, 5), -5),
        ([(10, 0, 600)], (-5, 610, 15), 595),
        ([(10, 0, 600)], (605, 610, 15), 605),
        ([(10, 0, -600)], (-5, -5, 5), -605),
        ([(10, 0, -600)], (-5, -590, 15), -605),
        ([(10, 0, -600)], (-5, -5, 15), -5),
        # The change was under way during the step.
        ([(10, 0, 600)], (-5, 3, 15), 595),
        # The clock went back after the step, during a reboot, so no leader has recorded that.
        ([(10, 0, 600)], (100, 105, 15), 100),
        ([(10, 0, -600)], (-5000, -4995, 15), -5000),
        (AHEAD_AND_BACK, (-5000, -4995, 25), -5000),
        (AHEAD_AND_BACK, (-5, 110, 25), -5),
        (AHEAD_AND_BACK, (650, 110, 25), 50),
        (AHEAD_AND_BACK, (105, 110, 25), 105),
    ],
)
def test_a_stored_time_is_shifted_by_later_clock_steps(steps, task, created):
    assert steps_of(*steps).task(a_task(*task)).created_at.seconds == at(created).timestamp()


def test_a_task_without_an_update_time_is_not_shifted():
    task = a_task(595, 0, 1)
    task.ClearField("updated_at")

    assert steps_of((10, 0, 600)).task(task) is task


def test_a_backups_stopped_until_time_is_shifted_by_a_clock_step():
    service = pb.Service(version=pb.Version(index=5))
    service.updated_at.FromDatetime(at(-5))
    service.backup_status.started_at.FromDatetime(at(-5))
    service.backup_status.stopped_until.FromDatetime(at(900))

    moved = steps_of((10, 0, 600)).service(service)

    assert moved.backup_status.stopped_until.seconds == at(1500).timestamp()
