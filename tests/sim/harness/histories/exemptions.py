"""The cases in which a check asks for less than its promise, each with its reason.

A check makes no exception without naming one of these, and a search counts how often each applies.
"""

from enum import Enum, unique


@unique
class Exempt(Enum):
    # ---- what happens around the command
    DISTURBED = "Another act happened during the command, and may have stopped or delayed any container."
    OUTAGE = "No container can start, whatever its image."
    NO_ROOM = "The allowed nodes cannot hold all replicas, so a task waits for a node."
    LOST_NODE = "A lost node may still run a migration, or the replica whose hostname a successor needs."
    LOST_DAEMON = "The node on which the command runs is lost, and the command waits for its daemon."
    NO_LEADER = "Only a leader tells the nodes of a new replica."
    PAUSED_NODE = "A paused node keeps its containers, and a global service cannot replace them."
    PORT_TAKEN = "A program or another service has the published port."
    MISSING_DEPENDENCY = "A service that this one depends on has no good replica."

    # ---- what the user has chosen
    GIVES_UP = "The restart policy lets a replica that has ended stay empty."
    BUDGET = "A budget keeps a task running while another replica is missing."
    TOLERANT = "The failure ratio lets an update complete although replicas fail."
    HIGHEST_SLOTS = (
        "With the slot in the hostname, scaling down removes the highest slots, even if they serve."
    )
    SHARED_VOLUME = "Replicas that share a volume share its node."

    # ---- bad releases
    BAD_IMAGE = "The wanted image does not work."
    PASSES_FOR_GOOD = "The bad release fails too late or too quietly for an update to see it."
    UNWATCHED_ROLLBACK = "The rollback of a completed update does not wait for its first batch."
    NEVER_WORKED = "The revision that other replicas keep, or fall back to, is a bad one."
    PAUSED_UPDATE = "A paused update keeps its broken replica until a release or a rollback replaces it."
    HELD_CANARIES = "All but the canaries keep the last good revision, with its constraints and its secret."

    # ---- rollbacks and work that runs once
    REFUSED_ROLLBACK = "One of the manual's reasons to refuse a rollback may apply."
    UNDONE_DEPLOYMENT = "With --rollback-on-failure, another service's failure undoes a good release too."
    RUNNING_MIGRATION = "A rollback interrupts no attempt of a migration, and cannot scale a global one to 0."
    ONE_OWNER_PER_PORT = "A published port has one owner, so a renamed service's old one has to go first."
