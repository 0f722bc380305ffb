"""Reports what this machine lacks for a cluster."""

from collections.abc import Callable

from swarmlet.api.errors import SwarmletError


class PeerMissing(Exception):
    """Docker's swarm or a required tool cannot be used on this machine. The message says why."""


def require[Result](check: Callable[[], Result]) -> Result:
    """Returns the result of one of the lab's checks of this machine; raises PeerMissing with its advice."""
    try:
        return check()
    except SwarmletError as error:
        raise PeerMissing(error.message) from error
