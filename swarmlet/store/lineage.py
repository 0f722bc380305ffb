"""Which of a service's revisions are still in effect, and which files they stem from. Pure."""

import math
from collections.abc import Iterator, Sequence

from swarmlet.api import pb
from swarmlet.rules.services.dependencies import dependencies_of


def lineage(revisions: Sequence[pb.ServiceRevision]) -> Iterator[pb.ServiceRevision]:
    """Yields the revisions whose changes are in effect in the last of these, the newest first.

    Rollbacks are left out, and so is what they have undone.
    """
    restored = math.inf
    for revision in reversed(revisions):
        if revision.number > restored:
            continue
        if revision.is_rollback:
            restored = revision.restores
        else:
            yield revision


def dependencies_at(revisions: Sequence[pb.ServiceRevision], number: int) -> pb.Dependencies | None:
    """Returns the dependencies in the files from which a revision stems; None if they are unknown."""
    in_effect = lineage([revision for revision in revisions if revision.number <= number])
    return next(filter(None, (dependencies_of(revision.deployment) for revision in in_effect)), None)
