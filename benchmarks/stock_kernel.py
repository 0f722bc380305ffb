"""Runs a benchmark under QEMU in Debian's stock kernel, which has IPVS."""

import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests.ipvs.qemu import OUT, Kernel, why_not

_RESULT = "SWARMLET_BENCHMARK_RESULT"


def prepare_kernel() -> None:
    """Sets up what Docker's balancers need, and its engine cannot arrange from a host of namespaces."""
    # New namespaces inherit this from the kernel's first one.
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    # Docker writes its settings of IPVS only if the module is loaded by then.
    subprocess.run(["modprobe", "ip_vs"], check=True)


def run_inside(module: str, arguments: Sequence[str], timeout: float) -> str:
    """Runs a benchmark in Debian's stock kernel; returns what it printed, or why it cannot run."""
    reason = why_not()
    if reason is not None:
        return f"Not measured: IPVS: {reason}"
    kernel = Kernel()
    result = kernel.out / "result"
    command = [sys.executable, "-m", module, *arguments]
    try:
        kernel.start(
            ["sh", "-c", f'"$@" > "${_RESULT}.part" && mv "${_RESULT}.part" "${_RESULT}"', "sh", *command],
            directory=Path(__file__).resolve().parents[1],
            **{_RESULT: str(OUT / result.name)},
        )
        deadline = time.monotonic() + timeout
        while kernel.running and time.monotonic() < deadline:
            time.sleep(0.2)
        if not result.exists():
            raise SystemExit(f"no result from the virtual machine:\n{kernel.said()}")
        return result.read_text()
    finally:
        kernel.stop()
