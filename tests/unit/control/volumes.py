"""Two nodes, one of them with volumes, and a service that uses one."""

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from tests.builders import a_cluster, a_node, a_service
from tests.unit.control.fakes import make_fixture


def a_host(name, *volumes):
    """Returns a node whose id and hostname are `name`, and that reports these local volumes."""
    node = a_node(name, id=name)
    node.description.volumes.CopyFrom(pb.VolumeInventory(names=volumes, is_complete=True))
    return node


def a_database(*, read_only=False, **placement):
    """Returns the service db, which mounts the local volume "data"."""
    service = a_service("db")
    template = service.spec.task_template
    template.placement.MergeFrom(pb.Placement(**placement))
    template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d", read_only=read_only
    )
    return service


def fixture_with(*objects, level=FEATURE_LEVEL):
    """Returns a control fixture with node a, which has the volumes "data" and "logs", and node b."""
    return make_fixture(a_cluster(feature_level=level), a_host("a", "data", "logs"), a_host("b"), *objects)
