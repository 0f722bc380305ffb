"""Changes the swarm's state for tests of certificates and routes."""

import asyncio


def change(cluster, update):
    asyncio.run_coroutine_threadsafe(cluster.desk.store.update(update), cluster.loop).result()
