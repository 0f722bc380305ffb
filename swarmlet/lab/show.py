"""The output of the demos, and the steps that they share."""

import asyncio
import os
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from swarmlet.api.errors import FailedPrecondition
from swarmlet.lab import cluster
from swarmlet.lab import layout as layouts
from swarmlet.lab.view import ClusterView

_PROGRESS_LINE = re.compile(r"overall progress: |\d+/\d+: |verify: Waiting ")


class Show:
    """The output: headings, commands, findings, and the table at the end."""

    def __init__(self) -> None:
        self._console = Console(highlight=False, soft_wrap=True)
        self._chapter = 0
        self.times: list[tuple[str, str]] = []
        self.broken: list[str] = []
        """Claims that did not hold, in order."""

    def title(self, text: str) -> None:
        self._console.rule(f"[bold]{escape(text)}")

    def chapter(self, text: str) -> None:
        self._chapter += 1
        self._console.print(f"\n[bold cyan]{self._chapter}. {escape(text)}")

    def report(self, text: str) -> None:
        self._console.print(f"   {escape(text)}")

    def command(self, words: Sequence[str]) -> None:
        self._console.print(f"   [bold]$ {escape(shlex.join(words))}")

    def output(self, text: str) -> None:
        for line in text.rstrip().splitlines():
            self._console.print(f"     [dim]{escape(line)}")

    def holds(self, what: str, is_true: bool, otherwise: str = "") -> None:
        """Shows a checked claim of the demo, and records it if it does not hold."""
        if is_true:
            self._console.print(f"   [green]✓[/] {escape(what)}")
        else:
            text = f"{what}: {otherwise}" if otherwise else what
            self._console.print(f"   [bold red]✗ {escape(text)}")
            self.broken.append(text)

    def time(self, what: str, seconds: float) -> None:
        """Adds a duration to the final table."""
        self.times.append((what, f"{seconds:.2f} s"))

    def figure(self, what: str, value: str) -> None:
        """Adds a value to the final table."""
        self.times.append((what, value))

    def end(self, seconds: float) -> None:
        """Prints the table of measurements, then the failed claims, or else the total time."""
        table = Table(title="What it took", title_justify="left", show_header=False)
        table.add_column()
        table.add_column(justify="right")
        for what, value in self.times:
            table.add_row(escape(what), escape(value))
        self._console.print()
        self._console.print(table)
        if self.broken:
            self._console.print(f"[bold red]{len(self.broken)} of the claims did not hold:")
            for text in self.broken:
                self._console.print(f"   [red]✗ {escape(text)}")
        else:
            self._console.print(f"[bold green]Everything held. {seconds:.0f} s in all.")


def take_down(show: Show, directory: Path, dir_flags: list[str]) -> None:
    """Ends the lab if there is one, and checks that nothing is left. `dir_flags` is its --dir, if any."""
    if not layouts.exists(directory):
        return
    show.chapter("Down: nothing stays behind")
    show.command(["swarmlet", "lab", "down", *dir_flags])
    cluster.down(directory)
    traces = cluster.traces(directory)
    show.holds("no process, socket, rule or file of it is left", not traces, ", ".join(traces))


def say_kept(show: Show, directory: Path, dir_flags: list[str]) -> None:
    """Tells the user that the demo's lab is still running, and how to remove it."""
    command = shlex.join(["swarmlet", "lab", "down", *dir_flags])
    show.report(f"the lab is still up in {directory}; end it with: {command}")


async def run_swarmlet(show: Show, lab: ClusterView, *words: str) -> None:
    """Runs a command as shown, against a live manager."""
    arguments = [*lab.layout.client_flags, *words]
    show.command(["swarmlet", *arguments])
    host = lab.live_managers()[0].host
    process = await asyncio.create_subprocess_exec(
        *cluster.program(),
        *arguments,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env={**os.environ, "SWARMLET_HOST": host},
    )
    try:
        output, _ = await process.communicate()
    finally:
        # SIGTERM, unlike Ctrl-C, does not reach it.
        if process.returncode is None:
            process.kill()
    show.output(_without_progress(output.decode(errors="replace")))
    if process.returncode != 0:
        raise FailedPrecondition(f"`swarmlet {words[0]} {words[1]}` ended with status {process.returncode}")


def _without_progress(output: str) -> str:
    """Removes the progress lines that a terminal would overwrite, except the last overall one."""
    lines = output.splitlines()
    progress = [line for line in lines if _PROGRESS_LINE.match(line)]
    last = [line for line in progress if line.startswith("overall")][-1:]
    return "\n".join(line for line in lines if line not in progress or line in last)
