"""Runs certificate tests on a virtual clock."""

import asyncio

from swarmlet.https.certificates import issuer
from swarmlet.manager import reconcile
from tests.builders import NOW
from tests.sim.harness.world.authority import Authority
from tests.sim.harness.world.clock import run_virtually
from tests.unit.https.certificates.leader import leading

SHOP, BLOG = "shop.example.com", "blog.example.com"
HOUR, DAY = 3600, 86400


def virtually(body):
    """Makes a test of a coroutine, which gets a leader and a fake authority in virtual time."""

    async def play():
        authority = Authority(NOW)
        async with leading(authority.outside(), authority.now) as leader:
            await body(leader, authority)

    def test(monkeypatch):
        # Nobody sets this clock.
        monkeypatch.setattr(reconcile, "WAIT_SECONDS_MAX", DAY)
        monkeypatch.setattr(issuer, "_SLEEP_SECONDS_MAX", DAY)
        run_virtually(play)

    return test


async def with_new_leaders(leader, seconds, every):
    for _ in range(seconds // every):
        await asyncio.sleep(every)
        await leader.replace()
