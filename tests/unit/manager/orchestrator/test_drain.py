"""The pace and the order in which tasks leave a node that is drained or shuts down."""

import pytest

from swarmlet.api import pb
from swarmlet.api.taskstate import is_occupying, is_running
from swarmlet.manager.orchestrator.drain import MOVES_MAX, MOVES_MIN
from swarmlet.rules.nodes.departure import EVACUATE_SECONDS
from tests.builders import a_global_service, a_node, a_service
from tests.unit.manager.harness import Cluster

DRAIN = {"availability": pb.NODE_AVAILABILITY_DRAIN}
SHUTDOWN = {"departure": pb.Departure(is_shutdown=True)}
ONLY_HERE = {"placement": {"constraints": ["node.hostname==full"]}}
both_causes = pytest.mark.parametrize("cause", [DRAIN, SHUTDOWN], ids=["drain", "shutdown"])


def service(name, image="image", replicas=1, needs=(), container=(), **template):
    made = a_service(
        name, replicas, task_template={"container_spec": dict(container, image=image), **template}
    )
    made.dependencies.stack, made.dependencies.key = "stack", name
    made.dependencies.needs.extend(needs)
    return made


def services(count, image="image", **template):
    return [service(f"a{number}", image, **template) for number in range(count)]


class FullNode(Cluster):
    """All services run on one node. A second node is empty."""

    def __init__(self, *objects, other_cpus=1):
        self.node = a_node("full")
        super().__init__(self.node, *objects)
        self.checks.clear()
        self.run(4000)
        self.add(a_node("other", cpus=other_cpus))
        self.run(5)
        self.most_down = 0
        self.stopped_after = {}
        """By service: the seconds until its first task on the node was told to stop."""
        self._began = self.now
        self.checks.append(FullNode._observe)

    def _observe(self):
        up = {task.service_id for task in self.view.tasks if is_running(task)}
        self.most_down = max(self.most_down, len(self.view.services) - len(up))
        for task in self.left():
            if not is_running(task):
                self.stopped_after.setdefault(task.service_name, (self.now - self._began).total_seconds())

    def left(self):
        return list(filter(is_occupying, self.view.tasks.find("node", self.node.id)))

    def empty(self, seconds, cause=DRAIN):
        self.set_node(self.node, **cause)
        self.run(seconds, until=lambda: not self.left())


@both_causes
def test_a_drain_takes_down_only_a_few_services_at_a_time(cause):
    with FullNode(*services(10)) as cluster:
        cluster.empty(4, cause)

        assert cluster.most_down == MOVES_MIN


@pytest.mark.parametrize(("processors", "moves"), [(2, MOVES_MIN), (4, 3), (8, 7), (64, MOVES_MAX)])
def test_the_drain_rate_depends_on_the_cpu_count_of_the_available_nodes(processors, moves):
    with FullNode(*services(20), other_cpus=processors) as cluster:
        cluster.add(a_node("paused", cpus=64, availability=pb.NODE_AVAILABILITY_PAUSE))
        cluster.add(a_node("down", cpus=64, state=pb.NODE_STATE_DOWN))
        cluster.empty(8)

        assert cluster.most_down == moves


@pytest.mark.parametrize(("processors", "moves"), [(1, MOVES_MIN), (4, 4)])
def test_a_large_node_does_not_speed_up_the_handovers_to_a_small_one(processors, moves):
    placement = {"constraints": ["node.hostname!=large"]}
    with FullNode(*services(20, placement=placement), other_cpus=processors) as cluster:
        cluster.add(a_node("large", cpus=64))
        cluster.empty(8)

        assert cluster.most_down == moves


def test_successors_do_not_pile_up_on_a_small_node_until_their_wait_ends():
    placement = {"constraints": ["node.hostname!=large"]}
    most_down = {}
    for availability in (pb.NODE_AVAILABILITY_PAUSE, pb.NODE_AVAILABILITY_ACTIVE):
        with FullNode(*services(60, "slow start", placement=placement)) as cluster:
            cluster.add(a_node("large", cpus=64, availability=availability))
            cluster.empty(300)
            most_down[availability] = cluster.most_down

    assert most_down[pb.NODE_AVAILABILITY_ACTIVE] == most_down[pb.NODE_AVAILABILITY_PAUSE]


def test_a_task_stops_only_when_its_successor_is_prepared():
    with FullNode(service("web", "slow")) as cluster:
        cluster.empty(9)

        assert cluster.stopped_after["web"] >= 8


def test_successors_that_are_prepared_together_take_over_one_after_another():
    with FullNode(*services(10, "endless pull")) as cluster:
        cluster.set_node(cluster.node, **DRAIN)
        cluster.run(40)

        for task in cluster.view.tasks.find("state", pb.TASK_STATE_PREPARING):
            cluster.report(task, pb.TASK_STATE_READY)
        cluster.empty(2)

        assert cluster.most_down == MOVES_MIN


@pytest.mark.parametrize(
    ("image", "template", "seconds"),
    [("endless pull", {}, 8), ("slow start", {}, 8), ("image", ONLY_HERE, 1)],
)
def test_slow_or_unplaceable_tasks_hold_up_no_others(image, template, seconds):
    with FullNode(*services(MOVES_MIN, image, **template), service("web")) as cluster:
        cluster.empty(121)

        assert cluster.stopped_after["web"] < seconds


@pytest.mark.parametrize(
    ("reason", "seconds"),
    [
        ("waits for image web:1 to arrive", 5),
        ("waits for the Docker Engine to create its container", 30),
        ("waits for other tasks of its node to start", 30),
    ],
)
def test_a_busy_node_gets_no_further_moves_for_a_while(reason, seconds):
    with FullNode(*services(MOVES_MIN, "endless pull"), service("web")) as cluster:
        cluster.set_node(cluster.node, **DRAIN)
        cluster.run(5)

        for task in cluster.view.tasks.find("state", pb.TASK_STATE_PREPARING):
            cluster.report(task, pb.TASK_STATE_PREPARING, wait_reason=reason)
        cluster.empty(121)

        assert cluster.stopped_after["web"] == pytest.approx(seconds, abs=1)


def test_of_two_replicas_that_stop_first_one_always_runs():
    with FullNode(service("web", "slow start", 2, container={"hostname": "web{{.Task.Slot}}"})) as cluster:
        cluster.empty(22)

        assert cluster.most_down == 0


@both_causes
def test_a_global_task_on_a_draining_node_stops_after_the_replicas_have_ended(cause):
    with FullNode(a_global_service("logs"), service("web", "stubborn")) as cluster:
        cluster.empty(4, cause)

        assert cluster.stopped_after["logs"] >= cluster.stopped_after["web"] + 3


def test_a_service_moves_while_its_dependency_still_runs():
    with FullNode(service("db", **ONLY_HERE), service("web", "slow", needs=["db"])) as cluster:
        cluster.empty(10)

        assert cluster.running("web")


def test_a_dependency_stays_until_the_successors_of_its_dependents_are_ready():
    with FullNode(service("db"), service("web", "slow start", 2, needs=["db"])) as cluster:
        cluster.empty(30)

        assert cluster.stopped_after["db"] >= 20


def test_tasks_that_are_slow_to_stop_hold_up_no_others():
    with FullNode(*services(MOVES_MIN, "stubborn"), service("web")) as cluster:
        cluster.empty(10)

        assert cluster.stopped_after["web"] < 2


def test_mutually_dependent_services_are_moved_off_a_drained_node():
    with FullNode(service("a", needs=["b"]), service("b", needs=["a"])) as cluster:
        cluster.empty(2)


@pytest.mark.integration
def test_a_node_shutdown_speeds_up_its_drain_to_meet_the_deadline():
    with FullNode(*services(50, "sluggish")) as cluster:
        cluster.empty(EVACUATE_SECONDS - 15, SHUTDOWN)

        assert MOVES_MIN < cluster.most_down < 25


def test_a_shutdown_leaves_each_task_its_grace_period_under_a_new_leader_too():
    database = service("db", "endless pull", container={"stop_grace_period_ns": 40 * 10**9})
    with FullNode(database, service("web", "endless pull", 2), a_global_service("logs")) as cluster:
        cluster.set_node(cluster.node, **SHUTDOWN)
        cluster.run(30)
        cluster.change_leader()
        cluster.run(EVACUATE_SECONDS - 30)

        assert cluster.stopped_after == pytest.approx({"db": 35, "logs": 65}, abs=0.1)


def test_a_cancelled_drain_stops_nothing_more_and_leaves_no_marks():
    with FullNode(*services(6, "slow"), a_global_service("logs")) as cluster:
        cluster.set_node(cluster.node, **DRAIN)
        cluster.run(1)

        cluster.set_node(cluster.node, availability=pb.NODE_AVAILABILITY_ACTIVE)
        cluster.run(30)

        assert not cluster.stopped_after and len(cluster.wanted("a0")) == 1
        assert not any(task.HasField("drain") for task in cluster.left())


def test_the_tasks_of_a_node_that_dies_in_its_drain_are_all_replaced_at_once():
    with FullNode(*services(10, "slow")) as cluster:
        cluster.set_node(cluster.node, **DRAIN)
        cluster.run(1)

        cluster.unreachable.add(cluster.node.id)
        cluster.set_node(cluster.node, state=pb.NODE_STATE_DOWN)
        cluster.run(8.5)

        assert [task.node_id != cluster.node.id for task in cluster.view.tasks if is_running(task)] == [
            True
        ] * 10


@pytest.mark.parametrize("order", [pb.UPDATE_ORDER_START_FIRST, pb.UPDATE_ORDER_STOP_FIRST])
def test_a_drain_ends_although_an_update_keeps_failing(order):
    with FullNode(service("web")) as cluster:
        config = {"order": order, "failure_action": pb.FAILURE_ACTION_CONTINUE}
        cluster.update_service(image="missing", update_config=config)
        cluster.run(1)

        cluster.empty(130)


@pytest.mark.parametrize("together", [True, False])
def test_a_dependency_stays_while_its_dependent_leaves_any_drained_node(together):
    first, second = a_node("first"), a_node("second")
    db = service("db", placement={"constraints": ["node.hostname!=second"]})
    avoided = "second" if together else "first"
    web = service("web", "slow start", 2, ["db"], placement={"constraints": [f"node.hostname!={avoided}"]})
    with Cluster(first, second, db, web) as cluster:
        cluster.checks.clear()
        cluster.run(100)
        cluster.add(a_node("other"))
        (old,) = cluster.running("db")

        for node in (second, first):
            cluster.set_node(node, **DRAIN)
            cluster.run(1)
        cluster.run(8)

        assert any(task.status.state == pb.TASK_STATE_STARTING for task in cluster.tasks("web"))
        assert [task.id for task in cluster.running("db")] == [old.id]


def test_no_further_successor_is_created_during_slow_handovers():
    reason = "waits for the Docker Engine to start its container"
    with FullNode(*services(10, "slow start")) as cluster:
        cluster.set_node(cluster.node, **DRAIN)
        cluster.run(5)

        for task in cluster.view.tasks.find("state", pb.TASK_STATE_STARTING):
            cluster.report(task, pb.TASK_STATE_STARTING, wait_reason=reason)
        cluster.run(12)

        assert not cluster.view.tasks.find("state", pb.TASK_STATE_READY)
        assert cluster.most_down == MOVES_MIN
