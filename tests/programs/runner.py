"""Runs cases side by side in one lab: first the steps of each, and then one drain for all."""

import asyncio
import json
import logging
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path

from tests.engine.engine import EngineMissing
from tests.programs import images
from tests.programs.clients import Client
from tests.programs.lab import POLL_SECONDS, WORKER, Command, Lab, StatusPoller, Task, new_lab
from tests.programs.model import CUT_OFF_SECONDS, Alarms, Case, Expect, Step
from tests.programs.results import Result
from tests.released.sources import ROOT

JOBS = 6
_FIRST_PORT = 8100
_WARM_UP_SECONDS = 10.0
"""How long a new deployment serves before its first release, so that Swarmlet can see who calls it."""
_SERVED_SECONDS = 3.0
"""A step ends when its requests have succeeded for this long after the command."""
_RECOVERY_TIMEOUT_SECONDS = 30.0
_DATABASE_RECOVERY_TIMEOUT_SECONDS = 90.0
"""After a drain, no command waits for the database. Docker's first health check comes after 30 s."""
_STABLE_POLLS = 3
"""A task that crashes soon after its start does not run in so many listings in a row."""

log = logging.getLogger(__name__)


def why_not(case: Case) -> str:
    """Returns which program the case lacks on this machine, or nothing."""
    try:
        for program in case.programs:
            images.require(program)
    except EngineMissing as reason:
        return str(reason)
    return ""


def run(cases: Sequence[Case], source: Path = ROOT, jobs: int = JOBS) -> list[Result]:
    """Returns the results of all steps, case by case. Raises SwarmletError if there can be no hosts."""
    with new_lab(source) as lab:
        archives = images.write({program for case in cases for program in case.programs}, lab.directory)
        asyncio.run(lab.start(archives))
        log.info("the lab is up")
        return asyncio.run(_run_cases(lab, cases, jobs))


class _Run:
    """One case in the lab."""

    def __init__(self, case: Case, lab: Lab, status: StatusPoller, port: int) -> None:
        self.case, self._lab, self._status, self._port = case, lab, status, port
        self.client = Client(case.request, (lab.address, port), case.requests_per_second)
        self.app = f"{case.name}_app"
        self.results: list[Result] = []
        self._folder = lab.directory / case.name

    async def run_steps(self, slots: asyncio.Semaphore) -> None:
        project = {"services": self.case.services, "volumes": {name: {} for name in self.case.volumes}}
        self._folder.mkdir()
        (self._folder / "compose.yaml").write_text(json.dumps(project))
        async with slots:
            for step in self.case.steps:
                await self._run_step(step)
            self.client.stop()
            if self.case.drain is None:
                await self._lab.run("stack", "rm", self.case.name)

    async def _run_step(self, step: Step) -> None:
        old_tasks = None if step.expect.old_replicas is None else await self._lab.running_tasks(self.app)
        began = time.monotonic()
        command = await self._lab.run(
            *step.command.format(case=self.case.name).split(),
            folder=self._folder,
            variables={"PUBLISHED": str(self._port), **step.variables},
            timeout=max(CUT_OFF_SECONDS, step.expect.seconds),
        )
        self.client.start()
        await self.record(step.name, step.expect, began, command, old_tasks)

    async def record(
        self, step: str, expect: Expect, began: float, command: Command, old_tasks: set[Task] | None = None
    ) -> None:
        """Observes the case after a command, and adds the result of the step."""
        ended, stack = time.monotonic(), self.case.name
        if expect.alarms is Alarms.REQUIRED:
            await self._status.until_alarm(stack, ended, CUT_OFF_SECONDS)
        awaits_volume = self.case.volumes and expect is self.case.drain
        serves = expect.serves and await self.client.until_served(
            _SERVED_SECONDS if self.results else _WARM_UP_SECONDS,
            _DATABASE_RECOVERY_TIMEOUT_SECONDS if awaits_volume else _RECOVERY_TIMEOUT_SECONDS,
        )
        await self._status.until_polled_after(ended)
        alarms = self._status.alarms(stack, began), self._status.alarms(stack, ended)
        requests = await self.client.since(began)
        remaining = None if old_tasks is None else len(old_tasks & await self._lab.running_tasks(self.app))
        result = Result(stack, step, expect, command, requests, serves, *alarms, remaining)
        self.results.append(result)
        log.info("%s, %s: %s", stack, step, "  ".join(result.cells()))
        log.debug("%s%s%s", command.stdout, command.stderr, "\n".join(dict.fromkeys(result.alarms)))

    def has_left_worker(self, listings: Sequence[set[Task]]) -> bool:
        """Whether all replicas run elsewhere throughout the listings. Those with a volume only stop."""
        first, *others = ({task for task in tasks if task.service == self.app} for tasks in listings)
        replicas = 0 if self.case.volumes else self.case.services["app"]["deploy"]["replicas"]
        is_stable = all(tasks == first for tasks in others)
        return is_stable and len(first) == replicas and all(task.node != WORKER for task in first)


async def _run_cases(lab: Lab, cases: Sequence[Case], jobs: int) -> list[Result]:
    status, slots = StatusPoller(lab), asyncio.Semaphore(jobs)
    runs = [_Run(case, lab, status, port) for port, case in enumerate(cases, _FIRST_PORT)]
    async with asyncio.TaskGroup() as group:
        poller = group.create_task(status.run())
        await asyncio.gather(*(run.run_steps(slots) for run in runs))
        if drained := [run for run in runs if run.case.drain is not None]:
            await _drain(lab, drained)
        poller.cancel()
    return [result for run in runs for result in run.results]


async def _drain(lab: Lab, runs: Sequence[_Run]) -> None:
    """Drains the worker, and activates it again when it is empty.

    The command returns at once, so a case's time is that until its tasks have moved.
    """
    for run in runs:
        run.client.start()
    await asyncio.gather(*(run.client.until_served(_SERVED_SECONDS, _WARM_UP_SECONDS) for run in runs))
    began = time.monotonic()
    await lab.output("node", "update", "--availability=drain", WORKER)
    moved = await _until_moved(lab, runs, began)
    cut_off = Command(None, time.monotonic() - began)
    await lab.output("node", "update", "--availability=active", WORKER)
    await asyncio.gather(
        *(run.record("drain", run.case.drain, began, moved.get(run, cut_off)) for run in runs)
    )


async def _until_moved(lab: Lab, runs: Sequence[_Run], began: float) -> dict[_Run, Command]:
    """Returns the cases that have left the worker before the cut-off, each with the time that it took."""
    moved: dict[_Run, Command] = {}
    times: deque[float] = deque(maxlen=_STABLE_POLLS)
    listings: deque[set[Task]] = deque(maxlen=_STABLE_POLLS)
    while len(moved) < len(runs) and time.monotonic() < began + CUT_OFF_SECONDS:
        await asyncio.sleep(POLL_SECONDS)
        listings.append(await lab.running_tasks(*(run.app for run in runs)))
        times.append(time.monotonic())
        for run in runs:
            if len(listings) == _STABLE_POLLS and run.has_left_worker(listings):
                moved.setdefault(run, Command(0, times[0] - began))
    return moved
