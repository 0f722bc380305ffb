"""What a service that leaks memory does to its node, in a running lab of virtual machines with 1 GB each.

    swarmlet lab up --vms --managers 1 --workers 1
    python -m tests.vms.memory_leak --node worker1

The service has no limit, and grows until the kernel has killed it three times. It needs a static busybox.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections import Counter, defaultdict
from datetime import datetime
from itertools import pairwise

IMAGE = "leak.invalid/busybox:1"
_SOCKET = "/run/swarmlet/docker.sock"
_STALL_SECONDS = 3
_REPORT_TIMEOUT_SECONDS = 120
_POLL_SECONDS = 2
_LEAK = """while sleep 1; do echo; done | awk '
BEGIN { mib = "x"; for (i = 0; i < 20; i++) mib = mib mib; while (n < START) kept[n++] = mib n }
{ kept[n++] = mib n; kept[n++] = mib n; print n; fflush() }'"""
_LOOK_UP = "while sleep 3; do timeout 3 nslookup -type=a asker. >/dev/null && echo found || echo missed; done"
_PROBE = """
import ctypes, socket, sys, time
ctypes.CDLL(None).mlockall(7)  # The probe must not wait for its own pages.
def read(path, name):
    return next(int(line.split()[1]) for line in open(path) if line.startswith(name))
def kills():
    return read("/proc/vmstat", "oom_kill")
def is_short():
    return read("/proc/meminfo", "MemAvailable") < 128 << 10
def waited():
    return int(open("/sys/fs/cgroup/system.slice/swarmlet.service/memory.pressure").readline().split("=")[-1])
waited_before = waited()
before, slowest, began = kills(), {True: 0, False: 0}, time.monotonic()
while kills() < before + int(sys.argv[1]) and time.monotonic() < began + int(sys.argv[3]):
    was_short, sent = is_short(), time.monotonic()
    with socket.socket(socket.AF_UNIX) as daemon:
        daemon.connect(sys.argv[2])
        daemon.sendall(b"GET /_ping HTTP/1.0\\r\\n\\r\\n")
        daemon.recv(1000)
    seconds, short = time.monotonic() - sent, was_short or is_short()
    slowest[short] = max(slowest[short], seconds)
    time.sleep(0.5)
print(f"{kills() - before} kills in {time.monotonic() - began:.0f} s")
print(f"The daemon waited {(waited() - waited_before) / 1e6:.2f} s for memory")
print(f"Slowest response: {slowest[True]:.1f} s below 128 MiB available, otherwise {slowest[False]:.1f} s")
"""
"""The daemon queries the engine for its response. Starting a container keeps an emulated processor busy for a
minute, so the responses while memory is short are counted separately."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", default="worker1")
    parser.add_argument("--kills", default="3")
    parser.add_argument("--seconds", default="900", help="how long to wait for these kills")
    parser.add_argument("--start-mib", default="460", help="the service's size when it starts")
    options = parser.parse_args()
    if "asker" not in _swarmlet("service", "ls"):
        _load_image()
        _swarmlet("network", "create", "--driver", "overlay", "inner")
        _create("asker", _LOOK_UP, "--network", "inner", "--mode", "global")
    # The daemon loads Docker's API at the first request.
    _swarmlet("lab", "exec", options.node, "--", "curl", "-s", "--unix-socket", _SOCKET, "localhost/_ping")
    began = str(int(time.time()))
    leak = _LEAK.replace("START", options.start_mib)
    _create("leaker", leak, "--detach", "--constraint", f"node.hostname=={options.node}")
    try:
        probe = ("python3", "-c", _PROBE, options.kills, _SOCKET, options.seconds)
        sys.stdout.write(_swarmlet("lab", "exec", options.node, "--", *probe))
        sys.stdout.write(_effects(options.node, began))
    finally:
        _swarmlet("service", "rm", "leaker")


def _effects(node: str, began: str) -> str:
    status = _await_report()
    # An emulated node that starts a container is too busy to send logs.
    _swarmlet("service", "scale", "leaker=0", check=False)
    lines = _swarmlet("service", "logs", "--since", began, "asker", check=False).splitlines()
    lookups = Counter(line.split()[-1] for line in lines if f"@{node}" in line)
    lines = _swarmlet("service", "logs", "--timestamps", "leaker", check=False).splitlines()
    events = _swarmlet("events", "--since", began, "--until", str(int(time.time())), "--filter", "type=node")
    return f"DNS lookups: {json.dumps(lookups)}\n{_growth(lines)}Events of nodes:\n{events}{status}"


def _await_report() -> str:
    """Returns the output of `status` once that names the leak or the time is up, and how long that took.

    The probe sees the kernel's kill before the engine and the node have reported it.
    """
    began = time.monotonic()
    while True:
        status = _swarmlet("status", check=False)
        seconds = time.monotonic() - began
        if "for lack of memory" in status or seconds > _REPORT_TIMEOUT_SECONDS:
            return f"Status after {seconds:.0f} s:\n{status}"
        time.sleep(_POLL_SECONDS)


def _growth(lines: list[str]) -> str:
    """Says for each task how large it became, and from which size it stalled."""
    sizes: defaultdict[str, list[tuple[float, str]]] = defaultdict(list)
    for time_text, task, *_, mib in map(str.split, sorted(lines)):
        if mib.isdecimal():
            sizes[task].append((datetime.fromisoformat(time_text).timestamp(), mib))
    text = ""
    for samples in sizes.values():
        stalls = (mib for (at, mib), (then, _) in pairwise(samples) if then - at > _STALL_SECONDS)
        text += f"A task reached {samples[-1][1]} MiB; first stall at {next(stalls, 'no size')}\n"
    return text


def _load_image() -> None:
    with tempfile.NamedTemporaryFile(suffix=".tar") as file:
        with tarfile.open(file.name, "w", dereference=True) as archive:
            archive.add(shutil.which("busybox") or sys.exit("install busybox-static"), "bin/sh")
        _swarmlet("lab", "image", "load", file.name, "--name", IMAGE)


def _create(name: str, script: str, *flags: str) -> None:
    common = ("--no-resolve-image", "--stop-grace-period", "1s", "--name", name)
    _swarmlet("service", "create", *common, *flags, IMAGE, "sh", "-c", script)


def _swarmlet(*words: str, check: bool = True) -> str:
    return subprocess.run(["swarmlet", *words], stdout=subprocess.PIPE, text=True, check=check).stdout


if __name__ == "__main__":
    main()
