"""What an idle minute costs a node with each balancer, in Debian's stock kernel under QEMU.

The node is an only manager's daemon, and a data plane with containers on one network, each of its own
service. They are namespaces, so no engine is counted. QEMU's clock advances by a nanosecond for each
instruction, so the time that all threads have run counts their instructions, the kernel's threads included.
"""

import argparse
import asyncio
import json
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness import Report, run
from benchmarks.stock_kernel import run_inside
from swarmlet.network.threads import IDLE_SECONDS
from tests.clusters.prerequisites import PeerMissing
from tests.ipvs.qemu import why_not
from tests.network.dataplane_host import dataplane_host, network, service, task

CONTAINER_COUNTS = (10, 40, 100)
BALANCERS = ("ipvs", "nftables")


def machine_statistics() -> tuple[int, int]:
    """Returns the nanoseconds that all threads of the machine have run, and how often they were woken.

    The processors' counters include threads and programs that have ended, unlike a sum over /proc's threads.
    """
    rows = [line.split() for line in Path("/proc/schedstat").read_text().splitlines()]
    processors = [row for row in rows if row[0].startswith("cpu")]
    return sum(int(row[7]) for row in processors), sum(int(row[9]) for row in processors)


async def idle_minute() -> dict[str, int]:
    before = machine_statistics()
    await asyncio.sleep(60)
    nanoseconds, wakeups = (end - start for start, end in zip(before, machine_statistics(), strict=True))
    return {"million instructions": round(nanoseconds / 1e6), "wake-ups": wakeups}


@contextmanager
def only_manager() -> Iterator[None]:
    with TemporaryDirectory() as directory:
        swarmlet, socket = [sys.executable, "-m", "swarmlet"], Path(directory, "socket")
        options = [f"--state-dir={directory}/state", f"--socket={socket}", "--runtime=process"]
        with subprocess.Popen([*swarmlet, "daemon", *options], stdout=sys.stderr) as daemon:
            try:
                while not socket.exists() and daemon.poll() is None:
                    time.sleep(0.1)
                init = [f"--host=unix://{socket}", "swarm", "init", "--advertise-addr=127.0.0.1"]
                subprocess.run([*swarmlet, *init], stdout=sys.stderr, check=True)
                yield
            finally:
                daemon.terminate()


async def measure_inside(balancer: str) -> dict[str, dict[str, int]]:
    costs = {}
    async with dataplane_host(balancer) as node:
        for count in CONTAINER_COUNTS:
            hosts = range(10, 10 + count)
            services = [service(host, [1], [task(100 + host, node.node_id, [1])]) for host in hosts]
            await node.plane.apply(node.table(services, [network(0), network(1)]))
            for host in hosts[len(node.containers) :]:
                await node.start_container(100 + host, [1])
            await node.until_plugged()
            # The first checks follow our own writes.
            for _ in range(3):
                await node.plane._reconciler.repair_changed()
            repairs = node.plane._background.spawn(node.plane._repair_loop())
            await asyncio.sleep(IDLE_SECONDS)
            costs[f"{balancer}, {count} containers"] = await idle_minute()
            repairs.cancel()
    return costs


async def measure(arguments: argparse.Namespace, report: Report) -> None:
    if reason := why_not():
        raise PeerMissing(reason)
    for balancer in [arguments.balancer] if arguments.balancer else BALANCERS:
        output = run_inside("benchmarks.idle_node", ["--inside", balancer], timeout=3600)
        for case, costs in json.loads(output.splitlines()[-1]).items():
            for unit, cost in costs.items():
                report.figure(f"{case}: {unit}", cost)


if __name__ == "__main__":
    if sys.argv[1:2] != ["--inside"]:
        parser = argparse.ArgumentParser(prog="python -m benchmarks.idle_node", description=__doc__)
        parser.add_argument("--balancer", choices=BALANCERS, help="measure only this one")
        raise SystemExit(run("idle_node", measure, parser))
    # Each container takes ten, and a daemon raises its limit too.
    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
    with only_manager():
        print(json.dumps(asyncio.run(measure_inside(sys.argv[2]))))
