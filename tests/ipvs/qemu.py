"""Debian's stock kernel under QEMU for one command, with this machine's files as they are and none written.

It has what users' kernels have: IPVS and nftables, IPsec, SCTP, and all of them as modules. The processor is
emulated, since machines for CI seldom have KVM, so everything takes ten to twenty times as long. The virtual
machine has no network interface.
"""

import os
import platform
import shlex
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

KERNEL = Path(os.environ.get("SWARMLET_KERNEL", "/var/cache/swarmlet/kernel"))
"""Where tools/debian_kernel.sh unpacks it, or another Debian's in the same form."""
OUT = Path("/out")
"""Where the command finds `Kernel.out`."""
_QEMU = "qemu-system-x86_64"
_FILE_SERVER = Path("/usr/lib/qemu/virtiofsd")
_INIT = Path(__file__).with_name("init.sh")
_BOOT_MODULES = ("virtio_pci", "virtiofs", "overlay")
_MEMORY = "6G"
"""Enough for hosts with engines, whose disks are in memory. Only what is used is taken from this machine."""


def why_not() -> str | None:
    """Why no such kernel can be run here; None when it can."""
    if os.geteuid() != 0:
        return "sharing the machine's files with QEMU needs root"
    if platform.machine() != "x86_64":
        return "the virtual machine runs programs for x86-64 only"
    if shutil.which(_QEMU) is None or not _FILE_SERVER.exists():
        return "the package qemu-system-x86 with its virtiofsd is not installed"
    for program, package in (("modprobe", "kmod"), ("busybox", "busybox-static")):
        if shutil.which(program) is None:
            return f"the package {package} is not installed"
    if not KERNEL.is_dir():
        return "Debian's kernel is missing; run tools/debian_kernel.sh"
    return None


class Kernel:
    """One virtual machine. What its command writes to `OUT` is seen in `out` while it runs."""

    def __init__(self) -> None:
        self.out = Path(tempfile.mkdtemp(prefix="swarmlet-qemu."))
        self._processes: list[subprocess.Popen[bytes]] = []
        """QEMU is the last."""

    def start(self, command: Sequence[str], *, directory: Path, **environment: str) -> None:
        """Boots and runs the command there. The machine powers off when it ends."""
        script = self.out / "command"
        words = [f"{name}={shlex.quote(value)}" for name, value in environment.items()]
        script.write_text(
            "#!/bin/sh\n"
            f"cd {shlex.quote(str(directory))} || exit 1\n"
            f"exec env {' '.join(words)} {shlex.join(command)}\n"
        )
        script.chmod(0o755)
        (modules,) = (KERNEL / "lib/modules").iterdir()
        shared = [
            *self._share("root", Path("/"), cache="always"),
            *self._share("out", self.out, cache="none"),
        ]
        self._run(
            _QEMU, "-nodefaults", "-no-user-config", "-display", "none", "-no-reboot",
            "-machine", "q35,memory-backend=memory", "-accel", "tcg", "-m", _MEMORY,
            # While it is busy, its clock counts instructions: timeouts hold however slow the emulation is.
            "-icount", "shift=0",
            # Random numbers from the start, without a device for them.
            "-cpu", "qemu64,+rdrand,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq",
            "-object", f"memory-backend-memfd,id=memory,size={_MEMORY},share=on",
            "-kernel", f"{KERNEL}/boot/vmlinuz-{modules.name}", "-initrd", str(self._initrd(modules.name)),
            "-append", f"console=ttyS0 quiet panic=-1 mitigations=off SWARMLET_MODULES={modules}",
            "-serial", f"file:{self.out}/kernel.log", *shared,
        )  # fmt: skip

    @property
    def running(self) -> bool:
        return bool(self._processes) and self._processes[-1].poll() is None

    def said(self, characters_max: int = 4000) -> str:
        """Returns the end of the logs of QEMU, the kernel and the console."""
        texts = []
        for name in ("qemu.log", "kernel.log", "console.log"):
            with suppress(FileNotFoundError):
                texts.append((self.out / name).read_text(errors="replace"))
        return "\n".join(texts)[-characters_max:]

    def stop(self) -> None:
        """Kills the virtual machine and removes its output directory."""
        while self._processes:
            process = self._processes.pop()
            process.kill()
            process.wait()
        shutil.rmtree(self.out, ignore_errors=True)

    def _share(self, tag: str, directory: Path, *, cache: str) -> list[str]:
        """Starts a server for the directory. Returns QEMU's options for it."""
        path = self.out / f"{tag}.sock"
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(path))
            listener.listen()
            options = f"source={directory},cache={cache},sandbox=chroot,log_level=err"
            self._run(str(_FILE_SERVER), f"--fd={listener.fileno()}", "-o", options, keep=[listener.fileno()])
        return [
            "-chardev",
            f"socket,id={tag},path={path}",
            "-device",
            f"vhost-user-fs-pci,chardev={tag},tag={tag}",
        ]

    def _initrd(self, release: str) -> Path:
        """`init.sh`, with busybox and the modules that it needs to reach the machine's files."""
        root, archive = self.out / "initrd", self.out / "initrd.cpio"
        for name in ("bin", "proc", "modules"):
            (root / name).mkdir(parents=True)
        shutil.copy(_INIT, root / "init")
        shutil.copy(shutil.which("busybox") or "", root / "bin")
        asking = ["modprobe", "-d", str(KERNEL), "-S", release, "--show-depends", "-a", *_BOOT_MODULES]
        lines = subprocess.check_output(asking, text=True).splitlines()
        needed = dict.fromkeys(Path(line.split()[1]) for line in lines if line.startswith("insmod"))
        for number, module in enumerate(needed):
            shutil.copy(module, root / "modules" / f"{number:02}-{module.name}")
        names = "\n".join(str(path.relative_to(root)) for path in sorted(root.rglob("*")))
        packing = ["busybox", "cpio", "-o", "-H", "newc"]
        packed = subprocess.run(packing, input=names.encode(), cwd=root, capture_output=True, check=True)
        archive.write_bytes(packed.stdout)
        return archive

    def _run(self, *command: str, keep: Sequence[int] = ()) -> None:
        with (self.out / "qemu.log").open("ab") as log:
            self._processes.append(
                subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, pass_fds=keep)
            )
