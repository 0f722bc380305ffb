"""Two virtual machines from `system install --as-docker` to `uninstall`, with plain `docker` in between.

On demand: `python -m pytest -m vm tests/vm/test_as_docker.py`, as root, with the packages user-mode-linux,
debootstrap and openssh-client. The tests run in order.
"""

from __future__ import annotations

import tempfile
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from tests.deploy.playbook_swarm import until
from tests.deploy.wheels import build_wheel, pack_requirements
from tests.engine.engine import root_file_system
from tests.vm import disk_image
from tests.vm.lab import why_not
from tests.vm.machines import VirtualMachines

pytestmark = [pytest.mark.vm, pytest.mark.root, pytest.mark.timeout(1800)]

NODES = ("node1", "node2")
WAIT_SECONDS = 600.0
STACK = """
version: "3.8"
services:
  web:
    image: web:1
    command: [sh, -c, "trap exit TERM; httpd -f -p 80 -h /etc & wait"]
    ports: ["8080:80"]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    deploy: {mode: global}
"""


@pytest.fixture(scope="module")
def machines():
    if reason := why_not():
        pytest.skip(reason)
    machines = VirtualMachines(Path(tempfile.mkdtemp(prefix="swvm-")))
    try:
        pack_requirements(machines.directory / "wheels")
        build_wheel(machines.directory)
        disk_image.make_prepared(machines.directory, wheels=machines.directory / "wheels", key=machines.key)
        machines.boot(*NODES)
        yield machines
    finally:
        machines.close()


def on_both(machines, script: str, stdin: bytes = b"") -> list[str]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda name: machines.run(name, "sh", "-ec", script, stdin=stdin), NODES))


def until_the_stack_is_whole(machines) -> None:
    def is_whole() -> bool:
        with suppress(OSError, AssertionError):
            for name in NODES:
                urllib.request.urlopen(f"http://{machines.address(name)}:8080/passwd", timeout=30).close()
            # Through the socket that the task on the manager has mounted.
            pid = "$(docker inspect -f '{{.State.Pid}}' $(docker ps -q))"
            ask = f"docker -H unix:///proc/{pid}/root/var/run/docker.sock service ls"
            has_task = bool(machines.run("node2", "docker", "ps", "-q"))
            return has_task and " 2/2 " in machines.run("node1", "sh", "-ec", ask)
        return False

    until(is_whole, "the stack is whole", timeout=WAIT_SECONDS, pause=5.0)


def test_install_sets_up_the_kernel_and_takes_dockers_socket(machines):
    on_both(machines, "systemctl start docker; docker import - web:1", root_file_system())

    output = on_both(machines, "/opt/swarmlet/bin/swarmlet system install --as-docker 2>&1")

    assert all("Swarmlet answers at /run/docker.sock" in each and "WARNING" not in each for each in output), (
        output
    )
    assert on_both(machines, "cat /proc/sys/net/netfilter/nf_conntrack_max") == ["1048576\n"] * 2
    assert on_both(machines, "cat /proc/sys/net/netfilter/nf_conntrack_buckets") == ["262144\n"] * 2


def test_plain_docker_makes_a_swarm_and_deploys_a_stack(machines):
    # Programs take seconds to start here.
    init = ("--advertise-addr", machines.address("node1"), "--dispatcher-heartbeat", "15s")
    output = machines.run("node1", "docker", "swarm", "init", *init)
    machines.run("node2", *next(line for line in output.splitlines() if "--token" in line).split())
    deploy = ("docker", "stack", "deploy", "--resolve-image", "never", "-c", "-", "site")
    machines.run("node1", *deploy, stdin=STACK.encode())

    until_the_stack_is_whole(machines)
    assert sorted(machines.run("node1", "swarmlet", "node", "ls", "--format={{.Hostname}}").split()) == [
        *NODES
    ]


@pytest.mark.parametrize("name", NODES)
def test_the_stack_is_back_after_a_reboot(machines, name):
    machines.halt(name)
    machines.boot(name)

    until_the_stack_is_whole(machines)


def test_uninstall_gives_the_engine_its_socket_back(machines):
    on_both(machines, "docker swarm leave --force; swarmlet system uninstall")

    assert on_both(machines, "docker run --rm web:1 echo bare") == ["bare\n"] * 2
    assert on_both(machines, "find /etc /usr/local /run/docker* -name '*swarmlet*'") == [""] * 2
