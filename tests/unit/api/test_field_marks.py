"""The marks of the proto's fields: which clients know a field."""

from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.engineapi.preserve_fields import keep_unknown


def unmarked(message):
    """Yields the fields that a client of Docker's erases if it leaves them out."""
    for field in () if message.GetOptions().map_entry else message.fields:
        marks = field.GetOptions().Extensions
        if not (marks[pb.internal] or marks[pb.docker_api]):
            yield f"{message.name}.{field.json_name}"
        if field.message_type and not marks[pb.internal] and marks[pb.docker_api] != "none":
            yield from unmarked(field.message_type)


def test_every_field_that_dockers_api_1_41_lacks_is_marked():
    lines = (line.split() for line in Path(__file__).with_name("docker_fields.txt").read_text().splitlines())
    dockers = {f"{message.rstrip(':')}.{key}" for message, *keys in lines for key in keys}

    found = {*unmarked(pb.ServiceSpec.DESCRIPTOR), *unmarked(pb.ClusterSpec.DESCRIPTOR)}

    assert found == dockers, "give the new field the option docker_api"


@pytest.mark.parametrize(("sent", "profile"), [({"apparmor": {"mode": "custom"}}, "mine"), ({}, "")])
def test_the_name_of_an_apparmor_profile_stays_with_its_mode(sent, profile):
    requested = pb.Privileges(**sent)

    keep_unknown(requested, pb.Privileges(apparmor={"mode": "custom", "profile": "mine"}), (1, 52))

    assert requested.apparmor.profile == profile
