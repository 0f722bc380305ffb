"""Creates a lab of virtual machines, and has the product's own commands make a swarm of them.

Installing takes most of the time, so it is done once: on a machine whose disk then becomes the base of all
the others, and is cached for the next lab. Blocking, so that Ctrl-C ends it at any point.
"""

import asyncio
import contextlib
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import click

from swarmlet.api.errors import FailedPrecondition, InvalidArgument, SwarmletError
from swarmlet.install.release import downloads
from swarmlet.lab import cluster, pidfiles
from swarmlet.lab import layout as layouts
from swarmlet.lab.layout import Layout
from swarmlet.lab.view import READY_TIMEOUT_SECONDS
from swarmlet.lab.vms import disks, download, qemu, resources, seed, switch
from swarmlet.lab.vms.cluster import VmLab
from swarmlet.lab.vms.machine import Machine
from swarmlet.lab.vms.qemu import Qemu
from swarmlet.util.plurals import counted

_FIRST_SSH_PORT = 2201
_FIRST_DASHBOARD_PORT = 8377
_SOCKET_PATH_MAX = 103
"""On a Mac. Linux takes four more."""
_EMULATED_ATTEMPTS = 4
"""The daemons' timeouts are for real processors, and the installer continues where it stopped."""
# An emulated node that starts a container may not answer for seconds, and is not lost for that.
_EMULATED_SWARM_FLAGS = ("--election-timeout", "10s", "--dispatcher-heartbeat", "10s")
_LOGIN_TIMEOUT_SECONDS = 10
_ERROR_LINES = 12

_GENERALIZE = """
set -e
swarmlet {flags} swarm leave --force
systemctl stop swarmlet.socket swarmlet.service docker.socket docker.service
rm -rf /var/lib/swarmlet /var/lib/docker/engine-id
apt-get clean
: >/etc/machine-id
ln -sf /dev/null /etc/systemd/system/systemd-timesyncd.service
ln -sf /dev/null /etc/systemd/system/systemd-time-wait-sync.service
"""
"""Removes what must differ between the copies of a disk. cloud-init renews the rest.

The forwarder gives machines this host's time, which a time service would undo if the two differ.
"""
_FORGET_KEY = "rm /root/.ssh/authorized_keys"
"""Removes this lab's ssh key, which later labs must not accept. No further login is possible."""
_DISABLE_CLOUD_INIT = "touch /etc/cloud/cloud-init.disabled && sync"
"""Later boots are faster without cloud-init, which has nothing more to do."""


def up(
    directory: Path,
    *,
    managers: int,
    workers: int,
    image: str,
    say: Callable[[str], None],
    memory_mib: int | None = None,
) -> VmLab:
    """Creates the lab and returns when it is ready; on failure removes everything and raises the reason.

    `image` is a file or URL, or empty for Debian's cloud image. `say` gets the progress.
    """
    cluster.require_empty(directory)
    layout = _plan(directory, managers, workers)
    emulator = qemu.find()
    layout.emulated = emulator.is_emulated
    layout.memory_mib = memory_mib or layout.memory_mib
    cache = download.cache_directory()
    resources.require_ssh()
    resources.require_memory(len(layout.nodes), layout.memory_mib)
    resources.require_disk(len(layout.nodes), directory, cache)
    if emulator.is_emulated:
        say(f"The machines are emulated, which is ten to twenty times slower: {emulator.why_emulated}.")
        can_ask = sys.stdin.isatty() and sys.stderr.isatty()
        if can_ask and not click.confirm("The first lab then takes about half an hour. Go on?", err=True):
            raise FailedPrecondition("no lab was made")
    lab = VmLab(layout)
    try:
        file = download.fetch(image or download.debian_url(emulator.architecture), cache)
        disks.virtual_size(file)
        _choose_ports(layout)
        with cluster.creating(layout):
            _Setup(lab, emulator, say).run(file, cache)
    except KeyboardInterrupt:
        say("Interrupted. No machine is left running.")
        raise
    return lab


def _plan(directory: Path, managers: int, workers: int) -> Layout:
    layout = layouts.plan(
        directory, managers=managers, workers=workers, runtime="docker", network=switch.NETWORK
    )
    layout.vms = True
    if max(len(os.fsencode(node.docker_socket)) for node in layout.nodes) > _SOCKET_PATH_MAX:
        raise InvalidArgument(f"{directory} is too long for the sockets in it; choose a shorter --dir")
    return layout


def _choose_ports(layout: Layout) -> None:
    """Assigns free local ports for each machine's ssh and each manager's dashboard."""
    for node, port in zip(layout.nodes, resources.free_ports(_FIRST_SSH_PORT), strict=False):
        node.ssh_port = port
    for node, port in zip(layout.managers, resources.free_ports(_FIRST_DASHBOARD_PORT), strict=False):
        node.dashboard_port = port


class _Setup:
    def __init__(self, lab: VmLab, emulator: Qemu, say: Callable[[str], None]) -> None:
        self._lab = lab
        self._layout = lab.layout
        self._qemu = emulator
        self._say = say
        self._shared = lab.layout.directory / layouts.VMS
        self._machines = [lab.machine(node.name) for node in lab.layout.nodes]

    def run(self, image: Path, cache: Path) -> None:
        """Prepares the base disk or takes it from the cache, boots all machines, and forms the swarm."""
        self._write_shared_files()
        base, cached = self._shared / "installed.qcow2", disks.installed_path(image, cache)
        if not disks.take(cached, base):
            self._install(image, base)
            disks.keep(base, cached)
        self._say(f"Booting {counted(len(self._machines), 'machine')}")
        # First, so that commands share its connections: each login starts a service manager for root.
        self._lab.start_forwarder()
        self._boot(self._machines, base)
        for machine in self._machines:
            asyncio.run(machine.run(_DISABLE_CLOUD_INIT))
        self._form_swarm()

    def _write_shared_files(self) -> None:
        """Writes the lab's ssh keys and settings, an `ssh` wrapper that uses them, and the pid directory."""
        programs = self._shared / "bin"
        programs.mkdir(parents=True)
        pidfiles.directory(self._layout.directory).mkdir()
        seed.write_ssh_files(self._shared)
        # The installer runs the ssh of its PATH, which would read the user's settings. The first value of an
        # option counts, and the installer's own give up on a machine that is silent for ten seconds.
        timeouts = [
            "-oServerAliveInterval=0",
            f"-oConnectTimeout={_LOGIN_TIMEOUT_SECONDS * self._layout.slowdown}",
        ]
        command = shlex.join([resources.require_ssh(), "-F", str(self._shared / seed.SSH_CONFIG), *timeouts])
        (programs / "ssh").write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        (programs / "ssh").chmod(0o700)

    def _install(self, image: Path, base: Path) -> None:
        """Makes `base`, a copy of the image with Swarmlet and Docker installed."""
        machine = self._machines[0]
        self._say("Installing Docker and Swarmlet on one machine; later labs reuse its disk")
        self._boot([machine], image)
        self._initialize(machine)
        asyncio.run(machine.run(_GENERALIZE.format(flags=shlex.join(self._layout.client_flags))))
        asyncio.run(machine.shut_down(first=_FORGET_KEY))
        disks.flatten(machine.disk, base)
        # It may have the password of a proxy.
        base.chmod(0o600)
        machine.disk.unlink()

    def _boot(self, machines: Sequence[Machine], base: Path) -> None:
        for machine in machines:
            machine.node.directory.mkdir(mode=0o700, exist_ok=True)
            disks.make_overlay(machine.disk, base)
            machine.write_seed()
            machine.power_on(self._qemu)
        for machine in machines:
            asyncio.run(machine.await_boot())

    def _form_swarm(self) -> None:
        first, *others = self._machines
        self._say("Forming the swarm")
        self._initialize(first)
        asyncio.run(self._lab.await_daemon(first.node.name))
        for role in ("manager", "worker"):
            if hosts := [machine.destination for machine in others if machine.node.role == role]:
                add = ("--host", first.node.host, "node", "add", "--role", role, *hosts)
                self._swarmlet(*add, before_retry=self._remove_unfinished_joins)
        for node in self._layout.nodes:
            node.node_id = asyncio.run(self._lab.await_daemon(node.name)).node_id
        self._layout.save()
        names = [node.name for node in self._layout.nodes]
        asyncio.run(self._lab.wait_ready(names, timeout=READY_TIMEOUT_SECONDS * self._layout.slowdown))

    def _remove_unfinished_joins(self) -> None:
        """Removes the nodes left by joins that timed out: `node add` would refuse their addresses."""
        # If a machine is still too slow to answer, the next attempt fails and comes here again.
        with contextlib.suppress(SwarmletError):
            for node_id in asyncio.run(self._lab.nodes_without_machine()):
                for words in (("demote", node_id), ("rm", "--force", node_id)):
                    self._run_installer(("--host", self._machines[0].node.host, "node", *words))

    def _initialize(self, machine: Machine) -> None:
        """Runs `swarm init` for the machine, which first installs what is missing there."""
        self._swarmlet(
            "swarm", "init", *(_EMULATED_SWARM_FLAGS if self._layout.emulated else ()), machine.destination
        )

    def _swarmlet(self, *words: str, before_retry: Callable[[], None] = lambda: None) -> None:
        """Runs a `swarmlet` command, with retries if emulated. Raises FailedPrecondition with its output."""
        for attempts_left in reversed(range(_EMULATED_ATTEMPTS if self._layout.emulated else 1)):
            status, lines = self._run_installer(words)
            if status == 0:
                return
            # Its advice to run it again does not hold for machines that are about to be removed.
            reason = "\n  ".join(
                line for line in lines[-_ERROR_LINES:] if not line.startswith("Run the command")
            )
            if attempts_left:
                self._say(f"  {reason}\n  Trying again, since emulated machines may only have been slow")
                before_retry()
        hint = "\nEmulated machines need two idle processor cores." if self._layout.emulated else ""
        raise FailedPrecondition(f"the machines could not be set up, and are removed:\n  {reason}{hint}")

    def _run_installer(self, words: Sequence[str]) -> tuple[int, list[str]]:
        """Runs a `swarmlet` command and shows its progress. Returns its exit status and its other lines."""
        environment = layouts.marked_environment(self._layout.directory, self._shared / "installer")
        environment["PATH"] = os.pathsep.join([str(self._shared / "bin"), *os.get_exec_path()])
        # `swarm init` makes a context and selects it, which the user's own must not notice.
        environment["SWARMLET_CONFIG"] = str(self._shared / "config")
        environment[downloads.VARIABLE] = os.environ.get(downloads.VARIABLE, "")
        lines = []
        process = subprocess.Popen(
            [*cluster.program(), *self._layout.client_flags, *words],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
            text=True,
            errors="replace",
        )
        assert process.stdout is not None
        try:
            for line in process.stdout:
                for machine in self._machines:
                    line = line.replace(machine.destination, machine.node.name)
                if any(
                    word in line
                    for word in (": preparing ", ": installing ", " joined the swarm ", "WARNING: ")
                ):
                    self._say(f"  {line.rstrip()}")
                else:
                    lines.append(line.rstrip())
            return process.wait(), lines
        finally:
            # SIGTERM, unlike Ctrl-C, does not reach it. Its ssh ends with the machines.
            process.kill()
            process.wait()
