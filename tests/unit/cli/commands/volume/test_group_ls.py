"""What `volume ls` says of a volume's copies."""

import json

import pytest

from swarmlet.api import pb
from swarmlet.cli.commands.volume import group
from swarmlet.rules.data.volumes import VolumeKey
from tests.builders import a_node, a_service, a_task


def a_holder(name, *volumes):
    node = a_node(name, id=name)
    node.description.volumes.names.extend(volumes)
    return node


def a_claim(name):
    spec = pb.VolumeClaimSpec(name=name, node_id="one", hostname="one")
    return pb.VolumeClaim(id=VolumeKey(name).claim_id, spec=spec, has_data=True)


@pytest.fixture
def objects():
    service = a_service("db")
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="used", target="/d"
    )
    names = ("left", "twice", "used")
    task = a_task(service, 1, pb.TASK_STATE_RUNNING, node_id="one")
    return a_holder("one", *names), a_holder("two", "twice"), service, task, *map(a_claim, names)


def test_a_volume_is_current_only_if_it_is_used_or_chosen_among_copies(cluster):
    listed = cluster.run("volume", "ls", "--format", "{{.Name}} {{.Node}} [{{.Copy}}]").stdout

    assert listed.splitlines() == ["left one []", "twice one [current]", "twice two []", "used one [current]"]


@pytest.mark.parametrize("template", ["json", "{{json .}}"])
def test_both_json_format_options_include_the_sizes(cluster, monkeypatch, template):
    monkeypatch.setattr(group, "_sizes", lambda _client: {("one", "used"): 2000})

    listed = cluster.run("volume", "ls", "--format", template).stdout

    assert json.loads(listed.splitlines()[-1])["Size"] == "2kB"
