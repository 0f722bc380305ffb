"""Which tasks are moved to even out the nodes, and when none is."""

import random
from collections import Counter
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from tests.builders import GIB, a_node, a_service
from tests.unit.manager.harness import BEHAVIOURS, Behaviour, Cluster


def per_node(cluster: Cluster, name: str = "web") -> list[int]:
    counts = Counter(task.node_id for task in cluster.running(name))
    return sorted(counts[node.id] for node in cluster.view.nodes)


def send_request(cluster: Cluster, name: str = "web") -> None:
    def change(tx: Any) -> None:
        service = pb.Service()
        service.CopyFrom(cluster.service(name))
        service.rebalance_asked.FromDatetime(cluster.now)
        tx.update(service)

    cluster.commit(change)


def lopsided(replicas: int = 6, **spec: Any) -> Cluster:
    """A cluster whose second and third node came after all tasks were placed."""
    cluster = Cluster(a_node("a", labels={"zone": "x"}), a_service("web", replicas, **spec))
    cluster.run(10)
    cluster.add(a_node("b", labels={"zone": "y"}))
    cluster.add(a_node("c", labels={"zone": "y"}))
    cluster.run(120)
    assert per_node(cluster) == [0, 0, replicas]
    return cluster


def test_tasks_are_moved_until_no_move_improves_the_balance() -> None:
    with lopsided() as cluster:
        send_request(cluster)
        cluster.run(120)

        assert per_node(cluster) == [2, 2, 2]
        assert not cluster.service().HasField("rebalance_asked")


def test_tasks_stay_with_their_volumes() -> None:
    template = pb.TaskSpec(placement=pb.Placement(sticky_volumes=True))
    with lopsided(task_template=template) as cluster:
        send_request(cluster)
        cluster.run(120)

        assert per_node(cluster) == [0, 0, 6]
        assert not cluster.service().HasField("rebalance_asked")


def test_every_slot_is_served_all_the_time_and_one_task_is_moved_at_a_time() -> None:
    with lopsided() as cluster:
        fewest, most = 6, 0

        def count(cluster: Cluster) -> None:
            nonlocal fewest, most
            fewest = min(fewest, len({task.slot for task in cluster.serving()}))
            most = max(most, len(cluster.wanted()))

        cluster.checks.append(count)
        send_request(cluster)
        cluster.run(120)

        assert (fewest, most) == (6, 7)


def test_a_moved_task_that_fails_is_replaced_while_the_one_before_has_an_hour_to_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(BEHAVIOURS, "draining", Behaviour(stop_seconds=3000))
    container = pb.ContainerSpec(image="draining", stop_grace_period_ns=3600 * 10**9)
    with lopsided(replicas=2, task_template=pb.TaskSpec(container_spec=container)) as cluster:
        send_request(cluster)
        cluster.run(30)
        (moved,) = (task for task in cluster.running() if task.moves_from)
        assert len(cluster.serving()) == 3

        cluster.report(moved, pb.TASK_STATE_FAILED)
        cluster.run(10)

        assert len(cluster.running()) == 2


def test_a_difference_of_one_task_between_nodes_causes_no_move() -> None:
    with lopsided(replicas=1) as cluster:
        (task,) = cluster.running()
        send_request(cluster)
        cluster.run(60)

        assert [t.id for t in cluster.running()] == [task.id]


def test_tasks_stay_where_their_constraints_keep_them() -> None:
    template = pb.TaskSpec(placement=pb.Placement(constraints=["node.labels.zone==x"]))
    with lopsided(task_template=template) as cluster:
        send_request(cluster)
        cluster.run(60)

        assert per_node(cluster) == [0, 0, 6]


def test_a_constraint_added_after_placement_does_not_cause_endless_moves() -> None:
    with lopsided() as cluster:
        elsewhere = pb.TaskSpec(placement=pb.Placement(constraints=["node.hostname!=b"]))
        cluster.update_service(task_template=elsewhere)
        send_request(cluster)
        cluster.run(120)

        assert per_node(cluster) == [0, 3, 3]
        assert not cluster.service().HasField("rebalance_asked")


def test_placement_preferences_are_balanced_first() -> None:
    template = pb.TaskSpec()
    template.placement.preferences.add().spread.spread_descriptor = "node.labels.zone"
    with lopsided(replicas=8, task_template=template) as cluster:
        send_request(cluster)
        cluster.run(200)

        assert per_node(cluster) == [2, 2, 4]


def test_nothing_is_moved_during_an_update() -> None:
    with lopsided(update_config=pb.UpdateConfig(parallelism=1, delay_ns=60 * 10**9)) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(10)
        send_request(cluster)
        cluster.run(60)

        assert not any(task.moves_from for task in cluster.tasks())


def test_a_task_stays_on_its_node_if_its_successor_fails_to_start_elsewhere() -> None:
    with lopsided(replicas=2) as cluster:
        before = {task.id for task in cluster.running()}
        cluster.unreachable = {node.id for node in cluster.view.nodes if node.description.hostname != "a"}
        send_request(cluster)
        cluster.run(60)
        assert len(cluster.wanted()) == 3

        cluster.run(80)

        assert {task.id for task in cluster.running()} == before
        assert cluster.service().rebalance_result.has_failed


def test_automatic_rebalancing_spreads_replicas_without_a_request() -> None:
    with lopsided() as cluster:
        turn_on(cluster)
        cluster.run(600)

        assert per_node(cluster) == [2, 2, 2]


def test_a_node_that_was_drained_gets_tasks_as_soon_as_it_takes_them_again() -> None:
    nodes = [a_node(name) for name in "abc"]
    nodes[0].spec.availability = pb.NODE_AVAILABILITY_DRAIN
    with Cluster(*nodes, a_service("web", 3)) as cluster:
        turn_on(cluster)
        cluster.run(10)
        assert per_node(cluster) == [0, 1, 2]

        cluster.set_node(nodes[0], availability=pb.NODE_AVAILABILITY_ACTIVE)
        cluster.run(10)

        assert per_node(cluster) == [1, 1, 1]


def crowded(*services: pb.Service, nodes: str = "bc") -> Cluster:
    """A cluster in which node a has all tasks. Of the others, b is in its zone."""
    cluster = Cluster(a_node("a", labels={"zone": "x"}), *services)
    cluster.run(10)
    for name in nodes:
        cluster.add(a_node(name, labels={"zone": "x" if name == "b" else "y"}))
    return cluster


def small(count: int, **spec: Any) -> list[pb.Service]:
    return [a_service(f"small{number}", 1, **spec) for number in range(count)]


def rebalance_all(cluster: Cluster, seconds: float = 120) -> None:
    for service in list(cluster.view.services):
        send_request(cluster, service.spec.name)
    cluster.run(seconds)
    assert not any(service.HasField("rebalance_asked") for service in cluster.view.services)


def loads(cluster: Cluster) -> list[int]:
    counts = Counter(task.node_id for task in cluster.view.tasks if is_running(task))
    return sorted(counts[node.id] for node in cluster.view.nodes)


def moves(cluster: Cluster) -> list[str]:
    return [task.name for task in cluster.view.tasks if task.moves_from]


def test_services_with_one_replica_even_out_the_nodes_with_the_fewest_moves() -> None:
    with crowded(*small(8), a_service("web", 4)) as cluster:
        rebalance_all(cluster)

        assert loads(cluster) == [4, 4, 4] and per_node(cluster) == [1, 1, 2]
        assert len(moves(cluster)) == 8


def test_a_preference_does_not_keep_single_replicas_from_an_empty_node_of_their_zone() -> None:
    template = pb.TaskSpec()
    template.placement.preferences.add().spread.spread_descriptor = "node.labels.zone"
    with crowded(*small(6, task_template=template)) as cluster:
        rebalance_all(cluster)

        assert loads(cluster) == [2, 2, 2]


def test_automatic_rebalancing_moves_no_service_with_a_single_replica() -> None:
    with crowded(*small(4)) as cluster:
        turn_on(cluster)
        cluster.run(200)

        assert loads(cluster) == [0, 0, 4]


def test_replicas_stay_on_separate_nodes_even_if_one_is_crowded_with_other_tasks() -> None:
    with crowded(*small(4), a_service("web", 2), nodes="b") as cluster:
        send_request(cluster)
        cluster.run(60)

        assert per_node(cluster) == [1, 1]
        assert "would spread its replicas less evenly" in cluster.service().rebalance_result.reason


def test_two_moves_do_not_rely_on_the_same_free_resources() -> None:
    template = pb.TaskSpec()
    template.resources.reservations.memory_bytes = GIB
    with crowded(*small(6, task_template=template), nodes="") as cluster:
        cluster.add(a_node("tiny", memory=GIB))
        rebalance_all(cluster)

        assert loads(cluster) == [1, 5] and len(moves(cluster)) == 1
        assert "insufficient resources" in cluster.service("small5").rebalance_result.reason


def with_mount(**mount: Any) -> dict[str, Any]:
    container = pb.ContainerSpec(image="image", mounts=[pb.Mount(target="/d", **mount)])
    return {"task_template": pb.TaskSpec(container_spec=container, placement=pb.Placement(pin_volumes=False))}


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        (with_mount(type=pb.MOUNT_TYPE_VOLUME, source="data"), "its data is there"),
        (with_mount(type=pb.MOUNT_TYPE_VOLUME, source="site", read_only=True), "mounts that node's site"),
        (with_mount(type=pb.MOUNT_TYPE_BIND, source="/srv/site", read_only=True), "that node's /srv/site"),
        (
            {"endpoint_spec": {"ports": [{"target_port": 80, "publish_mode": pb.PUBLISH_MODE_HOST}]}},
            "reach it",
        ),
        ({"task_template": {"restart_policy": {"condition": pb.RESTART_CONDITION_NONE}}}, "only once"),
        ({"disruption_budget": {"max_unavailable": 0}}, "would have to stop first"),
        (
            {"task_template": {"placement": {"constraints": ["node.hostname==a"]}}},
            "constraints not satisfied",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_single_replica_bound_to_its_node_is_not_moved_and_the_reason_is_reported(
    spec: Any, reason: str
) -> None:
    service = a_service("web", 1)
    service.spec.MergeFrom(pb.ServiceSpec(**spec))
    with crowded(*small(2), service) as cluster:
        send_request(cluster)
        cluster.run(10)

        assert moves(cluster) == []
        assert cluster.service().rebalance_result.reason.startswith("web stays on a: ")
        assert reason in cluster.service().rebalance_result.reason


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(4))
def test_rebalancing_converges_for_any_mix_of_services_and_moves_no_replica_twice(seed: int) -> None:
    rng = random.Random(seed)
    services = [a_service(f"s{number}", rng.choice([1, 1, 1, 2, 3, 5])) for number in range(8)]
    for service in services:
        placement = service.spec.task_template.placement
        placement.constraints.extend(rng.choice([[], [], ["node.labels.zone==x"], ["node.hostname!=c"]]))
        if rng.random() < 0.4:
            placement.preferences.add().spread.spread_descriptor = "node.labels.zone"
    with crowded(*services, nodes="bcd") as cluster:
        rebalance_all(cluster)

        assert set(Counter(moves(cluster)).values()) == {1}
        is_even = loads(cluster)[-1] - loads(cluster)[0] <= 1
        assert is_even or any(service.rebalance_result.reason for service in cluster.view.services)


def turn_on(cluster: Cluster) -> None:
    def change(tx: Any) -> None:
        changed = pb.Cluster()
        changed.CopyFrom(cluster.view.cluster())
        changed.spec.orchestration.rebalance = True
        tx.update(changed)

    cluster.commit(change)
