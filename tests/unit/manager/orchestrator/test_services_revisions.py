"""Which changes of a service replace its tasks."""

from typing import Any

import pytest

from swarmlet.api import pb
from tests.builders import a_node, a_service
from tests.unit.manager.harness import Cluster
from tests.unit.manager.rollouts import (
    SECOND,
    a_web,
    at_least_serving,
    is_completed,
    settled,
    update_state,
)


def test_an_update_of_replicas_alone_replaces_nothing() -> None:
    with settled(a_web(3)) as cluster:
        before = {t.id for t in cluster.running()}

        cluster.update_service(replicas=5)
        cluster.run(30)

        assert before < {t.id for t in cluster.running()}
        assert len(cluster.running()) == 5


def test_an_update_of_the_update_config_alone_replaces_nothing() -> None:
    with settled(a_web(3)) as cluster:
        before = {t.id for t in cluster.running()}

        cluster.update_service(update_config=pb.UpdateConfig(delay_ns=SECOND))
        cluster.run(30)

        assert {t.id for t in cluster.running()} == before
        assert update_state(cluster) == pb.UPDATE_STATE_NONE


def test_a_forced_update_replaces_all_tasks() -> None:
    with settled(a_web(3)) as cluster:
        before = {t.id for t in cluster.running()}

        cluster.update_service(task_template=pb.TaskSpec(force_update=1))
        cluster.run(60, until=is_completed(cluster))

        assert before.isdisjoint(t.id for t in cluster.running())


def test_a_constraint_that_the_nodes_meet_already_replaces_nothing() -> None:
    node = a_node("a", labels={"disk": "fast"})
    with Cluster(node, a_service("web", replicas=2)) as cluster:
        cluster.run(10)
        before = {t.id for t in cluster.running()}

        fast = pb.TaskSpec(placement=pb.Placement(constraints=["node.labels.disk==fast"]))
        cluster.update_service(task_template=fast)
        cluster.run(30)

        assert {t.id for t in cluster.running()} == before


def test_a_constraint_that_a_node_does_not_meet_moves_its_tasks_in_turn() -> None:
    nodes = [a_node("a", labels={"disk": "fast"}), a_node("b")]
    with Cluster(*nodes, a_web(4, parallelism=1)) as cluster:
        cluster.run(10)
        cluster.checks.append(at_least_serving(3))

        fast = pb.TaskSpec(placement=pb.Placement(constraints=["node.labels.disk==fast"]))
        cluster.update_service(task_template=fast)
        cluster.run(60, until=is_completed(cluster))

        assert {t.node_id for t in cluster.running()} == {nodes[0].id}


def test_a_node_that_stops_meeting_an_updated_constraint_loses_its_older_tasks() -> None:
    nodes = [a_node("a", labels={"disk": "fast"}), a_node("b", labels={"disk": "fast"})]
    with Cluster(*nodes, a_service("web", replicas=2)) as cluster:
        cluster.run(10)
        fast = pb.TaskSpec(placement=pb.Placement(constraints=["node.labels.disk==fast"]))
        cluster.update_service(task_template=fast)
        cluster.run(30)

        cluster.set_node(nodes[1], labels={})
        cluster.run(30)

        assert [t.node_id for t in cluster.running()] == [nodes[0].id] * 2


def test_a_label_that_an_update_no_longer_requires_can_be_taken_away() -> None:
    node = a_node("a", labels={"disk": "fast"})
    fast = pb.TaskSpec(placement=pb.Placement(constraints=["node.labels.disk==fast"]))
    with Cluster(node, a_service("web", task_template=fast)) as cluster:
        cluster.run(10)
        (before,) = cluster.running()
        by_name = pb.Placement(constraints=["node.hostname==a"])
        cluster.commit(lambda tx: tx.update(placed(cluster.service(), by_name)))
        cluster.run(30)

        cluster.set_node(node, labels={})
        cluster.run(30)

        assert [t.id for t in cluster.running()] == [before.id]


def placed(service: pb.Service, placement: pb.Placement) -> pb.Service:
    changed = pb.Service()
    changed.CopyFrom(service)
    changed.spec.task_template.placement.CopyFrom(placement)
    changed.spec_version.index += 1
    return changed


def test_a_changed_published_port_replaces_no_task_but_a_changed_target_port_does() -> None:
    with settled(a_web(1)) as cluster:
        port = pb.PortConfig(target_port=80, published_port=8080)
        cluster.update_service(endpoint_spec=pb.EndpointSpec(ports=[port]))
        cluster.run(30)
        (task,) = cluster.running()
        assert cluster.service().update_status.state == pb.UPDATE_STATE_COMPLETED

        def publish_elsewhere(tx: Any) -> None:
            service = pb.Service()
            service.CopyFrom(cluster.service())
            service.spec.endpoint_spec.ports[0].published_port = 9090
            service.spec_version.index = 1000
            tx.update(service)

        cluster.commit(publish_elsewhere)
        cluster.run(30)

        assert [t.id for t in cluster.running()] == [task.id]
        assert cluster.service().endpoint.ports[0].published_port == 9090


@pytest.mark.parametrize(
    ("mode", "asks", "is_replaced"),
    [
        (pb.PUBLISH_MODE_INGRESS, {"host_ip": "192.0.2.1"}, False),
        (pb.PUBLISH_MODE_INGRESS, {"source": pb.PORT_SOURCE_PRESERVE}, False),
        (pb.PUBLISH_MODE_HOST, {"host_ip": "192.0.2.1"}, True),
    ],
)
def test_changing_a_ports_address_replaces_the_tasks_whose_engine_publishes_it(
    mode: pb.PublishMode.ValueType, asks: dict[str, Any], is_replaced: bool
) -> None:
    with settled(a_web(1)) as cluster:
        port = pb.PortConfig(target_port=80, published_port=8080, publish_mode=mode)
        cluster.update_service(endpoint_spec=pb.EndpointSpec(ports=[port]))
        cluster.run(30)
        before = {task.id for task in cluster.running()}

        def ask(tx: Any) -> None:
            service = pb.Service()
            service.CopyFrom(cluster.service())
            service.spec.endpoint_spec.ports[0].MergeFrom(pb.PortConfig(**asks))
            service.spec_version.index = 1000
            tx.update(service)

        cluster.commit(ask)
        cluster.run(30)

        assert ({task.id for task in cluster.running()} != before) == is_replaced


def test_changed_registry_credentials_do_not_replace_a_task() -> None:
    with settled(a_web(1)) as cluster:
        before = {t.id for t in cluster.running()}

        cluster.update_service(task_template=pb.TaskSpec(container_spec=pb.ContainerSpec(pull_auth=b"x")))
        cluster.run(30)

        assert {t.id for t in cluster.running()} == before
