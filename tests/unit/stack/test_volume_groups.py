"""Volumes that services connect end up on one node."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.stack.volume_groups import plan_claims
from tests.builders import a_node


def a_spec(*volumes, constraints=()):
    spec = pb.ServiceSpec()
    spec.task_template.placement.MergeFrom(pb.Placement(pin_volumes=True, constraints=constraints))
    for name in volumes:
        spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source=name)
    return spec


def claims(specs, **places):
    nodes = [a_node(name, id=name) for name in ("one", "two")]
    for node in nodes:
        node.description.engine.runtime = "docker"
    volumes = [pb.Volume(name=name, node_id=at, hostname=at, is_current=True) for name, at in places.items()]
    return {name: node.id for name, node in plan_claims(specs, volumes, nodes).items()}


def test_volumes_that_a_third_service_mounts_go_to_a_node_that_suits_all():
    specs = [
        a_spec("db"),
        a_spec("files", constraints=["node.id==two"]),
        a_spec("db", "files"),
        a_spec("other"),
    ]

    assert claims(specs) == {"db": "two", "files": "two"}


def test_new_volume_follows_the_one_that_exists():
    assert claims([a_spec("new"), a_spec("new", "old")], old="two") == {"new": "two"}


def test_scheduler_chooses_if_all_services_share_one_volume():
    assert claims([a_spec("a"), a_spec("a", "b")]) == {}


def test_volumes_on_different_nodes_are_refused():
    with pytest.raises(FailedPrecondition, match=r"\(a on one, b on two\): bring them together"):
        claims([a_spec("a", "b")], a="one", b="two")
