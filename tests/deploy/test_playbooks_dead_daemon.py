"""The playbooks on nodes whose daemon is dead, with releases in another directory. The tests run in order."""

from collections.abc import Iterator

import pytest

from tests.deploy.playbook_swarm import AnsibleSwarm, bare_site

pytestmark = [pytest.mark.deploy, pytest.mark.root, pytest.mark.timeout(1200)]

DIRECTORY = "/usr/local/lib/swarmlet"
SETTINGS = ("--extra-vars", f"swarmlet_directory={DIRECTORY}")
WHOLE = {"node1 Ready Active manager", "node2 Ready Active worker"}


@pytest.fixture(scope="module")
def site() -> Iterator[AnsibleSwarm]:
    with bare_site(["node1"], ["node2"]) as swarm:
        yield swarm


@pytest.fixture(scope="module", autouse=True)
def bare_traces(site: AnsibleSwarm) -> set[str]:
    return site.traces("node2")


def damage(site: AnsibleSwarm, name: str, module: str) -> None:
    """Deletes a module of the node's release, and has its daemon start again."""
    script = f"rm {DIRECTORY}/current/lib/*/site-packages/swarmlet/{module}; ! systemctl restart swarmlet"
    site.machines.run(name, "sh", "-ec", script)


def test_site_yml_starts_a_daemon_that_a_wrong_flag_has_stopped(site: AnsibleSwarm) -> None:
    site.play("site", *SETTINGS)
    script = "echo SWARMLET_OPTIONS=--wrong >/etc/default/swarmlet; ! systemctl restart swarmlet"
    site.machines.run("node2", "sh", "-ec", script)

    site.play("site", *SETTINGS, "--limit", "node2")

    assert site.machines.run("node2", "systemctl", "is-active", "swarmlet").strip() == "active"


def test_site_yml_points_to_upgrade_yml_which_brings_back_the_only_manager_and_a_worker(
    site: AnsibleSwarm,
) -> None:
    for name in site.names:
        damage(site, name, "node/daemon.py")

    assert "Run upgrade.yml" in " ".join(site.play("site", *SETTINGS, status=2).split())
    site.play("upgrade", *SETTINGS, "--check")
    site.play("upgrade", *SETTINGS)

    assert site.nodes("node1") == WHOLE


def test_a_release_that_does_not_start_is_removed_without_a_trace(
    site: AnsibleSwarm, bare_traces: set[str]
) -> None:
    damage(site, "node2", "__main__.py")

    site.play("remove", *SETTINGS, "--limit", "node2", "--extra-vars", "confirm=yes")

    assert site.nodes("node1") == {"node1 Ready Active manager"}
    assert site.traces("node2") == bare_traces
