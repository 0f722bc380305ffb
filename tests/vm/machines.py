"""Virtual machines of user-mode Linux: a kernel, a disk and a power switch of their own for each.

To those who set them up they are what the machines of tests/deploy are, plugged into the same kind of
switch: they reach each other and this machine, and nothing else. Needs root.
"""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Sequence

from swarmlet.lab import hosts
from tests.deploy.machines import Machines
from tests.vm import disk_image, uml

_MEMORY_MIB = 1024
_HALT_TIMEOUT_SECONDS = 300.0


class VirtualMachines(Machines):
    boot_seconds_max = 300.0
    log = "kernel.log"

    def make_disk(self) -> None:
        """What each finds when it is switched on for the first time, `wheels` among it."""
        disk_image.make_bare(self.directory, wheels=self.directory / "wheels", key=self.key)

    def _start(self, name: str) -> None:
        here = self.directory / name
        here.mkdir(exist_ok=True)
        switch = hosts.in_network_of(self._switch)
        hosts.unplug(name, self._switch)
        plug = f"ip tuntap add {name} mode tap && ip link set {name} master br0 up"
        subprocess.run([*switch, "sh", "-c", plug], check=True)
        self._running[name] = uml.boot(
            here,
            f"ubd0={here / 'changes'},{self.directory / 'disk'}", "root=/dev/ubda", "rw",
            f"eth0=tuntap,{name},02:00:00:00:00:0{name[-1]}", "net.ifnames=0",
            f"ip={self.address(name)}:::255.255.255.0:{name}:eth0:off", f"systemd.hostname={name}",
            memory_mib=_MEMORY_MIB, inside=switch,
        )  # fmt: skip

    def _has_own_root(self, name: str) -> bool:
        return True

    def run(self, name: str, *command: str, stdin: bytes = b"") -> str:
        done = subprocess.run(
            [
                "ssh", "-q", "-i", self.key,
                "-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null",
                f"root@{self.address(name)}", shlex.join(command),
            ],
            input=stdin, capture_output=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"{name}: {' '.join(command)}: {done.stdout!r} {done.stderr!r}"
        return done.stdout.decode()

    def power_off(self, names: Sequence[str]) -> None:
        for name in names:
            uml.power_off(self._running.pop(name))

    def halt(self, name: str) -> None:
        """As its own administrator does; returns when it is off."""
        self.run(name, "systemctl", "poweroff")
        self._running[name].wait(_HALT_TIMEOUT_SECONDS)
        del self._running[name]
