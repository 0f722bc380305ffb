"""Machines with systemd, sshd and this machine's disk, to be set up from outside as real hosts are.

Namespaces, as the hosts of the lab are, with a whole system in them: what installs itself there stays
there. They reach each other and the machine, and nothing else. Needs root.
"""

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition
from swarmlet.lab import hosts, processes

_SCRIPT = Path(__file__).with_name("machine.sh")
_APART = ("--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--propagation=slave", "--kill-child=KILL")


class Machines:
    """`boot`, `power_off`, `close`. Their files lie in `directory`, wheels for all in its `wheels`."""

    boot_seconds_max = 60.0
    log = "boot.log"
    """Of each machine, in its directory."""

    def __init__(self, directory: Path, disk: Path | None = None, memory: str = "") -> None:
        """`disk` is a root file system to use in place of this machine's. `memory` limits each, e.g. "1G"."""
        self.directory = directory
        self._group = directory.name
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._marker = {**os.environ, "SWARMLET_MACHINES": str(directory), "MACHINE_DISK": str(disk or "")}
        self._marker["MACHINE_PYTHON"] = sys.prefix
        self._marker["MACHINE_MEMORY"] = memory
        self.key = directory / "key"
        (directory / "wheels").mkdir()
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.key], check=True)
        self._switch = self._start_switch()

    def use_disk(self, disk: Path) -> None:
        """Machines that boot from now on have this root file system."""
        self._marker["MACHINE_DISK"] = str(disk)

    def _start_switch(self) -> int:
        """In a free network. The link is named after it, so the kernel refuses a second one."""
        for offset in range(256):
            number = (os.getpid() + offset) % 256
            self._link, self._network = f"swd-{number}", f"10.98.{number}.0/24"
            try:
                log = self.directory / "switch.log"
                return hosts.start_switch(
                    self._marker, log=log, machine_link=self._link, network=self._network
                )
            except FailedPrecondition as error:
                refusal = error
        raise refusal

    def address(self, name: str) -> str:
        """Names end with a digit."""
        return self._network.replace("0/24", f"1{int(name[-1])}")

    def boot(self, *names: str) -> None:
        """Returns when all of them let users in. Raises ValueError if two machines would have one address."""
        # One that has ended may be rebooting, and keeps its address.
        others = [
            name for name, each in list(self._running.items()) if each.poll() is None or name not in names
        ]
        holders = {self.address(name): name for name in others}
        for name in names:
            address = self.address(name)
            if address in holders:
                raise ValueError(f"{name} and {holders[address]} would both have the address {address}")
            holders[address] = name
        for name in names:
            self._start(name)
        for name in names:
            self._until_ready(name)

    def _start(self, name: str) -> None:
        here = self.directory / name
        authorized = here / "changes/root/.ssh/authorized_keys"
        authorized.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        authorized.write_text(self.key.with_suffix(".pub").read_text())
        group = f"{self._group}-{name}"
        process = processes.spawn(
            ["unshare", *_APART, "sh", str(_SCRIPT), str(here), name, group],
            log=here / self.log,
            environment=self._marker,
            group=None,
            pipes=True,
        )
        self._running[name] = process
        assert process.stdout is not None and process.stdin is not None
        assert process.stdout.readline(), (here / self.log).read_text()
        host = hosts.Host(name, self.address(name), here, group)
        hosts.plug(host, self._switch, hosts.first_process(process.pid), "up")
        process.stdin.write(b"go\n")
        process.stdin.close()

    def _until_ready(self, name: str) -> None:
        deadline = time.monotonic() + self.boot_seconds_max
        while not (self._greets(name) and self._has_own_root(name)):
            is_booting = self._running[name].poll() is None and time.monotonic() < deadline
            assert is_booting, f"{name} does not boot: {(self.directory / name / self.log).read_text()}"
            time.sleep(0.1)

    def _greets(self, name: str) -> bool:
        with suppress(OSError), socket.socket() as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, self._link.encode())
            client.settimeout(1.0)
            client.connect((self.address(name), 22))
            # On a busy machine sshd takes seconds to greet, and each further attempt would slow it down.
            client.settimeout(30.0)
            return client.recv(4) == b"SSH-"
        return False

    def _has_own_root(self, name: str) -> bool:
        return subprocess.run(self._inside(name, ["true"]), capture_output=True, check=False).returncode == 0

    def _inside(self, name: str, command: Sequence[str]) -> list[str]:
        return hosts.inside(self._first_process(name), self.directory / name, command)

    def _first_process(self, name: str) -> int:
        # The pid of a process that has ended may be another's by now.
        assert self._running[name].poll() is None, f"{name} is off"
        return hosts.first_process(self._running[name].pid)

    def run(self, name: str, *command: str, stdin: bytes = b"") -> str:
        """Runs a command there, and returns what it wrote; it must succeed."""
        done = subprocess.run(self._inside(name, command), input=stdin, capture_output=True, check=False)
        assert done.returncode == 0, f"{name}: {' '.join(command)}: {done.stdout!r} {done.stderr!r}"
        return done.stdout.decode()

    def copy(self, source: Path, name: str, directory: str) -> None:
        """Copies a file or directory of this machine into a directory there."""
        archive = subprocess.check_output(["tar", "-cC", source.parent, source.name])
        self.run(name, "sh", "-ec", 'mkdir -p "$0"; tar -xC "$0"', directory, stdin=archive)

    def destroy(self, name: str) -> None:
        """Powers it off and erases its disk: its next boot is that of a new server."""
        self.power_off([name])
        shutil.rmtree(self.directory / name)

    @contextmanager
    def rebooting(self) -> Iterator[list[str]]:
        """Meanwhile starts machines again that reboot, as firmware does; yields their names, in order.

        A reboot in a pid namespace only ends its first process, which the kernel reports as SIGHUP.
        """
        rebooted: list[str] = []
        is_done = threading.Event()

        def watch() -> None:
            while not is_done.wait(0.1):
                for name, process in list(self._running.items()):
                    if process.poll() == -signal.SIGHUP:
                        rebooted.append(name)
                        self._start(name)

        with ThreadPoolExecutor() as threads:
            watching = threads.submit(watch)
            try:
                yield rebooted
            finally:
                is_done.set()
                watching.result()

    def power_off(self, names: Sequence[str]) -> None:
        """As a power failure does."""
        hosts.power_off(frozenset(map(self._first_process, names)))
        for name in names:
            self._running.pop(name).wait()

    def close(self) -> None:
        self.power_off([name for name, process in self._running.items() if process.poll() is None])
        hosts.remove_link(self._link)
        processes.kill_all(
            lambda: frozenset({self._switch} if processes.state(self._switch) not in ("", "Z") else ())
        )
        processes.remove_groups(self._group)
        shutil.rmtree(self.directory)


@contextmanager
def machines_in_memory(disk: Path | None = None) -> Iterator[Machines]:
    """None is booted yet. In memory, because whole systems are written and deleted again."""
    machines = Machines(Path(tempfile.mkdtemp(prefix="swdep-", dir="/dev/shm")), disk)
    try:
        yield machines
    finally:
        machines.close()


@contextmanager
def small_machines(disk: Path) -> Iterator[Machines]:
    """With what the kernel leaves of 1 GB. Their files are on the disk: in memory they would count too."""
    machines = Machines(Path(tempfile.mkdtemp(prefix="swdep-", dir="/var/tmp")), disk, memory="900M")
    try:
        yield machines
    finally:
        machines.close()
