"""Disturbs each request to the engine in turn, in the whole life of some tasks, and checks four rules.

1. An unknown outcome is not a failure: a task ends only on a state that was observed.
2. There is one way to stop: one stop signal, the grace period, and then the kill.
3. A permanent error ends in a state that the user sees, and blocks no other task or command.
4. A restart loses nothing, and when all tasks are gone, so is all that was kept for them.
"""

import asyncio
import itertools
import re
from collections import Counter
from contextlib import suppress
from enum import Enum, auto
from functools import partial

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.node.swarm import REMOVAL_STALL_SECONDS
from tests.builders import a_network
from tests.fake_engine.engine import Refusal
from tests.fake_engine.node import SECRETS, a_node
from tests.sim.harness.world.clock import run_virtually

READY, RUNNING, SHUTDOWN = pb.TASK_STATE_READY, pb.TASK_STATE_RUNNING, pb.TASK_STATE_SHUTDOWN
GRACE_SECONDS = 20
HANG_SECONDS = 130
"""Longer than the timeout of an ordinary request. A client that still waits then gets its response."""
STEP_SECONDS = 60
ERROR = "injected error"
NETWORKS = [a_network(name, id=name, driver_configuration={"name": name}) for name in ("overlay", "macvlan")]


class Fault(Enum):
    FAILS_ONCE = auto()
    FAILS_FOR_GOOD = auto()
    REQUEST_LOST = auto()
    RESPONSE_LOST = auto()
    HANGS = auto()
    ENGINE_RESTARTS = auto()
    DAEMON_DIES_BEFORE = auto()
    DAEMON_DIES_AFTER = auto()
    HOST_REBOOTS = auto()


class Case:
    """One run of a scenario, with a fault at the request with this position."""

    def __init__(self, node, fault, position):
        self.node, self.fault = node, fault
        self.request = ""
        """The disturbed request, once it has come."""
        self.is_broken = False
        """Whether such requests fail for good."""
        self._countdown = itertools.count(position, -1)
        self._hit_at = 0.0
        self._tasks = []
        self._descriptions = Counter()
        self._bystander = None
        self.takes_tasks = True
        self._now = asyncio.get_running_loop().time
        node.engine.image_config = {"StopSignal": "SIGINT"}
        node.transport.serve = self._serve
        self.is_armed = False
        """Whether requests count. Steps that another scenario sweeps are left out, to save time."""

    async def given(self, **options):
        """Returns a task that has reached its desired state undisturbed. Later requests count."""
        task = self.add(**options)
        await self.expect(task, task.desired_state)
        self.is_armed = True
        return task

    def add(self, *arguments, **options):
        task = self.node.add(*arguments, stop_grace_period_ns=GRACE_SECONDS * 10**9, **options)
        self._tasks.append(task)
        return task

    async def until(self, condition):
        hang_seconds = HANG_SECONDS if self.fault is Fault.HANGS else 0
        return await self.node.until(condition, STEP_SECONDS + hang_seconds)

    async def expect(self, task, state):
        """Waits for the state, and checks that any other outcome is justified and visible."""
        node = self.node
        await self.until(lambda: node.state(task) >= state)
        status, program = node.statuses[task.id], node.program(task)
        assert not (status.state > RUNNING and program.runs), "a running task is reported as ended"
        if status.state == state:
            return
        if status.state <= RUNNING:
            assert self.is_broken, f"{task.id} is stuck: {status.wait_reason}"
            assert status.wait_reason or node.manager.reasons, f"{task.id} is stuck without a reason"
            if "the end of task" in status.wait_reason and not node.manager.reasons:
                others = (other for other in self._tasks if other.service_id == task.service_id)
                assert any(node.program(other).runs for other in others), "an ended task blocks its slot"
        elif self.fault is Fault.HOST_REBOOTS:
            assert status.interrupted, f"a reboot counts as the task's fault: {status.err}"
        elif not self.is_broken:
            assert not program.starts, f"a started task was lost: {status.err}"
            assert self.fault not in (Fault.DAEMON_DIES_BEFORE, Fault.DAEMON_DIES_AFTER), status.err
            assert status.interrupted or ERROR in status.err, status.err
        else:
            assert ERROR in status.err or (status.interrupted and not program.starts), status.err

    async def expect_survival(self, task, disruption):
        """Checks that nothing but a reboot ends a running task."""
        was_running = self.node.state(task) == RUNNING
        disruption()
        await self.node.sleep(10)
        await self.expect(task, RUNNING)
        assert not (was_running and self.node.program(task).signals), "a healthy task was stopped"

    async def finish(self):
        """Removes all tasks, repairs the engine, and checks what has happened to the programs."""
        node, self.takes_tasks = self.node, False
        if self._bystander is not None:
            await self.expect(self._bystander, RUNNING)
            started_at = node.program(self._bystander).started_at
            assert started_at and started_at - self._hit_at < 10, "one container blocks another service"
        node.delete(*node.tasks.values())
        await self.until(lambda: not node.leftovers())
        if self.is_broken and self.request.startswith("DELETE /networks/"):
            # A network that cannot be removed is left to the next one with its name or subnet.
            del node.engine.networks[self.request.rpartition("/")[2]]
        self.is_broken = False
        assert await self.until(lambda: not node.leftovers()), f"left behind: {node.leftovers()}"
        for task in self._tasks:
            assert sum(program.starts for program in node.programs(task)) <= 1, "started twice"
            self._check_signals(node.program(task))

    def _check_signals(self, program):
        names = program.signal_names
        is_kill_hit = self.request.endswith("/kill")
        if self.fault is Fault.ENGINE_RESTARTS and is_kill_hit and names[:2] == ["SIGINT", "SIGINT"]:
            # The engine has lost the only evidence of the first signal.
            del names[0]
        if self.fault is Fault.FAILS_FOR_GOOD and is_kill_hit and names == ["SIGKILL"]:
            assert program.ended_at - self._hit_at >= GRACE_SECONDS, "the stop signal was given up early"
            return
        assert names in ([], ["SIGINT"], ["SIGINT", "SIGKILL"]), f"signals: {names}"
        if "SIGKILL" in names:
            seconds = program.signals[-1][0] - program.signals[0][0]
            assert seconds >= GRACE_SECONDS, "the grace period was shortened"
            is_delayed = self.fault in (Fault.HANGS, Fault.FAILS_FOR_GOOD)
            assert is_delayed or seconds < GRACE_SECONDS + 8, "the grace period began again"

    def _is_repeated_description(self, request):
        """Whether the node's description has made this request before. It does so again and again."""
        if asyncio.current_task().get_coro().__name__ != "describe":
            return False
        self._descriptions[request.path] += 1
        return self._descriptions[request.path] > 1

    async def _serve(self, request):
        node = self.node
        if not self.is_armed or self._is_repeated_description(request) or next(self._countdown) != 0:
            if self.is_broken and str(request) == self.request:
                raise Refusal(500, ERROR)
            return await node.engine.serve(request)
        self.request, self._hit_at = str(request), self._now()
        is_lasting = self.fault in (Fault.FAILS_FOR_GOOD, Fault.HANGS)
        if is_lasting and self.takes_tasks and re.match(r"/containers/c\d", request.path):
            self._bystander = self.add("bystander")
        match self.fault:
            case Fault.FAILS_ONCE | Fault.FAILS_FOR_GOOD:
                self.is_broken = self.fault is Fault.FAILS_FOR_GOOD
                raise Refusal(500, ERROR)
            case Fault.HANGS:
                await asyncio.sleep(HANG_SECONDS)
                return await node.engine.serve(request)
            case Fault.ENGINE_RESTARTS:
                # First, so that the events of the request are lost too.
                node.engine.restart(2)
        if self.fault not in (Fault.REQUEST_LOST, Fault.DAEMON_DIES_BEFORE):
            with suppress(Refusal):
                await node.engine.serve(request)
        match self.fault:
            case Fault.ENGINE_RESTARTS:
                node.engine.restart(2)
            case Fault.DAEMON_DIES_BEFORE | Fault.DAEMON_DIES_AFTER:
                node.crash()
            case Fault.HOST_REBOOTS:
                node.reboot()
        await asyncio.sleep(0)
        raise ConnectionResetError


async def replaced_replica(case):
    """A replica with a secret, a health check and two networks outlives two restarts, and is replaced."""
    node = case.node
    case.is_armed = True
    health = {"test": ["CMD", "check"], "start_period_ns": 10**9}
    old = case.add(desired=READY, networks=NETWORKS, secrets=SECRETS, healthcheck=health, stop_seconds=8)
    await case.expect(old, READY)
    node.desire(old, RUNNING)
    await case.expect(old, RUNNING)
    await case.expect_survival(old, node.crash)
    await case.expect_survival(old, partial(node.engine.restart, 1))

    case.is_armed = False
    new = case.add(desired=READY)
    await node.sleep(1)
    case.is_armed = True
    node.delete(old)
    node.desire(new, RUNNING)
    await case.expect(new, RUNNING)
    before, after = node.program(old), node.program(new)
    if before.starts and after.starts:
        assert not before.runs and before.ended_at <= after.started_at, "a slot has run twice at once"


async def job_that_ends_unseen(case):
    node = case.node
    job = await case.given()
    node.crash()
    node.engine.exit(node.program(job).container, 0)
    await case.expect(job, pb.TASK_STATE_COMPLETE)


async def prepared_task_that_is_removed_unseen(case):
    task = await case.given(desired=READY, networks=NETWORKS, secrets=SECRETS)
    case.node.crash()
    case.node.delete(task)


async def container_damaged_by_a_power_loss(case):
    node = case.node
    old = await case.given()
    node.reboot()
    node.engine.damaged.add(node.program(old).container["Id"])
    await case.expect(old, pb.TASK_STATE_FAILED)
    node.delete(old)
    await node.sleep(3)
    case.is_armed = False
    await case.expect(case.add(), RUNNING)


async def restart_during_a_grace_period(case):
    node = case.node
    task = await case.given(stop_seconds=10**6)
    node.desire(task, SHUTDOWN)
    await node.sleep(GRACE_SECONDS / 2)
    node.crash()
    await case.expect(task, SHUTDOWN)


async def leaving_the_swarm(case):
    node = case.node
    await case.given(networks=NETWORKS, secrets=SECRETS, stop_seconds=8)
    case.takes_tasks = False

    async def leave():
        await node.agent.stop()
        left = await node.agent.remove_all_tasks(REMOVAL_STALL_SECONDS)
        return left or "containers" not in node.leftovers()

    leaving = asyncio.create_task(leave())
    assert await node.until(leaving.done, 2 * GRACE_SECONDS + 3 * REMOVAL_STALL_SECONDS), "leaving hangs"
    assert leaving.cancelled() or leaving.result(), "a container was left without a warning"
    if node.leftovers():
        # The next daemon must be able to finish.
        node.crash()


async def run_case(scenario, fault, position):
    """Returns the disturbed request, which is empty beyond the last one, and the rule that was broken."""
    async with a_node() as node:
        case = Case(node, fault, position)
        try:
            with capture_logs() as logs:
                await scenario(case)
                await case.finish()
            assert not [entry for entry in logs if entry.get("exc_info")], "a traceback was logged"
        except AssertionError as error:
            return case.request, str(error).splitlines()[0]
        return case.request, ""


@pytest.mark.parametrize("fault", Fault, ids=lambda fault: fault.name.lower())
@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(replaced_replica, marks=pytest.mark.slow),
        job_that_ends_unseen,
        prepared_task_that_is_removed_unseen,
        container_damaged_by_a_power_loss,
        restart_during_a_grace_period,
        leaving_the_swarm,
    ],
)
def test_a_fault_injected_at_any_request_violates_no_invariant(scenario, fault, record_property):
    failures = []
    for position in itertools.count():
        request, failure = run_virtually(partial(run_case, scenario, fault, position))
        if failure:
            failures.append(f"{position} ({request}): {failure}")
        if not request:
            break

    record_property("cases", position)
    assert position > 5 and not failures, "\n".join(failures)
