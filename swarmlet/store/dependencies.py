"""Rolls back a service's `depends_on` settings, which are stored beside its spec."""

from __future__ import annotations

from swarmlet.api import pb
from swarmlet.rules.services.revision import revision_digest
from swarmlet.store.lineage import dependencies_at
from swarmlet.store.tables import Tables


def restore_needs(view: Tables, service: pb.Service) -> None:
    """Gives a service that has just been rolled back the dependencies that its release last had.

    They stay unless an undone revision has changed them: a deployment that changes nothing else makes no
    revision, so the history may lack the present ones.
    """
    if not service.HasField("dependencies"):
        return
    revisions, digest = view.history.revisions_of(service.id), revision_digest(service.spec)
    matches = (revision for revision in reversed(revisions) if revision_digest(revision.spec) == digest)
    if (restored := next(matches, None)) is None:
        return
    earlier, undone = (dependencies_at(revisions, revision.number) for revision in (restored, revisions[-1]))
    successor = next((revision for revision in revisions if revision.number > restored.number), None)
    if successor is not None and successor.HasField("replaced"):
        earlier = pb.Dependencies(needs=successor.replaced.needs)
    if earlier is not None and (undone is None or earlier.needs != undone.needs):
        service.dependencies.needs[:] = earlier.needs
