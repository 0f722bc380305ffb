"""What `status` says about changes of the managers."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from swarmlet.store.tables import wrap
from tests.builders import NOW, a_node


def shown(*objects, standing=None):
    view_model = ViewModel(standing or {**NO_STANDING, "leader": "one"})
    view_model.apply(pb.WatchEvent(object=wrap(value)) for value in objects)
    view_model.changes(NOW.timestamp())
    return view_model


def a_manager(name, *, hours=0):
    node = a_node(name)
    node.spec.role = pb.NODE_ROLE_MANAGER
    node.manager_status.addr = f"{name}:2377"
    if hours:
        node.manager_since.FromDatetime(NOW - timedelta(hours=hours))
    return node


@pytest.mark.parametrize(("hours", "is_replaced"), [(1, True), (3, False), (0, False)])
def test_a_node_that_went_down_before_all_managers_came_is_told_how_to_return(hours, is_replaced):
    worker = a_node("worker")
    worker.status.state, worker.status.message = pb.NODE_STATE_DOWN, "heartbeat failure"
    worker.status.down_since.FromDatetime(NOW - timedelta(hours=2))

    (problem,) = shown(worker, a_manager("one", hours=1), a_manager("two", hours=hours)).problems

    assert ("All managers were replaced" in problem.reason) is is_replaced
    assert ("swarm join-token worker" in problem.advice) is is_replaced


def test_drained_nodes_are_noted_but_no_problem():
    view_model = shown(a_node("one"), a_node("two", availability=pb.NODE_AVAILABILITY_DRAIN))

    assert view_model.problems == []
    assert view_model.notes() == [
        'two is drained, and gets no tasks until "swarmlet node update --availability active two".'
    ]
