"""The base of fixtures that put one controller or service on a store, and change that store from outside."""

import asyncio
from collections.abc import Callable

from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import StoredObject


class StoreFixture:
    def __init__(self, store: Store) -> None:
        self.store = store
        self.view = store.view

    async def edit[T: StoredObject](
        self, kind: type[T], object_id: str, change: Callable[[T], object]
    ) -> None:
        """Commits what `change` does to a copy of the stored object."""

        def write(transaction: Transaction) -> None:
            with transaction.edit(transaction.get(kind, object_id)) as changed:
                change(changed)

        await self.store.update(write)

    async def until(self, condition: Callable[[], object], seconds: float = 10) -> None:
        """Waits until a change of the store makes `condition` true. Raises TimeoutError after `seconds`."""
        async with asyncio.timeout(seconds):
            await self.store.until(condition)
