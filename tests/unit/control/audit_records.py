"""Makes changes as a named user and reads their audit records."""

from swarmlet.api import pb
from swarmlet.control.audit import AuthoredControl
from tests.builders import a_cluster, a_node, a_service, a_task
from tests.unit.control.fakes import ControlFixture, make_fixture
from tests.unit.control.streams.event_history import history

ANN = pb.Author(kind="user", name="ann", node="manager1")


def a_fixture(*objects, level=3, **options) -> ControlFixture:
    """Returns a control fixture whose cluster has feature level `level`. Auditing needs level 3."""
    return make_fixture(a_cluster(feature_level=level), *objects, **options)


def as_ann(fixture):
    """Returns a control API that attributes its changes to the user ann."""
    return AuthoredControl(fixture.control, ANN)


async def recorded(fixture, **fields):
    """Returns the past events that are audit records, which are those with an author."""
    return [event for event in await history(fixture, **fields) if event.HasField("author")]


def with_a_running_task():
    """Returns a fixture and its running task, in which every exec exits with 0."""
    node, service = a_node("worker1"), a_service("web")
    task = a_task(service, node_id=node.id, state=pb.TASK_STATE_RUNNING)
    fixture = a_fixture(node, service, task)
    fixture.agents.answers[node.id] = [pb.AgentAnswer(exec=pb.ExecOutput(exit_code=0))]
    return fixture, task
