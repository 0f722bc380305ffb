"""Builds services pinned to volumes, and reads their claims and placement."""

from swarmlet.api import pb
from tests.builders import a_node, a_service


def a_host(name, *volumes, **fields):
    """Builds a Docker node that reports these volumes."""
    node = a_node(name, **fields)
    node.description.engine.runtime = "docker"
    node.description.volumes.CopyFrom(pb.VolumeInventory(names=volumes, is_complete=True))
    return node


def a_user(name="db", *sources, pin=True, replicas=1, **placement):
    """Builds a service that mounts the volumes `sources`, or else "data", and pins them by default."""
    service = a_service(name, replicas=replicas)
    template = service.spec.task_template
    template.placement.MergeFrom(pb.Placement(pin_volumes=pin, **placement))
    for source in sources or ["data"]:
        template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source=source, target=f"/{source}")
    return service


def change(cluster, value, edit):
    def write(tx):
        with tx.edit(value) as changed:
            edit(changed)

    cluster.commit(write)


def node(cluster, name):
    return cluster.view.nodes.find("hostname", name)[-1]


def places(cluster, name="db"):
    """Returns the hostnames of the nodes that run the service's tasks."""
    return [cluster.view.hostname(task.node_id) for task in cluster.running(name)]


def claims(cluster):
    """Returns the hostname of each unreleased claim, by volume name and replica."""
    specs = (claim.spec for claim in cluster.view.volume_claims)
    return {(spec.name, spec.replica): spec.hostname for spec in specs if not spec.released}


def wait_error(cluster, name="db"):
    """Returns the one error that the service's unplaced tasks have."""
    (error,) = {task.status.err for task in cluster.wanted(name) if not task.node_id}
    return error


def start(cluster, *services):
    for service in services:
        cluster.add(service)
    cluster.run(5)
