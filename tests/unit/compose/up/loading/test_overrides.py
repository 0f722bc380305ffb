"""What a later file keeps of an earlier one. `tests/unit/compose/comparison` tries far more with Compose."""

import pytest

from swarmlet.compose.yaml_loader import ComposeError
from tests.unit.compose.up.temporary_projects import an_application, write

NFS = {"driver_opts": {"type": "nfs", "device": ":/data"}}


def read(folder, base, override="", files=()):
    write(folder, {"compose.yaml": base, "compose.override.yaml": override, **dict(files)})
    project = an_application(folder).project
    project.findings.check()
    return project


@pytest.mark.parametrize(
    ("base", "later", "merged"),
    [
        ({"name": "prod", "external": True}, "", {"name": "prod", "external": True}),
        (NFS, "{}", NFS),
        ({"name": "prod"}, "{external: true}", {"name": "prod", "external": True}),
        ({"external": True}, "{external: false}", {}),
    ],
)
def test_a_repeated_volume_keeps_its_settings(tmp_path, base, later, merged):
    project = read(tmp_path, f"volumes: {{data: {base}}}", f"volumes: {{data: {later}}}")

    assert project.section("volumes") == {"data": merged}


@pytest.mark.parametrize(
    ("base", "later", "merged"),
    [
        ("ports: [80]", "ports: !reset []", {}),
        ("ports: [{target: 80, host_ip: 0.0.0.0}]", "ports: [{target: 80}]", {"ports": [{"target": 80}]}),
        ("read_only: true", "read_only: false", {}),
        ("command: a", "command: null", {}),
        ("user: a, environment: [A=1]", "user: , environment: ", {"user": "a", "environment": {"A": "1"}}),
        ("mem_limit: 1g", "mem_limit: !reset null", {}),
        ("scale: 2", "deploy: !reset null", {"deploy": {"replicas": 2}}),
        # Compose refuses this one, and ignores the next.
        ("deploy: {replicas: 2}", "scale: 3", {"deploy": {"replicas": 3}}),
        ("environment: [A=1]", "environment: {A: !reset null}", {}),
    ],
)
def test_an_override_changes_only_the_keys_that_it_has(tmp_path, base, later, merged):
    project = read(tmp_path, f"services: {{web: {{image: a, {base}}}}}", f"services: {{web: {{{later}}}}}")

    assert project.section("services")["web"] == {"image": "a", **merged}


def test_a_reference_means_the_value_in_its_own_env_file(tmp_path):
    files = {"a.env": "PW=old", "b.env": "PW=new\nURL=pg://${PW}@db"}

    project = read(tmp_path, "services: {web: {image: a, env_file: [a.env, b.env]}}", files=files)

    assert project.section("services")["web"]["environment"]["URL"] == "pg://new@db"


@pytest.mark.parametrize("padding", ["", "#" * 200_000], ids=["small", "large"])
def test_an_anchor_may_be_defined_again(tmp_path, padding):
    text = f"x-a: &a {{user: a}}\nx-b: &a {{user: b}}\nservices: {{web: {{<<: *a}}}}\n{padding}"

    assert read(tmp_path, text).section("services") == {"web": {"user": "b"}}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("# services:", "compose.yaml: the file is empty"),
        ("services: {web: {image: a, user: }}", "services.web.user must be a string"),
        ("services: {}\n---\nname: other", "compose.yaml:3: only a file's first document can name"),
    ],
)
def test_a_first_file_is_refused(tmp_path, text, message):
    with pytest.raises(ComposeError, match=message):
        read(tmp_path, text, "# services:")
