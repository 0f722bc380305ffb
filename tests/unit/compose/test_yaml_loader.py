"""YAML as Docker's client understands it, and where its mistakes are."""

import pytest

from swarmlet.compose.yaml_loader import ComposeError, parse


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("80", 80),
        ("1_000", 1000),
        ("0x1F", 31),
        ("0o17", 15),
        ("0440", 288),
        ("08", 8.0),
        ("-5", -5),
        ("1.50", 1.5),
        ("1e3", 1000.0),
        ("22:22", "22:22"),
        ("2001-01-01", "2001-01-01"),
        ("true", True),
        ("yes", "yes"),
        ("off", "off"),
        ("", None),
        ("~", None),
        ('"80"', "80"),
        ("!!str 80", "80"),
        ("1.2.3", "1.2.3"),
        ("1e400", "1e400"),
        ("9" * 5000, "9" * 5000),
    ],
)
def test_scalars_are_parsed_as_by_dockers_client(text: str, value: object) -> None:
    found = parse(f"key: {text}", "stack.yml").content["key"]

    assert found == value
    assert type(found) is type(value)


def test_a_merge_key_supplies_only_the_missing_keys() -> None:
    merged = parse("a: &a {x: 1, y: 1}\nb: &b {z: 3}\nc:\n  <<: [*a, *b]\n  y: 2\n", "stack.yml")

    assert merged.content["c"] == {"x": 1, "y": 2, "z": 3}


def test_the_reset_tag_drops_a_value_and_the_override_tag_keeps_it() -> None:
    text = """
a: &a {x: 1, y: 1}
b: {<<: *a, x: !reset 2, z: !override 3}
c: [!reset 1, !override 2, !override '3']
"""

    found = parse(text, "stack.yml")

    assert found.content == {"a": {"x": 1, "y": 1}, "b": {"y": 1, "z": 3}, "c": [2, "3"]}
    assert found.replaced == {("b", "x"), ("b", "z")}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a: 1\nb: [1\n", "stack.yml:3: "),
        ("a: 1\nb\n", "stack.yml:3: could not find expected ':'"),
        ("- a\n", "stack.yml:1: top-level object must be a mapping"),
        ("", "stack.yml: the file is empty"),
        (
            "services:\n  web: {}\n    db: {}\n",
            "stack.yml:3: indented differently from line 2 in the same block",
        ),
        ("a: *b\n", "stack.yml:1: found undefined alias 'b'"),
        ("a: &a\n  b: *a\n", "stack.yml:1: an anchor's value contains itself"),
        ("a: {[1]: 2}\n", "stack.yml:1: a key must be text"),
        ("a: \x00", "stack.yml: unacceptable character"),
        ('a:\n - "\\uD800"', "stack.yml:2: invalid Unicode character"),
    ],
)
def test_a_yaml_error_is_reported_with_its_line(text: str, message: str) -> None:
    with pytest.raises(ComposeError) as raised:
        parse(text, "stack.yml")

    assert message in str(raised.value)


def test_tabs_may_be_anywhere_but_in_indentation() -> None:
    text = "a:\tone\ttwo \t# a comment\n\t\nb:\t[1,\t2\t]\t\n \t# another\nc: |\n  \tkept\n"

    assert parse(text, "stack.yml").content == {"a": "one\ttwo", "b": [1, 2], "c": "\tkept\n"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a:\n\tb: 1\n", "stack.yml:2: indented with a tab: YAML takes spaces only"),
        ("a:\n  b:\n  \t  c: 1\n", "stack.yml:3: indented with a tab: YAML takes spaces only"),
        ("a:\n  - b\n\t- c\n", "stack.yml:3: indented with a tab: YAML takes spaces only"),
        ("a:\n  b:c\n  d: 1\n", 'stack.yml:2: write a space after "b:"'),
        ("a:\n  b:\u00a0c\n  d: 1\n", 'stack.yml:2: write a space after "b:"'),
        ("```yaml\na: 1\n```\n", "stack.yml:1: the Markdown code fence is not part of the file"),
        ("a:\n\u00a0 b\nc: 1\n", "stack.yml:2: indented with U+00A0, which only looks like a space"),
    ],
)
def test_common_yaml_mistakes_get_a_specific_message(text: str, message: str) -> None:
    with pytest.raises(ComposeError) as raised:
        parse(text, "stack.yml")

    assert str(raised.value) == message
