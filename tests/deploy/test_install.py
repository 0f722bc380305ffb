"""The installation by hand, and `system install`, on a machine with systemd. The tests run in order."""

import re
import subprocess
import sys

import pytest

from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.engine.engine import root_file_system

pytestmark = [pytest.mark.root, pytest.mark.deploy, pytest.mark.timeout(600)]

PROGRAM = "/opt/swarmlet/current/bin/swarmlet"
BY_HAND = "sh /srv/wheels/bootstrap.sh install"
# The machine shares its kernel with this one.
INSTALL = f"{PROGRAM} system install --no-kernel-settings"
TRACES = (
    "find /etc /usr/local /run -xdev -name '*swarmlet*' | grep -v '^/run/systemd\\|^/run/docker/[^p]' | sort"
)
INODE = "stat -c %i /run/swarmlet/docker.sock"
IDLE = "web:1 sh -c 'trap exit TERM; sleep 3600 & wait'"


class Host:
    def __init__(self, machines):
        self.machines = machines
        self.traces = self.sh(TRACES)

    def sh(self, script: str, stdin: bytes = b"") -> str:
        return self.machines.run("node1", "sh", "-ec", f"exec 2>&1; cd /; {script}", stdin=stdin).strip()

    def refusal(self, command: str) -> str:
        return self.sh(f"! {command}")

    def is_swarm_at_mount(self, name: str) -> bool:
        """Whether the container's /var/run/docker.sock is a socket that the daemon answers at."""
        pid = f"$(docker inspect -f '{{{{.State.Pid}}}}' $(docker ps -qf name={name}))"
        return "web" in self.sh(f"docker -H unix:///proc/{pid}/root/var/run/docker.sock service ls || true")


@pytest.fixture(scope="module")
def host():
    if reason := why_not("sshd", "dockerd", "docker", "busybox"):
        pytest.skip(reason)
    with machines_in_memory() as machines:
        subprocess.run(
            [sys.executable, "-m", "swarmlet", "system", "bundle", machines.directory / "wheels"], check=True
        )
        machines.boot("node1")
        yield Host(machines)


def test_nothing_changes_if_a_check_fails_or_in_a_dry_run(host):
    assert re.search(r"Start the engine.*\nNothing was changed", host.refusal(BY_HAND))
    host.sh("systemctl enable --now docker; docker import - web:1", stdin=root_file_system())

    output = host.sh(f"{BY_HAND} --dry-run")

    assert "Would write /etc/sysctl.d/60-swarmlet.conf\n" in output
    assert output.endswith("Would start the daemon")
    assert host.sh(TRACES) == host.traces


def test_without_systemd_init_scripts_run_the_daemon_and_its_socket_outlives_it(host):
    script = f"""
        mount -t tmpfs tmpfs /run/systemd
        {BY_HAND} --no-kernel-settings >/dev/null; {INSTALL} | grep Nothing
        ls /etc/rc2.d | grep -c swarmlet
        /etc/init.d/swarmlet stop; /etc/init.d/swarmlet-sockets start; {INODE}
        /etc/init.d/swarmlet start; {INODE}
        docker -H unix:///run/swarmlet/docker.sock info -f '{{{{.Swarm.LocalNodeState}}}}'
        swarmlet system uninstall >/dev/null
    """

    again, links, before, after, state = host.sh("unshare --mount sh -e", script.encode()).splitlines()[-5:]

    assert (again, links, before, state) == ("Nothing to change.", "2", after, "inactive")
    assert host.sh(TRACES) == host.traces


def test_install_starts_the_daemon_and_a_second_run_changes_nothing(host):
    assert "Started the daemon" in host.sh(f"umask 077; {BY_HAND} --no-kernel-settings")

    assert "Nothing to change" in host.sh(INSTALL)
    assert host.sh("stat -c '%G %a' /run/swarmlet/*.sock").splitlines() == ["swarmlet 660"] * 2
    assert host.sh("stat -c %a /usr/local/share/man/man1/swarmlet-system-install.1") == "644"
    host.sh(f"swarmlet swarm init --advertise-addr {host.machines.address('node1')}")
    host.sh("swarmlet swarm update --dispatcher-heartbeat 30s")


def test_new_flags_restart_the_daemon_and_a_task_keeps_its_socket(host):
    mount = "--mount type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock"
    host.sh(f"swarmlet service create -q --name web --no-resolve-image --update-monitor 1s {mount} {IDLE}")
    before = host.sh(f"docker ps -q; {INODE}")

    host.sh("echo SWARMLET_OPTIONS=--no-such-flag >/etc/default/swarmlet")
    assert "invalid SWARMLET_OPTIONS" in host.refusal(INSTALL)
    host.sh("echo SWARMLET_OPTIONS=--log-format=json >/etc/default/swarmlet")
    assert host.sh(INSTALL).splitlines()[-1] == "Restarted the daemon"

    assert host.is_swarm_at_mount("web")
    assert host.sh(f"docker ps -q; {INODE}") == before


def test_a_command_of_another_user_ends_when_its_client_is_gone(host):
    count = "docker top $(docker ps -q) | grep -c 'sleep 77' || true"
    host.sh("systemd-run --unit=client swarmlet service exec --user web web sleep 77777")
    until(lambda: host.sh(count) == "1", "the command runs")

    host.sh("systemctl stop client")

    until(lambda: host.sh(count) == "0", "the command has ended")


def test_installed_as_docker_the_plain_docker_client_reaches_the_swarm_even_after_a_boot(host):
    host.sh(
        f"docker run -d --name plain --restart always -v /var/run/docker.sock:/var/run/docker.sock {IDLE}"
    )
    assert "stops its running containers (2)" in host.refusal(f"{INSTALL} --as-docker")

    host.sh(f"{INSTALL} --as-docker --force")

    assert host.sh("docker service ls --format '{{.Name}}'; stat -c %G /run/docker.sock") == "web\ndocker"
    assert host.is_swarm_at_mount("plain")
    assert "Nothing to change" in host.sh(INSTALL)
    host.sh("sync")
    host.machines.power_off(["node1"])
    host.machines.boot("node1")
    until(
        lambda: host.is_swarm_at_mount("plain") and host.is_swarm_at_mount("web"), "all is back", timeout=300
    )


def test_uninstall_gives_the_engine_its_socket_back_and_leaves_nothing(host):
    assert "swarm leave" in host.refusal("swarmlet system uninstall")
    host.sh("docker swarm leave --force; docker rm -f plain; rm /etc/default/swarmlet")

    assert "Kept /var/lib/swarmlet" in host.sh("swarmlet system uninstall")

    assert host.sh("docker images -q web:1")
    assert host.sh(TRACES) == host.traces
    assert "Nothing to change" in host.sh(f"{PROGRAM} system uninstall")
