"""Hears of every leadership as it begins: one that ends soon would be missed by looking now and then."""

from __future__ import annotations

from collections.abc import Callable

from swarmlet.raft.core import Core


def tell_of_leaderships(core: Core, led: Callable[[int], None]) -> None:
    """Calls `led` with the term each time `core` is elected."""
    lead = core._lead

    def tell_and_lead() -> None:
        led(core.term)
        lead()

    core._lead = tell_and_lead  # type: ignore[method-assign]
