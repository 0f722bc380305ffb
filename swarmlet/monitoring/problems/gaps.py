"""The problem of nodes that keep missing their heartbeats for a moment.

Each single gap is over before it would be posted as a node that is down.
"""

import math
from collections.abc import Collection
from typing import Final

from swarmlet.monitoring.problems.detection import WARNING, Fault, Problem
from swarmlet.monitoring.rows import Row

GAPS_MIN: Final = 3
WINDOW_SECONDS: Final = 3600.0
GAP_SECONDS_MAX: Final = 60.0
"""A longer silence is an outage, which no heartbeat period should hide."""
_COVERING_PERIODS: Final = 2
"""A gap may begin a whole period after the last heartbeat, so two of the three periods have to cover it."""
_NODES_MAX: Final = 10


def gap_problem(nodes: Collection[Row], now: float, heartbeat_seconds: float = 0) -> Problem | None:
    """Returns one problem for all nodes that repeatedly miss heartbeats: the cause is often the same.

    Gaps that the swarm's present heartbeat period covers do not count, so the advice ends the problem.
    """
    counted = {node["name"]: _recent_gaps(node, now, heartbeat_seconds) for node in nodes if node["gaps"]}
    repeated = {name: gaps for name, gaps in counted.items() if len(gaps) >= GAPS_MIN}
    if not repeated:
        return None
    longest = {name: max(gap["seconds"] for gap in gaps) for name, gaps in repeated.items()}
    names = sorted(repeated)
    lines = [
        f"{name} was silent {len(repeated[name])} times in the last hour, for up to {longest[name]:.1f} s."
        for name in names[:_NODES_MAX]
    ]
    title = f"Node {names[0]} keeps" if len(names) == 1 else f"{len(names)} nodes keep"
    link = "its link" if len(names) == 1 else "their links and the leader's"
    period_seconds = math.ceil(max(longest.values()) / _COVERING_PERIODS)
    remedy = (
        f"Check {link}, and whether a server pauses, as for a snapshot. To sit out such gaps, run "
        f'"swarmlet swarm update --dispatcher-heartbeat {period_seconds}s"; a lost node is then replaced '
        f"after {3 * period_seconds} s. That does not help if the gaps were power losses or reboots."
    )
    since = min(gaps[GAPS_MIN - 1]["ended"] for gaps in repeated.values())
    follows = {node["id"]: Fault.DOWN for node in nodes if node["name"] in repeated}
    title = f"{title} falling silent"
    reason = "\n".join(lines)
    return Problem(
        WARNING, "node", "gaps", title, reason, since, remedy, follows=follows, advice_as_consequence=remedy
    )


def _recent_gaps(node: Row, now: float, heartbeat_seconds: float) -> list[Row]:
    """Returns the last hour's heartbeat gaps that exceed two periods, but are too short to be outages."""
    recent = (gap for gap in node["gaps"] if now - gap["ended"] < WINDOW_SECONDS)
    return [
        gap for gap in recent if _COVERING_PERIODS * heartbeat_seconds < gap["seconds"] <= GAP_SECONDS_MAX
    ]
