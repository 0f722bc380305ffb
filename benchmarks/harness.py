"""The command line and the report of a benchmark. Its labs come from `tests.clusters`.

A measurement is a coroutine `measure(options, report)`; `run` gives it the command
line, prints what it found and makes the exit status say whether all targets were met.
A part whose peer or tool is missing is reported as not measured: `Report.unless_missing`.
"""

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import signal
import statistics
import tempfile
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

from rich.console import Console
from rich.table import Table

from swarmlet.api import pb
from swarmlet.lab import containers
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.cluster import Lab
from tests.clusters.control import CALL_TIMEOUT_SECONDS, persistently
from tests.clusters.prerequisites import PeerMissing
from tests.engine.engine import EngineMissing, start_engine

WIDTH = 110
"""The report's width in columns, also without a terminal."""
STATUS_MISSED, STATUS_INCOMPLETE = 1, 3
"""Exit statuses: a target was missed; none was, but a part could not be measured."""


@dataclass
class Report:
    """Figures under names, and the targets they are held to."""

    name: str
    rows: list[tuple[str, str, str, str]] = field(default_factory=list)
    figures: dict[str, float | int | list[float]] = field(default_factory=dict)
    met: bool = True
    not_measured: dict[str, str] = field(default_factory=dict)
    """The reason, by part."""

    @contextmanager
    def unless_missing(self, what: str) -> Iterator[None]:
        """Ends the block if a peer or tool is missing, and reports `what` as not measured."""
        try:
            yield
        except (PeerMissing, EngineMissing) as reason:
            self.not_measured[what] = str(reason)

    def figure(
        self,
        what: str,
        value: float,
        *,
        unit: str = "",
        at_most: float | None = None,
        at_least: float | None = None,
    ) -> None:
        self.figures[what] = value
        bound = at_most if at_most is not None else at_least
        good = (at_most is None or value <= at_most) and (at_least is None or value >= at_least)
        target = (
            f"{'<=' if at_most is not None else '>='} {bound:g} {unit}".strip() if bound is not None else ""
        )
        verdict = ("met" if good else "MISSED") if bound is not None else ""
        self.met = self.met and good
        shown = str(value) if isinstance(value, int) else f"{value:.3f}"
        self.rows.append((what, f"{shown} {unit}".strip(), target, verdict))

    def spread(
        self, what: str, values: Sequence[float], *, p50: float | None = None, worst: float | None = None
    ) -> None:
        """Median and maximum of some times in seconds, with what each may be at most."""
        self.figures[f"{what}, all"] = [round(value, 4) for value in values]
        self.figure(f"{what}, p50 of {len(values)}", statistics.median(values), unit="s", at_most=p50)
        self.figure(f"{what}, max", max(values), unit="s", at_most=worst)

    def show(self) -> None:
        table = Table(title=self.name, title_justify="left")
        for heading in ("what", "measured", "target", ""):
            table.add_column(heading)
        for row in self.rows:
            table.add_row(*row)
        if self.rows:
            Console(width=WIDTH).print(table)
        for what, reason in self.not_measured.items():
            print(f"Not measured: {what}: {reason}")


def run(
    name: str,
    measure: Callable[[argparse.Namespace, Report], Awaitable[None]],
    parser: argparse.ArgumentParser | None = None,
    *,
    runner: Callable[[Coroutine[object, object, None]], object] = asyncio.run,
) -> int:
    """Runs one measurement from the command line; 0 when all was measured and every target met."""
    parser = parser or argparse.ArgumentParser(prog=f"python -m benchmarks.{name}")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the figures to FILE")
    options = parser.parse_args()
    report = Report(name)

    # Told to stop, a measurement must still clear away what it has made. The event loop's runner sees to that
    # after an interrupt; an exception raised here could be lost in a callback.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))

    async def measured() -> None:
        with report.unless_missing(name):
            await measure(options, report)

    runner(measured())
    report.show()
    if options.json is not None:
        found = {"name": name, "met": report.met, "figures": report.figures}
        options.json.write_text(json.dumps({**found, "not_measured": report.not_measured}, indent=1))
    if not report.met:
        return STATUS_MISSED
    return STATUS_INCOMPLETE if report.not_measured else 0


def require_program(program: str, *, package: str) -> None:
    """Raises PeerMissing unless the program is installed; `package` is Debian's."""
    if shutil.which(program) is None:
        raise PeerMissing(f"not installed: {program}; on Debian `apt-get install {package}`")


@contextmanager
def any_engine() -> Iterator[str]:
    """Uses the machine's engine or starts a private one. Yields "", or the reason why neither works."""
    if containers.engine_responds():
        yield ""
        return
    with contextlib.ExitStack() as stack:
        parent = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swl-", dir="/tmp")))
        (parent / "engine").mkdir()
        try:
            engine = stack.enter_context(start_engine(parent / "engine"))
        except EngineMissing as reason:
            yield str(reason)
            return
        os.environ["DOCKER_HOST"] = engine.url
        stack.callback(os.environ.pop, "DOCKER_HOST")
        yield ""


async def remove(lab: Lab, service_id: str) -> None:
    request = pb.RemoveServiceRequest(operation_id=f"bench-{uuid4().hex}", service_id=service_id)

    async def call(client: NodeClient) -> None:
        await result_or_raise(client.control.RemoveService(request, timeout=CALL_TIMEOUT_SECONDS))

    await persistently(lab, call)


async def until(true: Callable[[], bool], *, look_seconds: float, timeout: float = 60.0) -> None:
    """Polls until a condition holds. Use `Board.until` for one that has an event."""
    async with asyncio.timeout(timeout):
        while True:
            if true():
                return
            await asyncio.sleep(look_seconds)
