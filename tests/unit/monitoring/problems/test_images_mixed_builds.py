"""Replicas that run different builds of one tag are a problem."""

import pytest

from swarmlet.api import pb
from swarmlet.monitoring.view_model import ViewModel
from swarmlet.store.tables import wrap
from tests.builders import NOW, a_node, a_service, a_task


def problems(build="new", architecture="x86_64", state=pb.TASK_STATE_RUNNING, update=0):
    """The arguments describe the second of two replicas."""
    service, nodes = a_service("web", replicas=2), [a_node("a"), a_node("b")]
    service.update_status.state = update
    tasks = [a_task(service, 1, node_id=nodes[0].id), a_task(service, 2, state, node_id=nodes[1].id)]
    nodes[0].description.platform.architecture = "x86_64"
    nodes[1].description.platform.architecture = architecture
    tasks[0].status.container_status.image_fingerprint = "old"
    tasks[1].status.container_status.image_fingerprint = build
    view_model = ViewModel()
    view_model.apply(pb.WatchEvent(object=wrap(value)) for value in (service, *nodes, *tasks))
    view_model.changes(NOW.timestamp())
    return [problem for problem in view_model.problems if "different builds" in problem.title]


def test_mixed_builds_are_reported_with_the_replicas_of_each_build():
    (problem,) = problems()

    assert "one in web.1 on a, one in web.2 on b" in problem.reason


@pytest.mark.parametrize(
    "case",
    [
        {"build": "old"},
        {"build": ""},
        {"architecture": "aarch64"},
        {"state": pb.TASK_STATE_SHUTDOWN},
        {"update": pb.UPDATE_STATE_UPDATING},
    ],
    ids=str,
)
def test_expected_or_unknown_build_differences_are_not_a_problem(case):
    assert problems(**case) == []
