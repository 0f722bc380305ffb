"""What real clients with kept connections and default timeouts see when nodes fail.

Prints a table in Markdown, row by row; details go to the standard error. Needs root, the extra `benchmarks`,
Traefik, and Debian's docker.io, nftables, busybox-static, postgresql, redis-tools and nginx.
"""

import argparse
import sys
from collections.abc import Sequence
from fnmatch import fnmatch

from benchmarks.connections import servers_side
from benchmarks.connections.clients import LISTENERS, Result
from benchmarks.connections.rows import ROWS, Row
from benchmarks.connections.site import Site
from benchmarks.harness import Report, require_program, run
from benchmarks.weather.clusters import Node, SwarmletCluster, swarmlet_cluster
from swarmlet.lab import hosts
from swarmlet.lab.cluster import program
from tests import debians
from tests.clusters.prerequisites import require

OTHERS = {"lock": servers_side.lock_of_a_dead_worker, "many": servers_side.many_connections}
HEADING = """| act | clients | longest stall: busy | idle | waiting | still waiting | failed calls | misses |
|---|---|---|---|---|---|---|---|"""


async def measure(options: argparse.Namespace, report: Report) -> None:
    require(hosts.require)
    for name, package in (("nft", "nftables"), ("nginx", "nginx"), ("redis-check-rdb", "redis-tools")):
        require_program(name, package=package)

    def is_chosen(name: str) -> bool:
        return any(fnmatch(name, pattern) for pattern in options.rows)

    ours = [options.swarmlet] if options.swarmlet else program()
    # The tasks mount this machine's /usr, for nginx and Redis, and this environment's packages.
    async with swarmlet_cluster(3, 0, ours, debians.MACHINE) as cluster:
        assert isinstance(cluster, SwarmletCluster)
        site = Site(cluster)
        await site.deploy()
        print(HEADING, flush=True)
        for row in (row for row in ROWS if is_chosen(row.name)):
            await site.restore()
            await _measure_row(site, row, report)
        for name in filter(is_chosen, OTHERS):
            await site.restore()
            await OTHERS[name](site, report)


async def _measure_row(site: Site, row: Row, report: Report) -> None:
    victim, entry = await _choose_nodes(site, row)
    async with site.clients(entry, row.service, row.plan()) as finish, row.act(site, victim):
        results = await finish()
    misses = row.misses(results, victim)
    for each in results:
        if each.errors or each.hangs:
            print(f"{row.name}: {each}"[:320], file=sys.stderr)
    print("".join(f"{row.name}: MISSED: {miss}\n" for miss in misses), end="", file=sys.stderr, flush=True)
    stalls = [_longest_stall(results, modes) for modes in (("busy", "fresh"), ("idle",), ("waiting",))]
    calling = [each for each in results if row.seconds or each.kind not in LISTENERS]
    failed = f"{sum(len(each.errors) for each in calling)} of {sum(each.calls for each in calling)}"
    cells = [row.name, len(results), *stalls, sum(each.hangs for each in results), failed, len(misses)]
    print(f"| {' | '.join(map(str, cells))} |", flush=True)
    report.met = report.met and not misses
    report.figures[f"{row.name}: longest stall"] = max(each.stall_seconds for each in results)


def _longest_stall(results: Sequence[Result], modes: Sequence[str]) -> str:
    longest = max(
        (each for each in results if each.mode in modes), key=lambda r: r.stall_seconds, default=None
    )
    return "" if longest is None else f"{'over ' if longest.hangs else ''}{longest.stall_seconds:.1f} s"


async def _choose_nodes(site: Site, row: Row) -> tuple[Node, Node]:
    """Returns the node at fault, and the one that has the clients."""
    leader = await site.cluster.leader()
    followers = [node for node in site.cluster.nodes if node != leader]
    roles = {"leader": leader, "follower": followers[1], "pinned": site.pinned_node, "entry": followers[0]}
    victim = roles[row.victim]
    return victim, victim if row.victim == "entry" else next(node for node in followers if node != victim)


def main() -> int:
    names = ", ".join([*(row.name for row in ROWS), *OTHERS])
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.connections", description=__doc__, epilog=f"Rows: {names}"
    )
    parser.add_argument("--rows", nargs="+", default=["*"], help="names, or patterns such as 'power-*'")
    parser.add_argument("--swarmlet", metavar="PROGRAM", help="measure another installation's `swarmlet`")
    return run("connections", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
