"""Problems of the group of managers: no leader, or managers that are missing. Pure."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace

from swarmlet.api.wire import SCHEDULES_PAUSED
from swarmlet.control.serving.quorum_errors import as_problem_reason
from swarmlet.monitoring.problems.detection import CRITICAL, REPLACE_ADVICE, WARNING, Fault, Problem
from swarmlet.monitoring.rows import Row
from swarmlet.util.plurals import counted

NO_MARGIN = "margin"
"""The id of the problem that the loss of one more manager would end the majority."""


def manager_problems(standing: Row, names: Mapping[str, str]) -> Iterator[Problem]:
    """Yields the problems of the group of managers. `names` has those of the swarm's nodes, by id."""
    if standing.get("isNoManager"):
        # Only a manager knows whether there is a leader.
        return
    managers = standing["managers"]
    if not standing["leader"] and standing.get("unreachableLeader"):
        yield _broken_link_problem(standing, names)
        return
    if not standing["leader"]:
        yield Problem(
            CRITICAL,
            "majority",
            "majority",
            "The managers have no majority: nothing can be changed",
            "\n".join(as_problem_reason(text, standing["answers"]) for text in standing["warnings"]),
            standing["lost"],
            advice="Bring the managers back into contact. Services keep running on the nodes that are up.",
        )
        return
    if standing.get("schedulesPaused"):
        remedy = "Resume them once this swarm has taken the place of the original."
        yield Problem(WARNING, "manager", "schedules", "Schedules are paused", SCHEDULES_PAUSED, 0, remedy)
    lost = [manager["id"] for manager in managers if not manager["reachable"]]
    spare = (len(managers) - 1) // 2 - len(lost)
    remedy = f"Check the network between the managers. If one is gone for good, {REPLACE_ADVICE}."
    if lost and spare <= 0:
        lost_names = ", ".join(sorted(names.get(node_id, node_id) for node_id in lost))
        yield Problem(
            WARNING,
            "manager",
            NO_MARGIN,
            "The swarm cannot lose another manager",
            f"{len(lost)} of {len(managers)} managers cannot be reached: {lost_names}. "
            "If one more is lost, nothing can be changed until it is back.",
            advice=remedy,
            follows=dict.fromkeys(lost, Fault.DOWN),
        )
        return
    for node_id in lost:
        title = f"Manager {names.get(node_id, node_id)} cannot be reached by the others"
        more = f"{spare} more can be lost before nothing can be changed."
        yield Problem(WARNING, "manager", node_id, title, more, advice=remedy, follows={node_id: Fault.DOWN})


def promotion_problem(node: Row) -> Problem | None:
    """Returns a warning if a promoted node reports that it cannot become a manager."""
    if node["role"] != "manager" or node["hasVote"] or node["state"] != "ready" or not node["promotionError"]:
        return None
    name = node["name"]
    remedy = f'Correct that; the node keeps trying. Or give up with "swarmlet node demote {name}".'
    title = f"Node {name} cannot become a manager"
    return Problem(
        WARNING, "manager", f"promotion-of-{node['id']}", title, node["promotionError"], advice=remedy
    )


def fewer_managers_notes(nodes: Collection[Row], former_count: int) -> Iterator[str]:
    """Yields a note if a forced new cluster has fewer managers than before, and nodes to promote."""
    count = sum(node["hasVote"] for node in nodes)
    if count < min(former_count, len(nodes)):
        yield (
            f"The swarm has {counted(count, 'manager')}, but had {former_count} before a new cluster was "
            'forced. "swarmlet node promote NODE" adds one.'
        )


def managers_since(nodes: Iterable[Row]) -> float:
    """Returns when the longest-serving manager got its vote; 0 if that is not known."""
    return min((node["managerSince"] for node in nodes if node["hasVote"]), default=0)


def with_replaced_managers(problem: Problem, node: Row, replaced_at: float) -> Problem:
    """Adds to a silent node's problem that it may know none of the managers, if all have come since."""
    if not node["isSilent"] or node["downCause"] == "certificate-expired" or node["since"] >= replaced_at:
        return problem
    reason = "All managers were replaced since it was last heard of, so it may not find them."
    remedy = (
        'If its daemon runs, "swarmlet node add USER@HOST" brings it back as it was, and so does the command '
        f'of "swarmlet swarm join-token {node["role"]}" there. Otherwise: '
    )
    group = problem.group and problem.group._replace(advice=remedy + problem.group.advice, reason=reason)
    return replace(problem, reason=f"{problem.reason}\n{reason}", advice=remedy + problem.advice, group=group)


def _broken_link_problem(standing: Row, names: Mapping[str, str]) -> Problem:
    """Returns the problem of this manager when it cannot reach a leader that others still follow."""
    own_name, leader_id = standing["answers"], standing["unreachableLeader"]
    leader = names.get(leader_id, leader_id)
    followers = ", ".join(sorted(names.get(node_id, node_id) for node_id in standing["followers"]))
    return Problem(
        WARNING,
        "manager",
        "cut-off",
        f"Manager {own_name} cannot reach the leader, {leader}",
        f"The leader is still followed by {followers}. {own_name} shows an old state, and can change "
        "nothing.",
        standing["lost"],
        advice=f"Check the network between {own_name} and {leader}. Until then, use another manager.",
    )
