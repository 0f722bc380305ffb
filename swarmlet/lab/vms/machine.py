"""One virtual machine of a lab: boots it, waits for it, and runs commands there through ssh.

Methods block, except those that may wait for minutes: Ctrl-C could not end those in a thread.
"""

import asyncio
import contextlib
import subprocess
import tempfile
import time
from ipaddress import IPv4Address
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.lab import layout as layouts
from swarmlet.lab import pidfiles, processes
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
_CLOCK_ERROR_SECONDS_MAX = 2.0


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
        self.engine_socket = node.directory / "engine.sock"
        self.dashboard_socket = node.directory / "dashboard.sock"
        self.control_socket = node.directory / "ssh"
        """The control socket of the forwarder's ssh connection, which commands share."""
        self.destination = f"root@{LOOPBACK}:{node.ssh_port}"

    def pids(self) -> frozenset[int]:
        """Returns the pid of the machine's QEMU; empty if it is off."""
        return pidfiles.find(self._layout.directory, self.node.directory)

    def ssh_pids(self) -> frozenset[int]:
        """Returns the pid of the ssh that holds the shared connection; empty if there is none."""
        return pidfiles.find(self._layout.directory, self.control_socket)

    def write_seed(self) -> None:
        """Writes cloud-init's seed files, so that the next boot is the first of a new machine."""
        seed.write(self._seed, self._layout, self.node, mac=self._mac, shared=self._shared)

    def power_on(self, qemu: Qemu) -> None:
        """Starts its QEMU. Raises FailedPrecondition if its port is taken."""
        node = self.node
        resources.require_port(node.ssh_port, f"ssh to {node.name}")
        switch = Switch(self._layout)
        switch.start(qemu)
        link = switch.plug(node)
        files = (self.disk, self._seed, self._console, link)
        guest = Guest(node.name, *files, self._mac, node.ssh_port, self._layout.memory_mib)
        self._log.unlink(missing_ok=True)
        pidfiles.spawn(self._layout.directory, node.directory, qemu.machine_command(guest), log=self._log)

    def power_off(self) -> None:
        """Kills its QEMU, and waits for its end."""
        processes.kill_all(self.pids)

    async def await_boot(self) -> None:
        """Returns when systemd has started everything. Raises FailedPrecondition or Unavailable."""
        deadline = time.monotonic() + self._timeout_seconds
        errors = ""
        while (left_seconds := deadline - time.monotonic()) > 0:
            if not await asyncio.to_thread(self.pids):
                raise FailedPrecondition(
                    f"the QEMU of {self.node.name} has ended{processes.log_end(self._log)}"
                )
            done = await self._ssh("systemctl is-system-running --wait", left_seconds)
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

    async def run(self, script: str, *options: str) -> bytes:
        """Runs a script as root, and returns its output. Raises FailedPrecondition if it fails."""
        done = await self._ssh(script, self._timeout_seconds, *options)
        if done.returncode != 0:
            reason = done.stderr.decode(errors="replace").strip() or f"exit status {done.returncode}"
            raise FailedPrecondition(f"a command failed on {self.node.name}: {reason}")
        return done.stdout

    async def shut_down(self, first: str = "true") -> None:
        """Runs the command `first`, shuts the system down gracefully, and returns when the power is off.

        Raises Unavailable.
        """
        deadline, is_accepted = time.monotonic() + self._timeout_seconds, False
        while await asyncio.to_thread(self.pids):
            if (left_seconds := deadline - time.monotonic()) < 0:
                raise Unavailable(
                    f"{self.node.name} does not shut down; `swarmlet lab kill {self.node.name}` cuts its "
                    f"power{processes.log_end(self._console)}"
                )
            # It may still boot, and the connection may end before the command does.
            if not is_accepted:
                is_accepted = not (await self._ssh(f"{first} && systemctl poweroff", left_seconds)).returncode
            await asyncio.sleep(_POLL_SECONDS * self._layout.slowdown)
        processes.reap()

    async def forward(self, port: int) -> Path:
        """Forwards a local socket to the machine's TCP port, and returns it. Raises FailedPrecondition.

        QEMU's own forwarded ports have a backlog of 1, and so delay or reset connections that come together.
        """
        path = self.node.directory / f"{port}.sock"
        await self.run("", "-Oforward", f"-L./{path.name}:{self.node.address}:{port}")
        return path

    async def correct_clock(self) -> None:
        """Sets its clock if that differs from this host's, as after a sleep. Raises FailedPrecondition."""
        before = time.time()
        guest_time = float((await self.run("date +%s.%N")).split()[-1])
        # The clock was read between `before` and now. A relative step is immune to the delay of ssh.
        error = guest_time - min(max(guest_time, before), time.time())
        if abs(error) > _CLOCK_ERROR_SECONDS_MAX:
            await self.run(f"date --set='{-error:+.3f} seconds'")

    def ssh_command(self, *options: str) -> list[str]:
        """The command line of ssh, to which a command for the machine's shell may be added."""
        return [
            *("ssh", "-F", str(self._shared / seed.SSH_CONFIG), "-p", str(self.node.ssh_port)),
            f"-oConnectTimeout={_CONNECT_TIMEOUT_SECONDS * self._layout.slowdown}",
            f"-oControlPath={seed.ssh_path(self.control_socket)}",
            *(*options, f"root@{LOOPBACK}"),
        ]

    async def _ssh(
        self, script: str, timeout_seconds: float, *options: str
    ) -> subprocess.CompletedProcess[bytes]:
        """Runs a script on the machine through ssh. A timeout gives the status `SSH_FAILED`."""
        command = [*self.ssh_command(*options), *filter(None, [script])]
        # Not pipes: the shared connection would keep them open after the command was killed.
        with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
            ssh = await asyncio.create_subprocess_exec(
                *command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors
            )
            try:
                async with asyncio.timeout(timeout_seconds):
                    status = await ssh.wait()
            except TimeoutError:
                return subprocess.CompletedProcess(command, SSH_FAILED, b"", b"it does not answer")
            finally:
                with contextlib.suppress(ProcessLookupError):
                    ssh.kill()
                await ssh.wait()
            output.seek(0)
            errors.seek(0)
            return subprocess.CompletedProcess(command, status, output.read(), errors.read())
