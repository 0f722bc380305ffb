"""Secrets as environment variables, from flags and files to the stored spec."""

from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.engineapi.preserve_fields import preserve_fields
from swarmlet.rules.services.secret_variables import VALUE_BYTES_MAX, variable_value

CREATE = ("service", "create", "-d", "--name", "app")
STACK = """
services:
  app:
    image: app
    secrets: [{source: db, x-swarmlet: {env: DB_PASSWORD}}]
secrets:
  db: {external: true}
"""


@pytest.fixture
def swarm(cluster):
    assert cluster.run("secret", "create", "db", "-", input="hush\n").exit_code == 0
    return cluster


def references(service):
    return [(s.file.name, list(s.env)) for s in service.spec.task_template.container_spec.secrets]


@pytest.mark.parametrize(
    ("data", "value"),
    [
        (b"a b", "a b"),
        (b"a\n", "a"),
        (b"\xef\xbb\xbfa\r\n", "a"),
        (b"a\nb\n\n", "a\nb\n"),
        (b"{{.X}}", "{{.X}}"),
    ],
)
def test_a_secret_value_loses_only_its_byte_order_mark_and_last_line_ending(data, value):
    assert variable_value(pb.SecretReference(env=["A"]), data) == value


@pytest.mark.parametrize(
    "data", [b"hush\0", b"hush\xff", b"hush" * VALUE_BYTES_MAX], ids=["nul", "binary", "large"]
)
def test_data_that_no_variable_can_hold_is_refused_without_showing_it(data):
    with pytest.raises(InvalidArgument, match="secret db cannot be the variable A") as raised:
        variable_value(pb.SecretReference(secret_name="db", env=["A"]), data)

    assert "hush" not in str(raised.value)


def test_the_spec_holds_the_secret_reference_and_not_its_value(swarm):
    swarm.run(*CREATE, "--secret", "source=db,env=A,env=B", "app")

    assert references(swarm.service("app")) == [("db", ["A", "B"])]
    assert "hush" not in swarm.run("service", "inspect", "app").output
    assert "db, $A, $B" in swarm.run("service", "inspect", "--pretty", "app").output


def test_an_update_adds_a_variable_to_a_secret_that_is_a_file_already(swarm):
    swarm.run(*CREATE, "--secret", "db", "app")

    swarm.run("service", "update", "-d", "--secret-add", "source=db,env=A", "app")

    assert references(swarm.service("app")) == [("db", ["A"])]


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (("--secret", "source=db,env=A", "--env", "A=1"), "variable A is set by secret db and by --env"),
        (("--secret", "source=db,env=A=1"), "invalid variable name for secret db"),
        (("--secret", "source=db,env="), "invalid variable name for secret db"),
    ],
)
def test_a_secret_variable_needs_a_unique_name(swarm, flags, error):
    result = swarm.run(*CREATE, *flags, "app")

    assert result.exit_code == 1 and error in result.output


def test_new_secret_data_that_is_invalid_as_a_variable_changes_no_service(swarm):
    swarm.run(*CREATE, "--secret", "source=db,env=A", "app")
    before = swarm.service("app").spec

    result = swarm.run("secret", "update", "db", "-", input="a\0b")

    assert result.exit_code == 1 and "it has a NUL byte" in result.output
    assert swarm.service("app").spec == before


def test_a_stack_declares_a_secret_variable_under_x_swarmlet(swarm):
    Path("stack.yml").write_text(STACK)

    swarm.run("stack", "deploy", "-d", "-c", "stack.yml", "shop")

    assert references(swarm.service("shop_app")) == [("db", ["DB_PASSWORD"])]
    assert "DB_PASSWORD" in swarm.run("stack", "config", "-c", "stack.yml").output


def test_an_update_by_dockers_client_keeps_the_variables(swarm):
    swarm.run(*CREATE, "--secret", "source=db,env=A", "app")
    current = swarm.service("app")
    requested = pb.Service(spec=current.spec)
    requested.spec.task_template.container_spec.secrets[0].ClearField("env")

    preserve_fields(requested.spec, current.spec, (1, 52))

    assert references(requested) == [("db", ["A"])]


@pytest.mark.parametrize(("target", "variables"), [("db", ["A"]), ("other", [])])
def test_a_secret_that_dockers_client_puts_at_the_same_target_inherits_the_variables(
    swarm, target, variables
):
    swarm.run(*CREATE, "--secret", "source=db,env=A", "app")
    current = swarm.service("app")
    requested = pb.Service(spec=current.spec)
    rotated = pb.SecretReference(secret_id="new", secret_name="db_v2", file={"name": target})
    requested.spec.task_template.container_spec.secrets[0].CopyFrom(rotated)

    preserve_fields(requested.spec, current.spec, (1, 52))

    assert references(requested) == [(target, variables)]
