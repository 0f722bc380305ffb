"""Changes the swarm's state for tests of certificates and routes."""

import asyncio


def change(cluster, update):
    asyncio.run_coroutine_threadsafe(cluster.fixture.store.update(update), cluster.loop).result()
