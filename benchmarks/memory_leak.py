"""What a service that leaks memory does to its node, in a running lab of virtual machines with 1 GB each.

    swarmlet lab up --vms --managers 1 --workers 1
    python -m benchmarks.memory_leak --node worker1

The service has no limit, and grows until the kernel has killed it three times. It needs a static busybox.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections import Counter

IMAGE = "leak.invalid/busybox:1"
_SOCKET = "/run/swarmlet/docker.sock"
_LEAK = """while sleep 1; do echo; done | awk '
BEGIN { mib = "x"; for (i = 0; i < 20; i++) mib = mib mib; while (n < START) kept[n++] = mib n }
{ kept[n++] = mib n; kept[n++] = mib n; print n; fflush() }'"""
_LOOK_UP = "while sleep 3; do timeout 3 nslookup -type=a asker. >/dev/null && echo found || echo missed; done"
_PROBE = """
import ctypes, socket, sys, time
ctypes.CDLL(None).mlockall(7)  # The probe must not wait for its own pages.
def kills():
    return int(dict(line.split() for line in open("/proc/vmstat"))["oom_kill"])
before, slowest, began = kills(), 0, time.monotonic()
while kills() < before + int(sys.argv[1]) and (sent := time.monotonic()) < began + 900:
    with socket.socket(socket.AF_UNIX) as daemon:
        daemon.connect(sys.argv[2])
        daemon.sendall(b"GET /_ping HTTP/1.0\\r\\n\\r\\n")
        daemon.recv(1000)
    slowest = max(slowest, time.monotonic() - sent)
    time.sleep(0.5)
print(f"{kills() - before} kills in {time.monotonic() - began:.0f} s; slowest response {slowest:.1f} s")
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", default="worker1")
    parser.add_argument("--kills", default="3")
    parser.add_argument("--start-mib", default="520", help="the service's size when it starts")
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
        sys.stdout.write(
            _swarmlet("lab", "exec", options.node, "--", "python3", "-c", _PROBE, options.kills, _SOCKET)
        )
        sys.stdout.write(_effects(options.node, began))
    finally:
        _swarmlet("service", "rm", "leaker")


def _effects(node: str, began: str) -> str:
    lines = _swarmlet("service", "logs", "--since", began, "asker", check=False).splitlines()
    lookups = Counter(line.split()[-1] for line in lines if f"@{node}" in line)
    lines = _swarmlet("service", "logs", "leaker", check=False).splitlines()
    sizes = {line.split()[0]: line.split()[-1] for line in lines if line.split()[-1].isdecimal()}
    events = _swarmlet("events", "--since", began, "--until", str(int(time.time())), "--filter", "type=node")
    return (
        f"DNS lookups: {json.dumps(lookups)}\nMiB that each task reached: {', '.join(sizes.values())}\n"
        f"Events of nodes:\n{events}{_swarmlet('status', check=False)}"
    )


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
