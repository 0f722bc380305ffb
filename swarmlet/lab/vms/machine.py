"""One virtual machine of a lab: boots it, waits for it, and runs commands there through ssh.

Methods block, except those that may wait for minutes: Ctrl-C could not end them in a thread.
"""

from __future__ import annotations

import asyncio
import subprocess
import time
from ipaddress import IPv4Address

import psutil

from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.lab import layout as layouts
from swarmlet.lab import processes
from swarmlet.lab.layout import Layout, NodeLayout
from swarmlet.lab.vms import resources, seed
from swarmlet.lab.vms.qemu import Guest, Qemu
from swarmlet.lab.vms.resources import LOOPBACK
from swarmlet.lab.vms.switch import Switch

SSH_FAILED = 255
"""The exit status of ssh for its own errors."""

_TIMEOUT_SECONDS = 180.0
"""For a boot, a command or a shutdown."""
_CONNECT_TIMEOUT_SECONDS = 5
_POLL_SECONDS = 0.25


class Machine:
    def __init__(self, layout: Layout, node: NodeLayout) -> None:
        self._layout = layout
        self._shared = layout.directory / layouts.VMS
        self._timeout_seconds = _TIMEOUT_SECONDS * layout.slowdown
        self._log = node.directory / "qemu.log"
        self._console = node.directory / "console.log"
        self._seed = node.directory / "seed"
        self._mac = f"52:54:{IPv4Address(node.address).packed.hex(':')}"
        self.node = node
        self.disk = node.directory / "disk.qcow2"
        self.monitor = node.directory / "monitor.sock"
        self.engine_socket = node.directory / "engine.sock"
        self.control_socket = node.directory / "ssh"
        """Of the forwarder's ssh connection, which commands share."""
        self.destination = f"root@{LOOPBACK}:{node.ssh_port}"

    def pids(self) -> frozenset[int]:
        """Its QEMU, if it has power."""
        return processes.marked(self.node.marker)

    def write_seed(self) -> None:
        """Makes the next boot the first one of a new machine."""
        seed.write(self._seed, self.node, mac=self._mac, shared=self._shared)

    def power_on(self, qemu: Qemu) -> None:
        """Starts its QEMU. Raises FailedPrecondition if one of its ports is taken."""
        node = self.node
        resources.require_port(node.ssh_port, f"ssh to {node.name}")
        if node.dashboard_port:
            resources.require_port(node.dashboard_port, f"the dashboard of {node.name}")
        switch = Switch(self._layout)
        switch.start(qemu)
        link = switch.plug(node)
        guest = Guest(
            node.name, self.disk, self._seed, self._console, self.monitor, link, self._mac, node.ssh_port
        )
        self._log.unlink(missing_ok=True)
        environment = layouts.marked_environment(self._layout.directory, node.directory)
        processes.spawn(qemu.machine_command(guest), log=self._log, environment=environment, group=None)

    def power_off(self) -> None:
        """Kills its QEMU, and waits for its end: it holds its ports and its disk longer than its marker."""
        pids = self.pids()
        running = [process for process in psutil.process_iter() if process.pid in pids]
        processes.kill_all(self.pids)
        psutil.wait_procs(running, timeout=processes.KILL_TIMEOUT_SECONDS)

    async def await_boot(self) -> None:
        """Returns when systemd has started everything. Raises FailedPrecondition or Unavailable."""
        deadline = time.monotonic() + self._timeout_seconds
        errors = ""
        while (left_seconds := deadline - time.monotonic()) > 0:
            if not await asyncio.to_thread(self.pids):
                raise FailedPrecondition(
                    f"the QEMU of {self.node.name} has ended{processes.log_end(self._log)}"
                )
            done = await asyncio.to_thread(self._ssh, "systemctl is-system-running --wait", left_seconds)
            # Another status is that of a system with a failed unit, which may not matter.
            if done.returncode != SSH_FAILED:
                return
            errors = done.stderr.decode(errors="replace").strip()
            await asyncio.sleep(_POLL_SECONDS * self._layout.slowdown)
        raise Unavailable(
            f"{self.node.name} has not booted after {self._timeout_seconds:.0f} s ({errors}); "
            "its image must be for this processor, and have cloud-init, systemd and sshd"
            f"{processes.log_end(self._console)}"
        )

    def run(self, script: str) -> bytes:
        """Runs a script as root, and returns its output. Raises FailedPrecondition if it fails."""
        done = self._ssh(script, self._timeout_seconds)
        if done.returncode != 0:
            reason = done.stderr.decode(errors="replace").strip() or f"exit status {done.returncode}"
            raise FailedPrecondition(f"a command failed on {self.node.name}: {reason}")
        return done.stdout

    async def shut_down(self, first: str = "true") -> None:
        """Runs the command `first`, shuts the system down in order, and returns when the power is off.

        Raises Unavailable.
        """
        # The connection may end before the command does.
        done = await asyncio.to_thread(self._ssh, f"{first} && systemctl poweroff", self._timeout_seconds)
        deadline = time.monotonic() + self._timeout_seconds
        while await asyncio.to_thread(self.pids):
            if done.returncode not in (0, SSH_FAILED) or time.monotonic() > deadline:
                raise Unavailable(
                    f"{self.node.name} does not shut down; `swarmlet lab kill {self.node.name}` cuts its "
                    f"power{processes.log_end(self._console)}"
                )
            await asyncio.sleep(_POLL_SECONDS)
        processes.reap()

    def ssh_command(self, *options: str) -> list[str]:
        """The command line of ssh, to which a command for the machine's shell may be added."""
        return [
            *("ssh", "-F", str(self._shared / seed.SSH_CONFIG), "-p", str(self.node.ssh_port)),
            f"-oConnectTimeout={_CONNECT_TIMEOUT_SECONDS * self._layout.slowdown}",
            f"-oControlPath={seed.ssh_path(self.control_socket)}",
            *(*options, f"root@{LOOPBACK}"),
        ]

    def _ssh(self, script: str, timeout_seconds: float) -> subprocess.CompletedProcess[bytes]:
        command = [*self.ssh_command(), script]
        try:
            return subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout_seconds, check=False
            )
        except subprocess.TimeoutExpired:
            return subprocess.CompletedProcess(command, SSH_FAILED, b"", b"it does not answer")
