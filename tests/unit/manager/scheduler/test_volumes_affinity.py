"""Tasks that go back to the node where their volumes are."""

import pytest

from swarmlet.api import pb
from tests.builders import GIB, a_node, a_service
from tests.unit.manager.harness import Cluster

DATA = pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")


def a_database(*mounts: pb.Mount, sticky: bool = True, replicas: int = 1) -> pb.Service:
    service = a_service("db", replicas=replicas)
    service.spec.task_template.placement.sticky_volumes = sticky
    service.spec.task_template.container_spec.mounts.extend(mounts or [DATA])
    return service


def homes(cluster: Cluster) -> dict[int, str]:
    return {task.slot: task.node_id for task in cluster.running("db")}


def fill(cluster: Cluster, node_id: str) -> None:
    """Makes the node the last that the scheduler would choose by itself."""
    filler = a_service(f"filler-{node_id}", replicas=9)
    filler.spec.task_template.placement.constraints.append(f"node.id == {node_id}")
    cluster.add(filler)
    cluster.run(1)


def test_a_slots_next_task_goes_where_its_volume_is() -> None:
    with Cluster(*(a_node(f"n{i}") for i in range(4)), a_database(replicas=3)) as cluster:
        cluster.run(1)
        before = homes(cluster)
        for node_id in before.values():
            fill(cluster, node_id)

        for task in cluster.running("db"):
            cluster.report(task, pb.TASK_STATE_FAILED)
        cluster.run(10)
        assert homes(cluster) == before

        cluster.update_service("db", image="image:2")
        cluster.run(60)
        assert homes(cluster) == before
        assert set(cluster.images("db")) == {"image:2"}


@pytest.mark.parametrize(
    "service",
    [
        a_database(pb.Mount(type=pb.MOUNT_TYPE_VOLUME, target="/data")),
        a_database(pb.Mount(type=pb.MOUNT_TYPE_BIND, source="/run/docker.sock", target="/data")),
    ],
    ids=["anonymous volume", "socket of the node"],
)
def test_a_task_without_data_to_return_to_goes_to_the_emptiest_node(service: pb.Service) -> None:
    with Cluster(a_node("a"), a_node("b"), service) as cluster:
        cluster.run(1)
        before = homes(cluster)
        fill(cluster, before[1])

        cluster.report(cluster.running("db")[0], pb.TASK_STATE_FAILED)
        cluster.run(10)

        assert homes(cluster) != before


@pytest.mark.parametrize(
    "service",
    [a_database(sticky=False), a_database(pb.Mount(type=pb.MOUNT_TYPE_BIND, source="/srv", target="/data"))],
    ids=["unpinned volume", "path of the node"],
)
def test_a_task_returns_to_its_data_by_default_if_that_node_can_take_it(service: pb.Service) -> None:
    with Cluster(a_node("a"), a_node("b"), service) as cluster:
        cluster.run(1)
        before = homes(cluster)
        fill(cluster, before[1])

        cluster.report(cluster.running("db")[0], pb.TASK_STATE_FAILED)
        cluster.run(10)

        assert homes(cluster) == before


def test_a_task_moves_for_good_once_its_home_node_is_unavailable_for_five_minutes() -> None:
    nodes = [a_node("a"), a_node("b")]
    with Cluster(*nodes, a_database()) as cluster:
        cluster.run(1)
        home = cluster.view.nodes.get(homes(cluster)[1])

        cluster.set_node(home, availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(295)
        assert cluster.wanted("db")[0].status.err == (
            f"waits for {home.description.hostname}, which has its volume data (the node is drained); "
            "after 5m0s it starts elsewhere without its data"
        )
        cluster.run(10)
        (elsewhere,) = {node.id for node in nodes} - {home.id}
        assert homes(cluster) == {1: elsewhere}
        assert cluster.running("db")[0].left_volumes_on == home.description.hostname

        cluster.set_node(home, availability=pb.NODE_AVAILABILITY_ACTIVE)
        fill(cluster, elsewhere)
        cluster.report(cluster.running("db")[0], pb.TASK_STATE_FAILED)
        cluster.run(10)
        assert homes(cluster) == {1: elsewhere}


def test_a_task_stays_on_its_home_node_across_a_reboot() -> None:
    with Cluster(a_node("a"), a_node("b"), a_database()) as cluster:
        cluster.run(1)
        before = homes(cluster)
        home = cluster.view.nodes.get(before[1])

        cluster.set_node(home, state=pb.NODE_STATE_DOWN)
        cluster.run(120)
        cluster.set_node(home, state=pb.NODE_STATE_READY)
        cluster.run(5)

        assert homes(cluster) == before
        assert not cluster.running("db")[0].left_volumes_on


def test_a_task_moves_elsewhere_if_its_home_node_is_full() -> None:
    with Cluster(a_node("a", memory=GIB), a_node("b", memory=GIB), a_database()) as cluster:
        cluster.run(1)
        home = homes(cluster)[1]
        greedy = a_service("greedy")
        greedy.spec.task_template.placement.constraints.append(f"node.id == {home}")
        greedy.spec.task_template.resources.reservations.memory_bytes = GIB
        cluster.add(greedy)
        cluster.run(1)

        template = pb.TaskSpec()
        template.resources.reservations.memory_bytes = GIB
        cluster.update_service("db", task_template=template)
        cluster.run(30)

        assert homes(cluster)[1] != home


def test_a_task_waits_for_its_predecessor_to_free_room_on_the_home_node() -> None:
    service = a_database()
    service.spec.task_template.resources.reservations.memory_bytes = GIB
    with Cluster(a_node("a", memory=GIB), a_node("b", memory=GIB), service) as cluster:
        cluster.run(1)
        before = homes(cluster)
        cluster.report(cluster.running("db")[0], pb.TASK_STATE_FAILED)
        # Its successor is prepared, and waits for the restart delay.
        cluster.run(1)

        cluster.update_service("db", image="image:2")
        cluster.run(30)

        assert homes(cluster) == before
        assert cluster.images("db") == ["image:2"]
