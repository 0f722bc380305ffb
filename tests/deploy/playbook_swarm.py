"""Machines that the playbooks make a swarm of: the inventory, `play`, and what to ask of them."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.machines import Machines, machines_in_memory
from tests.deploy.wheels import pack_requirements
from tests.engine.engine import root_file_system

ANSIBLE = Path(__file__).parents[2] / "ansible"
PLAYBOOK = Path(sys.executable).with_name("ansible-playbook")


def why_not(*programs: str) -> str | None:
    """Why machines that take these programs cannot be made and set up here; None when they can."""
    if os.geteuid() != 0 or not PLAYBOOK.exists() or not all(map(shutil.which, programs)):
        return f"needs root, Ansible (the extra `deploy`) and {', '.join(programs)}"
    return None


class AnsibleSwarm:
    """The machines of one inventory."""

    def __init__(self, machines: Machines, managers: Sequence[str], workers: Sequence[str] = ()) -> None:
        self.machines = machines
        self.names = (*managers, *workers)
        self._inventory = machines.directory / "hosts.json"
        groups = {
            group: {
                "hosts": {
                    name: {"ansible_host": machines.address(name), "swarmlet_labels": {"rack": name[-1]}}
                    for name in names
                }
            }
            for group, names in (("managers", managers), ("workers", workers))
        }
        settings = {
            "ansible_user": "root",
            "ansible_python_interpreter": "/usr/bin/python3",
            "ansible_ssh_private_key_file": str(machines.key),
            "ansible_ssh_common_args": "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null",
            "swarmlet_address": "{{ ansible_host }}",
            "swarmlet_daemon_flags": ["--metrics-addr={{ ansible_host }}:9323"],
            "swarmlet_find_links": "/srv/wheels",
            "swarmlet_kernel_settings": False,
        }
        self._inventory.write_text(json.dumps({"all": {"children": groups, "vars": settings}}))

    def play(self, name: str, *options: str, status: int = 0) -> str:
        """Runs a playbook of ansible/, or one that is named by its whole path, with all that it could say of
        its tasks; returns what it wrote.
        """
        done = subprocess.run(
            [PLAYBOOK, "-vvv", "-i", self._inventory, ANSIBLE / f"{name}.yml", *options],
            env={**os.environ, "ANSIBLE_CONFIG": str(ANSIBLE / "ansible.cfg")},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == status, done.stdout[-5000:] + done.stderr[-2000:]
        return done.stdout

    def swarmlet(self, node: str, *words: str) -> str:
        return self.machines.run(node, "swarmlet", *words)

    def serve(self, replicas: int) -> None:
        """A service `web` that shows /etc on port 8080 of all nodes. Returns when it does."""
        for node in self.names:
            self.machines.run(node, "docker", "import", "-", "web:1", stdin=root_file_system())
        self.swarmlet(
            *(self.names[0], "service", "create", "--name", "web", "--replicas", str(replicas)),
            *("--publish", "8080:80", "--no-resolve-image", "--update-monitor", "500ms"),
            *("web:1", "busybox", "httpd", "-f", "-p", "80", "-h", "/etc"),
        )

    def read(self, node: str, place: str) -> str:
        """What is at PORT/PATH of a node."""
        with urllib.request.urlopen(f"http://{self.machines.address(node)}:{place}") as response:
            return str(response.read(), "utf-8")

    def nodes(self, requested: str) -> set[str]:
        template = (
            "{{.Hostname}} {{.Status}} {{.Availability}} {{if .ManagerStatus}}manager{{else}}worker{{end}}"
        )
        return set(self.swarmlet(requested, "node", "ls", "--format", template).splitlines())

    def containers(self, node: str) -> set[str]:
        return set(self.machines.run(node, "docker", "ps", "--quiet", "--no-trunc").split())


def until(true: Callable[[], bool], what: str, *, timeout: float = 60.0, pause: float = 0.5) -> None:
    """Asks until it is so: a machine that boots announces itself by no event here."""
    deadline = time.monotonic() + timeout
    while not true():
        assert time.monotonic() < deadline, f"after {timeout:.0f} s still not: {what}"
        time.sleep(pause)


def changes(output: str) -> dict[str, int]:
    """What a playbook's run changed, by host."""
    return {name: int(count) for name, count in re.findall(r"(?m)^(\S+) +: ok=\d+ +changed=(\d+)", output)}


@contextmanager
def bare_site(managers: Sequence[str], workers: Sequence[str] = ()) -> Iterator[AnsibleSwarm]:
    """Nothing of Swarmlet is on the machines yet. Skips the test where there can be none."""
    if reason := why_not("sshd"):
        pytest.skip(reason)
    with machines_in_memory() as machines:
        pack_requirements(machines.directory / "wheels")
        machines.boot(*managers, *workers)
        yield AnsibleSwarm(machines, managers, workers)
