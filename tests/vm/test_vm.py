"""The playbooks on virtual machines, with a kernel, systemd, IPVS and a Docker Engine of their own.

For many minutes, and so on demand: `python -m pytest -m vm tests/vm`, as root, with Ansible (the extra
`deploy`) and the packages user-mode-linux, debootstrap and openssh-client. In the order of a swarm's life.
"""

from __future__ import annotations

import re
import urllib.request
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.deploy.playbook_swarm import AnsibleSwarm, changes, until
from tests.vm.lab import NODES, bare_machines, why_not
from tests.vm.machines import VirtualMachines

TIMEOUT_SECONDS = 300.0
REQUEST_TIMEOUT_SECONDS = 30.0

pytestmark = [pytest.mark.vm, pytest.mark.root, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def site() -> Iterator[AnsibleSwarm]:
    if reason := why_not():
        pytest.skip(reason)
    with bare_machines() as here:
        yield here


def members(*names: str) -> set[str]:
    return {f"{name} Ready Active manager" for name in names}


def until_members(site: AnsibleSwarm, requested: str, desired: set[str]) -> None:
    def so() -> bool:
        # While it boots, its daemon does not answer.
        with suppress(AssertionError):
            return site.nodes(requested) == desired
        return False

    until(so, f"{requested} sees {desired}", timeout=TIMEOUT_SECONDS)


def until_three_replicas_run_on(site: AnsibleSwarm, *names: str) -> None:
    until(
        lambda: sum(len(site.containers(name)) for name in names) == 3,
        f"three replicas on {names}",
        timeout=TIMEOUT_SECONDS,
    )


def answers(site: AnsibleSwarm, name: str) -> bool:
    """Whether the published port does there."""
    url = f"http://{site.machines.address(name)}:8080/passwd"
    with suppress(OSError), urllib.request.urlopen(url, timeout=REQUEST_TIMEOUT_SECONDS) as response:
        return bool(response.read().startswith(b"root:"))
    return False


def balanced_to(site: AnsibleSwarm, name: str) -> int:
    """To how many tasks the kernel there leads the published port."""
    table = site.machines.run(name, "sh", "-c", "nsenter --net=$(echo /run/netns/*-ingress) ipvsadm -Ln")
    assert ":8080 rr" in table
    return len(re.findall(r"-> \S+:80 +Masq", table))


def test_bare_machines_become_a_swarm(site: AnsibleSwarm) -> None:
    site.play("site")

    until_members(site, "node2", members(*NODES))
    # Here a program takes seconds to start, and three of them may be all that a machine does: a
    # daemon that starts again must not be given up before, or its tasks run elsewhere.
    site.swarmlet("node1", "swarm", "update", "--dispatcher-heartbeat", "15s")


def test_a_second_run_changes_nothing(site: AnsibleSwarm) -> None:
    assert changes(site.play("site")) == dict.fromkeys(NODES, 0)


def test_a_published_port_answers_on_every_machine_by_ipvs(site: AnsibleSwarm) -> None:
    site.serve(replicas=3)

    assert [len(site.containers(name)) for name in NODES] == [1, 1, 1]
    assert [answers(site, name) for name in NODES] == [True] * 3
    assert [balanced_to(site, name) for name in NODES] == [3, 3, 3]


def test_systemd_starts_a_killed_daemon_again_and_its_tasks_run_on(site: AnsibleSwarm) -> None:
    before = site.containers("node2")

    site.machines.run("node2", "systemctl", "kill", "--signal=KILL", "swarmlet")

    state = ("systemctl", "show", "swarmlet", "--property=NRestarts,ActiveState", "--value")
    until(
        lambda: site.machines.run("node2", *state).split() == ["1", "active"],
        "another daemon",
        timeout=TIMEOUT_SECONDS,
    )
    assert site.containers("node2") == before


def test_the_daemon_stops_cleanly_and_its_tasks_run_on(site: AnsibleSwarm) -> None:
    before = site.containers("node2")

    site.machines.run("node2", "systemctl", "stop", "swarmlet")

    state = ("systemctl", "show", "swarmlet", "--property=Result,ActiveState", "--value")
    assert sorted(site.machines.run("node2", *state).split()) == ["inactive", "success"]
    assert site.containers("node2") == before
    site.machines.run("node2", "systemctl", "start", "swarmlet")
    until_members(site, "node2", members(*NODES))


def test_replicas_of_a_machine_without_power_run_elsewhere(site: AnsibleSwarm) -> None:
    site.machines.power_off(["node3"])

    until_members(site, "node1", members("node1", "node2") | {"node3 Down Active manager"})
    until_three_replicas_run_on(site, "node1", "node2")
    assert answers(site, "node1") and answers(site, "node2")


def test_a_machine_that_has_power_again_comes_back_by_itself(site: AnsibleSwarm) -> None:
    site.machines.boot("node3")

    until_members(site, "node3", members(*NODES))
    until(lambda: answers(site, "node3"), "node3 answers at the port", timeout=TIMEOUT_SECONDS)
    assert balanced_to(site, "node3") == 3


def test_a_machine_can_be_shut_down_and_switched_on_again(site: AnsibleSwarm) -> None:
    assert isinstance(site.machines, VirtualMachines)

    site.machines.halt("node1")

    until_members(site, "node2", members("node2", "node3") | {"node1 Down Active manager"})
    until_three_replicas_run_on(site, "node2", "node3")
    site.machines.boot("node1")
    until_members(site, "node1", members(*NODES))
