"""What programming the kernel through pyroute2 costs, compared with another checkout and with other readers.

`--baseline DIR` names a checkout with its own `.venv`. Both are measured in turns, each time in a new
process, so that nothing is cached. Figures are the best of all turns, in processor time. If this kernel has
no IPVS, that is measured in the tests' virtual machine, in elapsed time. Its processor is emulated, so
only the ratios count there. Needs root.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

from pyroute2 import IPVS, IPRoute, IPVSService
from pyroute2.netlink.nfnetlink.nfctsocket import NFCTSocket

from benchmarks import balancers, overlays
from swarmlet.network.balancer.ipvs import IpvsBalancer
from swarmlet.network.balancer.nftables import NftablesBalancer
from swarmlet.network.netlink import conntrack as conntrack_flows
from swarmlet.network.netlink import fdb, ipvs, links
from swarmlet.network.netlink.rtnetlink import RouteSocket
from swarmlet.network.overlay.overlays import Overlays
from swarmlet.network.virtual_services import Balancer

SERVICES, BACKENDS, CONTAINERS, FLOWS = 500, 10, 5000, 1000
FULL_SYNC_SECONDS_MAX = 3.0
CHANGE_SECONDS_MAX, CHANGE_RATIO_MAX = 0.020, 1.5
_CHANGES = 5
_ROOT = Path(__file__).resolve().parents[1]
# A virtual machine counts processor time in ticks that are longer than a change.
_clock = time.perf_counter if "SWARMLET_BENCHMARK_RESULT" in os.environ else time.process_time

Figures = dict[str, float]


def timed(found: Figures, name: str, work: Callable[[], object]) -> None:
    """Keeps the best time of that name."""
    started = _clock()
    work()
    took = _clock() - started
    found[name] = min(took, found.get(name, took))


def overlay(found: Figures) -> None:
    (whole,) = overlays.networks(1, CONTAINERS)
    with overlays.node() as host, asyncio.Runner() as runner:
        node = Overlays(f"benchmark-{os.getpid()}", host=host)

        def sync(*specs: object, verify: bool = False) -> None:
            runner.run(node.sync(specs, verify=verify))  # type: ignore[arg-type]

        try:
            timed(found, "full sync", partial(sync, whole, verify=True))
            for peer in list(whole.peers)[:_CHANGES]:
                timed(found, "one container goes", partial(sync, replace(whole, peers=whole.peers - {peer})))
                timed(found, "one container comes", partial(sync, whole))
            timed(found, "check", partial(sync, whole, verify=True))
        finally:
            sync()
            runner.run(node.close())


def balancer(make: Callable[[], Balancer], found: Figures) -> None:
    whole = balancers.services(SERVICES, BACKENDS)
    made = make()
    timed(found, "full sync", partial(made.sync, whole))
    for number, service in enumerate(whole[:_CHANGES]):
        drains = replace(service, active=service.active[1:], draining=service.active[:1])
        replaced = replace(service, active=(*drains.active, IPv4Address("10.3.0.1") + number))
        steps = {"drains": drains, "goes": replace(drains, draining=()), "comes": replaced}
        for name, changed in steps.items():
            whole[number] = changed
            timed(found, f"one backend {name}", partial(made.sync, list(whole)))
    for _ in range(2):
        timed(found, "check", partial(made.sync, whole, verify=True))
    made.remove()
    timed(found, "full sync, next container", partial(made.sync, whole))


def entry_readers(found: Figures) -> None:
    """A container has a forwarding entry and a neighbour; here it has two neighbours."""
    addresses = [IPv4Address("10.1.0.1") + number for number in range(2 * CONTAINERS)]
    mac = "02:42:0a:00:00:01"
    with RouteSocket() as kernel, IPRoute() as iproute:
        index = links.list_links(kernel)["eth0"].index
        write = partial(iproute.neigh, "replace", ifindex=index, lladdr=mac, state=fdb.PERMANENT)
        batch = (fdb.add_neighbour(index, each.packed, b"\2" * 6) for each in addresses)
        timed(found, "write, IPRoute", lambda: all(write(dst=str(each)) for each in addresses))
        timed(found, "write, batches", lambda: kernel.apply(batch))
        dump = partial(iproute.neigh, "dump", family=socket.AF_INET)
        timed(found, "read, pyroute2", lambda: [(each.get("dst"), each.get("lladdr")) for each in dump()])
        timed(found, "read, by hand", lambda: fdb.list_neighbours(kernel, index))


def flow_readers(found: Figures) -> None:
    service = balancers.services(1, 1)[0]
    NftablesBalancer().sync([service])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        subprocess.run(
            ["ip", "neigh", "add", str(service.active[0]), "lladdr", "02:42:0a:00:00:01", "dev", "eth0"],
            check=True,
        )
        for port in range(FLOWS):
            client.sendto(b"", (str(service.address), 1000 + port))
    with NFCTSocket() as conntrack:
        ends = [("tuple_orig", "ip", "v4_dst"), ("tuple_reply", "ip", "v4_src")]
        timed(found, "read, pyroute2", lambda: [[flow.get(end) for end in ends] for flow in conntrack.dump()])
    timed(
        found, "read, by hand", lambda: conntrack_flows.forget({service.address: [IPv4Address("10.3.0.1")]})
    )


def ipvs_readers(found: Figures) -> None:
    IpvsBalancer().sync(balancers.services(SERVICES, BACKENDS))
    with IPVS() as library, ipvs.IpvsSocket() as own:

        def backends() -> None:
            for service in library.service("dump"):
                key = IPVSService(af=socket.AF_INET, fwmark=service.get(("service", "fwmark")))
                for backend in library.dest("dump", key):
                    backend.get(("dest", "addr"))

        timed(found, "services, pyroute2", backends)
        timed(found, "services, by hand", ipvs.services)
        counters = ("service", "stats64", "IPVS_STATS_ATTR_CONNS")
        timed(found, "counters, pyroute2", lambda: [each.get(counters) for each in library.service("dump")])
        timed(found, "counters, by hand", own.mark_traffic)


COMPARED: dict[str, Callable[[Figures], None]] = {
    "overlay": overlay,
    "nftables": partial(balancer, NftablesBalancer),
    "ipvs": partial(balancer, IpvsBalancer),
}
READERS = {"entries": entry_readers, "flows": flow_readers, "ipvs-readers": ipvs_readers}


def measured(checkout: Path, part: str) -> Figures:
    """Runs this file with the code of that checkout."""
    python = sys.executable if checkout == _ROOT else checkout / ".venv/bin/python"
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    command = [str(python), "-P", __file__, "--only", part]
    found: Figures = json.loads(subprocess.check_output(command, env=environment).splitlines()[-1])
    return found


def table(part: str, checkouts: list[Path], turns: int) -> str:
    runs = [[measured(checkout, part) for checkout in checkouts] for _ in range(turns)]
    lines = [f"{part + ', ms':28} {'here':>9} {'baseline':>9} {'ratio':>6}"]
    for name in runs[0][0]:
        here, *others = (min(run[name] for run in of_one) for of_one in zip(*runs, strict=True))
        line = f"  {name:26} {here * 1000:9.1f}" + "".join(
            f" {b * 1000:9.1f} {here / b:6.2f}" for b in others
        )
        if name.startswith("full sync"):
            line += "  met" if here <= FULL_SYNC_SECONDS_MAX else "  NOT met"
        elif name.startswith("one"):
            limit = max([CHANGE_SECONDS_MAX, *(CHANGE_RATIO_MAX * each for each in others)])
            line += "  met" if here <= limit else "  NOT met"
        lines.append(line)
    return "\n".join(lines)


def main() -> None:
    parts = COMPARED | READERS
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--baseline", type=Path)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--only", choices=parts, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.only:
        found: Figures = {}
        balancers.in_own_namespace(partial(parts[options.only], found))
        print(json.dumps(found))
        return
    balancers.exit_without_namespaces()
    baseline = [options.baseline.resolve()] if options.baseline else []
    for part in options.parts:
        if part.startswith("ipvs") and not Path("/proc/net/ip_vs").exists():
            arguments = ["--parts", part, f"--turns={options.turns}", *(f"--baseline={b}" for b in baseline)]
            print(balancers.run_inside("benchmarks.netlink", arguments))
        else:
            print(table(part, [_ROOT, *baseline] if part in COMPARED else [_ROOT], options.turns), flush=True)


if __name__ == "__main__":
    main()
