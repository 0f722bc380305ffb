"""Which volumes or which task a service's backup reads, and on which nodes. Pure."""

import posixpath
from collections import Counter
from datetime import datetime
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.taskstate import is_desired_up, is_running
from swarmlet.backups.databases.databases import dump_command
from swarmlet.backups.databases.default_method import backup_policy
from swarmlet.control.agents import TransientError
from swarmlet.placement.fit import model_task
from swarmlet.rules.data.service_data import DataKind, makes_dump, service_data
from swarmlet.rules.data.storage import is_on_file_server
from swarmlet.rules.data.volumes import VolumeKey, describe_claimed, is_moving, volume_keys
from swarmlet.store.one_off import one_off_task
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import claim_of, claimed_keys, is_serving, is_superseded


class VolumeCopy(NamedTuple):
    """One node's copy of a volume, as the source of a backup."""

    key: VolumeKey
    node_id: str
    """Empty if it is not known which node has the data."""
    is_mounted: bool
    """Whether a running task mounts it. A node reports a new volume only a little later."""
    node_tag: str = ""
    """The node's hostname, if the service uses this volume on several nodes."""


def copies_of(view: Tables, service: pb.Service, now: datetime) -> list[VolumeCopy]:
    """Each volume that the service's tasks use, on each node; without tasks, those of its first replica."""
    tasks = [task for task in view.tasks.find("service", service.id) if is_desired_up(task)]
    tasks = tasks or [one_off_task(view, service, pb.ONE_OFF_RUN, "", now)]
    mounted: dict[tuple[VolumeKey, str], bool] = {}
    for task in tasks:
        for key in (item.key for item in service_data(service, [task]) if item.kind is not DataKind.PATH):
            node_id = _node_with(view, task, key)
            runs_there = is_running(task) and task.node_id == node_id
            mounted[key, node_id] = mounted.get((key, node_id), False) or runs_there
    node_counts = Counter(key for key, node_id in mounted if node_id)
    is_global = not tasks[0].slot
    copies = []
    for (key, node_id), is_mounted in sorted(mounted.items()):
        if not node_id and node_counts[key]:
            # This task has no node yet, and the volume is saved from the nodes of the others.
            continue
        # Each node's data needs a series of backups of its own, or one node's would displace another's.
        is_per_node = is_global or node_counts[key] > 1
        copies.append(VolumeCopy(key, node_id, is_mounted, view.hostname(node_id) if is_per_node else ""))
    return copies


def dump_task(view: Tables, service: pb.Service) -> pb.Task | None:
    """The task in which the service's backup command runs; None if no suitable task serves.

    A dump is restored into the first replica's volumes, so a replica with other volumes cannot make it.
    """
    placement = service.spec.task_template.placement
    first, second = (volume_keys(model_task(service, (slot, "")), placement) for slot in (1, 2))
    tasks = [task for task in view.tasks.find("service", service.id) if is_desired_up(task)]
    if first != second:
        # Scaling down may have removed slot 1.
        first_slot = min((task.slot for task in tasks), default=0)
        tasks = [task for task in tasks if task.slot == first_slot]
    serving = (task for task in tasks if is_serving(view, task))
    return min(serving, key=lambda task: (task.slot, task.node_id), default=None)


def unread_data(view: Tables, service: pb.Service, dumped: pb.Task, now: datetime) -> list[str]:
    """Describes the data of the service's replicas that neither a dump in that task nor another backup reads.

    Only the user knows whether the replicas are copies of each other, so this does not fail the backup.
    """
    tasks = filter(is_desired_up, view.tasks.find("service", service.id))
    unread = {location for task in tasks for location in _data_places(view, service, task)}
    unread -= _data_places(view, service, dumped)
    for saver in view.services if unread else ():
        if saver.spec.HasField("backup") and not makes_dump(saver.spec.backup):
            unread -= {(copy.key.name, copy.node_id) for copy in copies_of(view, saver, now)}
    return sorted(
        describe_claimed(name) + (f" on {view.hostname(node_id)}" if node_id else "")
        for name, node_id in unread
    )


def is_in_transition(view: Tables, service: pb.Service, now: datetime) -> bool:
    """Whether a move or the start of a task has to end before the service can be backed up."""
    claims = (claim_of(view, copy.key) for copy in copies_of(view, service, now))
    if any(claim is not None and is_moving(claim) for claim in claims):
        return True
    if not dump_command(backup_policy(service.spec)) or dump_task(view, service) is not None:
        return False
    return any(
        is_desired_up(task) and not is_running(task) and (task.node_id or not task.status.err)
        for task in view.tasks.find("service", service.id)
    )


def check_readable(view: Tables, copy: VolumeCopy) -> None:
    """Raises FailedPrecondition unless the node has the current data.

    An engine creates a missing volume without complaint. The backup of an empty or outdated volume would
    succeed, become the newest one, and in time push the good ones out.
    """
    name = copy.key.name
    node = view.nodes.get(copy.node_id)
    claim = claim_of(view, copy.key)
    if claim is not None and is_moving(claim):
        raise TransientError(f"volume {name} is being moved or restored")
    if node is None:
        raise TransientError(f'it is not clear which node has the volume {name}: see "swarmlet volume ls"')
    hostname = view.hostname(node.id)
    if node.status.state != pb.NODE_STATE_READY:
        raise TransientError(f"{hostname}, which has the volume {name}, is down")
    if node.description.engine.runtime != "docker":
        raise FailedPrecondition(f"restic runs in a container, and {hostname} has no Docker Engine")
    if is_superseded(view, name, node):
        raise FailedPrecondition(f"the copy of the volume {name} on {hostname} is superseded")
    if not copy.is_mounted and name not in node.description.volumes.names:
        raise TransientError(f"{hostname} has no volume {name}")


def _data_places(view: Tables, service: pb.Service, task: pb.Task) -> set[tuple[str, str]]:
    """Returns the task's volumes and paths that need a backup, each with its node's id unless all have it."""
    mounts = {posixpath.normpath(mount.target): mount for mount in task.spec.container_spec.mounts}
    places = set()
    for item in service_data(service, [task]):
        name = item.key.name
        node_id = task.node_id if item.kind is DataKind.PATH else _node_with(view, task, item.key)
        if node_id and item.needs_backup and item.kind in (DataKind.VOLUME, DataKind.PATH):
            is_shared = is_on_file_server(mounts[posixpath.normpath(item.target)], view.nodes, name)
            places.add((name, "" if is_shared else node_id))
    return places


def _node_with(view: Tables, task: pb.Task, key: VolumeKey) -> str:
    """Returns the id of the node with the volume: by claim, by task, or as its only holder; else empty."""
    if key in claimed_keys(view, task) and (claim := claim_of(view, key)) is not None:
        return claim.spec.node_id
    if task.node_id:
        return task.node_id
    holders = [
        node for node in view.nodes.find("volume", key.name) if not is_superseded(view, key.name, node)
    ]
    return holders[0].id if len(holders) == 1 else ""
