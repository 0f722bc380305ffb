"""Whether the swarm's schedules are paused, as they are from `swarm restore` until `swarm resume`.

A restored swarm may be a rehearsal beside the real one, with the same repository, registries, certificate
authority and notification URL. So it begins nothing by itself that reaches outside.
"""

from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.wire import SCHEDULES_PAUSED
from swarmlet.store.tables import Tables


def are_paused(view: Tables) -> bool:
    """Whether the swarm's schedules are paused after a restore."""
    cluster = view.cluster()
    return cluster is not None and cluster.HasField("recovery")


def check_not_paused(view: Tables) -> None:
    """Raises FailedPrecondition while schedules are paused."""
    if are_paused(view):
        raise FailedPrecondition(SCHEDULES_PAUSED)
