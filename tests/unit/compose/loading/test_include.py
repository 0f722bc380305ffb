"""Other Compose files taken in with `include`."""

import pytest

from swarmlet.compose.yaml_loader import ComposeError
from tests.unit.compose.compose_files import a_project

DATABASE = """
services:
  db:
    image: db:${TAG}
    env_file: db.env
    volumes: ["./data:/data"]
    secrets: [key]
secrets: {key: {file: key.txt}}
"""
FILES = {"db/stack.yml": DATABASE, "db/db.env": "A=1", "db/.env": "TAG=7\nOTHER=x"}


def test_an_included_file_has_its_own_directory_and_variables() -> None:
    project = a_project("include: [db/stack.yml]\nservices: {web: {image: 'web:${OTHER-none}'}}", files=FILES)

    services = project.section("services")
    assert services["web"]["image"] == "web:none"
    assert services["db"]["image"] == "db:7"
    assert services["db"]["environment"] == {"A": "1"}
    assert services["db"]["volumes"][0]["source"] == "/home/me/shop/db/data"
    assert project.section("secrets")["key"]["file"] == "/home/me/shop/db/key.txt"
    assert "include" not in project.content


def test_variables_of_the_including_project_override_those_of_the_included_one() -> None:
    files = {**FILES, ".env": "TAG=8"}

    project = a_project("include: [{path: db/stack.yml}]", files=files)

    assert project.section("services")["db"]["image"] == "db:8"


def test_files_are_included_as_one_project_with_the_directory_and_variables_that_are_given() -> None:
    files = {
        "a/one.yml": "services: {db: {image: '${X}', volumes: ['./d:/d']}}",
        "b/two.yml": "services: {db: {command: run}}",
        "c/vars": "X=x",
    }
    text = "include: [{path: [a/one.yml, b/two.yml], project_directory: c, env_file: c/vars}]"

    service = a_project(text, files=files).section("services")["db"]

    assert (service["image"], service["command"]) == ("x", ["run"])
    assert service["volumes"][0]["source"] == "/home/me/shop/c/d"


def test_an_override_file_changes_what_the_first_file_includes() -> None:
    project = a_project("include: [db/stack.yml]", "services: {db: {image: other}}", files=FILES)

    assert project.section("services")["db"]["image"] == "other"


def test_a_file_changes_and_extends_the_services_that_it_includes() -> None:
    text = "include: [db/stack.yml]\nservices: {db: {user: x}, copy: {extends: db, secrets: !reset []}}"

    services = a_project(text, files=FILES).section("services")

    assert (services["db"]["image"], services["db"]["user"]) == ("db:7", "x")
    assert services["copy"] == {key: value for key, value in services["db"].items() if key != "secrets"}


def test_the_later_env_file_of_an_include_wins() -> None:
    files = {**FILES, "a.env": "TAG=default", "b.env": "TAG=production"}

    project = a_project("include: [{path: db/stack.yml, env_file: [a.env, b.env]}]", files=files)

    assert project.section("services")["db"]["image"] == "db:production"


@pytest.mark.parametrize(
    ("text", "files", "message"),
    [
        ("include:\n  - no.yml", {}, "stack.yml:2: open /home/me/shop/no.yml: no such file or directory"),
        (
            "include: [a.yml]",
            {"a.yml": "include: [b.yml]", "b.yml": "include: [a.yml]"},
            "/home/me/shop/b.yml:1: /home/me/shop/a.yml includes itself: "
            "remove the include that leads back to it",
        ),
        (
            "include: [a.yml]",
            {"a.yml": "services: {web: {port: 1}}"},
            "/home/me/shop/a.yml:1: services.web Add",
        ),
        (
            "include: [0.yml]",
            {f"{n}.yml": f"include: [{n + 1}.yml, {{path: {n + 1}.yml}}]" for n in range(30)}
            | {"30.yml": "{}"},
            "more than 100 files are included",
        ),
    ],
)
def test_an_invalid_include_is_reported_with_its_location(
    text: str, files: dict[str, str], message: str
) -> None:
    with pytest.raises(ComposeError) as raised:
        a_project(text, files=files)

    assert message in str(raised.value)
