"""What short gaps, slow disks and bad links cost, beside Docker Swarm with its defaults.

Prints a table in Markdown, row by row; details go to the standard error. Needs root, and Debian's
docker.io, nftables, strace, busybox-static and postgresql.
"""

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import AsyncExitStack, nullcontext
from dataclasses import asdict
from fnmatch import fnmatch
from itertools import groupby
from pathlib import Path

from benchmarks.harness import Report, require_program, run
from benchmarks.weather import table, traffic, workload
from benchmarks.weather.clusters import Cluster, docker_cluster, swarmlet_cluster
from benchmarks.weather.conditions import Row, all_rows
from benchmarks.weather.trial import Outcome, observe
from swarmlet.lab.cluster import program
from tests import debians
from tests.clusters.prerequisites import require
from tests.network import postgres


async def measure(options: argparse.Namespace, report: Report) -> None:
    require(debians.root)
    require_program("nft", package="nftables")
    require_program("strace", package="strace")
    if options.without_docker:
        report.not_measured["Docker Swarm"] = "--without-docker"
    rows = [row for row in all_rows() if any(fnmatch(row.name, pattern) for pattern in options.rows)]
    with tempfile.NamedTemporaryFile(suffix=".tar") as file:
        image = Path(file.name)
        postgres.write_image(image)
        print(table.HEADING, flush=True)
        for _, of_one_size in groupby(rows, lambda row: (row.managers, row.workers)):
            await _measure_on_new_clusters(list(of_one_size), image, options, report)


async def _measure_on_new_clusters(
    rows: Sequence[Row], image: Path, options: argparse.Namespace, report: Report
) -> None:
    size = (rows[0].managers, rows[0].workers)
    ours = [options.swarmlet] if options.swarmlet else program()
    async with AsyncExitStack() as stack:
        makers = [swarmlet_cluster(*size, ours)]
        if not options.without_docker and any(row.has_docker for row in rows):
            makers.append(docker_cluster(*size))
        clusters = await _together(map(stack.enter_async_context, makers))
        await _together(workload.deploy(cluster, image) for cluster in clusters)
        for row in rows:
            for number in range(1, options.rounds + 1):
                result = await _measure_row(row, clusters if row.has_docker else clusters[:1])
                print(result.line(), flush=True)
                _record(report, result, row.name if number == 1 else f"{row.name}, round {number}")


async def _measure_row(row: Row, clusters: Sequence[Cluster]) -> table.Result:
    async def outcome_on(cluster: Cluster) -> Outcome:
        outcome = await observe(cluster, row.role, row.condition)
        print(f"{row.name}, {cluster.name}: {outcome}", file=sys.stderr, flush=True)
        return outcome

    if row.prepare is not None:
        await _together(map(row.prepare, clusters))
    await _together(map(workload.restore, clusters))
    async with traffic.site(clusters[0]) if row.has_site else nullcontext():
        if row.is_timed:
            return table.Result(row, *[await outcome_on(cluster) for cluster in clusters])
        return table.Result(row, *await _together(map(outcome_on, clusters)))


async def _together[T](coroutines: Iterable[Coroutine[object, object, T]]) -> list[T]:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(coroutine) for coroutine in coroutines]
    return [task.result() for task in tasks]


def _record(report: Report, result: table.Result, name: str) -> None:
    report.met = report.met and not result.misses()
    for system, outcome in (("Swarmlet", result.swarmlet), ("Docker Swarm", result.docker)):
        if outcome is not None:
            figures = asdict(outcome) | {"stopped": len(outcome.stopped)}
            numbers = {key: value for key, value in figures.items() if isinstance(value, int | float)}
            report.figures |= {f"{name}, {system}: {key}": value for key, value in numbers.items()}


def _pattern(text: str) -> str:
    if not any(fnmatch(row.name, text) for row in all_rows()):
        raise argparse.ArgumentTypeError(f"no row is named {text}; --help lists them")
    return text


def main() -> int:
    names = ", ".join(row.name for row in all_rows())
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.weather", description=__doc__, epilog=f"Rows: {names}"
    )
    parser.add_argument(
        "--rows", nargs="+", type=_pattern, default=["*"], help="names, or patterns such as '*-cut-5'"
    )
    parser.add_argument("--rounds", type=int, default=1, help="how often each row is run")
    parser.add_argument("--swarmlet", metavar="PROGRAM", help="measure another installation's `swarmlet`")
    parser.add_argument("--without-docker", action="store_true", help="measure Swarmlet alone")
    return run("weather", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
