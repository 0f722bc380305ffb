"""The spec that a rollback would store, so that its losses can be shown first. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from swarmlet.api import pb
from swarmlet.control.resources.revisions import with_present_backup
from swarmlet.control.revision_changes import is_same_revision, scale_like


def rollback_target(
    service: pb.Service, revisions: Iterable[pb.ServiceRevision], number: int | None
) -> tuple[pb.ServiceSpec | None, list[str]]:
    """Returns the spec of a revision, or else the previous one, and what users would not expect of it.

    The spec is None if there is none; the rollback itself then says why.
    """
    present, name = service.spec, service.spec.name
    if number is None:
        earlier = service.previous_spec if service.HasField("previous_spec") else None
    else:
        earlier = next((each.spec for each in revisions if each.number == number), None)
    if earlier is None:
        return None, []
    spec = with_present_backup(earlier, present)
    if number is not None:
        scale_like(spec.mode, present.mode)
    elif is_same_revision(spec, present):
        before, after = (each.mode.replicated.replicas for each in (present, spec))
        does = "changes nothing" if before == after else f"only undoes the scaling, from {before} to {after}"
        return spec, [
            f'this rollback of {name} {does}. "swarmlet service history {name}" lists earlier versions, and '
            f'"swarmlet service rollback --to N {name}" goes back to one'
            + (". The backup settings stay" if spec.backup != earlier.backup else "")
        ]
    return spec, [
        f"service {name} keeps its present backup settings"
    ] if spec.backup != earlier.backup else []
