"""The playbooks on a host whose python3 has become another version, as after a distribution's upgrade."""

import pytest

from tests.deploy.playbook_swarm import bare_site, until

pytestmark = [pytest.mark.deploy, pytest.mark.root, pytest.mark.timeout(1200)]

# An environment follows python3, and then looks for its packages under that version's name.
CHANGE_PYTHON = (
    "cd /opt/swarmlet/current/lib && mv python3.* python3.0 && systemctl restart --no-block swarmlet"
)


def test_site_yml_points_to_upgrade_yml_which_repairs_the_only_manager():
    with bare_site(["node1"]) as site:
        site.play("site")
        site.machines.run("node1", "sh", "-c", CHANGE_PYTHON)

        assert "Run upgrade.yml" in site.play("site", status=2)
        site.play("upgrade")

        until(lambda: site.nodes("node1") == {"node1 Ready Active manager"}, "the node is back")
