"""Refuses a spec from an old Compose file that would part an imported service from its data.

An import from Docker Swarm adds constraints, mounts and a pin to a service, and records that in labels: its
*import guard*, which users know as a hold, after the label. The user's Compose file has none of this, so the
next `stack deploy` would start the service without its data. A spec that lacks the labels comes from such a
file, and is checked here. `service update` keeps the labels, and may change anything. `compose up` passes
them on, because it refuses whatever `manager.preview` finds.

This cannot be part of `manager.preview`, for three reasons. That is a preview, which a client may ask for and
Docker's own does not, whereas this refuses in the transaction that writes the spec. That finds data by claims
and tasks, whereas the data of a host that has not moved yet is known only from the guard. And that takes many
turns of the event loop, which a transaction cannot. Both ask `rules.data.storage.finds_data` whether a mount
was dropped.
"""

from collections.abc import Iterator
from contextlib import suppress

from google.protobuf.json_format import MessageToJson, Parse, ParseError

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.api.labels import STACK_LABEL
from swarmlet.rules.data.storage import finds_data, mounts_by_target, storages
from swarmlet.rules.nodes.constraints import parse_constraints
from swarmlet.store.transaction import Transaction
from swarmlet.store.volumes import ignores_claims

IMPORT_GUARD_LABEL = "swarmlet.hold"
"""On a service with data: the constraints and PIN that a new spec needs besides the mounts, with commas."""
PIN = "pin_volumes: true"
DOCKER_NODE_LABEL = "swarmlet.docker-node."
"""Followed by Docker's id of a node that a constraint named: its hostname."""
WAITS_FOR = "node.labels.swarmlet.waits-for=="
"""Followed by a hostname: a constraint that no node meets, until that host has moved."""
_REMOVED_LABEL = "swarmlet.removed-hold."
"""Of the swarm, followed by a removed service's name: what a new one of that name needs, as JSON."""


def check_import_guard(
    current: pb.ServiceSpec, requested: pb.ServiceSpec, *, is_removed: bool = False
) -> None:
    """Raises FailedPrecondition, with the needed edits, if the spec drops what a Docker import added."""
    if edits := _edits(current, requested):
        text = f"the file would undo what the import from Docker did for {current.name}: {'; '.join(edits)}"
        if is_removed:
            text += f". To do without, give the service the label {IMPORT_GUARD_LABEL}"
        elif not awaited_constraints(current):
            text += (
                '. To do without, first remove that with "swarmlet service update", or end this check with '
                f'"swarmlet service update --label-rm {IMPORT_GUARD_LABEL} {current.name}"'
            )
        raise FailedPrecondition(text)


def save_import_guard(transaction: Transaction, removed: pb.ServiceSpec) -> None:
    """Remembers the guard of a service that is being removed, as users remove a stack to deploy it anew."""
    cluster = transaction.view.cluster()
    task = removed.task_template
    if cluster is None or IMPORT_GUARD_LABEL not in removed.labels:
        return
    saved = pb.ServiceSpec(name=removed.name, labels=_guard_labels(removed))
    placement = saved.task_template.placement
    placement.pin_volumes = task.placement.pin_volumes
    placement.constraints.extend(
        text for text in task.placement.constraints if not text.startswith(WAITS_FOR)
    )
    saved.task_template.container_spec.mounts.extend(
        pb.Mount(**storage._asdict()) for storage in storages(task)
    )
    with transaction.edit(cluster) as changed:
        changed.spec.labels[_REMOVED_LABEL + removed.name] = MessageToJson(saved, indent=None)


def saved_import_guard(cluster: pb.Cluster, name: str) -> pb.ServiceSpec | None:
    """Returns what is remembered of a removed service of this name: its mounts of data, and its placement."""
    try:
        saved = Parse(cluster.spec.labels.get(_REMOVED_LABEL + name, ""), pb.ServiceSpec())
    except ParseError:
        return None
    if not saved.task_template.placement.pin_volumes:
        saved.task_template.placement.ClearField("pin_volumes")
    return saved


def inherit_import_guard(cluster: pb.Cluster, new: pb.ServiceSpec) -> None:
    """Gives a new service the guard of a removed namesake, if any. Raises as `check_import_guard`."""
    if _REMOVED_LABEL + new.name in cluster.spec.labels and (saved := saved_import_guard(cluster, new.name)):
        check_import_guard(saved, new, is_removed=True)
        keep_import_guard(saved, new)


def forget_import_guard(transaction: Transaction, name: str) -> None:
    """Deletes the saved guard of a removed service, once a new one of that name has inherited it."""
    if (cluster := transaction.view.cluster()) is not None and _REMOVED_LABEL + name in cluster.spec.labels:
        with transaction.edit(cluster) as changed:
            del changed.spec.labels[_REMOVED_LABEL + name]


def keep_import_guard(current: pb.ServiceSpec, requested: pb.ServiceSpec) -> None:
    """Copies the guard's labels to `requested` if that passes the guard, so older files are still refused."""
    if (labels := _guard_labels(current)) and not _edits(current, requested):
        requested.labels.update({**labels, **requested.labels})


def pass_import_guard_on(current: pb.ServiceSpec, requested: pb.ServiceSpec) -> None:
    """Copies the guard's labels to a Compose project's spec, unless the service waits for a host's move."""
    if not awaited_constraints(current):
        requested.labels.update({**_guard_labels(current), **requested.labels})


def awaited_constraints(spec: pb.ServiceSpec) -> list[str]:
    """Returns the constraints that keep the service waiting until a host has moved from Docker."""
    return [text for text in spec.task_template.placement.constraints if text.startswith(WAITS_FOR)]


def _guard_labels(spec: pb.ServiceSpec) -> dict[str, str]:
    return {
        k: v for k, v in spec.labels.items() if k == IMPORT_GUARD_LABEL or k.startswith(DOCKER_NODE_LABEL)
    }


def _edits(current: pb.ServiceSpec, requested: pb.ServiceSpec) -> list[str]:
    """Describes the edits that the Compose file needs to pass the import guard."""
    return list(dict.fromkeys([*_docker_ids(current, requested), *_dropped(current, requested)]))


def _docker_ids(current: pb.ServiceSpec, requested: pb.ServiceSpec) -> Iterator[str]:
    """Yields an edit of the file for each constraint that names a node by its former Docker id."""
    for rule in parse_constraints(requested.task_template.placement.constraints):
        if rule.key.lower() == "node.id" and (host := current.labels.get(DOCKER_NODE_LABEL + rule.value)):
            operator = "==" if rule.is_equality else "!="
            yield f"replace the constraint node.id{operator}{rule.value} by node.hostname{operator}{host}"


def _dropped(current: pb.ServiceSpec, requested: pb.ServiceSpec) -> Iterator[str]:
    """Yields an edit of the file for each part of the guard that it lacks."""
    old = current.task_template
    new = requested.task_template
    lacks_guard = IMPORT_GUARD_LABEL in current.labels and IMPORT_GUARD_LABEL not in requested.labels
    # With `pin_volumes: false`, the file says that the data does not matter.
    if not lacks_guard or ignores_claims(new.placement):
        return
    guarded = current.labels[IMPORT_GUARD_LABEL].split(",")
    yield from _dropped_constraints(old, new, guarded)
    yield from _dropped_mounts(current, requested)
    is_pin_dropped = old.placement.pin_volumes and not new.placement.pin_volumes
    if PIN in guarded and is_pin_dropped:
        yield f'add "{PIN}" below x-swarmlet, which keeps it with its data'


def _dropped_constraints(old: pb.TaskSpec, new: pb.TaskSpec, guarded: list[str]) -> Iterator[str]:
    """Yields an instruction for each guarded constraint that the new spec lacks."""
    new_constraints = parse_constraints(new.placement.constraints)
    needed = []
    for text in guarded:
        # Users give the label too, with any value.
        with suppress(InvalidArgument):
            needed += parse_constraints([text])
    if any(storage.is_path for storage in storages(old)):
        # The user may have moved the path since the import, so the present hostname counts too.
        needed += (c for c in parse_constraints(old.placement.constraints) if c.key == "node.hostname")
    for text in old.placement.constraints:
        constraint = parse_constraints([text])[0]
        if constraint in new_constraints:
            continue
        if text.startswith(WAITS_FOR):
            yield f"first move {text.removeprefix(WAITS_FOR)}, which has its data"
        elif constraint in needed:
            yield f"add the constraint {text}, which keeps it with its data"


def _dropped_mounts(current: pb.ServiceSpec, requested: pb.ServiceSpec) -> Iterator[str]:
    """Yields an edit of the file for each mount of data that the requested spec lacks."""
    mounts = mounts_by_target(requested.task_template)
    stack = current.labels.get(STACK_LABEL) or requested.labels.get(STACK_LABEL)
    for storage in storages(current.task_template):
        if finds_data(mounts, storage.source, storage.target):
            continue
        # A stack puts its name before those of its volumes, unless they are external.
        needs_external = not storage.is_path and not storage.source.startswith(f"{stack}_")
        declared = ', and declare that volume with "external: true"' if needs_external else ""
        yield f"mount {storage} at {storage.target}, which has its data{declared}"
