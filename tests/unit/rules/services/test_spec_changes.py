"""The classes of a spec's changes, and which changes an earlier revision gets too."""

import pytest

from swarmlet.rules.services.spec_changes import Change, carry_over, classify
from tests.unit.rules.services.specs import spec


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        (spec("app:3", placement={"max_replicas": 1}, replicas=4), Change.RELEASE),
        (spec(port=(8080, 80)), Change.RELEASE),
        (spec(placement={"max_replicas": 1}, labels={"a": "b"}), Change.PLACEMENT),
        (spec(labels={"a": "b"}, replicas=4), Change.METADATA),
        (spec(replicas=4), Change.SCALING),
        (spec(login=b"new"), Change.NONE),
        (spec(placement={}, endpoint_spec={}), Change.NONE),
    ],
)
def test_a_spec_change_is_classified_by_the_first_matching_class(after, expected):
    assert classify(spec(), after) is classify(after, spec()) is expected


CARRIED = {
    "replicas": (2, 3, 4, 4),
    "labels": (
        {"v": "1", "x": "", "y": "1"},
        {"v": "2", "x": "", "y": "1"},
        {"v": "2", "y": "2"},
        {"v": "1", "y": "2"},
    ),
    "follow_image_ns": (0, 0, 60, 60),
    "no_port_check": (False, False, True, True),
    "canary": (None, None, {"tasks": 1}, {"tasks": 1}),
    "port": ((8080, 80), (8080, 80), (9090, 80), (9090, 80)),
    "update_config": (
        None,
        {"parallelism": 2},
        {"parallelism": 2, "delay_ns": 7},
        {"parallelism": 1, "delay_ns": 7},
    ),
    "rollback_config": ({"monitor_ns": 1}, {"monitor_ns": 1}, None, {"parallelism": 1}),
    "placement": (
        {"constraints": ["old", "removed", "kept", "again"]},
        {"constraints": ["release", "removed", "kept"]},
        {
            "constraints": ["release", "kept", "again", "added"],
            "pin_volumes": False,
            "platforms": [{"os": "x"}],
        },
        {"constraints": ["old", "kept", "again", "added"], "pin_volumes": False},
    ),
}
"""By setting: its value in the earlier revision, before and after the change, and in the result."""


@pytest.mark.parametrize("setting", CARRIED)
def test_a_changed_setting_is_carried_over_to_an_earlier_revision_without_the_new_image(setting):
    earlier, before, after, expected = ({setting: value} for value in CARRIED[setting])

    assert carry_over(spec(**before), spec(**after), spec("app:1", **earlier)) == spec("app:1", **expected)
    assert carry_over(spec(**after), spec(**after), spec("app:1", **earlier)) == spec("app:1", **earlier)


def test_ports_that_the_release_has_changed_are_not_carried_over():
    earlier = spec("app:1", port=(8080, 80))

    assert carry_over(spec(port=(8080, 3000)), spec(port=(9090, 3000)), earlier) == earlier


@pytest.mark.parametrize(
    ("restored", "added", "is_carried"),
    [
        ("node.labels.zone==a", "node.labels.zone==b", False),
        ("node.labels.zone==a", "node.labels.zone != A", False),
        ("node.hostname!=w0", "Node.Hostname==w0", False),
        ("node.labels.zone==a", "node.labels.zone!=b", True),
        ("node.labels.zone==a", "node.labels.zone == A", True),
        ("node.labels.zone==a", "node.labels.Zone==b", True),
        ("node.hostname!=w0", "node.hostname!=w1", True),
        ("node.ip==10.0.0.0/8", "node.ip==10.1.0.0/16", True),
        ("node.ip==10.0.0.1", "node.ip==10.0.0.2", False),
        ("node.ip==10.1.0.0/16", "node.ip!=10.0.0.0/8", False),
    ],
)
def test_a_constraint_is_carried_over_unless_it_contradicts_a_restored_one(restored, added, is_carried):
    earlier, before, after = (spec(placement={"constraints": rules}) for rules in ([restored], [], [added]))

    constraints = carry_over(before, after, earlier).task_template.placement.constraints

    assert constraints == [restored, *[added] * is_carried]


def test_a_constraint_that_is_added_with_a_contradicting_one_is_carried_over():
    rules = ["node.hostname==w0"], [], ["node.hostname==w1", "node.role==worker"]
    earlier, before, after = (spec(placement={"constraints": constraints}) for constraints in rules)

    constraints = carry_over(before, after, earlier).task_template.placement.constraints

    assert constraints == ["node.hostname==w0", "node.role==worker"]


def test_a_fix_of_a_releases_constraint_is_not_carried_over():
    earlier, before, after = (spec(placement={"constraints": [f"node.hostname==w{n}"]}) for n in range(3))

    assert carry_over(before, after, earlier) == earlier
