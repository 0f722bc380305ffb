"""Volumes that services connect end up on one node."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.rules.data.project_files import FOLDER_LABEL
from swarmlet.stack.volume_groups import plan_claims
from swarmlet.stack.volume_nodes import VolumeNodes
from tests.builders import a_node, a_service, a_task


def a_spec(*volumes, constraints=(), replicas=1, gib=0):
    spec = pb.ServiceSpec(name="-".join(volumes))
    spec.task_template.resources.reservations.memory_bytes = gib << 30
    spec.mode.replicated.replicas = replicas
    spec.task_template.placement.MergeFrom(pb.Placement(pin_volumes=True, constraints=constraints))
    for name in volumes:
        mount = spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source=name)
        if name.startswith("folder"):
            mount.volume_options.labels[FOLDER_LABEL] = ""
    return spec


def claims(specs, *, is_claimed=True, deployed=(), tasks=(), **places):
    nodes = [a_node(name, id=name, memory=gib << 30) for name, gib in (("one", 4), ("two", 16))]
    for node in nodes:
        node.description.engine.runtime = "docker"
        node.description.feature_level = FEATURE_LEVEL
        node.description.volumes.keeps_folders = True
    volumes = [
        pb.Volume(name=name, node_id=at, hostname=at, exists=True, is_current=is_claimed)
        for name, at in places.items()
    ]
    planned = plan_claims(specs, volumes, VolumeNodes(nodes, lambda: tasks), deployed=deployed)
    return {name: node.id for name, node in planned.items()}


def test_volumes_that_a_third_service_mounts_go_to_a_node_that_suits_all():
    specs = [
        a_spec("db"),
        a_spec("files", constraints=["node.id==two"]),
        a_spec("db", "files"),
        a_spec("other"),
    ]

    assert claims(specs) == {"db": "two", "files": "two"}


def test_a_new_volume_is_placed_on_the_node_of_the_existing_volume():
    assert claims([a_spec("new"), a_spec("new", "old")], old="two") == {"new": "two"}


def test_the_scheduler_chooses_the_node_if_all_services_share_one_volume():
    assert claims([a_spec("a"), a_spec("a", "b")]) == {}


@pytest.mark.parametrize(
    "specs",
    [
        [a_spec("a", gib=8), a_spec("b"), a_spec("a", "b")],
        [a_spec("a", gib=8), a_spec("a", "b")],
        [a_spec("a", gib=3), a_spec("a", "b", gib=3)],
        [a_spec("a", "b", gib=3, replicas=2)],
    ],
    ids=["through a third", "shared with a small one", "only together", "replicas"],
)
def test_volumes_go_to_a_node_that_is_large_enough_for_their_services(specs):
    assert claims(specs) == {"a": "two", "b": "two"}


def test_a_step_of_pre_start_does_not_choose_the_node_of_a_large_service():
    spec = a_spec("a", gib=8)
    assert claims([spec]) == {}

    spec.pre_start.steps.add(args=["migrate"])
    assert claims([spec]) == {"a": "two"}


def test_volumes_avoid_a_node_whose_resources_other_services_reserve():
    other = a_service("other")
    other.spec.task_template.resources.reservations.memory_bytes = 3 << 30
    task = a_task(other, 1, pb.TASK_STATE_RUNNING)
    task.node_id = "one"

    assert claims([a_spec("a", gib=2), a_spec("a", "b")], tasks=[task]) == {"a": "two", "b": "two"}


def test_a_volume_group_accounts_for_the_resources_that_the_previous_group_takes():
    specs = [a_spec("a", gib=15), a_spec("a", "b"), a_spec("c", gib=2), a_spec("c", "d")]

    assert claims(specs, x="one", y="one", z="one") == {"a": "two", "b": "two", "c": "one", "d": "one"}


def test_a_new_volume_does_not_follow_another_to_a_node_that_is_too_small():
    with pytest.raises(FailedPrecondition, match=r"cannot run on one .*8GiB of memory.*volume move"):
        claims([a_spec("new", gib=8), a_spec("new", "old")], old="one")


def test_a_volume_is_not_pinned_while_only_some_of_its_services_can_run():
    with pytest.raises(FailedPrecondition, match="no node can run them all: service a cannot run on one"):
        claims([a_spec("a", gib=32), a_spec("a", "b")])
    assert claims([a_spec("a", gib=32)]) == {}


def test_volumes_on_different_nodes_are_refused():
    with pytest.raises(FailedPrecondition, match=r"\(a on one, b on two\): bring them together"):
        claims([a_spec("a", "b")], a="one", b="two")


def test_a_new_volume_is_placed_on_the_node_of_a_manually_created_volume():
    specs = [a_spec("new"), a_spec("new", "external")]

    assert claims(specs, is_claimed=False, external="two") == {"new": "two"}


def test_services_that_share_a_folder_get_their_volumes_on_one_node():
    specs = [a_spec("a"), a_spec("a", "folder"), a_spec("b", "folder")]

    assert claims(specs) == {"a": "one", "b": "one", "folder": "one"}
    assert claims([a_spec("folder"), a_spec("folder", "old")], old="two") == {"folder": "two"}


@pytest.mark.parametrize(
    "specs",
    [
        [a_spec("folder1"), a_spec("folder2"), a_spec("folder1", "folder2")],
        [a_spec("folder", replicas=2), a_spec("folder", "old")],
        [a_spec("folder", constraints=["node.id==one"]), a_spec("folder", "old")],
        [a_spec("folder", "other"), a_spec("folder", "old")],
    ],
    ids=["without volumes", "replicas", "constraints", "already apart"],
)
def test_a_folder_is_not_claimed_if_its_users_may_run_on_several_nodes(specs):
    assert claims(specs, old="two", other="one") == {}


def test_a_service_is_refused_a_folder_that_is_in_use_on_another_node():
    before, after = [a_spec("folder"), a_spec("old")], [a_spec("folder"), a_spec("folder", "old")]

    with pytest.raises(FailedPrecondition, match="folder on one, old on two"):
        claims(after, deployed=before, is_claimed=False, folder="one", old="two")
    assert claims(after, deployed=after, is_claimed=False, folder="one", old="two") == {}


def test_a_service_is_refused_a_volume_on_a_different_node_than_its_anonymous_volume():
    volumes = [pb.Volume(name=name, node_id=name, hostname=name, is_current=True) for name in ("one", "two")]
    volumes[0].unnamed.MergeFrom(pb.UnnamedVolume(service="web", target="/cache"))
    before, after = a_spec(), a_spec("two")
    before.name = after.name = "web"

    with pytest.raises(FailedPrecondition, match="one on one, two on two"):
        plan_claims([after], volumes, VolumeNodes([]), deployed=[before])
    after.task_template.container_spec.mounts[0].target = "/cache"
    assert plan_claims([after], volumes, VolumeNodes([]), deployed=[before]) == {}
