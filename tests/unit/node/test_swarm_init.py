"""What a new swarm has when `swarm init` returns."""

import asyncio
import random
from datetime import timedelta

from swarmlet.api import pb
from swarmlet.ca.root import RootCA
from swarmlet.node.swarm_init import first_manager, until_usable
from swarmlet.store.store import Transaction
from tests.builders import NOW, a_node, make_store


async def test_init_waits_for_the_ingress_network_and_a_ready_node() -> None:
    store = make_store(a_node("one", id="one", state=pb.NODE_STATE_UNKNOWN))
    waiting = asyncio.create_task(until_usable(store, "one"))

    await store.update(lambda tx: tx.create(pb.Network(id="ingress", spec=pb.NetworkSpec(ingress=True))))
    assert not waiting.done()

    def be_ready(tx: Transaction) -> None:
        with tx.edit(next(iter(tx.view.nodes))) as changed:
            changed.status.state = pb.NODE_STATE_READY

    await store.update(be_ready)
    await waiting


def test_the_first_managers_certificate_has_the_configured_lifetime() -> None:
    identity = first_manager(RootCA.create(NOW), "swarm", 3600 * 10**9, NOW, random.Random(1))

    assert (identity.cluster_id, identity.role) == ("swarm", pb.NODE_ROLE_MANAGER)
    assert identity.not_after == NOW + timedelta(hours=1)
