"""The keys of encrypted networks: when they are made, and when they change."""

from collections.abc import Iterator
from datetime import timedelta

import pytest

from swarmlet.api import networks, pb
from swarmlet.manager.security.overlay_keys import ROTATION, SECRET_BYTES
from swarmlet.store.store import Transaction
from tests.builders import a_network, a_node, a_service
from tests.unit.manager.harness import Cluster

HOUR = 3600.0


def an_encrypted(name: str = "front") -> pb.Network:
    network = a_network(name)
    network.spec.driver_configuration.options["encrypted"] = ""
    return network


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(an_encrypted()) as made:
        made.settle()
        yield made


def keys(cluster: Cluster) -> pb.OverlayKeys:
    found: pb.OverlayKeys = cluster.view.cluster().overlay_keys
    return found


def clocks(cluster: Cluster) -> tuple[int, list[int]]:
    found = keys(cluster)
    return found.primary, [key.clock for key in found.keys]


def test_overlay_keys_are_created_only_with_the_first_encrypted_network() -> None:
    with Cluster(a_network("plain")) as cluster:
        cluster.run(HOUR)
        assert not keys(cluster).keys

        cluster.commit(lambda tx: tx.create(an_encrypted()))
        cluster.settle()

        assert clocks(cluster) == (1, [1, 2])
        assert {len(key.secret) for key in keys(cluster).keys} == {SECRET_BYTES}
        assert len({key.secret for key in keys(cluster).keys}) == 2


def test_the_sending_key_is_rotated_every_twelve_hours(cluster: Cluster) -> None:
    first = {key.clock: key.secret for key in keys(cluster).keys}

    cluster.run(11.9 * HOUR)
    assert clocks(cluster) == (1, [1, 2])
    cluster.run(0.2 * HOUR)
    assert clocks(cluster) == (2, [1, 2, 3])
    assert {key.clock: key.secret for key in keys(cluster).keys}.items() >= first.items()
    cluster.run(12 * HOUR)
    assert clocks(cluster) == (3, [2, 3, 4])


def test_a_key_rotation_that_is_overdue_by_days_happens_only_once(cluster: Cluster) -> None:
    cluster.now += 5 * ROTATION
    cluster.change_leader()
    cluster.settle()

    assert clocks(cluster) == (2, [1, 2, 3])
    cluster.run(11.9 * HOUR)
    assert clocks(cluster) == (2, [1, 2, 3])


def say(cluster: Cluster, hostname: str, **engine: int) -> None:
    """What a node tells of its keys."""

    def tell(tx: Transaction) -> None:
        changed = pb.Node()
        changed.CopyFrom(next(node for node in tx.view.nodes if node.description.hostname == hostname))
        changed.description.engine.MergeFrom(pb.EngineDescription(**engine))  # type: ignore[arg-type]
        tx.update(changed)

    cluster.commit(tell)
    cluster.settle()


def test_a_heavily_used_key_is_rotated_immediately_and_only_once(cluster: Cluster) -> None:
    for name in ("busy", "idle"):
        cluster.commit(lambda tx, name=name: tx.create(a_node(name)))  # type: ignore[misc]
        say(cluster, name, overlay_key=2)
    cluster.run(HOUR)

    say(cluster, "busy", worn_overlay_key=1)

    assert clocks(cluster) == (2, [1, 2, 3])
    cluster.run(11 * HOUR)
    assert clocks(cluster) == (2, [1, 2, 3])


def test_a_rotation_waits_up_to_a_day_for_nodes_that_lack_the_next_key(
    cluster: Cluster,
) -> None:
    for name in ("here", "behind", "elsewhere"):
        cluster.commit(lambda tx, name=name: tx.create(a_node(name)))  # type: ignore[misc]
    say(cluster, "here", overlay_key=2, worn_overlay_key=1)
    assert clocks(cluster) == (2, [1, 2, 3])
    say(cluster, "behind", overlay_key=2)

    cluster.run(13 * HOUR)
    assert clocks(cluster) == (2, [1, 2, 3])
    say(cluster, "here", overlay_key=3)
    say(cluster, "behind", overlay_key=3)
    assert clocks(cluster) == (3, [2, 3, 4])

    cluster.run(23.9 * HOUR)
    assert clocks(cluster) == (3, [2, 3, 4])
    cluster.run(0.2 * HOUR)
    assert clocks(cluster) == (4, [3, 4, 5])


def test_a_new_leader_whose_clock_is_behind_does_not_rotate_early(cluster: Cluster) -> None:
    cluster.now -= timedelta(days=30)
    cluster.change_leader()
    cluster.settle()
    assert clocks(cluster) == (1, [1, 2])


def test_a_clock_that_was_days_ahead_postpones_the_next_rotation_by_at_most_half_a_day(
    cluster: Cluster,
) -> None:
    cluster.now -= timedelta(days=30)
    cluster.change_leader()

    cluster.run(12.1 * HOUR)

    assert clocks(cluster) == (2, [1, 2, 3])


def test_keys_stay_and_do_not_change_while_no_network_is_encrypted(cluster: Cluster) -> None:
    before = keys(cluster)
    network = cluster.view.networks.by_name("front")

    def remove(tx: Transaction) -> None:
        tx.delete(pb.Network, network.id)

    cluster.commit(remove)
    cluster.run(30 * HOUR)

    assert keys(cluster) == before


@pytest.mark.parametrize(
    ("engine", "reason"),
    [
        (
            pb.EngineDescription(runtime="docker", without_encryption="overlay encryption is not to be had"),
            "overlay encryption is not to be had",
        ),
        (
            pb.EngineDescription(runtime="process"),
            networks.UNENCRYPTED_TASKS,
        ),
    ],
    ids=["kernel", "processes"],
)
def test_a_task_on_an_encrypted_network_waits_for_a_node_that_supports_encryption(
    engine: pb.EngineDescription, reason: str
) -> None:
    able, unable = a_node("able"), a_node("unable")
    able.description.engine.runtime = "docker"
    unable.description.engine.CopyFrom(engine)
    network = an_encrypted()
    service = a_service()
    service.spec.task_template.networks.add(target=network.id)

    with Cluster(network, unable, service) as cluster:
        cluster.run(5)
        [task] = cluster.tasks()
        assert task.status.err == f"no suitable node (1 node without encryption: {reason})"

        cluster.commit(lambda tx: tx.create(able))
        cluster.run(5)

        assert [task.node_id for task in cluster.running()] == [able.id]
