"""Asserts that the daemon would notice a change in the kernel."""

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager

from swarmlet.network.watch import NamespaceWatch, poll_watches


async def assert_unnoticed(watches: Collection[NamespaceWatch], act: Callable[[], object]) -> None:
    """Fails if the act always counts as a change. The kernel may still report earlier ones at first."""
    for _ in range(10):
        act()
        if not await poll_watches(watches):
            return
    raise AssertionError("an unchanged namespace keeps counting as changed")


@asynccontextmanager
async def noticed(watches: Collection[NamespaceWatch]) -> AsyncIterator[None]:
    """Fails unless the first poll after the block reports a change."""
    await assert_unnoticed(watches, lambda: None)
    yield
    assert await poll_watches(watches), "the change was not noticed"
