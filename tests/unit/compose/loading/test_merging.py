"""What edits and later files replace, and what they leave."""

import pytest

from swarmlet.api import pb
from swarmlet.compose.export import describe
from swarmlet.stack.edit import merged
from tests.unit.compose.compose_files import a_stack

WEB = "services:\n  web:\n    image: app\n"


def edited(shown, old, new, current=None):
    """Opens the service in the dashboard's editor, replaces `old` by `new`, and returns what is deployed."""
    text = describe("shop", [pb.Service(spec=shown)], [], [])
    before, after = (a_stack(each).services["web"] for each in (text, text.replace(old, new)))
    return merged(before, after, current or shown).task_template.container_spec


def test_an_edit_keeps_an_external_volume_beside_a_stack_volume_of_the_same_name():
    volumes = "volumes: {old: {external: true, name: data}, data: }\n"
    spec = a_stack(WEB + "    volumes: [old:/old, data:/new]\n" + volumes).services["web"]

    container = edited(spec, "    volumes:\n", "    volumes:\n    - {type: tmpfs, target: /tmp}\n")

    assert {m.target: m.source for m in container.mounts} == {"/old": "data", "/new": "shop_data", "/tmp": ""}


def test_an_edit_keeps_a_variable_that_a_colleague_has_changed_meanwhile():
    shown = a_stack(WEB + "    environment: {A: one, PASSWORD: old}\n").services["web"]
    current = a_stack(WEB + "    environment: {A: one, PASSWORD: new}\n").services["web"]

    assert edited(shown, "A: one", "A: two", current).env == ["A=two", "PASSWORD=new"]


def test_a_later_file_replaces_the_device_at_its_target():
    texts = (f'{WEB}    x-swarmlet: {{devices: ["/dev/{name}:/dev/stick"]}}\n' for name in "ab")

    devices = a_stack(*texts).services["web"].task_template.container_spec.privileges.devices

    assert [device.path_on_host for device in devices] == ["/dev/b"]


@pytest.mark.parametrize(("entrypoint", "command"), [("[]", [""]), ('""', [""]), ("null", [])])
def test_a_pre_start_step_in_a_stack_can_clear_the_entrypoint(entrypoint, command):
    stack = a_stack(WEB + f"    pre_start: [{{entrypoint: {entrypoint}, command: migrate}}]\n")

    assert stack.services["web"].pre_start.steps[0].command == command
