"""Makes changes as a named user and reads their audit records."""

from __future__ import annotations

from swarmlet.api import pb
from swarmlet.control.audit import AuthoredControl
from tests.builders import a_cluster, a_node, a_service, a_task
from tests.unit.control.fakes import Desk, make_desk
from tests.unit.control.streams.event_history import history

ANN = pb.Author(kind="user", name="ann", node="manager1")


def a_desk(*objects, level=3, **options) -> Desk:
    return make_desk(a_cluster(feature_level=level), *objects, **options)


def as_ann(desk):
    return AuthoredControl(desk.control, ANN)


async def recorded(desk, **fields):
    return [event for event in await history(desk, **fields) if event.HasField("author")]


def with_a_running_task():
    node, service = a_node("worker1"), a_service("web")
    task = a_task(service, node_id=node.id, state=pb.TASK_STATE_RUNNING)
    desk = a_desk(node, service, task)
    desk.agents.answers[node.id] = [pb.AgentAnswer(exec=pb.ExecOutput(exit_code=0))]
    return desk, task
