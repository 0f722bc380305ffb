"""Real daemons under faults for a while, then the reckoning. The rounds follow from the seed."""

import asyncio
import random
import traceback
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from time import monotonic

from tests.torture.faults import do_round, plan_round, possible_kinds
from tests.torture.final_checks import create_steady_service, reckon
from tests.torture.rig import Rig, Settings, can_cut, rig

CLIENTS = 5
CALM_SECONDS = 1.5
"""Mean time between two rounds."""


@dataclass
class Outcome:
    """What was done, and what was found."""

    seed: int
    seconds: float = 0.0
    faults: Counter[str] = field(default_factory=Counter)
    reads: int = 0
    acknowledged: int = 0
    unknown: int = 0
    violations: list[str] = field(default_factory=list)
    story: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        faults = ", ".join(f"{count} x {kind}" for kind, count in sorted(self.faults.items()))
        return (
            f"seed {self.seed}: {self.seconds:.0f} s, {sum(self.faults.values())} faults ({faults}); "
            f"{self.acknowledged} writes acknowledged, {self.unknown} of unknown outcome, "
            f"{self.reads} reads; {len(self.violations)} violations"
        )

    def take(self, made: Rig) -> None:
        operations = made.history.operations
        self.seconds = monotonic() - made.began
        self.reads = sum(o.kind == "read" and o.outcome == "done" for o in operations)
        self.acknowledged = len(made.history.acknowledged())
        self.unknown = sum(o.kind != "read" and o.outcome == "unknown" for o in operations)
        self.violations = made.violations
        self.story = made.story


async def torture(settings: Settings, *, seconds: float, kinds: Sequence[str] = ()) -> Outcome:
    """Faults of `kinds`, or of all that this user can do (disks and cuts need root), for `seconds`."""
    rng = random.Random(settings.seed)
    outcome = Outcome(settings.seed)
    async with rig(settings, with_disks=can_cut()) as made:
        try:
            await _hurt(made, rng, seconds, kinds or possible_kinds(made), outcome.faults)
            await reckon(made)
        except Exception:
            made.violation(f"the torture itself failed: {traceback.format_exc()}")
        finally:
            outcome.take(made)
    return outcome


async def _hurt(
    made: Rig, rng: random.Random, seconds: float, kinds: Sequence[str], done: Counter[str]
) -> None:
    workers = [name for name in made.nodes if name not in made.managers]
    await create_steady_service(made)
    async with made.clients(CLIENTS, rng):
        end = monotonic() + seconds
        while monotonic() < end and made.goes_on:
            await asyncio.sleep(rng.expovariate(1 / CALM_SECONDS))
            faults = plan_round(rng, managers=made.managers, workers=workers, kinds=kinds)
            made.note("round: " + "; ".join(map(str, faults)))
            await do_round(made, faults, done)
            await made.check_writes_are_accepted()
