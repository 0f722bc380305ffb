"""What a balancer costs on a node with many services: a full sync, one change, a look at the kernel.

nftables runs in a network namespace of its own. IPVS runs with --inside in Debian's stock
kernel under QEMU, on one emulated processor where everything costs a multiple: its figures
are an upper bound, and each table says what a call and the start of a program cost where
it was measured. On a kernel that has IPVS, --native measures both here. Needs root and
nftables, or what tests/ipvs needs.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import resource
import shutil
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path
from threading import Thread

from swarmlet.network.balancer.ipvs import IpvsBalancer
from swarmlet.network.balancer.nftables import NftablesBalancer
from swarmlet.network.virtual_services import Balancer, VirtualService

FULL_SYNC_SECONDS_MAX = 2.0
CHANGE_SECONDS_MAX = 0.020
INSIDE_TIMEOUT_SECONDS = 1200.0

_INTERFACE = """
link add eth0 type veth peer eth1
link set eth0 up
link set eth1 up
addr add 10.0.0.2/8 dev eth0
"""
_CLONE_NEWNET = 0x40000000
_RESULT = "SWARMLET_BENCHMARK_RESULT"
_BALANCERS: dict[str, Callable[[], Balancer]] = {"nftables": NftablesBalancer, "ipvs": IpvsBalancer}


def services(count: int, backends: int) -> list[VirtualService]:
    caller = IPv4Address("10.0.0.2")
    first_vip, first_backend = IPv4Address("10.1.0.1"), IPv4Address("10.2.0.1")
    return [
        VirtualService(
            first_vip + number,
            caller,
            tuple(first_backend + number * backends + turn for turn in range(backends)),
        )
        for number in range(count)
    ]


def timed(work: Callable[[], int]) -> float:
    started = time.perf_counter()
    repaired = work()
    took = time.perf_counter() - started
    if repaired:
        raise RuntimeError(f"the balancer repaired {repaired} services that nobody else had changed")
    return took


def system_call_seconds() -> float:
    """Of one over a socket; the median of ten times a thousand."""
    one, other = socket.socketpair()
    found = []
    with one, other:
        for _ in range(10):
            started = time.perf_counter()
            for _ in range(500):
                one.send(b"x")
                other.recv(1)
            found.append((time.perf_counter() - started) / 1000)
    return statistics.median(found)


def command_seconds() -> float:
    """What starting a program and waiting for its end takes, median of ten."""
    found = []
    for _ in range(10):
        started = time.perf_counter()
        subprocess.run(["true"], check=True)
        found.append(time.perf_counter() - started)
    return statistics.median(found)


def measure(balancer: Balancer, count: int, backends: int, turns: int) -> dict[str, list[float]]:
    """Seconds of every turn, in the namespace of the calling thread."""
    desired = services(count, backends)
    found: dict[str, list[float]] = {
        "full sync": [],
        "one backend drains": [],
        "... and is gone": [],
        "one backend comes": [],
        "one service goes": [],
        "one service comes": [],
        "nothing to do": [],
        "verify": [],
    }
    for turn in range(turns):
        balancer.remove()
        found["full sync"].append(timed(lambda: balancer.sync(desired)))
        place = (turn * 7919) % count
        whole = desired[place]
        drains = replace(whole, active=whole.active[1:], draining=whole.active[:1])
        rest = desired[:place] + desired[place + 1 :]
        steps: Sequence[tuple[str, list[VirtualService], bool]] = (
            ("one backend drains", [*rest, drains], False),
            ("... and is gone", [*rest, replace(drains, draining=())], False),
            ("one backend comes", [*rest, whole], False),
            ("one service goes", rest, False),
            ("one service comes", [*rest, whole], False),
            ("nothing to do", [*rest, whole], False),
            ("verify", [*rest, whole], True),
        )
        for name, state, verify in steps:
            took = timed(lambda s=state, v=verify: balancer.sync(s, verify=v))  # type: ignore[misc]
            found[name].append(took)
    balancer.remove()
    return found


def table(name: str, where: str, found: dict[str, list[float]], count: int, backends: int) -> str:
    lines = [f"{name} ({where}), {count} services x {backends} backends, ms:"]
    lines.append(f"  {'':20} {'median':>8} {'max':>8}")
    for what, seconds in found.items():
        lines.append(f"  {what:20} {statistics.median(seconds) * 1000:8.1f} {max(seconds) * 1000:8.1f}")
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    lines.append(f"  {'peak memory, MiB':20} {peak_mib:8.0f}")
    lines.append(f"  {'a system call, µs':20} {system_call_seconds() * 1e6:8.1f}")
    lines.append(f"  {'a program, ms':20} {command_seconds() * 1000:8.1f}")
    full = statistics.median(found["full sync"])
    change = max(
        statistics.median(seconds) for what, seconds in found.items() if what.startswith(("one", "..."))
    )
    met = full <= FULL_SYNC_SECONDS_MAX and change <= CHANGE_SECONDS_MAX
    lines.append(f"  target: full sync <= 2 s, one change <= 20 ms: {'met' if met else 'NOT met'}")
    return "\n".join(lines)


def exit_without_namespaces() -> None:
    """Ends the program with advice unless this user can make network namespaces."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        raise SystemExit("Not measured: network namespaces need root, and Debian's iproute2")


def in_own_namespace(work: Callable[[], None]) -> None:
    """Runs it in a thread with a network namespace of its own, which ends with the thread."""
    failures: list[BaseException] = []

    def enter_and_work() -> None:
        try:
            libc = ctypes.CDLL(None, use_errno=True)
            if libc.unshare(_CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), "a network namespace needs root")
            subprocess.run(["ip", "-batch", "-"], input=_INTERFACE, text=True, check=True)
            work()
        except BaseException as error:
            failures.append(error)

    thread = Thread(target=enter_and_work)
    thread.start()
    thread.join()
    if failures:
        raise failures[0]


def run_inside(module: str, arguments: Sequence[str], timeout: float = INSIDE_TIMEOUT_SECONDS) -> str:
    """Runs a benchmark in Debian's stock kernel; returns what it printed, or why it cannot run."""
    from tests.ipvs.qemu import OUT, Kernel, why_not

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


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--services", type=int, default=500)
    parser.add_argument("--backends", type=int, default=10)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--native", choices=_BALANCERS, default="nftables", help="which one to measure here")
    parser.add_argument("--inside", action="store_true", help="measure ipvs under QEMU as well")
    options = parser.parse_args()
    exit_without_namespaces()
    where = "QEMU" if _RESULT in os.environ else "this kernel"

    def show() -> None:
        balancer = _BALANCERS[options.native]()
        found = measure(balancer, options.services, options.backends, options.turns)
        print(table(options.native, where, found, options.services, options.backends))

    in_own_namespace(show)
    if options.inside:
        sizes = [
            f"--services={options.services}",
            f"--backends={options.backends}",
            f"--turns={options.turns}",
        ]
        print(run_inside("benchmarks.balancers", ["--native", "ipvs", *sizes]))


if __name__ == "__main__":
    main()
