"""What the overlays cost on a node that hears of many containers: a first sync, one change, a full check.

The node is a network namespace of its own with an interface to nobody. A change is timed as
the agent makes it: a new spec with one peer more, less, or elsewhere. Needs root.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import resource
import statistics
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path

from benchmarks.balancers import exit_without_namespaces
from swarmlet.network.netlink import namespaces
from swarmlet.network.overlay.overlays import Overlays
from swarmlet.network.overlay_spec import OverlayPeer, OverlaySpec, Repairs

FULL_SYNC_SECONDS_MAX = 2.0
CHANGE_SECONDS_MAX = 0.020
NODES = 100

_INTERFACE = """
link add eth0 type veth peer eth1
link set eth0 up
link set eth1 up
addr add 192.168.0.1/24 dev eth0
"""


def networks(count: int, peers: int) -> list[OverlaySpec]:
    first_node = IPv4Address("192.168.0.2")
    specs = []
    for number in range(count):
        first = IPv4Address("10.0.0.2") + (number << 14)
        addresses = (first + turn for turn in range(peers))
        found = frozenset(
            OverlayPeer(address, "02:42:" + address.packed.hex(":"), first_node + turn % NODES)
            for turn, address in enumerate(addresses)
        )
        gateways = frozenset([IPv4Interface(f"{first - 1}/18")])
        specs.append(OverlaySpec(f"network{number}", 5000 + number, gateways, found))
    return specs


async def measure(overlays: Overlays, specs: list[OverlaySpec], turns: int) -> dict[str, list[float]]:
    """Seconds of every turn."""
    found: dict[str, list[float]] = {}

    async def timed(name: str, desired: list[OverlaySpec], verify: bool, expected: int | None) -> None:
        started = time.perf_counter()
        repairs = await overlays.sync(desired, verify=verify)
        found.setdefault(name, []).append(time.perf_counter() - started)
        if expected is not None and repairs != Repairs(changed=expected):
            raise RuntimeError(f"{name} did {repairs}")

    count, peers = len(specs), len(specs[0].peers)
    for _ in range(turns):
        await timed("first sync", specs, True, None)
        for peer in list(specs[0].peers)[:5]:
            # Made anew each time, as an agent makes them from its endpoint table.
            less, moved, whole = (networks(count, peers) for _ in range(3))
            less[0] = replace(less[0], peers=less[0].peers - {peer})
            elsewhere = replace(peer, vtep=peer.vtep + 1)
            moved[0] = replace(moved[0], peers=moved[0].peers - {peer} | {elsewhere})
            await timed("one peer goes", less, False, 2)
            await timed("one peer comes", moved, False, 2)
            await timed("one peer moves", whole, False, 1)
        await timed("full check", specs, True, 0)
        await timed("everything goes", [], True, count)
    return found


def table(found: dict[str, list[float]], count: int, peers: int) -> str:
    lines = [f"{count} networks x {peers} containers on other nodes, ms:"]
    lines.append(f"  {'':20} {'median':>8} {'max':>8}")
    for what, seconds in found.items():
        lines.append(f"  {what:20} {statistics.median(seconds) * 1000:8.1f} {max(seconds) * 1000:8.1f}")
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    lines.append(f"  {'peak memory, MiB':20} {peak_mib:8.0f}")
    full = max(statistics.median(found[what]) for what in ("first sync", "full check"))
    change = max(statistics.median(found[f"one peer {what}"]) for what in ("goes", "comes", "moves"))
    met = full <= FULL_SYNC_SECONDS_MAX and change <= CHANGE_SECONDS_MAX
    lines.append(f"  target: full sync <= 2 s, one change <= 20 ms: {'met' if met else 'NOT met'}")
    return "\n".join(lines)


@contextmanager
def node() -> Iterator[Path]:
    path = Path(f"/run/netns/swlbench-{os.getpid()}")
    namespaces.make(path)
    try:
        subprocess.run(["ip", "-n", path.name, "-batch", "-"], input=_INTERFACE, text=True, check=True)
        yield path
    finally:
        namespaces.release(path)


async def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--peers", type=int, default=5000, help="on all networks together")
    parser.add_argument("--networks", type=int, nargs="+", default=[1, 10])
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args()
    exit_without_namespaces()
    for count in options.networks:
        with node() as host:
            overlays = Overlays(f"benchmark-{os.getpid()}", host=host)
            try:
                specs = networks(count, options.peers // count)
                print(table(await measure(overlays, specs, options.turns), count, options.peers // count))
            finally:
                await overlays.sync(())
                await overlays.close()


if __name__ == "__main__":
    asyncio.run(main())
