"""Builds the hosts, services and backups that a restore needs."""

from swarmlet.api import pb
from tests.builders import a_node, a_service

DUMP = pb.BackupSnapshot(id="1", kind="dump", service="db", volume="data", size_bytes=7, time={"seconds": 10})
FILES = pb.BackupSnapshot(id="2", kind="volume", service="web", volume="uploads", time={"seconds": 20})


def a_user(name, *volumes, **policy):
    """Returns a service that mounts `volumes`, with a nightly backup if `policy` has fields."""
    service = a_service(name, **({"backup": pb.BackupPolicy(cron="0 3 * * *", **policy)} if policy else {}))
    for volume in volumes:
        service.spec.task_template.container_spec.mounts.add(
            type=pb.MOUNT_TYPE_VOLUME, source=volume, target=f"/{volume}"
        )
    return service


def a_host(name, *volumes):
    node = a_node(name, id=name)
    node.description.volumes.names.extend(volumes)
    return node
