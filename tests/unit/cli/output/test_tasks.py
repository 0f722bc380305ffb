"""`service ps` says what a task waits for on its node."""

import pytest

from swarmlet.api import pb
from swarmlet.cli.output.tasks import write_tasks
from tests.builders import a_service, a_task


@pytest.mark.parametrize(
    ("state", "err", "shown"),
    [
        (pb.TASK_STATE_STARTING, "", '"waits for its image"'),
        (pb.TASK_STATE_STARTING, "node down", '"node down; waits for its image"'),
        (pb.TASK_STATE_ORPHANED, "node down", '"node down"'),
    ],
)
def test_a_tasks_wait_reason_is_shown_until_the_task_has_ended(capsys, state, err, shown):
    task = a_task(a_service("web"), 1, state)
    task.status.err, task.status.wait_reason = err, "waits for its image"

    write_tasks(None, [task], template="{{.Error}}", no_resolve=True, no_trunc=True, quiet=False)

    assert capsys.readouterr().out.strip() == shown
