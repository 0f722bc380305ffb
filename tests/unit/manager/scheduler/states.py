"""Nodes, mounts, tasks and claims for tables of single decisions. A node's id is its hostname."""

import pytest

from swarmlet.api import pb
from swarmlet.rules.project_files import FOLDER_LABEL
from swarmlet.rules.volumes import VolumeKey
from tests.builders import NOW, a_cluster, a_node, a_service, a_task, make_store

DOWN = {"state": pb.NODE_STATE_DOWN}
DRAINED = {"availability": pb.NODE_AVAILABILITY_DRAIN}
PREPARED = {"desired": pb.TASK_STATE_READY}
STOPPED = {"desired": pb.TASK_STATE_SHUTDOWN}

in_both_orders = pytest.mark.parametrize(("here", "there"), [("n1", "n2"), ("n2", "n1")])


def state(*objects, level=7):
    """A store with the objects, and with a cluster of that feature level unless they have one."""
    has_cluster = any(isinstance(each, pb.Cluster) for each in objects)
    return make_store(*objects) if has_cluster else make_store(a_cluster(feature_level=level), *objects)


def host(name, *volumes, shares=(), superseded=(), unwritten=(), **fields):
    node = a_node(name, **{"id": name, **fields})
    node.description.feature_level = 7
    inventory = pb.VolumeInventory(
        names=[*volumes, *superseded, *unwritten],
        is_complete=True,
        keeps_folders=True,
        shared_mounts=shares,
        superseded=[pb.VolumeMark(name=each, successor="n9") for each in superseded],
        folders=[pb.ProjectFolder(name=each) for each in unwritten],
    )
    node.description.volumes.CopyFrom(inventory)
    return node


def volume(source="data", target="", **fields):
    return pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source=source, target=target or f"/{source}", **fields)


def folder(source="app", labels=None, **fields):
    options = pb.VolumeOptions(labels={FOLDER_LABEL: "", **(labels or {})})
    return volume(source, volume_options=options, **fields)


def path(source="/srv/db", **fields):
    return pb.Mount(type=pb.MOUNT_TYPE_BIND, source=source, target=source, **fields)


def using(*mounts, name="db", replicas=1, revision=1, memory=0, configs=(), **placement):
    service = a_service(name, replicas, id=name)
    service.spec_version.index = revision
    template = service.spec.task_template
    template.container_spec.mounts.extend(mounts)
    template.container_spec.configs.extend(pb.ConfigReference(file=file) for file in configs)
    template.placement.MergeFrom(pb.Placement(**placement))
    template.resources.reservations.memory_bytes = memory
    return service


def pinned(*mounts, **fields):
    return using(*mounts, pin_volumes=True, **fields)


def running(service, node_id, slot=1, **fields):
    return a_task(service, slot, node_id=node_id, running_since=NOW, **fields)


def ended(service, node_id, slot=1, **fields):
    """A task that has run on the node."""
    return running(service, node_id, slot, state=pb.TASK_STATE_SHUTDOWN, **STOPPED, **fields)


def claim(name, node_id, replica=1, *, released=False, hostname="", **fields):
    spec = pb.VolumeClaimSpec(
        name=name, replica=replica, node_id=node_id, hostname=hostname or node_id, released=released
    )
    return pb.VolumeClaim(id=VolumeKey(name, replica).claim_id, spec=spec, **fields)


def moving(name, node_id, target):
    return claim(name, node_id, move=pb.VolumeMove(state=pb.VOLUME_MOVE_STATE_COPYING, target_node_id=target))
