"""Reports each election as it is won, since polling would miss a short leadership."""

from collections.abc import Callable

from swarmlet.raft.core import Core


def report_elections(core: Core, led: Callable[[int], None]) -> None:
    """Calls `led` with the term each time `core` is elected."""
    lead = core._lead

    def report_and_lead() -> None:
        led(core.term)
        lead()

    core._lead = report_and_lead  # type: ignore[method-assign]
