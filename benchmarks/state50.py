"""50 MB of state in three managers: nobody pauses, a new manager is soon caught up, a restart is short.

Three managers' raft and stores, each a process of its own with real files and gRPC
(`member`), and small writes all the time. Measured is how late each event loop comes to
what is due while snapshots are taken and the journal is shortened, while a new manager
is sent one, and while a manager that was away takes one up in the place of an old
state; and that nobody begins an election meanwhile.
"""

import argparse
import asyncio
import json
import socket
import statistics
import sys
import tempfile
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path
from time import monotonic
from typing import Any

from benchmarks.harness import Report, run

STATE_BYTES = 50 << 20
RESTART_SECONDS_MAX = 10.0
JOIN_SECONDS_MAX = 15.0
LATE_SECONDS_MAX = 0.05
RESPONSE_TIMEOUT_SECONDS = 120.0
LINE_BYTES_MAX = 64 << 20
BUCKETS_MS = (1, 2, 5, 10, 20, 50, 100)


class MemberProcess:
    def __init__(self, name: str, parent: Path) -> None:
        self.name = name
        with socket.socket() as found:
            found.bind(("127.0.0.1", 0))
            self.port = found.getsockname()[1]
        self.directory = parent / name
        self.directory.mkdir()
        self._process: Process | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def start(self, *, first: bool = False) -> float:
        """Returns the seconds from its start until it serves."""
        began = monotonic()
        log = (self.directory / "log").open("ab")
        arguments = (self.name, str(self.directory), str(self.port), "first" if first else "-")
        self._process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "benchmarks.member",
            *arguments,
            stdin=PIPE,
            stdout=PIPE,
            stderr=log,
            limit=LINE_BYTES_MAX,
        )
        log.close()
        await self._answer()
        return began

    async def send_request(self, do: str, **what: object) -> dict[str, Any]:
        assert self._process is not None and self._process.stdin is not None
        self._process.stdin.write(json.dumps({"do": do, **what}).encode() + b"\n")
        return await self._answer()

    async def _answer(self) -> dict[str, Any]:
        assert self._process is not None and self._process.stdout is not None
        async with asyncio.timeout(RESPONSE_TIMEOUT_SECONDS):
            while line := await self._process.stdout.readline():
                if not line.startswith(b"{"):
                    continue
                response: dict[str, Any] = json.loads(line)
                if "error" in response:
                    raise RuntimeError(f"{self.name}: {response['error']}")
                return response
        raise RuntimeError(f"{self.name} ended; see {self.directory / 'log'}")

    async def stop(self) -> None:
        process, self._process = self._process, None
        if process is None or process.returncode is not None:
            return
        assert process.stdin is not None
        process.stdin.close()
        try:
            async with asyncio.timeout(10):
                await process.wait()
        except TimeoutError:
            process.kill()
            await process.wait()


@asynccontextmanager
async def processes(*names: str) -> AsyncIterator[list[MemberProcess]]:
    with tempfile.TemporaryDirectory(prefix="swarmlet-bench-", dir="/tmp") as parent:
        members = [MemberProcess(name, Path(parent)) for name in names]
        try:
            yield members
        finally:
            await asyncio.gather(*(member.stop() for member in members))


async def measure(options: argparse.Namespace, report: Report) -> None:
    async with processes("a", "b", "c", "d") as members:
        first, *others, new = members
        count = options.bytes // options.object_bytes
        await first.start(first=True)
        await first.send_request("serve")
        for other in others:
            await other.start()
            await first.send_request("add", name=other.name, address=other.address)
        await first.send_request("fill", count=count, size=options.object_bytes)
        group = [first, *others]
        await caught_up(group)
        leader = await leader_of(group)
        terms = [(await leader.send_request("status"))["term"]]
        await leader.send_request("trickle", on=True)
        await lateness(group)

        await asyncio.gather(*(member.send_request("fold") for member in group))
        judge(report, "snapshot and compaction, all at once", await lateness(group))

        began = monotonic()
        await new.start()
        await leader.send_request("add", name=new.name, address=new.address)
        await caught_up([leader, new])
        report.figure("a new manager caught up", monotonic() - began, unit="s", at_most=JOIN_SECONDS_MAX)
        report.figure("its objects", (await new.send_request("status"))["objects"], at_least=count)
        judge(report, "sending it to a new manager", await lateness(group))
        judge(report, "taking it up on the new manager", await lateness([new]))
        group.append(new)

        away = next(member for member in group if member is not leader and member is not first)
        await away.stop()
        await leader.send_request("change", count=count // 2)
        still_there = [member for member in group if member is not away]
        await asyncio.gather(*(member.send_request("fold") for member in still_there))
        await lateness(still_there)
        await away.start()
        await away.send_request("lateness")
        await caught_up([leader, away])
        judge(report, "sending it to one that was away", await lateness(still_there))
        judge(report, "taking it up over an old state", await lateness([away]))
        terms.append((await leader.send_request("status"))["term"])
        report.figure("elections meanwhile", terms[1] - terms[0], at_most=0)

        await leader.send_request("trickle", on=False)
        await asyncio.gather(*(member.stop() for member in group))
        began = monotonic()
        await asyncio.gather(*(member.start() for member in group))
        await asyncio.gather(*(member.send_request("serve") for member in group))
        report.figure("restart of all to serving", monotonic() - began, unit="s", at_most=RESTART_SECONDS_MAX)


async def leader_of(group: list[MemberProcess]) -> MemberProcess:
    while True:
        for member in group:
            if (await member.send_request("status"))["leads"]:
                return member
        await asyncio.sleep(0.1)


async def caught_up(group: list[MemberProcess]) -> None:
    """Returns once all have what the one that is furthest has now."""
    applied = max([(await member.send_request("status"))["applied"] for member in group])
    await asyncio.gather(*(member.send_request("wait", applied=applied) for member in group))


async def lateness(group: list[MemberProcess]) -> dict[str, dict[str, list[float]]]:
    return {member.name: await member.send_request("lateness") for member in group}


def judge(report: Report, what: str, found: dict[str, dict[str, list[float]]]) -> None:
    for name, late in found.items():
        own = late["own"]
        if not own:
            continue
        report.figures[f"{what}, {name}, histogram"] = histogram(own)
        report.figure(f"{what}, {name}, p50 of {len(own)} ticks", statistics.median(own) * 1000, unit="ms")
        report.figure(f"{what}, {name}, latest", max(own) * 1000, unit="ms", at_most=LATE_SECONDS_MAX * 1000)
        report.figure(f"{what}, {name}, with what others took", max(late["all"]) * 1000, unit="ms")
        print(f"{what}, {name}: {shown(own)}", flush=True)


def histogram(late: list[float]) -> list[float]:
    """Ticks that were later than each of BUCKETS_MS and not later than the next."""
    edges = [0.0, *(edge / 1000 for edge in BUCKETS_MS), float("inf")]
    return [sum(low <= value < high for value in late) for low, high in pairwise(edges)]


def shown(late: list[float]) -> str:
    counts = histogram(late)
    names = [f"<{BUCKETS_MS[0]}", *(f"{edge}-" for edge in BUCKETS_MS)]
    return "  ".join(f"{name} ms: {count:g}" for name, count in zip(names, counts, strict=True))


if __name__ == "__main__":
    arguments = argparse.ArgumentParser(prog="python -m benchmarks.state50")
    arguments.add_argument("--bytes", type=int, default=STATE_BYTES, help="of state (default 50 MiB)")
    arguments.add_argument("--object-bytes", type=int, default=4096, help="of each object (default 4096)")
    raise SystemExit(run("state50", measure, arguments))
