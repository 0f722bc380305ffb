"""The steps of a root rotation: each only when every node has said that it is ready."""

from collections.abc import Callable

import pytest

from swarmlet.api import pb
from swarmlet.ca import rotation
from swarmlet.ca.root import RootCA
from swarmlet.manager.security.rotation import ROOT_ROTATION
from tests.builders import NOW, a_node, make_store
from tests.unit.store_fixture import StoreFixture

OLD, NEW, OTHER = (RootCA.create(NOW) for _ in range(3))
BOTH = OLD.certificate_pem + NEW.certificate_pem


def node(node_id: str, roots_pem: bytes, issuer: RootCA) -> pb.Node:
    made = a_node(node_id)
    info = rotation.tls_info(issuer.certificate_pem)
    info.trust_root = roots_pem.decode()
    made.description.tls_info.CopyFrom(info)
    return made


def silent(node_id: str) -> pb.Node:
    """One that has a certificate, and has not been heard of."""
    made = a_node(node_id)
    made.description.ClearField("tls_info")
    return made


READY = node("n1", BOTH, OLD)
CERTIFIED = node("n1", BOTH, NEW)


class Swarm(StoreFixture):
    @property
    def cluster(self) -> pb.Cluster:
        cluster = self.store.view.cluster()
        assert cluster is not None
        return cluster

    async def plan(self) -> None:
        """What the loop does with a plan, for every key."""
        for key in ROOT_ROTATION.all_keys(self.store.view):
            await self.store.batch(ROOT_ROTATION.plan(self.store.view, key, NOW).edits)


async def rotating(*nodes: pb.Node, signs: bool = False, root: RootCA = NEW) -> Swarm:
    cluster = pb.Cluster(id="c1", tls_info=rotation.tls_info(OLD.certificate_pem))
    cluster.root_ca.certificate_pem = OLD.certificate_pem
    cluster.root_ca.private_key_pem = OLD.private_key_pem
    cluster.join_tokens.worker = "old"
    rotation.begin(cluster, root, pb.JoinTokens(worker="new"))
    cluster.root_ca.rotation.signs = signs
    return Swarm(make_store(cluster, *nodes))


async def test_the_new_root_signs_once_every_node_trusts_it() -> None:
    swarm = await rotating(READY, node("n2", BOTH, OLD))

    await swarm.plan()

    assert swarm.cluster.root_ca.rotation.signs
    assert swarm.cluster.root_rotation_in_progress


@pytest.mark.parametrize(
    "laggard",
    [
        lambda: node("n2", OLD.certificate_pem, OLD),
        lambda: node("n2", OLD.certificate_pem + OTHER.certificate_pem, OLD),
        lambda: silent("n2"),
    ],
)
async def test_the_new_root_does_not_sign_while_one_node_does_not_trust_it(
    laggard: Callable[[], pb.Node],
) -> None:
    swarm = await rotating(READY, laggard())

    await swarm.plan()

    assert not swarm.cluster.root_ca.rotation.signs


async def test_the_old_root_is_dropped_once_the_new_root_has_signed_every_certificate() -> None:
    swarm = await rotating(CERTIFIED, node("n2", BOTH, NEW), signs=True)

    await swarm.plan()

    assert swarm.cluster.root_ca.certificate_pem == NEW.certificate_pem
    assert swarm.cluster.root_ca.private_key_pem == NEW.private_key_pem
    assert not swarm.cluster.root_rotation_in_progress
    assert swarm.cluster.join_tokens.worker == "new"


@pytest.mark.parametrize(
    "laggard",
    [
        lambda: READY,
        lambda: node("n1", BOTH, OTHER),
        lambda: node("n1", OLD.certificate_pem, NEW),
        lambda: silent("n1"),
    ],
)
async def test_the_old_root_stays_while_one_certificate_is_not_signed_by_the_new_root(
    laggard: Callable[[], pb.Node],
) -> None:
    swarm = await rotating(laggard(), node("n2", BOTH, NEW), signs=True)

    await swarm.plan()

    assert swarm.cluster.root_ca.certificate_pem == OLD.certificate_pem
    assert swarm.cluster.join_tokens.worker == "old"


async def test_a_node_that_joins_between_plan_and_commit_is_waited_for() -> None:
    swarm = await rotating(CERTIFIED, signs=True)
    plan = ROOT_ROTATION.plan(swarm.store.view, "cluster", NOW)
    await swarm.store.update(lambda transaction: transaction.create(silent("n2")))

    await swarm.store.batch(plan.edits)

    assert swarm.cluster.root_rotation_in_progress


async def test_removing_the_node_that_blocks_a_rotation_completes_the_rotation() -> None:
    dead = silent("n2")
    swarm = await rotating(CERTIFIED, dead, signs=True)
    await swarm.plan()
    assert swarm.cluster.root_rotation_in_progress
    await swarm.store.update(lambda transaction: transaction.delete(pb.Node, dead.id))

    await swarm.plan()

    assert not swarm.cluster.root_rotation_in_progress


async def test_the_rotation_controller_changes_nothing_when_no_rotation_is_active() -> None:
    swarm = await rotating(CERTIFIED)
    stood = pb.Cluster()
    stood.CopyFrom(swarm.cluster)
    rotation.cancel_rotation(stood)
    await swarm.store.update(lambda transaction: transaction.update(stood))
    before = swarm.store.applied_index

    await swarm.plan()

    assert swarm.store.applied_index == before
