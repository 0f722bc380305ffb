"""Services with mounts, their tasks on nodes, and a store for them, as the scheduler reads them."""

from __future__ import annotations

from swarmlet.api import pb
from tests.builders import NOW, a_cluster, a_service, a_task, make_store

PREPARED = {"desired": pb.TASK_STATE_READY}
STOPPED = {"desired": pb.TASK_STATE_SHUTDOWN}


def cluster_store(*objects, level=7):
    """A store with the objects, and with a cluster of that feature level unless they have one."""
    has_cluster = any(isinstance(each, pb.Cluster) for each in objects)
    return make_store(*objects) if has_cluster else make_store(a_cluster(feature_level=level), *objects)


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
