"""Warnings for values that Docker's parsing rules read differently than most users intend."""

import pytest

from swarmlet.compose import envfile, field_types, project, service, syntax
from tests.unit.compose.compose_files import a_project


def test_literal_quotes_comments_and_blanks_in_an_env_file_get_warnings_with_line_numbers() -> None:
    text = "A='one'\nB=\"two\"\nC=three # last\nD=four \nE=${HOME}/five\nF=plain#6 $7\nNOWHERE\nHERE\n"

    found = a_project("services: {web: {env_file: a.env}}", files={"a.env": text}, HERE="8")

    assert found.section("services")["web"]["environment"] == {
        "A": "'one'",
        "B": '"two"',
        "C": "three # last",
        "D": "four ",
        "E": "${HOME}/five",
        "F": "plain#6 $7",
        "HERE": "8",
    }
    quotes, comments, blanks, variables = (text for _, text in envfile.WARNINGS)
    assert sorted(found.warnings) == sorted(
        f"/home/me/shop/a.env:{lines}: {text}"
        for lines, text in (
            ("1, 2", quotes),
            ("3", comments),
            ("4", blanks),
            ("5", variables),
            ("7", envfile.NO_VALUE),
        )
    )


@pytest.mark.parametrize(
    ("line", "surprise"),
    [
        ("environment: {VERSION: 3.10}", field_types.OTHER_TEXT),
        ("environment: {PIN: 0123}", field_types.OTHER_TEXT),
        ("labels: {debug: True}", field_types.OTHER_TEXT),
        ("environment: {TLS: no}", field_types.TEXT_HERE),
        ("ports: [22:22]", field_types.TEXT_HERE),
        ("ports: [0120]", field_types.OTHER_TEXT),
        ("environment: [A = b]", field_types.BLANK_IN_NAME),
        ("command: “sleep 9”", field_types.CURLY_QUOTES),
        ("healthcheck: {test: NONE}", syntax.NONE_AS_COMMAND),
        ("deploy: {replicas: 010}", field_types.OCTAL),
        ("secrets: [{source: a, mode: 644}]", field_types.DECIMAL_MODE),
        ("secrets: [{source: a, mode: 400}]", field_types.DECIMAL_MODE),
        ("configs: [{source: a, mode: 500}]", field_types.DECIMAL_MODE),
        ("volumes: [{type: tmpfs, target: /a, tmpfs: {mode: 1777}}]", field_types.DECIMAL_MODE),
        ('restart: "no"', service.RESTARTED_ANYWAY),
    ],
)
def test_a_value_that_is_parsed_surprisingly_gets_a_warning_with_its_line(line: str, surprise: str) -> None:
    stack = a_project(f"services:\n  web:\n    image: a\n    {line}\nsecrets: {{a: {{external: true}}}}\n")
    service.ServiceConverter(stack, "web").spec()

    assert stack.warnings == [f"stack.yml:4: {surprise}"]


@pytest.mark.parametrize(
    "line",
    [
        'environment: {A: 5, B: "3.10", C: "no", D: true, E: 1.5, F: , G: 2001-01-01, H: a:b}',
        'ports: [80, "22:22", 8080:80]',
        "tty: yes",
        "deploy: {resources: {limits: {cpus: 0.50}}}",
        "secrets: [{source: a, mode: 0644}, {source: a, target: b, mode: 420}]",
        "restart: no\n    deploy: {restart_policy: {condition: none}}",
    ],
)
def test_unambiguous_values_get_no_warning(line: str) -> None:
    stack = a_project(
        f"version: 3.0\nservices:\n  web:\n    image: a\n    {line}\nsecrets: {{a: {{external: true}}}}\n"
    )
    service.ServiceConverter(stack, "web").spec()

    assert stack.warnings == []


def test_overriding_a_value_from_a_merge_key_gets_no_warning() -> None:
    text = """
    x-common: &common {A: 1, B: 2}
    services:
      web: {image: a, environment: {<<: *common, A: 3, B: "4"}}
    """

    found = a_project(text)

    assert found.section("services")["web"]["environment"] == {"A": "3", "B": "4"}
    assert found.warnings == []


def test_an_extra_yaml_document_in_the_file_is_not_silently_ignored() -> None:
    found = a_project("services: {web: {image: a}}\n---\nservices: {db: {image: a}}\n")

    assert [*found.section("services")] == ["web"]
    assert found.warnings == [f"stack.yml:3: {project.ANOTHER_DOCUMENT}"]


def test_warnings_never_contain_variable_values() -> None:
    files = {"a.env": "PASSWORD='hidden' # hidden\n"}
    found = a_project("services: {web: {env_file: a.env, environment: {PIN: 0777}}}", files=files)

    assert len(found.warnings) == 3
    assert not [text for text in found.warnings if "hidden" in text or "777" in text or "511" in text]
