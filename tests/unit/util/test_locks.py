import asyncio
import weakref

from swarmlet.util.locks import Locks


async def test_a_key_has_one_lock_while_it_is_held_and_none_afterwards():
    locks, order = Locks(), []

    async def hold(name):
        async with locks["a"]:
            order.append(name)
            await asyncio.sleep(0)
            order.append(name)
            return weakref.ref(locks["a"])

    used = await asyncio.gather(hold(1), hold(2))

    assert order == [1, 1, 2, 2]
    assert [each() for each in used] == [None, None]
