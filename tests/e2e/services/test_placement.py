"""Where tasks run and how many there are, when nodes and the load come and go."""

from collections import Counter
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.taskstate import is_terminal
from swarmlet.api.v1.control_pb2_grpc import ControlStub
from tests.e2e.labs import SLEEPER, Commands


def test_a_constraint_decides_the_node(healthy_lab: Commands) -> None:
    healthy_lab.create("pinned", "--constraint", "node.hostname==manager3", *SLEEPER, replicas=2)

    assert {task["Node"] for task in healthy_lab.tasks("pinned")} == {"manager3"}


def test_a_drained_node_loses_its_tasks_and_gets_some_again_when_it_is_back(healthy_lab: Commands) -> None:
    healthy_lab.create("even", replicas=3)
    healthy_lab.swarmlet("node", "update", "--availability", "drain", "--detach=false", "manager2")
    try:
        assert sorted(_per_node(healthy_lab, "even").values()) == [1, 2]
        assert "manager2" not in _per_node(healthy_lab, "even")
        healthy_lab.swarmlet("swarm", "update", "--rebalance", "on")
        before = {task["ID"] for task in healthy_lab.tasks("even")}
    finally:
        healthy_lab.swarmlet("node", "update", "--availability", "active", "manager2")

    healthy_lab.until(lambda: set(_per_node(healthy_lab, "even").values()) == {1}, "one on every node")

    healthy_lab.swarmlet("swarm", "update", "--rebalance", "off")
    (moved,) = before - {task["ID"] for task in healthy_lab.tasks("even")}
    ended = healthy_lab.until(
        lambda: next(
            (t for t in _history(healthy_lab, "even") if t.id == moved and is_terminal(t.status.state)), None
        ),
        "the moved one stopped",
    )
    successor = next(task for task in _history(healthy_lab, "even") if task.moves_from == moved)
    assert successor.running_since.ToNanoseconds() < ended.status.timestamp.ToNanoseconds()


def test_autoscaling_adds_and_removes_replicas_with_the_load(healthy_lab: Commands, tmp_path: Path) -> None:
    load = tmp_path / "load"
    work = f"while [ -e {load} ]; do :; done; exec sleep 3600"
    load.touch()

    healthy_lab.swarmlet(
        # A hundredth of a processor is much: this machine may have other things to do.
        *("service", "create", "--detach", "--name", "busy", "--reserve-cpu", "0.1"),
        *("--autoscale", "min=1,max=3,cpu=10,interval=1s,window=2s", "none", "sh", "-c", work),
    )
    healthy_lab.until(lambda: healthy_lab.replicas("busy") == "3/3", "as many as there may be")
    load.unlink()
    healthy_lab.until(lambda: healthy_lab.replicas("busy") == "1/1", "one that idles")

    output = healthy_lab.swarmlet("service", "inspect", "--pretty", "busy")
    assert "the target is 10%" in output


def _per_node(commands: Commands, service: str) -> Counter[str]:
    return Counter(task["Node"] for task in commands.tasks(service))


def _history(commands: Commands, service: str) -> list[pb.Task]:
    request = pb.ListTasksRequest(filters=[pb.Filter(key="service", values=[service])])
    return list(ControlStub(commands.channel("manager1")).ListTasks(request, timeout=20).tasks)
