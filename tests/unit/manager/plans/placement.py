"""Services with mounts, their tasks on nodes, and a store for them, as the scheduler reads them."""

from swarmlet.api import pb
from tests.builders import NOW, a_cluster, a_service, a_task, make_store

PREPARED = {"desired": pb.TASK_STATE_READY}
STOPPED = {"desired": pb.TASK_STATE_SHUTDOWN}


def cluster_store(*objects, level=7):
    """Builds a store with the objects, and adds a cluster of feature `level` if they include none."""
    has_cluster = any(isinstance(value, pb.Cluster) for value in objects)
    return make_store(*objects) if has_cluster else make_store(a_cluster(feature_level=level), *objects)


def using(*mounts, name="db", replicas=1, revision=1, memory=0, configs=(), **placement):
    """Builds a service with these mounts and placement fields. Its id is its name."""
    service = a_service(name, replicas, id=name)
    service.spec_version.index = revision
    template = service.spec.task_template
    template.container_spec.mounts.extend(mounts)
    template.container_spec.configs.extend(pb.ConfigReference(file=file) for file in configs)
    template.placement.MergeFrom(pb.Placement(**placement))
    template.resources.reservations.memory_bytes = memory
    return service


def pinned(*mounts, **fields):
    """Builds a service with these mounts that pins its volumes."""
    return using(*mounts, pin_volumes=True, **fields)


def running(service, node_id, slot=1, **fields):
    return a_task(service, slot, node_id=node_id, running_since=NOW, **fields)


def ended(service, node_id, slot=1, **fields):
    """Builds a task that ran on the node and was shut down."""
    return running(service, node_id, slot, state=pb.TASK_STATE_SHUTDOWN, **STOPPED, **fields)
