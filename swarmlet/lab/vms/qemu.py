"""Finds this host's QEMU and its accelerator, and builds the command lines. Blocking."""

import contextlib
import grp
import os
import platform
import re
import shutil
import stat
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition

USER_MAC = "52:54:00:4c:00:01"
"""The same on all machines: each has a user network of its own."""
USER_HOST = "192.168.76.2"
"""The address at which a machine reaches this host's 127.0.0.1."""
IMAGE_TOOL = "qemu-img"

# QEMU's default, 10.0.2.0/24, is also the third network of a swarm.
_USER_NETWORK = "192.168.76.0/24"
# The first with the network back end `stream`.
_VERSION_MIN = (7, 2)
_PROBE_TIMEOUT_SECONDS = 60.0
_KVM = Path("/dev/kvm")
_ARCHITECTURES = {"x86_64": "x86_64", "amd64": "x86_64", "aarch64": "aarch64", "arm64": "aarch64"}
_DEBIAN_PACKAGES = {"x86_64": "qemu-system-x86", "aarch64": "qemu-system-arm qemu-efi-aarch64"}
_EMULATED_PROCESSORS = {
    # The vector and pointer authentication instructions of "max" are slower to emulate than to do without.
    "x86_64": "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq",
    "aarch64": "cortex-a72",
}
_ARM_FIRMWARE = (
    "share/qemu/edk2-aarch64-code.fd",  # Homebrew, and QEMU's own installation
    "share/AAVMF/AAVMF_CODE.fd",  # Debian, Ubuntu, Fedora
    "share/edk2/aarch64/QEMU_CODE.fd",  # Arch
)


@dataclass(frozen=True)
class Guest:
    """What differs between machines."""

    name: str
    disk: Path
    seed: Path
    """The directory with cloud-init's files."""
    console: Path
    link: Path
    """The socket of its port on the switch."""
    mac: str
    ssh_port: int
    memory_mib: int


@dataclass(frozen=True)
class Qemu:
    program: str
    system: str
    """The host's, as in `sys.platform`."""
    architecture: str
    accelerator: str
    """"kvm", "hvf", or "tcg" for emulation."""
    firmware: Path | None = None
    """UEFI for Arm. A PC boots with the BIOS that is part of QEMU."""
    why_emulated: str = ""

    @property
    def is_emulated(self) -> bool:
        return self.accelerator == "tcg"

    def machine_command(self, guest: Guest) -> list[str]:
        """The command line of a virtual machine."""
        forward = f"hostfwd=tcp:127.0.0.1:{guest.ssh_port}-:22"
        options = [
            ("-name", guest.name),
            ("-m", str(guest.memory_mib)),
            # One emulated processor needs no atomic operations, and is faster for it.
            ("-smp", "1" if self.is_emulated else "2"),
            ("-drive", f"if=none,id=disk,format=qcow2,discard=unmap,file={_escaped(guest.disk)}"),
            ("-device", "virtio-blk-pci,drive=disk,bootindex=1"),
            # The directory as a FAT disk. Debian's cloud kernel has no driver for a CD drive on SATA.
            ("-blockdev", f"vvfat,node-name=seed,read-only=on,label=CIDATA,dir={_escaped(guest.seed)}"),
            ("-device", "virtio-blk-pci,drive=seed"),
            # So that cloud-init never looks for a cloud's metadata service.
            ("-smbios", "type=1,serial=ds=nocloud"),
            ("-netdev", f"user,id=user,ipv6=off,net={_USER_NETWORK},{forward}"),
            ("-device", f"virtio-net-pci,netdev=user,romfile=,mac={USER_MAC}"),
            ("-netdev", f"stream,id=lab,server=off,addr.type=unix,addr.path={_escaped(guest.link)}"),
            ("-device", f"virtio-net-pci,netdev=lab,romfile=,mac={guest.mac}"),
            ("-device", "virtio-rng-pci"),
            ("-chardev", f"file,id=console,path={_escaped(guest.console)}"),
            ("-serial", "chardev:console"),
        ]
        if self.firmware is not None:
            options.append(("-drive", f"if=pflash,format=raw,readonly=on,file={_escaped(self.firmware)}"))
        else:
            # The boot loader of Debian's image expects a screen when a BIOS starts it.
            options.append(("-device", "VGA"))
        words = [word for option in options for word in option]
        return [*self._base_command(), *self._hardware(), *words]

    def switch_command(self, monitor: Path) -> list[str]:
        """The command line of a QEMU without a machine, which only connects network back ends."""
        # A hub holds a frame that no other port can take, and never reads from its sender again. This port
        # takes all frames, so that a machine may boot alone.
        sink = ("-netdev", "hubport,id=sink,hubid=0")
        listener = f"socket,id=monitor,server=on,wait=off,path={_escaped(monitor)}"
        return [
            *self._base_command(),
            "-machine",
            "none",
            *sink,
            "-chardev",
            listener,
            "-qmp",
            "chardev:monitor",
        ]

    def probe_command(self) -> list[str]:
        """The command line of a machine that never runs, and takes commands on standard input."""
        return [*self._base_command(), *self._hardware(), "-S", "-monitor", "stdio"]

    def _base_command(self) -> list[str]:
        return [self.program, "-nodefaults", "-no-user-config", "-display", "none"]

    def _hardware(self) -> list[str]:
        """Returns QEMU's options for the machine type, the accelerator and the processor."""
        accelerator, processor = self.accelerator, "host"
        if self.is_emulated:
            accelerator, processor = "tcg,tb-size=256", _EMULATED_PROCESSORS[self.architecture]
        elif (self.system, self.architecture) == ("darwin", "x86_64"):
            # Guests crash with these two under Apple's hypervisor, as Lima has found.
            processor = "host,-avx512vl,-pdpe1gb"
        board = "q35" if self.architecture == "x86_64" else "virt"
        if (board, self.accelerator) == ("virt", "kvm"):
            board += ",gic-version=host"
        return ["-machine", board, "-accel", accelerator, "-cpu", processor]


def find() -> Qemu:
    """Returns the QEMU for this host's processor, with its accelerator if that works.

    Raises FailedPrecondition, saying what to install.
    """
    system, architecture = sys.platform, _ARCHITECTURES.get(platform.machine().lower(), "")
    if system not in ("linux", "darwin") or not architecture:
        raise FailedPrecondition(
            "virtual machines need Linux, WSL 2 or macOS on x86-64 or Arm, "
            f"and this is {system} on {platform.machine()}"
        )
    hint = _how_to_install(system, architecture)
    name = f"qemu-system-{architecture}"
    program = shutil.which(name)
    if program is None or shutil.which(IMAGE_TOOL) is None:
        raise FailedPrecondition(
            f"virtual machines need QEMU, and {IMAGE_TOOL if program else name} is missing: {hint}"
        )
    _require_version(program)
    firmware = _arm_firmware(program, hint) if architecture == "aarch64" else None
    fast = Qemu(program, system, architecture, "hvf" if system == "darwin" else "kvm", firmware)
    reason = _why_not_accelerated(fast)
    return replace(fast, accelerator="tcg", why_emulated=reason) if reason else fast


def _how_to_install(system: str, architecture: str) -> str:
    if system == "darwin":
        return "run `brew install qemu`"
    return f"on Debian or Ubuntu, run `sudo apt install {_DEBIAN_PACKAGES[architecture]} qemu-utils`"


def _require_version(program: str) -> None:
    done = _run([program, "--version"])
    match = re.search(r"version (\d+)\.(\d+)", done.stdout)
    if match is None:
        raise FailedPrecondition(f"{program} does not work; install QEMU again: {done.stderr.strip()}")
    if (int(match[1]), int(match[2])) < _VERSION_MIN:
        raise FailedPrecondition(
            f"{program} has {match[0]}, and the lab needs {'.'.join(map(str, _VERSION_MIN))} or newer, "
            "as in Debian 12 and Ubuntu 24.04"
        )


def _arm_firmware(program: str, hint: str) -> Path:
    prefixes = (Path(program).parents[1], Path(program).resolve().parents[1])
    for path in (prefix / name for prefix in prefixes for name in _ARM_FIRMWARE):
        if path.exists():
            return path
    raise FailedPrecondition(f"QEMU's UEFI firmware for Arm is missing below {prefixes[0]}/share: {hint}")


def _why_not_accelerated(qemu: Qemu) -> str:
    """Returns why the accelerator cannot be used, and what to do; empty if it works."""
    if qemu.accelerator == "kvm":
        if not _KVM.exists():
            return f"there is no {_KVM}; turn on virtualization in the firmware, or for WSL 2 in Windows"
        if not os.access(_KVM, os.R_OK | os.W_OK):
            return f"you may not use {_KVM}; {_how_to_get_kvm()}"
    done = _run(qemu.probe_command(), "quit\n")
    if done.returncode == 0:
        return ""
    return f"QEMU cannot use {qemu.accelerator}: {' '.join(done.stderr.split()) or done.returncode}"


def _how_to_get_kvm() -> str:
    device, both = _KVM.stat(), stat.S_IRGRP | stat.S_IWGRP
    if device.st_gid and device.st_mode & both == both:
        with contextlib.suppress(KeyError):
            return f"run `sudo usermod -aG {grp.getgrgid(device.st_gid).gr_name} $USER`, and log in again"
    # As in a WSL without systemd.
    return f"run `sudo chown $USER {_KVM}`, now and after every reboot"


def _run(command: list[str], stdin: str = "") -> subprocess.CompletedProcess[str]:
    """Runs the command with that input. A timeout or a failure to start gives status 1."""
    try:
        return subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=_PROBE_TIMEOUT_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return subprocess.CompletedProcess(command, 1, "", str(error))


def _escaped(path: Path) -> str:
    """The path as the value of an option, where a single comma would end it."""
    return str(path).replace(",", ",,")
