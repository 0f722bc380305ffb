"""The flags and Compose keys of a disruption budget.

tests/sim/stories/services/test_budget.py has what it does.
"""

import json

import pytest

from swarmlet.api import pb

CREATE = ("service", "create", "--detach", "--no-resolve-image", "--name", "db")
UPDATE = ("service", "update", "--detach")
IN_GROUP = ("--max-unavailable", "1", "--max-unavailable-group", "etcd")


def budget(cluster, name="db"):
    return json.loads(cluster.run("service", "inspect", name).stdout)[0]["Spec"].get("DisruptionBudget")


def test_a_budget_is_set_shown_kept_changed_and_removed(cluster):
    cluster.run(*CREATE, *IN_GROUP, "image")
    pretty = cluster.run("service", "inspect", "--pretty", "db").stdout
    assert "DisruptionBudget:\n Max unavailable: 1\n Group:\t\tetcd\n" in pretty

    for flags, expected in (
        (("--replicas", "3"), {"MaxUnavailable": 1, "Group": "etcd"}),
        (("--max-unavailable", "0"), {"MaxUnavailable": 0, "Group": "etcd"}),
        (("--max-unavailable-group", ""), {"MaxUnavailable": 0}),
        (("--max-unavailable", "off"), None),
    ):
        assert cluster.run(*UPDATE, *flags, "db").exit_code == 0
        assert budget(cluster) == expected


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (("--max-unavailable", "-1"), '--max-unavailable must be a whole number or "off"'),
        (("--max-unavailable", "50%"), '--max-unavailable must be a whole number or "off"'),
        (("--max-unavailable-group", "etcd"), "--max-unavailable-group needs --max-unavailable"),
        (("--max-unavailable", "1", "--max-unavailable-group", "a b"), "must be a name"),
        (("--max-unavailable", "1", "--mode", "global"), "needs a replicated service"),
        (("--max-unavailable", "0", "--mode", "replicated-job"), "needs a replicated service"),
    ],
)
def test_an_unsatisfiable_disruption_budget_is_refused(cluster, flags, error):
    result = cluster.run(*CREATE, *flags, "image")

    assert result.exit_code != 0 and error in result.stderr and not list(cluster.view.services)


@pytest.mark.parametrize(
    "words",
    [
        ("stack", "deploy", "--resolve-image", "never", "-c", "compose.yaml", "kv"),
        ("compose", "-p", "kv", "up", "--pull", "never"),
    ],
    ids=["stack deploy", "compose up"],
)
def test_a_compose_file_sets_and_removes_a_budget(cluster, tmp_path, words):
    def deploy(keys):
        (tmp_path / "compose.yaml").write_text(f"services: {{db: {{image: a, x-swarmlet: {{{keys}}}}}}}")
        return cluster.run(*words)

    assert "max_unavailable_group needs max_unavailable" in deploy("max_unavailable_group: etcd").stderr
    deploy("max_unavailable: 0, max_unavailable_group: etcd")
    assert cluster.service("kv_db").spec.disruption_budget == pb.DisruptionBudget(group="etcd")
    deploy("")
    assert budget(cluster, "kv_db") is None
