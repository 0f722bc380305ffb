"""Which volumes have to move together, and what a user is told about that before a move begins.

A task needs all its volumes on one node. So a move takes along the other volumes of the services that mount
the volume, and then those of the services that mount one of these. They are its *companions*.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping

from swarmlet.api import pb
from swarmlet.api.modes import is_global
from swarmlet.api.taskstate import is_desired
from swarmlet.placement.fit import model_task
from swarmlet.rules.data.storage import Storage, claimable_names, name_for
from swarmlet.rules.data.volumes import VolumeKey, describe_claimed, is_moving, is_path, local_mounts
from swarmlet.store.tables import Tables
from swarmlet.store.unnamed_volumes import inherited_by, keeps_unnamed
from swarmlet.store.volumes import (
    awaited_claims,
    claim_of,
    claimable_keys,
    other_claims,
    users_of,
    way_off_node,
    written_copies,
)
from swarmlet.util.plurals import plural
from swarmlet.util.quantities import format_size

_PLACEHOLDER_SLOT = 987654321
"""Shows where a template puts the slot's number."""


def with_companions(
    view: Tables, key: VolumeKey, source: pb.Node, target: pb.Node, staying: Collection[VolumeKey]
) -> list[VolumeKey]:
    """Returns the volume, followed by the volumes on the source that must move with it.

    Volumes in `staying` cannot move, so they and their own companions are left out.
    """
    keys = [key]
    # The list grows while it is read.
    for moving in keys:
        for task in _tasks_of(view, [moving]):
            for other in claimable_keys(view, task):
                is_new = other not in keys and other not in staying
                if is_new and _has_to_move(view, other, task, source, target):
                    keys.append(other)
    return keys


def idle_tasks(view: Tables, key: VolumeKey) -> list[pb.Task]:
    """Returns the tasks that would follow the volume, of the services that have no such task now.

    These are services that are stopped or scaled down, and jobs between their runs.
    """
    active = {task.service_id for task in users_of(view, key) if is_desired(task) and not task.one_off}
    owner = (claim_of(view, key) or pb.VolumeClaim()).owner
    tasks = []
    for service in view.services:
        if service.id in active or is_global(service.spec.mode):
            continue
        slots = {owner.slot} if owner.service == service.spec.name else _possible_slots(view, service, key)
        for slot in sorted(slots):
            task = model_task(service, (slot, ""), view.networks.get)
            if keeps_unnamed(view, task):
                task.unnamed_volumes.extend(inherited_by(view, task))
            if key in claimable_keys(view, task):
                tasks.append(task)
    return tasks


def slots_of_volumes(service: pb.Service, names: Collection[str]) -> set[int]:
    """Returns the slots for which a mount with `{{.Task.Slot}}` in its source gives one of these names."""
    slots: set[int] = set()
    for mount in local_mounts(service.spec.task_template):
        if ".Task.Slot" in mount.source:
            sample = name_for(model_task(service, (_PLACEHOLDER_SLOT, "")), Storage.of(mount))
            pattern = re.compile(re.escape(sample).replace(str(_PLACEHOLDER_SLOT), "([0-9]{1,9})"))
            matches = filter(None, map(pattern.fullmatch, names))
            slots.update(int(number) for match in matches for number in match.groups())
    return slots


def describe_move(
    view: Tables,
    moves: Mapping[VolumeKey, pb.VolumeMove],
    staying: Mapping[VolumeKey, str],
    target: pb.Node,
) -> list[str]:
    """Returns warnings about the other volumes that a move includes, and the services left without data.

    `staying` are the companions that cannot move, each with the reason.
    """
    tasks = _tasks_of(view, moves)
    texts = list(_describe_companions(view, moves, tasks))
    for task in tasks:
        texts.extend(_describe_missing(view, task, moves, staying, target))
    return list(dict.fromkeys(texts))


def _describe_companions(
    view: Tables, moves: Mapping[VolumeKey, pb.VolumeMove], tasks: list[pb.Task]
) -> Iterator[str]:
    """Yields warnings that say which other volumes move too, and which services stop meanwhile."""
    first, *others = moves
    if not others:
        return
    needing = (task for task in tasks if first in claimable_keys(view, task))
    split = [task for task in needing if set(others).intersection(claimable_keys(view, task))]
    size = format_size(sum(move.size_bytes for move in moves.values()), 3)
    yield (
        f"moving volume {first.name} alone would leave {_services(split)} nowhere to run with all its data, "
        f"so the move includes {', '.join(key.name for key in others)}"
    )
    yield f"this stops {_services(tasks)} until all volumes are copied ({size})"


def _describe_missing(
    view: Tables,
    task: pb.Task,
    moving: Collection[VolumeKey],
    staying: Mapping[VolumeKey, str],
    target: pb.Node,
) -> Iterator[str]:
    """Yields a warning for each of the task's volumes that will be missing on the target."""
    hostname = view.hostname(target.id)
    for claim in awaited_claims(view, task, target.id):
        key = VolumeKey(claim.spec.name, claim.spec.replica)
        if key in moving:
            continue
        remedy = way_off_node(view, claim.spec, claim.spec.node_id, hostname)
        remedy = f"{staying[key]}; then {remedy}" if key in staying else remedy
        yield (
            f"service {task.service_name} will have nowhere to run until its {describe_claimed(key.name)} "
            f"is on {hostname} too: {remedy}"
        )
    for key in claimable_keys(view, task):
        if key in staying and claim_of(view, key) is None:
            yield (
                f"service {task.service_name} will not find the data of its volume {key.name} on {hostname}: "
                f"{staying[key]}"
            )


def _services(tasks: Iterable[pb.Task]) -> str:
    """Formats the names of the tasks' services, such as "services db, web"."""
    names = sorted({task.service_name for task in tasks})
    return f"{plural(len(names), 'service')} {', '.join(names)}"


def _tasks_of(view: Tables, keys: Collection[VolumeKey]) -> list[pb.Task]:
    """Returns the tasks that follow one of the volumes, and those that would if their services ran."""
    tasks = [task for key in keys for task in users_of(view, key) if is_desired(task) and not task.one_off]
    return [*tasks, *(task for key in keys for task in idle_tasks(view, key))]


def _possible_slots(view: Tables, service: pb.Service, key: VolumeKey) -> set[int]:
    """Returns the slots of the service that may follow the volume.

    A stopped service no longer says how many replicas it had, but the volumes of its slots do.
    """
    sources = [Storage.of(mount).source for mount in service.spec.task_template.container_spec.mounts]
    if not any(source == key.name or "{{" in source for source in sources):
        return set()
    if slots := slots_of_volumes(service, [key.name]):
        return slots
    first = model_task(service, (1, ""))
    if key.name not in claimable_names(first):
        return set()
    owners = (slot for name, slot in view.volume_claims.index_keys("owner") if name == service.spec.name)
    return {1, key.replica, *owners, *slots_of_volumes(service, view.nodes.index_keys("volume"))}


def _has_to_move(view: Tables, key: VolumeKey, task: pb.Task, source: pb.Node, target: pb.Node) -> bool:
    """Whether the task has this volume's data on the source, and it is not on its way to the target."""
    if is_path(key.name):
        return False
    if (claim := claim_of(view, key)) is not None:
        is_on_its_way = is_moving(claim) and claim.move.target_node_id == target.id
        return claim.spec.node_id == source.id and not is_on_its_way
    # Without a claim the task would not wait for the volume, but start with an empty one.
    if source.id in other_claims(view, key):
        return False
    holders = [node.id for node in written_copies(view, key.name)]
    # A task without a node would start on the source, beside the volume that moves.
    return source.id in holders and (task.node_id in ("", source.id) or len(holders) == 1)
