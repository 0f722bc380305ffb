"""A user-mode Linux kernel, from Debian's package user-mode-linux.

It runs programs on the real processor. QEMU without KVM emulates them, and would take hours to install three
machines. It has IPVS, but of nftables nothing for IPv4, so rules are those of iptables' legacy
variant there.

It panics on processors with AMX, whose registers do not fit into its fixed buffer of 2,696 bytes. No newer
build of Debian helps: 6.12 has the same buffer, and 7.2 has no packet filter for IPv4, which Docker needs.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

KERNEL = Path("/usr/bin/linux.uml")
MODULES = Path("/usr/lib/uml/modules")
_SHARED_MEMORY = Path("/dev/shm")
_END_TIMEOUT_SECONDS = 10.0
_PROBE_TIMEOUT_SECONDS = 60.0
_NAME = "kernel"


def why_not() -> str | None:
    """Why no such kernel can be run here; None when it can."""
    if os.geteuid() != 0:
        return "mounting in user-mode Linux needs root"
    if not KERNEL.exists() or not MODULES.is_dir():
        return "the package user-mode-linux is not installed"
    if shutil.which("insmod") is None:
        return "the package kmod is not installed"
    return _boot_failure()


@cache
def _boot_failure() -> str | None:
    """Says why the kernel cannot run a program here, as on some processors; None if it can."""
    with tempfile.TemporaryDirectory() as directory:
        out = Path(directory)
        process = boot(out, "rootfstype=hostfs", "ro", "init=/bin/true", memory_mib=64)
        with suppress(subprocess.TimeoutExpired):
            process.wait(_PROBE_TIMEOUT_SECONDS)
        power_off(process)
        lines = (out / "kernel.log").read_text(errors="replace").splitlines()
    # The kernel panics even if its first program succeeds, but then with this status.
    if any("exitcode=0x00000000" in line for line in lines):
        return None
    cause = next((line for line in lines if "ptrace set" in line or "Kernel panic" in line), "it hangs")
    return f"user-mode Linux does not boot on this machine ({cause.strip()}); -m qemu does not need it"


def boot(out: Path, *words: str, memory_mib: int, inside: Sequence[str] = ()) -> subprocess.Popen[bytes]:
    """Starts a kernel with these words on its command line; what it prints goes to `kernel.log` in `out`.

    `inside` is a command that starts it, as nsenter does.
    """
    with (out / "kernel.log").open("ab") as log:
        return subprocess.Popen(
            [
                *inside, str(KERNEL), f"mem={memory_mib}M", *words,
                "con=null", "con0=null,fd:1", "ssl=null", "panic=-1", f"umid={_NAME}", f"uml_dir={out}/",
            ],
            env={**os.environ, "TMPDIR": str(_memory_directory(out, memory_mib))},
            stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, start_new_session=True,
        )  # fmt: skip


def power_off(process: subprocess.Popen[bytes]) -> None:
    """Ends a kernel with all its processes, as a power failure does."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait(_END_TIMEOUT_SECONDS)


def _memory_directory(out: Path, memory_mib: int) -> Path:
    """Where its memory is a file. Too little room there would kill it in the middle of something."""
    with suppress(FileNotFoundError):
        if shutil.disk_usage(_SHARED_MEMORY).free > 1.25 * memory_mib * 2**20:
            return _SHARED_MEMORY
    return out
