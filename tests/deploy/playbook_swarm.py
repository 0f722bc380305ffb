"""Machines that the playbooks make a swarm of: the inventory, `play`, and what to ask of them."""

import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.machines import Machines, machines_in_memory
from tests.engine.engine import root_file_system

ANSIBLE = Path(__file__).parents[2] / "ansible"
PLAYBOOK = Path(sys.executable).with_name("ansible-playbook")
REQUEST_TIMEOUT_SECONDS = 10.0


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
            "swarmlet_kernel_settings": False,
        }
        self._inventory.write_text(json.dumps({"all": {"children": groups, "vars": settings}}))

    def play(self, name: str, *options: str, status: int = 0, checkout: Path = ANSIBLE.parent) -> str:
        """Runs a playbook of the checkout, or one at an absolute path; returns its verbose output."""
        playbooks = checkout / "ansible"
        done = subprocess.run(
            [PLAYBOOK, "-vvv", "-i", self._inventory, playbooks / f"{name}.yml", *options],
            env={**os.environ, "ANSIBLE_CONFIG": str(playbooks / "ansible.cfg")},
            stdin=subprocess.DEVNULL,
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

    def release(self, node: str) -> str:
        """Returns the name of the release that is selected there."""
        return Path(self.machines.run(node, "readlink", "/opt/swarmlet/current").strip()).name

    def traces(self, node: str) -> set[str]:
        """Returns the files there that are named after Swarmlet."""
        places = ("/etc", "/opt", "/usr/local", "/var/lib")
        return set(self.machines.run(node, "find", *places, "-name", "*swarmlet*").splitlines())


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
def asking(addresses: list[str]) -> Iterator[Callable[[], int]]:
    """Asks port 8080 of all addresses, again and again; every answer must come. Gives their number."""
    ended = threading.Event()
    failures: list[str] = []
    responses = [0]

    def ask(address: str) -> None:
        while not ended.wait(0.05):
            try:
                with urllib.request.urlopen(f"http://{address}:8080/passwd", timeout=REQUEST_TIMEOUT_SECONDS):
                    responses[0] += 1
            except OSError as error:
                failures.append(f"{address}: {error}")

    threads = [threading.Thread(target=ask, args=(address,)) for address in addresses]
    for thread in threads:
        thread.start()
    try:
        yield lambda: responses[0]
    finally:
        ended.set()
        for thread in threads:
            thread.join()
    assert failures == []


@contextmanager
def bare_site(
    managers: Sequence[str], workers: Sequence[str] = (), disk: Path | None = None
) -> Iterator[AnsibleSwarm]:
    """Nothing of Swarmlet is on the machines yet. Skips the test where there can be none."""
    if reason := why_not("sshd"):
        pytest.skip(reason)
    with machines_in_memory(disk) as machines:
        machines.boot(*managers, *workers)
        yield AnsibleSwarm(machines, managers, workers)
