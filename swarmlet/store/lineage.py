"""Which specs of a service are the same revision, which revisions are in effect, and their files. Pure."""

import math
from collections.abc import Iterator, Sequence
from copy import deepcopy

from swarmlet.api import pb
from swarmlet.api.jobs import is_empty_job
from swarmlet.rules.data.writers import (
    clear_default_writer,
    has_default_writer,
    mark_writer_like,
    set_default_writer,
)
from swarmlet.rules.services.dependencies import dependencies_of


def is_same_revision(one: pb.ServiceSpec, other: pb.ServiceSpec) -> bool:
    """Whether the specs differ at most in their number of replicas and in registry credentials."""
    if one == other:
        return True
    scaled = deepcopy(one)
    scale_spec_like(scaled, other)
    scaled.task_template.container_spec.pull_auth = other.task_template.container_spec.pull_auth
    return scaled == other


def scale_spec_like(spec: pb.ServiceSpec, other: pb.ServiceSpec) -> None:
    """Copies the replica count of `other` into `spec`, with the single-writer default for that count."""
    scale_like(spec.mode, other.mode)
    mark_writer_like(spec, other)
    if has_default_writer(spec) != has_default_writer(other):
        clear_default_writer(spec)
        set_default_writer(spec)


def scale_like(mode: pb.ServiceMode, other: pb.ServiceMode) -> None:
    """Copies the number of replicas, or a job's completions, from `other` into `mode`.

    These are the fields that `service scale` sets. A service's kind of mode never changes.
    """
    if mode.HasField("replicated") and other.replicated.HasField("replicas"):
        mode.replicated.replicas = other.replicated.replicas
        mode.replicated.stopped_replicas = other.replicated.stopped_replicas
    elif mode.HasField("replicated_job") and other.replicated_job.HasField("total_completions"):
        if is_empty_job(mode.replicated_job):
            mode.replicated_job.max_concurrent = other.replicated_job.max_concurrent
        mode.replicated_job.total_completions = other.replicated_job.total_completions


def number_before(revision: pb.ServiceRevision) -> int:
    """Returns the number of the revision that a rollback of this one restores; 0 for the first.

    Revisions whose update never completed are skipped.
    """
    return revision.last_good_number or revision.number - 1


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
