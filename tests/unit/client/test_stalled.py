"""Commands that wait for a whole swarm judge a service as a deployment does."""

from unittest.mock import Mock

import pytest

from swarmlet.api import pb
from swarmlet.client.stalled import not_running
from tests.builders import a_service, a_task

DONE, FAILED = pb.TASK_STATE_COMPLETE, pb.TASK_STATE_FAILED


def an_ended_task(service, slot, state, at):
    task = a_task(service, slot, state, desired=pb.TASK_STATE_SHUTDOWN)
    task.created_at.FromSeconds(at)
    return task


@pytest.mark.parametrize(
    ("ends", "is_missed"),
    [
        ([(1, DONE)], False),
        ([(1, FAILED), (1, DONE)], False),
        ([(1, DONE), (1, FAILED)], True),
        ([(1, DONE), (2, FAILED)], True),
    ],
)
def test_a_run_once_service_counts_as_not_running_unless_every_slot_has_completed(ends, is_missed):
    service = a_service("migrate")
    service.spec.task_template.restart_policy.condition = pb.RESTART_CONDITION_NONE
    service.service_status.desired_tasks = len(dict(ends))
    tasks = [an_ended_task(service, slot, state, at) for at, (slot, state) in enumerate(ends)]
    client = Mock(find=lambda kind, **_: tasks if kind is pb.Task else [service])

    assert bool(not_running(client)) == is_missed
