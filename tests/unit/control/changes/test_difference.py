"""The difference of two specs."""
# ruff: noqa: E501

import pytest

from swarmlet.api import pb
from swarmlet.control.changes.difference import differences


def of_containers(old: dict, new: dict) -> list[str]:
    return [str(each) for each in differences(pb.ContainerSpec(**old), pb.ContainerSpec(**new))]


@pytest.mark.parametrize(
    ("old", "new", "lines"),
    [
        ({"env": ["A=1", "B=2"]}, {"env": ["A=3", "C="]}, ['Env[A]: "1" -> "3"', 'Env[B]: "2" -> (none)', 'Env[C]: (none) -> ""']),
        ({"env": ["A=1", "B=2"]}, {"env": ["B=2", "A=1"]}, ['Env (order): ["A", "B"] -> ["B", "A"]']),
        ({"labels": {"a": "1"}}, {"labels": {"a": "2"}}, ['Labels[a]: "1" -> "2"']),
        ({"args": ["a"]}, {"args": ["a", "b\n"]}, ['Args: ["a"] -> ["a", "b\\n"]']),
        ({}, {"stop_grace_period_ns": 90 * 10**9}, ["StopGracePeriod: (none) -> 1m30s"]),
        ({}, {"init": False}, ["Init: (none) -> false"]),
        ({}, {"dns_config": {}}, ["DNSConfig: (none) -> {}"]),
        ({"mounts": [{"target": "/a", "source": "x"}]}, {"mounts": [{"target": "/a", "source": "y"}]}, ['Mounts[/a].Source: "x" -> "y"']),
        ({"pull_auth": b"one"}, {"pull_auth": b"two"}, ["pullAuth: changed (not shown)"]),
    ],
)  # fmt: skip
def test_differences_name_settings_as_inspect_shows_them(old, new, lines) -> None:
    assert of_containers(old, new) == lines


def test_routes_are_compared_by_host_and_path_not_by_position() -> None:
    api, root = pb.Route(host="b.test", path="/api", target_port=80), pb.Route(host="b.test", target_port=80)

    found = differences(pb.EndpointSpec(routes=[api]), pb.EndpointSpec(routes=[root, api]))

    assert [(each.path, each.old) for each in found] == [("Routes[b.test]", None)]


def test_an_unknown_field_from_a_newer_version_counts_as_a_difference() -> None:
    newer = pb.ServiceSpec.FromString(b"\xf8\x7f\x01")

    assert [str(each) for each in differences(pb.ServiceSpec(), newer)] == ["Spec: changed (not shown)"]


def with_each_field(descriptor, depth: int = 0):
    """Keyword arguments that each set one field, at any depth."""
    for field in descriptor.fields:
        kind = field.message_type
        if kind is not None and kind.GetOptions().map_entry:
            values = [{"key": {} if kind.fields_by_name["value"].message_type else "value"}]
        elif kind is not None:
            values = [{}, *with_each_field(kind, depth + 1)] if depth < 8 else []
        else:
            values = [
                {field.TYPE_STRING: "a", field.TYPE_BYTES: b"a", field.TYPE_BOOL: True}.get(field.type, 1)
            ]
        is_list = field.is_repeated and not (kind is not None and kind.GetOptions().map_entry)
        yield from ({field.name: [value] if is_list else value} for value in values)


def test_a_change_to_any_field_of_a_service_is_reported_as_a_difference() -> None:
    for fields in with_each_field(pb.ServiceSpec.DESCRIPTOR):
        spec = pb.ServiceSpec(**fields)

        assert differences(spec, spec) == []
        for found in (differences(pb.ServiceSpec(), spec), differences(spec, pb.ServiceSpec())):
            assert found and all(each.is_hidden or each.old != each.new for each in found), fields
            assert found[0].path != "Spec"
