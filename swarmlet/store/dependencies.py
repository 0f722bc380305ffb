"""Rolls back a service's `depends_on` settings, which are stored beside its spec."""

from __future__ import annotations

from collections.abc import Sequence

from swarmlet.api import pb
from swarmlet.rules.services.dependencies import dependencies_of
from swarmlet.rules.services.revision import revision_digest
from swarmlet.store.tables import Tables


def restore_needs(view: Tables, service: pb.Service) -> None:
    """Gives a service that has just been rolled back the dependencies with which its release was deployed.

    They stay unless an undone revision has changed them: a deployment that changes nothing else makes no
    revision, so the history may lack the present ones.
    """
    if not service.HasField("dependencies"):
        return
    revisions, digest = view.history.revisions_of(service.id), revision_digest(service.spec)
    matches = (revision for revision in reversed(revisions) if revision_digest(revision.spec) == digest)
    if (restored := next(matches, None)) is None:
        return
    needs = _needs_at(revisions, restored.number)
    if needs is not None and needs != _needs_at(revisions, revisions[-1].number):
        service.dependencies.needs[:] = needs


def _needs_at(revisions: Sequence[pb.ServiceRevision], number: int) -> list[str] | None:
    """Returns the dependencies in the files from which a revision stems; None if they are unknown."""
    for revision in reversed(revisions):
        if revision.number > number:
            continue
        if revision.is_rollback:
            number = revision.restores
        elif (dependencies := dependencies_of(revision.deployment)) is not None:
            return list(dependencies.needs)
    return None
