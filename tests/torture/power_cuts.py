"""Power cuts at random instants under writes: of one node, of two, of all; nothing acknowledged may be lost.

A node that lost its power starts again at once, from what its disk kept; the next cut
may come before it is up.
"""

import asyncio
import random
import traceback
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from tests.torture.final_checks import create_steady_service, reckon
from tests.torture.rig import Rig, Settings, cut_power, rig
from tests.torture.torture import Outcome

WRITERS = 4
BETWEEN_SECONDS = (0.1, 3.5)
UP_BEFORE_NEXT = 0.25
"""How often the next cut waits until the cluster takes writes again."""
CUTS_PER_ROUND = 10
"""After so many cuts everything must come up and take writes before it goes on."""


async def cut_many(settings: Settings, losses: int) -> Outcome:
    """Cuts power until nodes have lost it `losses` times in all. Raises DiskMissing."""
    rng = random.Random(settings.seed)
    outcome = Outcome(settings.seed)
    # Workers have nothing to lose but their tasks.
    async with rig(replace(settings, workers=0), with_disks=True) as made:
        try:
            await create_steady_service(made)
            async with made.clients(WRITERS, rng):
                left = losses
                while left > 0 and made.goes_on:
                    left = await _cut_for_a_while(made, rng, outcome.faults, left)
                    await made.check_writes_are_accepted()
                    made.note(
                        f"{left} losses of power to go, {len(made.history.acknowledged())} writes so far"
                    )
            await reckon(made)
        except Exception:
            made.violation(f"the torture itself failed: {traceback.format_exc()}")
        finally:
            outcome.take(made)
    return outcome


async def _cut_for_a_while(made: Rig, rng: random.Random, done: Counter[str], left: int) -> int:
    """Returns how many nodes have still to lose their power."""
    starting: dict[str, asyncio.Task[None]] = {}
    for _ in range(CUTS_PER_ROUND):
        if left <= 0:
            break
        await asyncio.sleep(rng.uniform(*BETWEEN_SECONDS))
        count = min(left, rng.choices([1, 2, len(made.managers)], [0.5, 0.25, 0.25])[0])
        victims = rng.sample(made.managers, count)
        await lose_power(made, victims, starting)
        done[f"power cut of {count} at once"] += 1
        left -= count
        for name in victims:
            starting[name] = asyncio.create_task(made.start(name))
        if rng.random() < UP_BEFORE_NEXT:
            await asyncio.gather(*starting.values())
            await made.check_writes_are_accepted()
    await asyncio.gather(*starting.values())
    return left


async def lose_power(
    made: Rig, victims: Iterable[str], starting: dict[str, asyncio.Task[None]] | None = None
) -> None:
    """`starting` are the nodes that have not come up yet: they need not any more."""
    chosen = list(victims)
    for name in chosen:
        if start := (starting or {}).pop(name, None):
            start.cancel()
            await asyncio.gather(start, return_exceptions=True)
    made.expect_down(chosen)
    made.note(f"power cut of {' '.join(chosen)}")
    await asyncio.to_thread(cut_power, made.lab, made.disks, chosen)
