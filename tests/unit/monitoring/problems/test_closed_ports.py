"""The overview names the routed ports at which tasks accept no connections."""

import time

import pytest

from swarmlet.api import pb
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from swarmlet.store.tables import wrap
from tests.builders import a_service, a_task

REASON = "nothing accepts connections on port 8080 (the task listens on 80)"


@pytest.mark.parametrize(
    ("state", "age", "titles"),
    [
        (pb.TASK_STATE_STARTING, 10, []),
        (pb.TASK_STATE_STARTING, 60, ["web does not run"]),
        (pb.TASK_STATE_RUNNING, 60, ["web does not answer at the port of its route"]),
    ],
)
def test_a_closed_port_is_the_reason_of_a_problem_unless_the_task_has_just_started(state, age, titles):
    service = a_service(replicas=1)
    task = a_task(service, 1, state, node_id="node")
    task.created_at.FromSeconds(int(time.time()) - age)
    task.status.closed_ports.CopyFrom(pb.ClosedPorts(ports=[8080], listening=["80"]))
    view_model = ViewModel({**NO_STANDING, "leader": "a"})

    view_model.apply([pb.WatchEvent(object=wrap(each)) for each in (service, task)])
    view_model.changes(time.time())

    assert [(each.title, each.reason) for each in view_model.problems] == [
        (title, REASON) for title in titles
    ]
