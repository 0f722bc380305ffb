"""The tutorial's commands in a Python that lacks what a Mac lacks, with namespaces in place of guests.

The installer, systemd, the engines, ssh, and QEMU's switch and user network are real. The tests run in order.
"""

import json
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from swarmlet.lab import cluster, pidfiles, processes
from tests.deploy.playbook_swarm import why_not
from tests.engine.engine import root_file_system
from tests.vms.user import NODES, WEB, user_without_network

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(1800)]

MAC = Path(__file__).with_name("mac")
PROXY_PORT = 3128
SERVER = "echo version 2 >/tmp/index.html; trap exit TERM; busybox httpd -f -p 80 -h /tmp & wait"
DATABASE = "trap 'echo saved >>/data/log; exit' TERM; echo started >>/data/log; sleep 9999 & wait"


@pytest.fixture(scope="module")
def user():
    if reason := why_not("sshd", "ssh", "dockerd", "docker", "qemu-system-x86_64", "qemu-img", "curl"):
        pytest.skip(reason)
    with tempfile.TemporaryDirectory(prefix="swmac-", dir="/dev/shm") as guests:
        Path(guests, "wheels").mkdir()
        try:
            with user_without_network(0) as made:
                made.poll_seconds = 1.0
                install_qemu(made.home / "brew", guests)
                path = f"{made.home}/brew/bin:{Path(sys.executable).parent}:/usr/bin"
                made.prefix += [f"PATH={path}", f"PYTHONPATH={MAC}", f"http_proxy=127.0.0.1:{PROXY_PORT}"]
                made.prefix += ["no_proxy=127.0.0.1", f"SWARMLET_LAB_DIR={made.lab}"]
                made.run("qemu-img create -f qcow2 image.qcow2 1G")
                yield made
        finally:
            processes.remove_groups(Path(guests).name)


def install_qemu(prefix: Path, guests: str) -> None:
    program, firmware = prefix / "bin/qemu-system-aarch64", prefix / "share/qemu/edk2-aarch64-code.fd"
    for file in (program, firmware):
        file.parent.mkdir(parents=True)
        file.touch(0o755)
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -I {MAC}/qemu.py {guests} "$@"\n')


def create(user, name: str, flags: str, script: str) -> None:
    command = f"lab.invalid/busybox busybox sh -c {shlex.quote(script)}"
    user.run(f"swarmlet service create --no-resolve-image --name {name} {flags} {command}")


def logged_in(user, port: int) -> bool:
    return user.attempt(f"curl -fsm 20 -b cookies http://127.0.0.1:{port}/api/who").stdout.startswith("{")


def test_lab_commands_without_the_vms_flag_suggest_it(user):
    for command in ("demo", "up"):
        assert f"`swarmlet lab {command} --vms`" in user.attempt(f"swarmlet lab {command}").stderr


def test_the_lab_starts_and_serves(user):
    assert "3 managers ready" in user.run("swarmlet lab up --vms --image image.qcow2")
    # Other tests may keep this computer busy.
    user.run("swarmlet swarm update --dispatcher-heartbeat 3s")
    (user.home / "files.tar").write_bytes(root_file_system())
    user.run("swarmlet lab image load --name lab.invalid/busybox files.tar")

    create(user, "web", "--replicas 3 --publish 8080:80", SERVER)

    user.until_served_by(NODES)


def test_a_burst_of_connections_overflows_no_queue(user):
    burst = f"curl -s --parallel --parallel-immediate --parallel-max 50 {' '.join([WEB] * 50)}"

    assert user.run(burst) == "version 2\n" * 50

    assert user.run("nstat -asz TcpExtListenOverflows").split()[-2] == "0"


def test_machines_use_the_proxy_of_the_host(user):
    serving = ["python", "-Ium", "http.server", "--bind=127.0.0.1", str(PROXY_PORT)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([*user.prefix, *serving], cwd=user.home, **pipes) as proxy:
        proxy.stdout.readline()
        user.attempt("swarmlet lab exec manager2 curl -sm 20 http://packages.invalid/list")
        proxy.kill()

        assert b"GET http://packages.invalid/list" in proxy.stderr.read()
    of_engine = user.run("swarmlet lab exec manager2 docker info --format {{.HTTPProxy}}")
    assert of_engine == f"http://192.168.76.2:{PROXY_PORT}\n"


def test_a_guests_clock_is_corrected_after_the_host_slept(user):
    user.run("swarmlet lab exec manager3 sh -c 'echo 28800 >/run/slept'")

    user.until(lambda: abs(int(user.run("swarmlet lab exec manager3 cat /run/slept"))) < 60, "the right time")


def test_a_dead_forwarder_is_started_again(user):
    user.kill_forwarder()

    assert "was started again" in user.attempt("swarmlet lab status").stderr
    user.until_served_by(NODES)


def test_the_dashboard_outlives_its_manager_and_returns_to_it(user):
    def log_in() -> bool:
        """Whether a link of the shell's manager works at the first manager's port."""
        secret = json.dumps({"secret": user.run("swarmlet dashboard").strip().partition("#")[2]})
        origin = "http://127.0.0.1:8377"
        user.attempt(f"curl -sm 20 -c cookies -H Origin:{origin} --json '{secret}' {origin}/api/login")
        return logged_in(user, 8377)

    assert log_in()

    user.run("swarmlet lab kill manager1")

    user.until(log_in, "another manager's dashboard")
    user.until_served_by(NODES[1:])
    user.run("swarmlet lab start manager1")
    user.until_served_by(NODES)
    user.until(lambda: "manager1" in user.run("swarmlet lab env") and log_in(), "manager1's dashboard")


def test_a_stopped_lab_starts_with_its_services_and_data(user):
    create(user, "db", "--mount src=data,dst=/data --restart-condition on-failure", DATABASE)

    user.run("swarmlet lab stop")

    user.assert_stopped()
    assert "3 nodes ready" in user.run("swarmlet lab start")
    user.until_served_by(NODES)
    read = "swarmlet exec db busybox cat /data/log"
    user.until(lambda: user.attempt(read).stdout.split() == ["started", "saved", "started"], "the data")


def test_after_a_reboot_the_first_machine_may_start_alone(user):
    user.reboot()
    user.assert_stopped()

    user.run("swarmlet lab start manager1")

    assert "3 nodes ready" in user.run("swarmlet lab start")
    user.until_served_by(NODES)


def test_down_leaves_nothing(user):
    pids = pidfiles.find_all(user.lab)

    user.run("swarmlet lab down")

    assert {processes.state(pid) for pid in pids} <= {"", "Z"}
    assert cluster.traces(user.lab) == []
