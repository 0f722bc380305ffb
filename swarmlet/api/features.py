"""What nodes of one swarm agree on while they run different versions of Swarmlet.

All managers apply one log and must come to the same state by it. So a manager may write
only what all the others can apply as it does itself. Every version knows features up to
a level and says so; the leader raises the swarm's level, an entry of the log like any
other, once all managers know the next (`manager.features`). What is new is used from that
entry on, and a version that does not know the level stops there, instead of diverging.
"""

from swarmlet.api.errors import FailedPrecondition

FEATURE_LEVEL = 11
"""The highest feature level that this version knows.

It rises by one, at most once in a release, with a change of what entries of the log do: a new kind of object,
change or command, or another rule of `Store.apply` for those that there are, the uniqueness of names and
references between objects among them; and with another form of the snapshots that managers send each other.
Until the swarm has that level (`Tables.feature_level`), nothing of the kind is written, and the old rules
hold. Code checks that with `require_feature`, and only for a level above `OLDEST_PEER_LEVEL`.

Fields that are only stored need no level: managers that do not know them keep them. Nor do messages
between managers and agents, as both ignore what they do not know; where that is not enough, a
node's description says which level its version knows.
"""
OLDEST_PEER_LEVEL = 11
"""The level of `releases.OLDEST_PEER`. Everything up to it is used without a check."""


class VersionTooOld(FailedPrecondition):
    """The swarm uses features that this version does not know, so this manager must stop."""


def require_level(used: int, supported_level: int = FEATURE_LEVEL) -> None:
    """Raises VersionTooOld for a state that only a newer version can read."""
    if used > supported_level:
        raise VersionTooOld(
            f"the state of the swarm has feature level {used}, and the version of Swarmlet on this node "
            f"knows none above {supported_level}: install a newer one here"
        )


def require_feature(what: str, needed: int, level: int) -> None:
    """Raises FailedPrecondition while the swarm's `level` is below the one that `what` needs."""
    if level < needed:
        raise FailedPrecondition(
            f"{what} needs feature level {needed}, and the swarm has {level}: "
            'upgrade all managers first; "swarmlet node ls" shows their versions'
        )
