"""Errors for a lost quorum: which managers are missing, since when, and what to do.

A manager that has only lost its link to the leader says that instead.
Based on what this one manager sees. Used by `forwarding`; `grpc` marks these errors on the wire.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable, UnknownOutcome
from swarmlet.api.wire import ELECTION_TICKS_MAX, TICK_NS
from swarmlet.rules.nodes.clocks import SET_CLOCK_ADVICE, describe_refusal

if TYPE_CHECKING:
    from swarmlet.raft.consensus import Consensus
    from swarmlet.store.tables import Tables

CERTAIN_SECONDS = 10.0
"""After a majority has been unreachable for this long, calls no longer wait for it."""
STALLED_SECONDS = 5.0
"""Managers that reach each other elect a leader much sooner, if they can."""
SLOW_DISK_SECONDS = 30.0
"""For how long a slow sync is named as a cause."""
CLOCKS_APART_SECONDS = 3600
"""Certificates are dated back by at least this much, so a smaller difference makes none invalid."""

NO_LEADER = (
    "The swarm does not have a leader. It's possible that too few managers are online. "
    "Make sure more than half of the managers are online."
)
OUTCOME_UNKNOWN = (
    "No answer from the swarm's leader: whether the change was made is not known. Check before you repeat it."
)


_HERE = "on this manager"
_STALE_HINT = "; --stale shows its last known state"
_WAITS = (
    "and such a manager waits for one that has them. Bring the last leader back; if it is lost for good, "
    'see "Loss of quorum" in the manual'
)
_NO_STATE = (
    f"The log {_HERE} is empty, and only a leader can fill it: bring the other managers back, or, if they "
    'are lost for good, run "swarmlet swarm leave --force" and "swarmlet system restore FILE"'
)


class QuorumLost(Unavailable):
    """This manager cannot reach enough others to elect a leader; nothing was changed."""


class CutOffFromLeader(QuorumLost):
    """This manager cannot reach the leader that the others follow. Retries do not help."""


class QuorumLostMeanwhile(UnknownOutcome):
    """The majority was lost during a write, which may have been carried out."""


def is_certainly_lost(consensus: Consensus) -> bool:
    """Whether a majority, or the leader of the others, has been unreachable for too long to wait for it."""
    if is_cut_off(consensus):
        return consensus.leaderless_seconds >= CERTAIN_SECONDS
    return lost_seconds(consensus) >= CERTAIN_SECONDS


def is_cut_off(consensus: Consensus) -> bool:
    """Whether other managers follow a leader that this one does not hear."""
    return consensus.leader is None and bool(consensus.conditions().unreachable_leader_id)


def lost_seconds(consensus: Consensus) -> float:
    """Returns for how long a majority has been unreachable; 0 if it is reachable or there is a leader."""
    if not consensus.members or is_cut_off(consensus):
        return 0.0  # A new manager does not know the members yet.
    lost = sorted(consensus.unreachable().values(), reverse=True)
    enough = len(consensus.members) - _quorum_size(consensus.members) + 1
    return lost[enough - 1] if consensus.leader is None and len(lost) >= enough else 0.0


def no_leader(
    consensus: Consensus,
    view: Tables,
    *,
    is_uncertain: bool,
    is_told_elsewhere: bool = False,
) -> Unavailable | UnknownOutcome:
    """Builds the error for a call that no leader has served, with the likely cause and a remedy.

    `is_uncertain`: a write may have been carried out; `is_told_elsewhere`: the user is on another node than
    this manager.
    """
    if is_cut_off(consensus):
        text = _broken_link(consensus, view)
        return UnknownOutcome(f"{OUTCOME_UNKNOWN} {text}") if is_uncertain else CutOffFromLeader(text)
    members = consensus.members
    lost = consensus.unreachable()
    is_majority_lost = len(members) - len(lost) < _quorum_size(members)
    if clocks := _leader_with_other_clock(consensus, view):
        return UnknownOutcome(f"{OUTCOME_UNKNOWN} {clocks}") if is_uncertain else Unavailable(clocks)
    if is_uncertain and not is_majority_lost:
        cause = _slow_disks(consensus, view)
        return UnknownOutcome(f"{OUTCOME_UNKNOWN} Likely cause: {cause}" if cause else OUTCOME_UNKNOWN)
    text = f"{OUTCOME_UNKNOWN} {NO_LEADER}" if is_uncertain else NO_LEADER
    if not members:
        text = f"{text} {_NO_STATE}"
    elif not is_majority_lost and (election_obstacle := _why_none_is_elected(consensus, view)):
        text = (
            f"{text} {_describe_unreachable(members, lost, view)}; {election_obstacle}"
            if lost
            else f"{text} All answer; {election_obstacle}"
        )
    elif lost:
        remedy = _remedy(members, lost)
        if is_majority_lost and would_have_majority(consensus):
            remedy = _refusals(consensus, view)
        text = f"{text} {_describe_unreachable(members, lost, view)}; {remedy}"
    if is_told_elsewhere:
        text = text.replace(_HERE, f"on manager {view.hostname(consensus.node_id)}")
    if not is_majority_lost:
        return Unavailable(text)
    return QuorumLostMeanwhile(text) if is_uncertain else QuorumLost(text)


def as_problem_reason(text: str, hostname: str) -> str:
    """Rewords an error of the manager `hostname` for the list of problems, which shows the stale state."""
    warning = ". First make sure that the lost managers stay off, or there will be two swarms."
    reason = text.removeprefix(NO_LEADER).strip() or text
    return reason.replace(_HERE, f"on {hostname}").replace(_STALE_HINT, warning)


def would_have_majority(consensus: Consensus) -> bool:
    """Whether managers that answer, but do not connect, would complete a majority.

    A new cluster would then split the swarm: the others may well have a leader.
    """
    refusing = {refusal.node_id for refusal in consensus.conditions().refusals}
    silent = consensus.unreachable().keys() - refusing
    return bool(refusing) and len(consensus.members) - len(silent) >= _quorum_size(consensus.members)


def _refusals(consensus: Consensus, view: Tables) -> str:
    """Explains why other managers refuse this manager's connections, with advice about their clocks."""
    own_name = view.hostname(consensus.node_id)
    descriptions = sorted(
        f"{view.hostname(refusal.node_id)} {describe_refusal(refusal.cause, refusal.clock_seconds, own_name)}"
        for refusal in consensus.conditions().refusals
    )
    return (
        f"{'; '.join(descriptions)}. {SET_CLOCK_ADVICE} The managers then find each other by themselves. "
        "Do not force a new cluster: that would split the swarm"
    )


def _leader_with_other_clock(consensus: Consensus, view: Tables) -> str:
    """Explains that calls to the leader fail because of clock skew; empty unless the skew is large.

    Raft's connections are older, so they may still work.
    """
    own_node, leader = view.nodes.get(consensus.node_id), consensus.leader
    if own_node is None or leader is None or abs(own_node.status.clock_offset_seconds) < CLOCKS_APART_SECONDS:
        return ""
    return (
        f"The swarm's leader, {view.hostname(leader.node_id)}, does not answer the calls of manager "
        f"{view.hostname(own_node.id)}, whose clock is "
        f"{describe_offset(own_node.status.clock_offset_seconds)} the leader's, "
        f"so that a certificate may not be valid by one of them. {SET_CLOCK_ADVICE} Until then, "
        "run commands on the leader"
    )


def _broken_link(consensus: Consensus, view: Tables) -> str:
    """Explains that this manager cannot reach the leader that the other managers follow."""
    conditions = consensus.conditions()
    leader_id = conditions.unreachable_leader_id
    own_name, leader = view.hostname(consensus.node_id), view.hostname(leader_id)
    address = "".join(f" at {member.address}" for member in consensus.members if member.node_id == leader_id)
    followers = sorted(map(view.hostname, conditions.follower_ids))
    return (
        f"The link between manager {own_name} and the swarm's leader, {leader}{address}, has been broken for "
        f"{span(consensus.leaderless_seconds)}. The leader is still followed by {', '.join(followers)}: run "
        f"commands there, and check the network between {own_name} and {leader}. --stale shows the last "
        f"state that {own_name} knows"
    )


def _quorum_size(members: Sequence[pb.RaftMember]) -> int:
    return len(members) // 2 + 1


def _describe_unreachable(members: Sequence[pb.RaftMember], lost: Mapping[str, float], view: Tables) -> str:
    descriptions = sorted(
        f"{view.hostname(member.node_id)} at {member.address} for {span(lost[member.node_id])}"
        for member in members
        if member.node_id in lost
    )
    verb = "is" if len(lost) == 1 else "are"
    return f"{len(lost)} of {len(members)} managers {verb} unreachable ({', '.join(descriptions)})"


def _why_none_is_elected(consensus: Consensus, view: Tables) -> str:
    """Returns why a reachable majority has elected no leader; empty while an election may be under way.

    It never advises a new cluster: that would break up a group whose majority is there.
    """
    if consensus.leaderless_seconds < STALLED_SECONDS:
        return ""
    stalled = f"those that answer have elected nobody for {span(consensus.leaderless_seconds)}"
    if consensus.missing_entries:
        return f"{stalled}: the log {_HERE} lacks {consensus.missing_entries} acknowledged entries, {_WAITS}"
    if disks := _slow_disks(consensus, view):
        return f"{stalled}: {disks}"
    if stall_seconds := consensus.conditions().stall_seconds:
        return (
            f"{stalled}: messages between them are held up for {stall_seconds:.1f} s at a time. Check their "
            "network and their load; they keep trying, with longer timeouts"
        )
    if consensus.unreachable():
        return f"{stalled}: the logs of some may lack acknowledged entries, {_WAITS}"
    return f"{stalled}. They keep trying, with longer timeouts; see the logs of their daemons"


def _slow_disks(consensus: Consensus, view: Tables) -> str:
    """Names the managers whose disks are slow at present; empty if there are none."""
    descriptions = sorted(
        f"{view.hostname(disk.node_id)} (up to {disk.longest_seconds:.1f} s)"
        for disk in consensus.conditions().slow_disks
        if disk.seconds_ago < SLOW_DISK_SECONDS
    )
    if not descriptions:
        return ""
    return (
        f"syncs to disk are slow on {', '.join(descriptions)}. Elections and changes wait for them: try "
        "again, and give the managers' state directories faster disks"
    )


def _remedy(members: Sequence[pb.RaftMember], lost: Mapping[str, float]) -> str:
    """Returns advice on regaining a leader: retry, bring managers back, or force a new cluster."""
    needed = _quorum_size(members) - (len(members) - len(lost))
    if needed <= 0:
        return "the others are enough to elect a leader: try again shortly"
    if len(lost) == 1:
        back, gone = "it", "it is"
    elif needed == len(lost):
        back, gone = "them", "they are"
    else:
        back, gone = f"{'one' if needed == 1 else needed} of them", "they are"
    return (
        f'bring {back} back, or, if {gone} lost for good, run "swarmlet swarm init --force-new-cluster" '
        f"{_HERE}{_STALE_HINT}"
    )


def election_timeout_advice(configured_seconds: float) -> str:
    """Returns the end of a sentence that suggests a longer election timeout; empty if there is none."""
    longest_seconds = ELECTION_TICKS_MAX * TICK_NS / 1e9
    if configured_seconds >= longest_seconds:
        return ""
    seconds = min(max(2 * configured_seconds, 5.0), longest_seconds)
    return f', or run "swarmlet swarm update --election-timeout {seconds:g}s"'


def describe_offset(seconds: int) -> str:
    """Returns a clock's difference to another in words, such as "5 min behind"."""
    # The measurement may be a second short of a round number, which `span` would round down.
    return f"{span(abs(seconds) + 2)} {'ahead of' if seconds > 0 else 'behind'}"


def span(seconds: float) -> str:
    """Formats a duration in words."""
    for unit, name in ((86400, "days"), (3600, "h"), (60, "min")):
        if seconds >= 2 * unit:
            return f"{seconds // unit:.0f} {name}"
    return f"{seconds:.0f} s"
