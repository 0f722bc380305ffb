"""A lab of two hosts with the daemons and commands of one release, and the poller of its `status`."""

import asyncio
import json
import os
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from swarmlet.lab import cluster
from tests import debians, lab_logs
from tests.programs.model import CUT_OFF_SECONDS

MANAGER, WORKER = "manager1", "worker1"
POLL_SECONDS = 3.0
_SETUP_TIMEOUT_SECONDS = 600.0


@dataclass(frozen=True)
class Command:
    status: int | None
    """None if it was cut off."""
    seconds: float
    stdout: str = ""
    stderr: str = ""


@dataclass(frozen=True)
class Task:
    id: str
    service: str
    node: str


class Lab:
    def __init__(self, directory: Path, source: Path) -> None:
        self.directory = directory
        self.address = ""
        """Of the manager, once the lab has started."""
        self._environment = {
            **os.environ,
            "PYTHONPATH": str(source),
            "SWARMLET_CONFIG": os.devnull,
            "SWARMLET_LAB_DIR": str(directory / "lab"),
            "SWARMLET_HOST": f"unix://{directory / 'lab' / MANAGER / 'swarmlet.sock'}",
        }
        # Without bytecode, each command would compile its modules. `start` chooses the root.
        for name in ("PYTHONDONTWRITEBYTECODE", "SWARMLET_CONTEXT", debians.VARIABLE):
            self._environment.pop(name, None)

    async def start(self, archives: Sequence[Path]) -> None:
        """Raises SwarmletError if this user cannot make hosts here."""
        options = ("--hosts", "--runtime=docker", "--managers=1", "--workers=1", *debians.lab_options())
        await self.output("lab", "up", *options)
        nodes = json.loads(await self.output("lab", "status", "--format=json"))["nodes"]
        self.address = next(node["address"] for node in nodes if node["name"] == MANAGER)
        for archive in archives:
            await self.output("lab", "image", "load", str(archive))
            archive.unlink()

    async def run(
        self,
        *words: str,
        folder: Path | None = None,
        variables: Mapping[str, str] | None = None,
        timeout: float = CUT_OFF_SECONDS,
    ) -> Command:
        """Runs `swarmlet WORDS`, and kills it after the timeout."""
        began = time.monotonic()
        with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "swarmlet", *words),
                cwd=folder or self.directory,
                env={**self._environment, **(variables or {})},
                stdin=asyncio.subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
            )
            try:
                status = await asyncio.wait_for(process.wait(), timeout)
            except TimeoutError:
                status = None
            finally:
                with suppress(ProcessLookupError):
                    process.kill()
                await process.wait()
            stdout.seek(0)
            stderr.seek(0)
            return Command(status, time.monotonic() - began, stdout.read(), stderr.read())

    async def output(self, *words: str) -> str:
        """Returns what a command prints that must succeed."""
        command = await self.run(*words, timeout=_SETUP_TIMEOUT_SECONDS)
        assert command.status == 0, f"swarmlet {' '.join(words)}: {command}"
        return command.stdout

    async def running_tasks(self, *services: str) -> set[Task]:
        """Returns the tasks of these services that run, also those that are about to stop."""
        # The command also lists the others if a service does not exist, as after a failed deployment.
        listed = await self.run("service", "ps", "--no-trunc", "--format=json", *services)
        rows = map(json.loads, listed.stdout.splitlines())
        return {
            Task(row["ID"], row["Name"].split()[-1].partition(".")[0], row["Node"])
            for row in rows
            if row["CurrentState"].startswith("Running")
        }


@contextmanager
def new_lab(source: Path) -> Iterator[Lab]:
    """A lab that has not started, for the package `swarmlet` in `source`. Nothing is left afterwards."""
    directory = Path(tempfile.mkdtemp(prefix="programs-", dir="/tmp"))
    lab_logs.running.add(directory / "lab")
    try:
        yield Lab(directory, source)
    finally:
        lab_logs.running.discard(directory / "lab")
        if cluster.traces(directory / "lab"):
            cluster.down(directory / "lab")
        shutil.rmtree(directory, ignore_errors=True)


class StatusPoller:
    """Runs `swarmlet status` every few seconds, for all cases."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._reports: list[tuple[float, list[dict]]] = []
        self._polled = asyncio.Condition()

    async def run(self) -> None:
        while True:
            began = time.monotonic()
            command = await self._lab.run("status", "--format=json")
            assert command.stdout, f"swarmlet status: {command}"
            async with self._polled:
                self._reports.append((began, json.loads(command.stdout)["Problems"] or []))
                self._polled.notify_all()
            await asyncio.sleep(POLL_SECONDS)

    async def until_polled_after(self, moment: float) -> None:
        async with self._polled:
            await self._polled.wait_for(lambda: self._reports and self._reports[-1][0] >= moment)

    async def until_alarm(self, stack: str, since: float, timeout: float) -> None:
        """Waits for a report that names a service of the stack, but no longer than the timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout), self._polled:
                await self._polled.wait_for(lambda: self.alarms(stack, since))

    def alarms(self, stack: str, since: float) -> list[str]:
        """Returns a line for each report since then that has a problem which names a service of the stack."""
        service = re.compile(rf"(?<![\w-]){re.escape(stack)}_\w")
        lines = []
        for problems in (problems for began, problems in self._reports if began >= since):
            entries = (entry for problem in problems for entry in (problem, *(problem["Consequences"] or ())))
            naming = (entry for entry in entries if service.search(f"{entry['Title']} {entry['Cause']}"))
            if entry := next(naming, None):
                lines.append(f"{entry['Severity']}: {entry['Title']}: {entry['Cause']}")
        return lines
