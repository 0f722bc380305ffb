"""How a new task takes over from the old one of its slot: what serves, and what never runs twice."""

from collections import Counter
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.taskstate import is_occupying
from swarmlet.rules.tasks.slot_tasks import last_task
from tests.builders import GIB, a_global_service, a_node, a_service
from tests.unit.manager.harness import BEHAVIOURS, Behaviour, Cluster
from tests.unit.manager.rollouts import (
    SECOND,
    a_web,
    at_least_serving,
    is_completed,
    is_paused,
    settled,
    update_state,
)

BOTH_ORDERS = pytest.mark.parametrize("order", [pb.UPDATE_ORDER_STOP_FIRST, pb.UPDATE_ORDER_START_FIRST])


def never_two(cluster: Cluster) -> None:
    """Of what has been started and has not ended."""
    started = [
        (task.slot, "" if task.slot else task.node_id)
        for task in cluster.view.tasks
        if is_occupying(task) and task.status.state >= pb.TASK_STATE_STARTING
    ]
    assert max(Counter(started).values(), default=0) <= 1, "two tasks of one slot run"


def never_two_on_a_node(cluster: Cluster) -> None:
    started = [
        (task.slot, task.node_id)
        for task in cluster.view.tasks
        if is_occupying(task) and task.status.state >= pb.TASK_STATE_STARTING
    ]
    assert max(Counter(started).values(), default=0) <= 1, "two tasks of one slot run on one node"


def with_volume(driver: str = "", **options: str) -> pb.TaskSpec:
    template = pb.TaskSpec()
    mount = template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")
    mount.volume_options.driver_config.name = driver
    mount.volume_options.driver_config.options.update(options)
    return template


def with_directory(source: str = "/srv/data") -> pb.TaskSpec:
    template = pb.TaskSpec()
    template.container_spec.mounts.add(type=pb.MOUNT_TYPE_BIND, source=source, target="/data")
    return template


def on_host_port(service: pb.Service) -> None:
    service.spec.endpoint_spec.ports.add(
        target_port=80, published_port=8080, publish_mode=pb.PUBLISH_MODE_HOST
    )


def one_per_node(service: pb.Service) -> None:
    service.spec.task_template.placement.max_replicas = 1


def most_of_the_memory(service: pb.Service) -> None:
    service.spec.task_template.resources.reservations.memory_bytes = 5 * GIB


def most_of_the_processors(service: pb.Service) -> None:
    service.spec.task_template.resources.reservations.nano_cpus = 3 * SECOND


def the_gpu(service: pb.Service) -> None:
    gpu = pb.GenericResource(discrete=pb.DiscreteGenericResource(kind="gpu", value=1))
    service.spec.task_template.resources.reservations.generic_resources.append(gpu)


def a_volume(service: pb.Service) -> None:
    service.spec.task_template.MergeFrom(with_volume())


def a_device(service: pb.Service) -> None:
    service.spec.task_template.container_spec.privileges.devices.add(path_on_host="/dev/ttyUSB0")


def a_node_with_gpu(name: str) -> pb.Node:
    node = a_node(name)
    gpu = pb.GenericResource(named=pb.NamedGenericResource(kind="gpu", value="one"))
    node.description.resources.generic_resources.append(gpu)
    return node


@pytest.mark.integration
@BOTH_ORDERS
@pytest.mark.parametrize(
    "asks",
    [
        on_host_port,
        one_per_node,
        most_of_the_memory,
        most_of_the_processors,
        the_gpu,
        a_volume,
        a_device,
    ],
)
@pytest.mark.parametrize("is_global", [False, True])
def test_a_task_with_an_exclusive_resource_stops_before_its_successor_starts(
    asks: Any, order: pb.UpdateOrder.ValueType, *, is_global: bool
) -> None:
    config = pb.UpdateConfig(order=order, parallelism=1)
    make = a_global_service if is_global else a_service
    service = make("web", update_config=config)
    if not is_global:
        service.spec.mode.replicated.replicas = 2
    asks(service)
    with Cluster(a_node_with_gpu("a"), a_node_with_gpu("b"), service) as cluster:
        cluster.run(30)
        cluster.checks.extend([never_two_on_a_node, at_least_serving(1)])

        cluster.update_service(image="image:2")
        cluster.run(30, until=is_completed(cluster))

        assert cluster.images() == ["image:2"] * 2


@pytest.mark.parametrize("source", ["/var/run/docker.sock", "/srv/app.conf", "/srv/site"])
def test_a_bind_mount_does_not_prevent_start_first(source: str) -> None:
    service = a_web(1, order=pb.UPDATE_ORDER_START_FIRST)
    service.spec.task_template.MergeFrom(with_directory(source))
    with Cluster(a_node("a"), service) as cluster:
        cluster.run(30)
        cluster.checks.append(at_least_serving(1))

        cluster.update_service(image="image:2")
        cluster.run(30, until=is_completed(cluster))

        assert cluster.images() == ["image:2"]


@pytest.mark.parametrize(
    ("template", "is_one"),
    [
        (with_volume("", type="nfs", o="addr=10.0.0.1,rw"), True),
        (with_volume("netshare"), True),
        (with_volume(), False),
    ],
)
def test_start_first_overlaps_tasks_only_if_their_volume_is_local_to_each_node(
    template: pb.TaskSpec, is_one: bool
) -> None:
    service = a_web(1, order=pb.UPDATE_ORDER_START_FIRST)
    service.spec.task_template.MergeFrom(template)
    with settled(service, nodes=3) as cluster:
        cluster.checks.append(never_two if is_one else at_least_serving(1))

        cluster.update_service(image="image:2")
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["image:2"]


@BOTH_ORDERS
def test_an_update_to_a_missing_image_stops_no_replica(order: pb.UpdateOrder.ValueType) -> None:
    with settled(a_web(4, order=order)) as cluster:
        before = {task.id for task in cluster.running()}
        cluster.checks.append(at_least_serving(4))

        cluster.update_service(image="missing:2")
        cluster.run(60, until=is_paused(cluster))
        cluster.run(300)

        assert {task.id for task in cluster.wanted()} == before
        assert update_state(cluster) == pb.UPDATE_STATE_PAUSED


def test_an_update_to_a_missing_image_is_rolled_back_without_replacing_a_task() -> None:
    with settled(a_web(4, failure_action=pb.FAILURE_ACTION_ROLLBACK)) as cluster:
        before = {task.id for task in cluster.running()}
        cluster.checks.append(at_least_serving(4))

        cluster.update_service(image="missing:2")
        cluster.run(60, until=lambda: update_state(cluster) == pb.UPDATE_STATE_ROLLBACK_COMPLETED)

        assert {task.id for task in cluster.wanted()} == before


@pytest.mark.integration
def test_parallelism_holds_when_a_missing_image_becomes_available(monkeypatch: Any) -> None:
    config = {"parallelism": 1, "failure_action": pb.FAILURE_ACTION_CONTINUE}
    with settled(a_web(6, **config)) as cluster:
        cluster.checks.append(at_least_serving(5))
        cluster.update_service(image="missing:2")
        cluster.run(120, until=is_completed(cluster))
        assert cluster.images() == ["image:1"] * 6

        monkeypatch.setitem(BEHAVIOURS, "missing", Behaviour())
        cluster.run(60)

        assert cluster.images() == ["missing:2"] * 6


@pytest.mark.integration
@pytest.mark.parametrize("canaries", [0, 1])
@pytest.mark.parametrize("then", ["stubborn:1", "stubborn:3"], ids=["back", "on"])
@pytest.mark.parametrize("after", [1, 5, 8])
def test_parallelism_holds_when_an_update_supersedes_another(canaries, then, after):
    service = a_web(3, image="stubborn:1", parallelism=1, monitor_ns=0)
    if canaries:
        service.spec.canary.CopyFrom(pb.Canary(tasks=canaries, wait_ns=SECOND))
    with settled(service) as cluster:
        cluster.checks.append(at_least_serving(2))
        cluster.update_service(image="stubborn:2")
        cluster.run(after)

        cluster.update_service(image=then)
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == [then] * 3


@BOTH_ORDERS
def test_parallelism_holds_when_a_failed_revision_is_deployed_again(order, monkeypatch: Any) -> None:
    with settled(a_web(3, order=order, parallelism=1)) as cluster:
        cluster.update_service(image="missing:2")
        cluster.run(30, until=is_paused(cluster))
        cluster.update_service(image="image:1")
        cluster.run(30)
        monkeypatch.setitem(BEHAVIOURS, "missing", Behaviour(prepare_seconds=8.0))

        cluster.update_service(image="missing:2")
        cluster.run(5)

        assert [task.slot for task in cluster.wanted() if task not in cluster.running()] == [1]
        cluster.run(60, until=is_completed(cluster))
        assert cluster.images() == ["missing:2"] * 3


@BOTH_ORDERS
def test_an_update_that_cannot_be_placed_on_any_node_ends_with_the_reason(
    order: pb.UpdateOrder.ValueType,
) -> None:
    with settled(a_web(3, order=order)) as cluster:
        cluster.checks.append(at_least_serving(3))
        nowhere = pb.TaskSpec(placement=pb.Placement(constraints=["node.labels.disk==ssd"]))

        cluster.update_service(task_template=nowhere)
        cluster.run(60, until=is_paused(cluster))

        message = cluster.service().update_status.message
        assert message.startswith("web.")
        assert "not satisfied on 3 nodes: node.labels.disk==ssd" in message
        cluster.run(10)
        assert len(cluster.wanted()) == 3


def test_a_slot_that_was_already_unplaceable_does_not_block_the_update_of_other_slots() -> None:
    service = a_web(4, parallelism=1)
    one_per_node(service)
    with settled(service, nodes=3) as cluster:
        assert len(cluster.running()) == 3

        cluster.update_service(image="image:2")
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["image:2"] * 3


@BOTH_ORDERS
@pytest.mark.parametrize("lost_slot", [1, 2])
@pytest.mark.parametrize("seconds_before", [0, 10])
def test_a_slot_that_lost_its_node_does_not_block_the_update_of_other_slots(
    order, lost_slot, seconds_before
) -> None:
    service = a_web(2, parallelism=1, order=order)
    one_per_node(service)
    with settled(service, nodes=2) as cluster:
        (node,) = (cluster.view.nodes.get(t.node_id) for t in cluster.running() if t.slot == lost_slot)
        cluster.unreachable.add(node.id)
        cluster.set_node(node, state=pb.NODE_STATE_DOWN)
        cluster.run(seconds_before)

        cluster.update_service(image="image:2")
        cluster.run(25, until=is_completed(cluster))

        assert cluster.images() == ["image:2"]
        cluster.unreachable.clear()
        cluster.set_node(node, state=pb.NODE_STATE_READY)
        cluster.run(20)
        assert (cluster.images(), update_state(cluster)) == (["image:2"] * 2, pb.UPDATE_STATE_COMPLETED)


def test_a_task_that_waits_for_the_port_of_a_removed_route_is_replaced_at_once(monkeypatch: Any) -> None:
    def behaviour_of(task: pb.Task) -> Behaviour:
        return Behaviour(start_seconds=120.0 if len(task.endpoint.spec.routes) > 1 else 0.1)

    monkeypatch.setattr("tests.unit.manager.harness.behaviour_of", behaviour_of)
    good, wrong = pb.Route(host="a.test", target_port=80), pb.Route(host="b.test", target_port=81)
    service, node = a_web(1), a_node()
    service.spec.endpoint_spec.routes.append(good)
    node.description.engine.runtime, node.description.feature_level = "docker", FEATURE_LEVEL
    with Cluster(node, service) as cluster:
        cluster.run(10)
        cluster.update_service(endpoint_spec=pb.EndpointSpec(routes=[wrong]))
        cluster.run(10)
        assert [(t.status.state, len(t.endpoint.spec.routes)) for t in cluster.wanted()] == [
            (pb.TASK_STATE_STARTING, 2)
        ]

        def remove_route(tx: Any) -> None:
            with tx.edit(cluster.service()) as changed:
                changed.spec_version.index += 1
                del changed.spec.endpoint_spec.routes[1]

        cluster.commit(remove_route)
        cluster.run(10)

        assert len(cluster.running()) == 1


def test_a_second_update_that_no_node_can_take_fails_like_the_first() -> None:
    with settled(a_web(1)) as cluster:
        for disk in ("ssd", "nvme"):
            nowhere = pb.TaskSpec(placement=pb.Placement(constraints=[f"node.labels.disk=={disk}"]))
            cluster.update_service(task_template=nowhere)
            cluster.run(60)

            assert is_paused(cluster)()
            assert disk in cluster.service().update_status.message


def test_an_update_of_an_unplaceable_service_completes_only_once_its_tasks_run() -> None:
    service = a_web(2)
    service.spec.task_template.placement.constraints.append("node.hostname==later")
    with settled(service) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(60)
        assert update_state(cluster) == pb.UPDATE_STATE_UPDATING

        cluster.add(a_node("later"))
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["image:2"] * 2


def test_start_first_leaves_a_task_on_every_node() -> None:
    with settled(a_web(2, parallelism=1, order=pb.UPDATE_ORDER_START_FIRST), nodes=2) as cluster:
        for image in ("image:2", "image:3"):
            cluster.update_service(image=image)
            cluster.run(60, until=is_completed(cluster))

            assert len({task.node_id for task in cluster.running()}) == 2


@pytest.mark.parametrize("image", ["crash", "short"])
def test_start_first_keeps_the_old_task_if_the_new_one_exits_at_once(image: str) -> None:
    config = {"order": pb.UPDATE_ORDER_START_FIRST, "failure_action": pb.FAILURE_ACTION_ROLLBACK}
    with settled(a_web(1, **config)) as cluster:
        (before,) = cluster.running()

        def goes_on(cluster: Cluster) -> None:
            assert before.id in {task.id for task in cluster.running()}

        cluster.checks.append(goes_on)
        cluster.update_service(image=image)
        cluster.run(60, until=lambda: update_state(cluster) == pb.UPDATE_STATE_ROLLBACK_COMPLETED)


@pytest.mark.parametrize("condition", [pb.RESTART_CONDITION_ON_FAILURE, pb.RESTART_CONDITION_NONE])
@BOTH_ORDERS
def test_a_one_shot_task_that_completes_does_not_fail_the_update(
    condition: pb.RestartCondition.ValueType, order: pb.UpdateOrder.ValueType
) -> None:
    policy = pb.RestartPolicy(condition=condition)
    with settled(a_web(2, image="done:1", policy=policy, order=order)) as cluster:
        cluster.update_service(image="done:2")
        cluster.run(60, until=is_completed(cluster))

        assert Counter(t.spec.container_spec.image for t in cluster.tasks())["done:2"] == 2
        assert cluster.wanted() == []


@pytest.mark.parametrize("is_sticky", [True, False])
def test_a_node_that_returns_runs_no_two_tasks_of_a_slot(*, is_sticky: bool) -> None:
    template = with_volume()
    template.placement.sticky_volumes = is_sticky
    with Cluster(a_node("a"), a_service("db", task_template=template)) as cluster:
        cluster.run(10)
        (node,) = cluster.view.nodes
        cluster.checks.append(never_two)

        cluster.unreachable.add(node.id)
        cluster.set_node(node, state=pb.NODE_STATE_DOWN)
        cluster.run(20)
        cluster.unreachable.clear()
        cluster.set_node(node, state=pb.NODE_STATE_READY)
        cluster.run(20)

        assert len(cluster.running("db")) == 1


@pytest.mark.parametrize("template", [with_volume(), with_directory()])
def test_a_recreated_service_waits_until_the_old_task_has_released_its_data(template: pb.TaskSpec) -> None:
    template.container_spec.image = "stubborn:1"
    with Cluster(a_node("a"), a_service("db", task_template=template)) as cluster:
        cluster.run(10)
        cluster.checks.append(never_two)

        cluster.remove_service("db")
        cluster.add(a_service("db", task_template=template))
        cluster.run(1)
        assert cluster.running("db") == []
        cluster.run(10)

        assert len(cluster.running("db")) == 1


def test_a_task_that_outlasts_its_failed_successor_becomes_the_last_of_its_slot() -> None:
    service = a_web(1, order=pb.UPDATE_ORDER_START_FIRST, failure_action=pb.FAILURE_ACTION_ROLLBACK)
    with settled(service) as cluster:
        (old,) = cluster.view.tasks

        cluster.update_service(image="crash")
        cluster.run(60)

        assert len(cluster.view.tasks) > 1
        assert last_task(list(cluster.view.tasks)).id == old.id


def test_a_resumed_update_replaces_a_draining_task_whose_successors_had_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    policy = pb.RestartPolicy(condition=pb.RESTART_CONDITION_ANY, delay_ns=5 * SECOND, max_attempts=2)
    service = a_web(3, order=pb.UPDATE_ORDER_START_FIRST, parallelism=1, policy=policy)
    service.spec.disruption_budget.SetInParent()
    monkeypatch.setitem(BEHAVIOURS, "late", Behaviour(prepare_seconds=8.0, rejected=True))
    with settled(service) as cluster:
        (old,) = (task for task in cluster.running() if task.slot == 1)
        cluster.update_service(image="late")
        cluster.run(1)
        cluster.set_node(cluster.view.nodes.get(old.node_id), availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(100)
        assert update_state(cluster) == pb.UPDATE_STATE_PAUSED
        monkeypatch.setitem(BEHAVIOURS, "late", Behaviour())

        cluster.update_service()
        cluster.run(120)

        assert cluster.images() == ["late"] * 3
