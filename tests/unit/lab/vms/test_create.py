"""`lab up --vms` says why it cannot go on, and leaves nothing. Its machines have empty disks."""

import asyncio
import os
import pty
import shutil
import signal
import socket
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import psutil
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmlet.lab import cluster, example, layout, processes, show
from swarmlet.lab.vms import create, demo, disks, machine, resources
from swarmlet.lab.vms.cluster import VmLab
from tests.freeport import free_port

ANNOUNCING_LAB = """
import sys
from pathlib import Path
from swarmlet.cli.main import main
from swarmlet.lab.vms import machine, qemu

def await_boot(self, original=machine.Machine.await_boot):
    print("booting", flush=True)
    return original(self)

machine.Machine.await_boot, qemu._KVM = await_boot, Path("/nonexistent")
main()
"""


@pytest.fixture
def up(lab_directory, empty_image, monkeypatch):
    monkeypatch.setattr(create, "_FIRST_SSH_PORT", free_port())
    monkeypatch.setattr(create, "_FIRST_DASHBOARD_PORT", free_port())

    def run(error, message, image=empty_image, managers=1):
        with pytest.raises(error, match=message):
            create.up(lab_directory, managers=managers, workers=0, image=str(image), say=print)
        assert cluster.traces(lab_directory) == []
        assert not lab_directory.exists()

    return run


def test_up_is_refused_with_too_little_memory(up, monkeypatch):
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=2 << 30))

    up(FailedPrecondition, "memory for 3 virtual machines: 3.0 GiB needed, 2.0 GiB available", managers=3)


def test_the_memory_check_on_a_mac_uses_total_instead_of_available_memory(monkeypatch):
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=8 << 30, available=1 << 30))
    monkeypatch.setattr(resources, "sys", SimpleNamespace(platform="darwin"))

    resources.require_memory(3, 1024)
    with pytest.raises(FailedPrecondition, match=r"6.0 GiB needed, 5.0 GiB available.* less --memory"):
        resources.require_memory(3, 2048)


def test_up_is_refused_with_too_little_disk_space(up, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 30))

    up(FailedPrecondition, "disk space in .*: 4.0 GiB needed, 1.0 GiB free")


def test_up_refuses_a_file_that_is_no_qcow2_image(up):
    up(InvalidArgument, "is not a qcow2 image", image=__file__)


@pytest.mark.integration
def test_up_fails_if_its_chosen_ssh_port_gets_taken(up, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        monkeypatch.setattr(resources, "free_ports", lambda _: iter([port]))

        up(FailedPrecondition, f"port {port} of 127.0.0.1, which ssh to manager1 needs, is taken")


def test_the_demo_begins_only_if_its_port_is_free(lab_directory, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as other:
        monkeypatch.setattr(example, "PUBLISHED_PORT", other.getsockname()[1])

        with pytest.raises(FailedPrecondition, match="which the demo's service needs, is taken"):
            demo.run(lab_directory, image="unused", keep=False)

    assert not lab_directory.exists()


@pytest.mark.integration
def test_the_output_of_a_qemu_that_exits_is_shown_in_the_error(up, monkeypatch):
    monkeypatch.setattr(machine.Machine, "write_seed", lambda _: None)

    up(FailedPrecondition, r"(?s)the QEMU of manager1 has ended.*Could not read directory")


@pytest.mark.integration
@pytest.mark.parametrize("has_proc", [True, False], ids=["Linux", "as on a Mac"])
def test_up_times_out_and_kills_qemu_if_the_image_does_not_boot(up, monkeypatch, has_proc):
    monkeypatch.setattr(processes, "HAS_PROC", has_proc)
    monkeypatch.setattr(machine, "_TIMEOUT_SECONDS", 0.2)

    up(Unavailable, "manager1 has not booted after 2 s")

    # A killed process loses its lock a moment before it has ended.
    machines = [child for child in psutil.Process().children() if child.name().startswith("qemu")]
    assert psutil.wait_procs(machines, timeout=60)[1] == []


@pytest.mark.integration
async def test_a_machine_can_be_powered_on_right_after_a_kill(lab_directory, real_qemu, empty_image):
    plan = create._plan(lab_directory, managers=1, workers=0)
    plan.nodes[0].ssh_port = free_port()
    lab = VmLab(plan)
    one = lab.machine("manager1")
    one.node.directory.mkdir(parents=True)
    create._Setup(lab, real_qemu, print)._write_shared_files()
    disks.make_overlay(one.disk, empty_image)
    one.write_seed()

    for _ in range(2):
        one.power_on(real_qemu)
        while not psutil.Process(*one.pids()).net_connections("tcp"):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.05)
        await lab.kill("manager1")

        assert not one.pids() and resources.is_free(one.node.ssh_port)


def test_the_node_of_a_join_that_timed_out_is_removed_before_the_next_attempt(lab_directory, monkeypatch):
    plan = create._plan(lab_directory, managers=3, workers=0)
    plan.emulated = True
    lab, commands, statuses = VmLab(plan), [], iter([1, 0, 0, 0])
    setup = create._Setup(lab, None, print)
    ids = {"manager1": "one", "manager2": "", "manager3": "three"}

    def connect(name):
        client = AsyncMock()
        client.__aenter__.return_value = client
        client.info.return_value = pb.SwarmInfoResponse(node_id=ids[name])
        client.nodes.return_value = [pb.Node(id=each) for each in ("one", "unfinished", "three")]
        return client

    def run_installer(words):
        commands.append(" ".join(words[2:5]))
        return next(statuses), []

    monkeypatch.setattr(lab, "connect", connect)
    monkeypatch.setattr(lab, "wait_ready", AsyncMock())
    monkeypatch.setattr(plan, "save", lambda: None)
    monkeypatch.setattr(setup, "_initialize", lambda _: None)
    monkeypatch.setattr(setup, "_run_installer", run_installer)

    setup._form_swarm()

    assert commands == ["node add --role", "node demote unfinished", "node rm --force", "node add --role"]


@pytest.mark.parametrize(("emulated", "flags"), [(True, "--timeout 5m "), (False, "")])
def test_the_labs_own_commands_wait_longer_for_emulated_machines(lab_directory, monkeypatch, emulated, flags):
    plan = create._plan(lab_directory, managers=1, workers=0)
    plan.emulated = emulated
    lab, guest, screen = VmLab(plan), AsyncMock(disk=Mock(), destination="root@guest"), Mock()
    monkeypatch.setattr(cluster, "program", lambda: ["echo"])
    monkeypatch.setattr(disks, "flatten", Mock())
    monkeypatch.setattr(lab, "live_managers", lambda: plan.nodes)
    monkeypatch.setattr(lab, "machine", lambda _: guest)
    guest.node = plan.nodes[0]
    setup = create._Setup(lab, None, print)
    monkeypatch.setattr(setup, "_boot", Mock())

    setup._install(Mock(), Mock())
    asyncio.run(show.run_swarmlet(screen, lab, "node", "ls"))

    assert f"swarmlet {flags}swarm leave" in " ".join(guest.run.call_args.args[0].split())
    assert setup._run_installer(["node", "add"]) == (0, [f"{flags}node add"])
    screen.command.assert_called_once_with(f"swarmlet {flags}node ls".split())
    screen.output.assert_called_once_with(f"{flags}node ls")


def lab_up(directory, image):
    words = ["lab", "up", "--vms", "--managers=1", "--memory=512m", f"--image={image}", f"--dir={directory}"]
    return [sys.executable, "-c", ANNOUNCING_LAB, *words]


@pytest.mark.integration
def test_a_terminal_user_must_confirm_emulation(lab_directory, empty_image):
    keyboard, terminal = pty.openpty()
    os.write(keyboard, b"\n")

    status = subprocess.call(
        lab_up(lab_directory, empty_image), stdin=terminal, stdout=terminal, stderr=terminal
    )

    os.close(terminal)
    with os.fdopen(keyboard, "rb", buffering=0) as screen:
        assert b"about half an hour. Go on?" in screen.read(4096)
    assert status == 1 and not lab_directory.exists()


@pytest.mark.integration
@pytest.mark.parametrize(("send", "number"), [(os.killpg, signal.SIGINT), (os.kill, signal.SIGTERM)])
def test_ctrl_c_or_sigterm_during_boot_leaves_no_machine_running(lab_directory, empty_image, send, number):
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(lab_up(lab_directory, empty_image), start_new_session=True, **pipes) as lab:
        assert lab.stdout.readline() == "booting\n", lab.stderr.read()
        (pid,) = VmLab(layout.load(lab_directory)).machine("manager1").pids()
        # It is empty for a moment while the kernel loads the program.
        while not (command := psutil.Process(pid).cmdline()):
            pass
        send(lab.pid, number)
        said = lab.stderr.read().splitlines()

    assert "-m 512 " in " ".join(command)
    assert lab.returncode == 130
    assert said[0].startswith("The machines are emulated")
    assert said[-1] == "Interrupted. No machine is left running."
    assert cluster.traces(lab_directory) == []


def test_a_cached_disk_on_another_file_system_stays_private(tmp_path, monkeypatch):
    disk, cached = tmp_path / "installed.qcow2", tmp_path / "cache/installed-1.qcow2"
    disk.write_text("a proxy's password")
    monkeypatch.setattr(os, "link", Mock(side_effect=OSError("Invalid cross-device link")))

    disks.keep(disk, cached)

    assert (cached.read_text(), cached.stat().st_mode & 0o777) == ("a proxy's password", 0o600)
