"""What can be fuzzed looks like this; `catalog.TARGETS` has them all.

A target is made once per process and judges one input after another. What it keeps
between inputs must not grow, and must not let one input change how the next is judged.
"""

import random
from typing import Protocol


class Defect(AssertionError):
    """What was read was not refused as it should have been, or did harm."""


class Target(Protocol):
    about: str
    """One line for `--list`."""

    def seeds(self) -> list[bytes]:
        """Valid inputs to begin with, made anew by builders."""

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        """Another input like `data`; must take whatever `data` is."""

    def check(self, data: bytes) -> None:
        """Gives the input to the code. Raises whatever that code should never have raised, or Defect."""

    def close(self) -> None:
        """Leaves nothing behind."""


def require(condition: object, what: str) -> None:
    """Raises Defect: unlike an assert also where asserts are left out."""
    if not condition:
        raise Defect(what)
