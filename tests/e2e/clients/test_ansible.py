"""How the playbooks treat membership, against daemons on this machine. `tests/deploy` has real hosts."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.deploy.playbook_swarm import ANSIBLE, PLAYBOOK
from tests.freeport import free_port

pytestmark = [
    pytest.mark.skipif(not PLAYBOOK.exists(), reason="needs Ansible (the extra `deploy`)"),
    pytest.mark.timeout(300),
]


class Inventory:
    """Hosts whose Python talks to one daemon each. `addresses` overrides their `swarmlet_address`."""

    def __init__(self, daemons, managers, workers, **addresses):
        self._directory = daemons.directory
        groups = {"managers": {"hosts": {}}, "workers": {"hosts": {}}}
        for name in (*managers, *workers):
            node, python = daemons.nodes[name], self._directory / f"python-{name}"
            exports = f"SWARMLET_HOST={node.host} PATH={Path(sys.executable).parent}:$PATH"
            python.write_text(f'#!/bin/sh\nexport {exports}\nexec {sys.executable} "$@"\n')
            python.chmod(0o755)
            groups["managers" if name in managers else "workers"]["hosts"][name] = {
                "ansible_connection": "local",
                "ansible_become": False,
                "ansible_python_interpreter": str(python),
                "swarmlet_address": addresses.get(name, node.address),
            }
        (self._directory / "hosts.yml").write_text(yaml.safe_dump(groups))
        (self._directory / "current").symlink_to(sys.prefix)

    def site(self, *options, status):
        """Runs site.yml without its first play, which installs."""
        _, *plays = yaml.safe_load((ANSIBLE / "site.yml").read_text())
        (self._directory / "site.yml").write_text(yaml.safe_dump(plays))
        return self._play(self._directory / "site.yml", options, status)

    def check_removal(self, limit, *, status):
        """Runs remove.yml as a dry run, since it would uninstall Swarmlet from this machine."""
        settings = f"confirm=yes swarmlet_firewall=none swarmlet_directory={self._directory}"
        return self._play(ANSIBLE / "remove.yml", ("--check", "--limit", limit, "-e", settings), status)

    def _play(self, playbook, options, status):
        settings = {
            "ANSIBLE_CONFIG": str(ANSIBLE / "ansible.cfg"),
            "ANSIBLE_GATHERING": "explicit",
            "ANSIBLE_HOME": str(self._directory / "ansible"),
            "ANSIBLE_PIPELINING": "1",
            "ANSIBLE_REMOTE_TEMP": str(self._directory / "ansible"),
            "LC_ALL": "C.UTF-8",
        }
        done = subprocess.run(
            [PLAYBOOK, "-i", self._directory / "hosts.yml", playbook, *options],
            env=os.environ | settings,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == status, done.stdout[-5000:] + done.stderr[-2000:]
        return " ".join(done.stdout.split())


def a_swarm(daemons, manager, *workers):
    """Returns the command lines of the manager and its workers."""
    leader, *others = (daemons.ready(name) for name in (manager, *workers))
    leader.swarmlet("swarm", "init")
    token = leader.swarmlet("swarm", "join-token", "-q", "worker").strip()
    for other in others:
        other.swarmlet("swarm", "join", "--token", token, daemons.nodes[manager].cluster_address)
    return leader, *others


def members(manager):
    return set(manager.swarmlet("node", "ls", "--format", "{{.Hostname}}").split())


def state(node):
    return node.swarmlet("system", "info", "--format", "{{.Swarm.LocalNodeState}}").strip()


@pytest.mark.slow
def test_a_host_that_was_removed_from_the_swarm_fails_the_run_until_it_has_left(daemons):
    leader, removed = a_swarm(daemons, "manager1", "manager2")
    leader.swarmlet("node", "rm", "--force", "manager2")
    removed.until(lambda: state(removed) == "error", "it knows of its removal")
    inventory = Inventory(daemons, ["manager1"], ["manager2"])

    assert '"swarmlet swarm leave --force" on manager2' in inventory.site(status=2)

    removed.swarmlet("swarm", "leave", "--force")
    inventory.site(status=0)
    assert members(leader) == {"manager1", "manager2"}


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--limit", "manager3")], ids=["all hosts", "only the new one"])
def test_nobody_joins_while_the_managers_are_in_two_swarms(daemons, options):
    for name in ("manager1", "manager2"):
        a_swarm(daemons, name)
    new = daemons.ready("manager3")

    output = Inventory(daemons, ["manager1", "manager2"], ["manager3"]).site(*options, status=2)

    assert "manager2 is not in the swarm of manager1" in output
    assert state(new) == "inactive"


def test_a_worker_of_another_swarm_fails_the_run(daemons):
    a_swarm(daemons, "manager1")
    a_swarm(daemons, "manager2", "manager3")

    output = Inventory(daemons, ["manager1"], ["manager3"]).site(status=2)

    assert "manager3 is not in the swarm of manager1" in output


def test_a_worker_joins_over_ipv6(daemons):
    try:
        socket.create_server(("::1", 2377), family=socket.AF_INET6).close()
    except OSError as error:
        pytest.skip(f"needs [::1]:2377: {error}")
    leader, _ = (
        daemons.ready(name, flags=("--listen-addr", address, "--advertise-addr", address))
        for name, address in (("manager1", "[::1]:2377"), ("manager2", f"[::1]:{free_port()}"))
    )

    Inventory(daemons, ["manager1"], ["manager2"], manager1="::1", manager2="::1").site(status=0)

    assert members(leader) == {"manager1", "manager2"}


@pytest.mark.slow
def test_the_last_manager_is_removed_only_with_all_workers(daemons):
    a_swarm(daemons, "manager1", "manager2", "manager3")
    inventory = Inventory(daemons, ["manager1"], ["manager2", "manager3"])

    for limit in ("manager1", "manager1,manager2"):
        output = inventory.check_removal(limit, status=2)
        assert "would be left without a manager" in output and "Remove the node" not in output

    inventory.check_removal("managers,workers", status=0)


def test_the_last_manager_is_not_removed_in_favour_of_a_manager_of_another_swarm(daemons):
    a_swarm(daemons, "manager1", "manager3")
    a_swarm(daemons, "manager2")
    inventory = Inventory(daemons, ["manager1", "manager2"], ["manager3"])

    assert "would be left without a manager" in inventory.check_removal("manager1", status=2)
    inventory.check_removal("manager2", status=0)
