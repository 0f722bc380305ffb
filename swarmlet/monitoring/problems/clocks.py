"""Problems of the nodes' clocks, and of node certificates that are not valid now. Pure."""

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Final

from swarmlet.control.serving.quorum_errors import describe_offset
from swarmlet.monitoring.problems.detection import WARNING, Problem
from swarmlet.monitoring.rows import Row
from swarmlet.rules.nodes.clocks import SET_CLOCK_ADVICE, moment

_NODES_MAX: Final = 10


def clock_problems(nodes: Collection[Row], standing: Row, now: float) -> Iterator[Problem]:
    """Yields at most one problem for all skewed clocks, and one for all invalid node certificates.

    One wrong clock may explain all of them.
    """
    # Without a leader, what is stored of the nodes may be old.
    ready = [node for node in nodes if node["state"] == "ready" and standing["leader"]]
    if apart := {node["name"]: node["clockOffset"] for node in ready if node["clockOffset"]}:
        leader = "".join(f", {node['name']}" for node in nodes if node["id"] == standing["leader"])
        lines = [
            f"The clock of {name} is {describe_offset(by)} that of the leader{leader}."
            for name, by in apart.items()
        ]
        remedy = f'{SET_CLOCK_ADVICE} "timedatectl set-ntp true" keeps it right.'
        yield Problem(WARNING, "node", "clocks", "The nodes' clocks differ", _listed(lines), advice=remedy)
    if invalid := {node["name"]: dates for node in ready if (dates := _invalid_dates(node, now))}:
        whose = (
            f"certificate of node {min(invalid)}"
            if len(invalid) == 1
            else f"certificates of {len(invalid)} nodes"
        )
        lines = [f"The certificate of {name} {dates}." for name, dates in invalid.items()]
        remedy = (
            f"{_describe_own_clock(standing, now)} If that is wrong, set it. Otherwise restart no daemon "
            "until this problem is gone. A node renews its certificate over its open session, or logs why it "
            "cannot."
        )
        title = f"The {whose} will fail at the next restart"
        yield Problem(WARNING, "node", "certificates", title, _listed(lines), advice=remedy)


def with_dates(problem: Problem, node: Row, standing: Row, now: float) -> Problem:
    """Returns an unresponsive node's problem, with a new reason if a wrong clock keeps it from connecting."""
    if refusal := standing.get("refusals", {}).get(node["id"]):
        return replace(problem, reason=f"It {refusal}.", advice=SET_CLOCK_ADVICE, group=None)
    if node["downCause"] in ("none", "heartbeat-failure") and now < node["certificateStarts"]:
        reason = f"Its certificate {_invalid_dates(node, now)}. {_describe_own_clock(standing, now)}"
        return replace(problem, reason=reason, advice=SET_CLOCK_ADVICE, group=None)
    return problem


def _invalid_dates(node: Row, now: float) -> str:
    """Says why the node's certificate is not valid now; empty if it is, or an older node has not said."""
    if now < node["certificateStarts"]:
        return f"is not valid before {moment(node['certificateStarts'])}"
    if 0 < node["certificateExpires"] < now:
        return f"expired at {moment(node['certificateExpires'])}"
    return ""


def _describe_own_clock(standing: Row, now: float) -> str:
    return f"The clock of {standing['answers'] or 'this manager'} shows {moment(now)}."


def _listed(lines: list[str]) -> str:
    """Joins the first _NODES_MAX of the sorted lines, and says how many were left out."""
    more = [f"{len(lines) - _NODES_MAX} more are not listed."] if len(lines) > _NODES_MAX else []
    return "\n".join([*sorted(lines)[:_NODES_MAX], *more])
