"""Problems of the managers' disks and links, which slow changes down or cause elections. Pure."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from swarmlet.api import pb
from swarmlet.control.serving.quorum_errors import election_timeout_advice
from swarmlet.monitoring.problems.detection import WARNING, Fault, Problem
from swarmlet.monitoring.rows import Row
from swarmlet.util.plurals import counted

SLOW_SYNCS_MIN: Final = 3
HANG_SECONDS: Final = 10.0
"""One sync of this length is a problem by itself."""
ELECTIONS_MIN: Final = 3


def conditions_row(conditions: pb.RaftConditions) -> Row:
    """Returns Raft's conditions as a row, without those below the thresholds, so that it rarely changes."""
    leaders = list(conditions.silent_leader_ids)
    return {
        "slowDisks": [
            {"id": disk.node_id, "syncs": disk.slow_syncs, "longest": round(disk.longest_seconds, 1)}
            for disk in conditions.slow_disks
            if disk.slow_syncs >= SLOW_SYNCS_MIN or disk.longest_seconds >= HANG_SECONDS
        ],
        "silentLeaders": leaders if len(leaders) >= ELECTIONS_MIN else [],
        "unreachableLeader": conditions.unreachable_leader_id,
        "followers": list(conditions.follower_ids),
        "electionTimeout": conditions.configured_timeout_seconds,
    }


def consensus_problems(standing: Row, names: Mapping[str, str]) -> Iterator[Problem]:
    """Yields the slow disks and repeated elections of the last ten minutes. `names`: of nodes, by id."""
    for disk in standing.get("slowDisks", ()):
        if disk["id"] in names:
            yield _slow_disk_problem(disk, names[disk["id"]])
    if leaders := standing.get("silentLeaders"):
        counts = Counter(names.get(node_id, node_id) for node_id in leaders)
        counts_text = ", ".join(f"{name} ({count})" for name, count in counts.most_common())
        timeout_hint = election_timeout_advice(standing["electionTimeout"])
        yield Problem(
            WARNING,
            "manager",
            "elections",
            "The managers keep electing new leaders",
            f"In the last 10 minutes a leader fell silent {len(leaders)} times: {counts_text}. "
            "Changes wait during each election. Services keep running.",
            advice=f"Check the network and the load of these hosts{timeout_hint}.",
            follows=dict.fromkeys(leaders, Fault.MEMORY),
        )


def _slow_disk_problem(disk: Row, name: str) -> Problem:
    syncs = counted(disk["syncs"], "sync")
    return Problem(
        WARNING,
        "manager",
        f"slow-disk-{disk['id']}",
        f"The disk of manager {name} is slow",
        f"In the last 10 minutes {syncs} of its Raft log took over 0.5 s, the longest {disk['longest']} s. "
        "Every change to the swarm waits for the disks of a majority of the managers.",
        advice="Put its --state-dir on a faster disk, or move tasks that write much off that disk.",
        follows={disk["id"]: Fault.MEMORY},
    )
