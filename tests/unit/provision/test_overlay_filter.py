"""An upgrade turns on an overlay filter that nobody has set, but only if it would drop no node's packets."""

import pytest
from click.testing import CliRunner

from swarmlet import version
from swarmlet.api import pb
from swarmlet.provision import playbook
from tests.unit.provision.swarm import NAMES, nodes

UPGRADE = ("node", "upgrade", "--no-drain", "--wait-timeout", "1ms")


@pytest.fixture
def objects():
    return list(nodes("0.12.0"))


@pytest.fixture
def reports(cluster):
    """The nodes' reports by name. One node has no overlays, and the others accept all nodes."""
    reports = {name: pb.NodeNetworkReport(node_id=name) for name in NAMES}
    for name in NAMES[:-1]:
        reports[name].report.filter_accepts_all_nodes = True
    reports[NAMES[-1]].report.without_overlays = "tasks run as processes"
    cluster.fixture.reports.reports = list(reports.values())
    return reports


def is_on(cluster):
    return cluster.view.cluster().spec.overlay_filter


def test_the_filter_is_turned_on_once_the_last_node_is_upgraded(cluster, hosts, reports):
    assert "filter" not in cluster.run(*UPGRADE, *NAMES[1:]).output
    assert not is_on(cluster)

    assert "The overlay filter is on now" in cluster.run(*UPGRADE).stdout

    assert is_on(cluster)
    assert "filter" not in cluster.run(*UPGRADE).output


@pytest.mark.parametrize("has_reported", [True, False])
def test_the_filter_stays_off_until_every_node_accepts_all_others(cluster, hosts, reports, has_reported):
    reports["two"].report.filter_accepts_all_nodes = False
    if not has_reported:
        reports["two"].ClearField("report")

    result = cluster.run(*UPGRADE)

    assert result.exit_code == 0 and not is_on(cluster)
    assert "stays off" in result.stderr and "every node on two." in result.stderr
    reports["two"].report.filter_accepts_all_nodes = True
    cluster.run(*UPGRADE)
    assert is_on(cluster)


def test_a_filter_that_the_user_has_turned_off_stays_off(cluster, hosts, reports):
    cluster.run("swarm", "update", "--overlay-filter", "off")
    cluster.run("swarm", "update", "--task-history-limit", "3")

    result = cluster.run(*UPGRADE)

    assert result.exit_code == 0 and "filter" not in result.output and not is_on(cluster)


def test_the_playbook_turns_the_filter_on_too(cluster, hosts, reports, monkeypatch):
    monkeypatch.setattr(playbook, "default_host", lambda: str(cluster.socket))
    for name in NAMES:
        hosts.set_version(name, version.current())

    result = CliRunner().invoke(playbook.steps, ["--timeout", "0", "finish", "one", version.current()])

    assert result.exit_code == 0 and is_on(cluster), result.output
