"""Refuses a spec from an old Compose file that undoes what holds an imported service with its data.

The import records that in labels. A file lacks them, whereas `service update` keeps them and is free.
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.rules.constraints import parse_constraints
from swarmlet.rules.storage import storages
from swarmlet.store.volumes import ignores_claims

HOLD_LABEL = "swarmlet.hold"
"""On a service with data: the constraints and PIN that a new spec needs besides the mounts, with commas."""
PIN = "pin_volumes: true"
DOCKER_NODE_LABEL = "swarmlet.docker-node."
"""Followed by Docker's id of a node that a constraint named: its hostname."""
WAITS_FOR = "node.labels.swarmlet.waits-for=="
"""Followed by a hostname: a constraint that no node meets, until that host has moved."""


def check_holds(current: pb.ServiceSpec, requested: pb.ServiceSpec) -> None:
    """Raises FailedPrecondition with the edits that the file needs."""
    if edits := _edits(current, requested):
        text = f"the file would undo what the import from Docker did for {current.name}: {'; '.join(edits)}"
        is_waiting = any(each.startswith(WAITS_FOR) for each in current.task_template.placement.constraints)
        if HOLD_LABEL in current.labels and not is_waiting:
            text += (
                f'. To go without, first run "swarmlet service update --label-rm {HOLD_LABEL} {current.name}"'
            )
        raise FailedPrecondition(text)


def keep_holds(current: pb.ServiceSpec, requested: pb.ServiceSpec) -> None:
    """Gives the labels to the spec of a file that needs no edit, so that older files are still refused."""
    labels = {k: v for k, v in current.labels.items() if k == HOLD_LABEL or k.startswith(DOCKER_NODE_LABEL)}
    if labels and not _edits(current, requested):
        requested.labels.update({**labels, **requested.labels})


def _edits(current: pb.ServiceSpec, requested: pb.ServiceSpec) -> list[str]:
    return list(dict.fromkeys([*_docker_ids(current, requested), *_dropped(current, requested)]))


def _docker_ids(current: pb.ServiceSpec, requested: pb.ServiceSpec) -> Iterator[str]:
    for each in parse_constraints(requested.task_template.placement.constraints):
        if each.key.lower() == "node.id" and (host := current.labels.get(DOCKER_NODE_LABEL + each.value)):
            operator = "==" if each.is_equality else "!="
            yield f"replace the constraint node.id{operator}{each.value} by node.hostname{operator}{host}"


def _dropped(current: pb.ServiceSpec, requested: pb.ServiceSpec) -> Iterator[str]:
    old, new = current.task_template, requested.task_template
    if HOLD_LABEL not in current.labels or HOLD_LABEL in requested.labels or ignores_claims(new.placement):
        return
    held, kept = current.labels[HOLD_LABEL].split(","), parse_constraints(new.placement.constraints)
    needed = parse_constraints([each for each in held if each not in ("", PIN)])
    for each in (each for each in old.placement.constraints if parse_constraints([each])[0] not in kept):
        if each.startswith(WAITS_FOR):
            yield f"first move {each.removeprefix(WAITS_FOR)}, which has its data"
        elif parse_constraints([each])[0] in needed:
            yield f"add the constraint {each}, which keeps it with its data"
    for lost in (each for each in storages(old) if each not in storages(new)):
        yield f"mount {lost} at {lost.target}, which has its data"
    if PIN in held and old.placement.pin_volumes and not new.placement.pin_volumes:
        yield f'add "{PIN}" below x-swarmlet, which keeps it with its data'
