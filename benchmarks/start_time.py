"""The elapsed time and the processor time of short commands, beside those of `docker`.

The processor time is that of the program, not of the daemon that it asks.
"""

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from benchmarks.harness import Report, any_engine, require_program, run
from tests.clusters.board import Board
from tests.clusters.control import create, service_spec
from tests.clusters.temporary_lab import fresh_lab

PEER = "docker ps"
SHOWING = ("swarmlet service ls", "swarmlet node ls", "swarmlet, a word completed")
RATIO_MAX = 3.5
"""The target for the time of SHOWING, as a multiple of PEER's."""
REPLICAS = 3


class Taken(NamedTuple):
    elapsed_seconds: float
    processor_seconds: float


async def measure(options: argparse.Namespace, report: Report) -> None:
    with any_engine() as missing:
        with report.unless_missing(PEER):
            require_program("docker", package="docker.io")
        if missing:
            report.not_measured[PEER] = missing
        has_peer = PEER not in report.not_measured
        async with fresh_lab(managers=1) as lab, Board(lab) as board:
            service_id = await create(lab, service_spec("web", ["none", "sleep", "1000"], replicas=REPLICAS))
            await board.until(lambda: len(board.running(service_id)) == REPLICAS)
            found = await asyncio.to_thread(
                _take_turns, options.rounds, lab.live_managers()[0].host, has_peer
            )
    medians = {
        what: Taken(*map(statistics.median, zip(*taken, strict=True))) for what, taken in found.items()
    }
    for what, median in medians.items():
        report.figure(f"{what}, elapsed", median.elapsed_seconds * 1000, unit="ms")
        report.figure(f"{what}, processor time", median.processor_seconds * 1000, unit="ms")
    for what, median in medians.items():
        if has_peer and what != PEER:
            at_most = RATIO_MAX if what in SHOWING else None
            elapsed, processor = (mine / peer for mine, peer in zip(median, medians[PEER], strict=True))
            report.figure(f"{what} : {PEER}, elapsed", elapsed, at_most=at_most)
            report.figure(f"{what} : {PEER}, processor time", processor, at_most=at_most)


def _take_turns(rounds: int, host: str, has_peer: bool) -> Mapping[str, Sequence[Taken]]:
    program = str(Path(sys.executable).with_name("swarmlet"))
    environment = {**os.environ, "SWARMLET_HOST": host}
    # As after an installation: the first round writes what the interpreter compiled.
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    key = {"_SWARMLET_COMPLETE": "bash_complete", "COMP_WORDS": "swarmlet service rm ", "COMP_CWORD": "3"}
    commands: dict[str, tuple[list[str], dict[str, str]]] = {
        "python -c pass": ([sys.executable, "-c", "pass"], environment),
        PEER: (["docker", "ps"], environment),
        "docker __complete": (["docker", "__complete", "rm", ""], environment),
        "swarmlet service ls": ([program, "service", "ls"], environment),
        "swarmlet node ls": ([program, "node", "ls"], environment),
        "swarmlet, a word completed": ([program], {**environment, **key}),
        "swarmlet service scale -d": ([program, "service", "scale", "-d", f"web={REPLICAS}"], environment),
    }
    if not has_peer:
        commands = {what: command for what, command in commands.items() if not what.startswith("docker")}
    taken: defaultdict[str, list[Taken]] = defaultdict(list)
    for number in range(rounds + 1):
        for what, (words, variables) in commands.items():
            spent = _taken(words, variables)
            if number:
                taken[what].append(spent)
    return taken


def _taken(words: Sequence[str], environment: Mapping[str, str]) -> Taken:
    began = monotonic()
    files = [(os.POSIX_SPAWN_OPEN, number, os.devnull, os.O_RDWR, 0) for number in range(3)]
    process = os.posix_spawnp(words[0], words, environment, file_actions=files)
    _, status, used = os.wait4(process, 0)
    elapsed = monotonic() - began
    if status:
        raise subprocess.CalledProcessError(os.waitstatus_to_exitcode(status), words)
    return Taken(elapsed, used.ru_utime + used.ru_stime)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.start_time", description=__doc__)
    parser.add_argument("--rounds", type=int, default=40)
    return run("start_time", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
