"""Fixtures for overlays between two hosts."""

from collections.abc import AsyncIterator

import pytest

from tests.network.overlaying import A, B, C, Cluster, cluster


@pytest.fixture
async def pair() -> AsyncIterator[Cluster]:
    """A on one host, B and C on the other, all running."""
    async with cluster(A, B, C) as made:
        await made.start()
        yield made


@pytest.fixture
async def bare() -> AsyncIterator[Cluster]:
    """Two hosts for the containers A and B. No overlay is synced and no container is started yet."""
    async with cluster(A, B) as made:
        yield made
