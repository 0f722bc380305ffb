"""The operations of `Lab` for nodes that are virtual machines.

A machine's daemon answers at the same socket as any other node's, through the forwarder. Like `Lab`, this
holds no state: a machine is found by the pid file of its QEMU.
"""

import asyncio
import shlex
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmlet.lab import engines, images, pidfiles, processes
from swarmlet.lab import layout as layouts
from swarmlet.lab.view import AlreadyRunning, ClusterView
from swarmlet.lab.vms import ports, qemu, resources
from swarmlet.lab.vms.machine import Machine
from swarmlet.lab.vms.switch import Switch
from swarmlet.util.directory_lock import locked

_DAEMON_TIMEOUT_SECONDS = 60.0
_FORWARDER = f"{layouts.VMS}/forwarder"
# With its socket, or the next request would start the daemon again.
_UNITS = "swarmlet.socket swarmlet.service"
_START_UNLESS_ACTIVE = (
    f"systemctl is-active --quiet swarmlet.service && echo active || systemctl start {_UNITS}"
)


class VmLab(ClusterView):
    def machine(self, name: str) -> Machine:
        return Machine(self.layout, self.layout.node(name))

    def connected_nodes(self) -> frozenset[str]:
        """The names of the machines that run, and are neither paused nor cut off; blocking."""
        return self._live() - self.cut_nodes()

    def start_forwarder(self) -> bool:
        """Starts the forwarder and returns True, unless it runs; blocking."""
        if self._forwarder_pids():
            return False
        directory = self.layout.directory
        ports.forget(self.layout)
        command = [sys.executable, "-m", "swarmlet.lab.vms.forwarder", str(directory)]
        pidfiles.spawn(directory, directory / _FORWARDER, command, log=directory / f"{_FORWARDER}.log")
        return True

    def revive_forwarder(self) -> bool:
        """Starts the forwarder if it has died while machines run, and returns whether it had; blocking."""
        if not self.layout.is_complete or self.is_stopped():
            return False
        with locked(self.layout.directory / layouts.VMS):
            return self.start_forwarder()

    async def await_daemon(self, name: str) -> pb.SwarmInfoResponse:
        """Returns the daemon's description of itself as soon as it answers. Raises Unavailable."""
        async with self.connect(name) as client:
            return await client.info(timeout=_DAEMON_TIMEOUT_SECONDS * self.layout.slowdown, wait=True)

    async def nodes_without_machine(self) -> list[str]:
        """Returns the ids of the swarm's nodes that belong to no machine of the lab. Raises Unavailable."""
        async with self.connect(self.layout.nodes[0].name) as client:
            swarm_nodes = await client.nodes(timeout=_DAEMON_TIMEOUT_SECONDS * self.layout.slowdown)
        # Asked last, so that a join that has ended meanwhile counts.
        present = {(await self.await_daemon(node.name)).node_id for node in self.layout.nodes}
        return [node.id for node in swarm_nodes if node.id not in present]

    async def start(self, name: str, *, address: str = "") -> None:
        """Boots a machine, or starts the daemon of one that runs; returns when the daemon answers.

        Raises FailedPrecondition when the daemon runs already, or the machine cannot start.
        """
        if address:
            raise InvalidArgument("--address does not apply to virtual machines")
        machine = self.machine(name)
        was_on = bool(await asyncio.to_thread(machine.pids))
        if was_on:
            await asyncio.to_thread(self._require_running, name)
        else:
            await asyncio.to_thread(self._power_on, name)
        await machine.await_boot()
        if was_on and await machine.run(_START_UNLESS_ACTIVE) == b"active\n":
            raise AlreadyRunning(f"{name} is running already")
        await self.await_daemon(name)
        await asyncio.to_thread(self._load_images, [name])

    async def kill(self, name: str) -> None:
        """Cuts the machine's power."""
        await asyncio.to_thread(self.machine(name).power_off)

    async def stop_daemon(self, name: str) -> None:
        """Stops the daemon through systemd; its tasks continue. `start` starts it again."""
        machine = await asyncio.to_thread(self._require_running, name)
        await machine.run(f"systemctl stop {_UNITS}")

    async def shut_down(self, name: str) -> None:
        """Has systemd shut the machine down, which first lets the daemon move its tasks away."""
        machine = await asyncio.to_thread(self._require_running, name)
        await machine.shut_down()

    async def halt(self, name: str) -> None:
        """Shuts the machine down, unless it is off."""
        await self.machine(name).shut_down()

    async def pause(self, name: str) -> None:
        """Freezes the whole machine. Its clock keeps running."""
        machine = await asyncio.to_thread(self._require_powered, name)
        await asyncio.to_thread(Switch(self.layout).disconnect, machine.node)
        await asyncio.to_thread(processes.stop_all, machine.pids)

    async def resume(self, name: str) -> None:
        await asyncio.to_thread(lambda: processes.send(self._require_powered(name).pids(), signal.SIGCONT))
        await asyncio.to_thread(Switch(self.layout).update_link, self.layout.node(name))
        await asyncio.to_thread(self._load_images, [name])

    async def cut(self, name: str) -> None:
        """Cuts the machine off from the others. The lab's own commands still reach it."""
        await asyncio.to_thread(Switch(self.layout).cut, self.layout.node(name))

    async def heal(self, name: str) -> None:
        """Reconnects a machine that was cut off."""
        await asyncio.to_thread(Switch(self.layout).heal, self.layout.node(name))

    def command_on(self, name: str, command: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """The command line that runs `command` as root on the machine, and no variables."""
        terminal = "-t" if sys.stdin.isatty() and sys.stdout.isatty() else "-T"
        return [*self._require_running(name).ssh_command(terminal), shlex.join(command)], {}

    def log_command(self, name: str, *, follow: bool, tail: int | None) -> list[str]:
        """The command line that prints the daemon's journal. Raises FailedPrecondition."""
        journal = ["journalctl", "--unit=swarmlet", "--output=cat", "--no-pager"]
        journal += [f"--lines={'all' if tail is None else tail}", *(["--follow"] if follow else [])]
        return self.command_on(name, journal)[0]

    def load_image(self, file: Path, name: str) -> None:
        """Loads an image into every machine's engine, and later into those that start later; blocking.

        Raises InvalidArgument or Unavailable.
        """
        images.keep(file, name, self.layout.directory / images.DIRECTORY)
        self._load_images(sorted(self._live()))

    def _daemons(self) -> dict[str, frozenset[int]]:
        """Returns the pids of each node's QEMU, which stands for its daemon, by node name."""
        return {node.name: self.machine(node.name).pids() for node in self.layout.nodes}

    def cut_nodes(self) -> frozenset[str]:
        return Switch(self.layout).cut_nodes()

    def _forwarder_pids(self) -> frozenset[int]:
        return pidfiles.find(self.layout.directory, self.layout.directory / _FORWARDER)

    def _power_on(self, name: str) -> None:
        machine, emulator = self.machine(name), qemu.find()
        if emulator.is_emulated and not self.layout.emulated:
            raise FailedPrecondition(
                f"this lab needs the virtualization that it had: {emulator.why_emulated}"
            )
        resources.require_memory(1, self.layout.memory_mib)
        # After a reboot of the host, several commands at once would each start a switch and a forwarder.
        with locked(self.layout.directory / layouts.VMS):
            if machine.pids():
                raise AlreadyRunning(f"{name} is running already")
            if not self._forwarder_pids():
                for node in self.layout.managers:
                    resources.require_port(node.dashboard_port, f"the dashboard of {node.name}")
            machine.power_on(emulator)
            self.start_forwarder()

    def _load_images(self, names: Sequence[str]) -> None:
        directory = self.layout.directory / images.DIRECTORY
        errors: list[str] = []
        for machine in map(self.machine, names):
            load_errors = engines.load_missing(machine.engine_socket, directory, machine.node.directory)
            errors += [f"{machine.node.name}: {error}" for error in load_errors]
        if errors:
            raise Unavailable("\n".join(errors))

    def _require_powered(self, name: str) -> Machine:
        """Returns the node's machine. Raises FailedPrecondition if it is off."""
        machine = self.machine(name)
        if not machine.pids():
            raise FailedPrecondition(f"{name} is not running; `swarmlet lab start {name}` starts it")
        return machine

    def _require_running(self, name: str) -> Machine:
        """Returns the node's machine. Raises FailedPrecondition if it is off or paused."""
        machine = self._require_powered(name)
        if any(map(processes.is_stopped, machine.pids())):
            raise FailedPrecondition(f"{name} is paused; `swarmlet lab resume {name}` resumes it")
        return machine
