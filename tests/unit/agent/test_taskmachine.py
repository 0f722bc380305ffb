"""The state machine of one task, without a worker. `test_agent` has it inside an agent."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta
from itertools import groupby, pairwise
from unittest.mock import AsyncMock

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.agent.leader_absence import LeaderAbsence
from swarmlet.agent.taskmachine import LOST_MESSAGE, TaskMachine
from swarmlet.api import pb
from swarmlet.https.agent.routers import Routers
from swarmlet.runtime.base import LogRecord, TaskFailed, TaskInterrupted
from tests.builders import NOW, a_service, a_task
from tests.simulated import Behaviour, NoProxy, SimulatedController, SimulatedRuntime
from tests.simulated_sockets import SimulatedSockets, simulate_sockets
from tests.unit.agent.exact_time import in_exact_time

ASSIGNED, ACCEPTED, PREPARING = pb.TASK_STATE_ASSIGNED, pb.TASK_STATE_ACCEPTED, pb.TASK_STATE_PREPARING
READY, STARTING, RUNNING = pb.TASK_STATE_READY, pb.TASK_STATE_STARTING, pb.TASK_STATE_RUNNING
COMPLETE, SHUTDOWN, FAILED = pb.TASK_STATE_COMPLETE, pb.TASK_STATE_SHUTDOWN, pb.TASK_STATE_FAILED
REJECTED, REMOVE = pb.TASK_STATE_REJECTED, pb.TASK_STATE_REMOVE
ROUTED = {"spec": {"routes": [{"target_port": 80}]}}
CLEAN_UP = ["shutdown", "withdraw", "release", "terminate"]
MOMENT = 0.01


def task_in(state=ASSIGNED, desired=RUNNING, **fields):
    return a_task(a_service(), state=state, desired=desired, **fields)


def with_grace_period(seconds):
    return task_in(spec={"container_spec": {"stop_grace_period_ns": int(seconds * 10**9)}})


class Node:
    """A task's machine, and all that a worker gives it. The machine begins at the test's next `await`."""

    def __init__(self, task=None, *, has_session=True, predecessors=(), **behaviour):
        self.task = task or task_in()
        self.runtime = SimulatedRuntime("h", start_seconds=0, behaviour=lambda _: Behaviour(**behaviour))
        self.controller = SimulatedController(self.runtime, self.task)
        self.network = NoProxy()
        self.absence = LeaderAbsence()
        self.has_session = asyncio.Event()
        if has_session:
            self.has_session.set()
        self.statuses, self.calls = [], []
        self._began_at = asyncio.get_running_loop().time()
        for name in ("prepare", "start", "shutdown", "terminate", "release", "remove"):
            self._record(self.controller, name)
        for name in ("wait_for_requests", "withdraw"):
            self._record(self.network, name)
        self.machine = TaskMachine(
            self.task,
            self._make_controller,
            self.network,
            now=lambda: NOW + timedelta(seconds=self.seconds),
            changed=lambda machine: self.statuses.append(machine.status),
            stopping=lambda _: [node.machine for node in predecessors if node.machine.is_stopping],
            running=self._running,
            start_wait_reason=Routers().wait_reason(self.task),
            has_session=self.has_session,
            absence=self.absence,
            hostname="host1",
        )

    @property
    def seconds(self):
        return round(asyncio.get_running_loop().time() - self._began_at, 3)

    @property
    def states(self):
        return [state for state, _ in groupby(status.state for status in self.statuses)]

    async def after(self, seconds=MOMENT):
        """Returns the last status that the machine has reported after some more seconds."""
        await asyncio.sleep(seconds)
        return self.statuses[-1]

    async def stop(self, seconds=MOMENT):
        """Lets the task start, tells it to stop, and returns its status after some more seconds."""
        await self.after()
        self.machine.desire(SHUTDOWN)
        return await self.after(seconds)

    def fail(self, name, times):
        """Makes a method of the controller fail at first. Returns a list that gets the time of each call."""
        method, called_at = getattr(self.controller, name), []

        async def failing():
            called_at.append(self.seconds)
            if len(called_at) <= times:
                raise OSError("the engine is down")
            return await method()

        setattr(self.controller, name, failing)
        return called_at

    def _record(self, owner, name):
        method = getattr(owner, name)
        setattr(owner, name, lambda *arguments: self.calls.append(name) or method(*arguments))

    def _make_controller(self, progress):
        self.progress = progress
        return self.controller

    @asynccontextmanager
    async def _running(self, task, controller):
        await controller.start()
        yield


def taking(seconds, result=None):
    return lambda *_: asyncio.sleep(seconds, result)


@pytest.fixture
def server(monkeypatch):
    sockets = SimulatedSockets()
    simulate_sockets(monkeypatch, lambda _: sockets)
    return sockets


@pytest.mark.parametrize("desired", [RUNNING, COMPLETE])
@in_exact_time
async def test_a_task_reports_every_state_once_and_is_cleaned_up_after_its_end(desired):
    node = Node(task_in(desired=desired), run_seconds=60)

    status = await node.after(100)

    assert [(status.state, status.message) for status in node.statuses] == [
        (ACCEPTED, "accepted"),
        (PREPARING, "preparing"),
        (READY, "prepared"),
        (STARTING, "starting"),
        (RUNNING, "started"),
        (COMPLETE, "finished"),
    ]
    assert status == pb.TaskStatus(
        state=COMPLETE,
        message="finished",
        timestamp=NOW + timedelta(seconds=60),
        container_status={"container_id": node.task.id},
    )
    assert node.calls == ["prepare", "start", *CLEAN_UP] and node.machine.life.result() is None


@in_exact_time
async def test_a_program_without_routes_that_exits_at_once_is_still_reported_as_having_run():
    node = Node()
    node.controller.wait = AsyncMock(return_value=None)

    await node.machine.life

    assert node.states[-2:] == [RUNNING, COMPLETE]


@pytest.mark.parametrize("desired", [RUNNING, COMPLETE])
@in_exact_time
async def test_a_task_waits_in_the_ready_state_until_its_desired_state_is_running(desired):
    node = Node(task_in(desired=ACCEPTED))
    await node.after()
    node.machine.desire(READY)
    assert (await node.after(60)).state == READY and node.calls == ["prepare"]

    node.machine.desire(desired)

    assert (await node.after()).state == RUNNING


@in_exact_time
async def test_the_desired_state_only_moves_forward():
    node = Node(task_in(desired=SHUTDOWN))

    node.machine.desire(RUNNING)
    await node.after()

    assert (node.machine.desired, node.states) == (SHUTDOWN, [SHUTDOWN])
    assert node.calls == CLEAN_UP


@pytest.mark.parametrize(
    ("fields", "options"),
    [
        ({"desired": READY}, {}),
        ({"one_off": pb.ONE_OFF_RUN}, {}),
        ({}, {"has_session": False}),
        ({}, {"prepare_seconds": 3600}),
    ],
)
@in_exact_time
async def test_a_task_that_is_stopped_while_it_waits_never_starts(fields, options):
    node = Node(task_in(**fields), **options)

    status = await node.stop()

    assert (status.state, status.message) == (SHUTDOWN, "shutdown") and STARTING not in node.states
    assert node.calls == ["prepare", *CLEAN_UP]


@pytest.mark.parametrize(
    ("state", "states_without_session", "states"),
    [
        (ACCEPTED, [ACCEPTED, PREPARING, READY], [ACCEPTED, PREPARING, READY, STARTING, RUNNING]),
        (PREPARING, [PREPARING, READY], [PREPARING, READY, STARTING, RUNNING]),
        (STARTING, [], [STARTING, RUNNING]),
        (RUNNING, [RUNNING], [RUNNING]),
    ],
)
@in_exact_time
async def test_an_adopted_task_repeats_no_earlier_state_and_starts_only_with_a_session(
    state, states_without_session, states
):
    node = Node(task_in(state), has_session=False)
    await asyncio.sleep(60)
    assert node.states == states_without_session

    node.has_session.set()
    await node.after()

    assert node.states == states


@pytest.mark.parametrize("desired", [RUNNING, SHUTDOWN])
@in_exact_time
async def test_an_adopted_task_that_has_ended_is_only_cleaned_up(desired):
    node = Node(task_in(COMPLETE, desired))

    await node.machine.life

    assert (node.statuses, node.calls) == ([], CLEAN_UP)


@in_exact_time
async def test_a_lost_task_fails_and_does_not_run_again():
    node = Node(task_in(RUNNING, status={"message": "started"}))

    node.machine.lost()
    await node.machine.life

    assert node.statuses == [pb.TaskStatus(state=FAILED, message="started", err=LOST_MESSAGE, timestamp=NOW)]
    assert node.calls == CLEAN_UP


@in_exact_time
async def test_a_task_keeps_running_if_its_state_machine_is_cancelled():
    node = Node()
    await node.after()

    node.machine.life.cancel()

    assert (await node.after(60)).state == RUNNING and node.runtime.running_task_ids() == [node.task.id]


@pytest.mark.parametrize(
    ("one_off", "state", "desired", "desired_now"),
    [
        (pb.ONE_OFF_RUN, READY, RUNNING, RUNNING),
        (pb.ONE_OFF_RUN, STARTING, RUNNING, SHUTDOWN),
        (pb.ONE_OFF_RUN, RUNNING, RUNNING, SHUTDOWN),
        (pb.ONE_OFF_RUN, RUNNING, REMOVE, REMOVE),
        (pb.ONE_OFF_PRE_START, RUNNING, RUNNING, RUNNING),
    ],
)
@in_exact_time
async def test_a_task_whose_client_was_connected_to_an_earlier_daemon_is_stopped(
    one_off, state, desired, desired_now
):
    assert Node(task_in(state, desired, one_off=one_off)).machine.desired == desired_now


@in_exact_time
async def test_a_one_off_task_starts_only_for_its_own_client():
    node = Node(task_in(one_off=pb.ONE_OFF_RUN), start_seconds=1)
    status = await node.after(60)
    assert (status.state, status.wait_reason) == (READY, "waits for its client to connect")

    await node.machine.start_for_client()

    assert node.machine.status.state == RUNNING


@pytest.mark.parametrize(
    ("desired", "behaviour", "error"),
    [
        (RUNNING, {"reject": "no such image"}, "no such image"),
        (RUNNING, {"fail_start": "no such file"}, "no such file"),
        (SHUTDOWN, {}, "the task was stopped before it started"),
    ],
)
@in_exact_time
async def test_a_client_gets_the_reason_why_its_task_has_not_started(desired, behaviour, error):
    node = Node(task_in(desired=desired, one_off=pb.ONE_OFF_RUN), **behaviour)

    with pytest.raises(TaskFailed, match=error):
        await node.machine.start_for_client()


@pytest.mark.parametrize(
    ("behaviour", "fault", "state", "err", "message", "is_interrupted"),
    [
        ({"reject": "no image"}, "", REJECTED, "no image", "preparing", False),
        ({"fail_start": "no file"}, "", FAILED, "no file", "starting", False),
        ({"run_seconds": 1, "exit_code": 3}, "", FAILED, "task: non-zero exit (3)", "started", False),
        ({"reject": "no image"}, "full", FAILED, "the engine's disk on host1 is full", "preparing", True),
        ({"fail_start": "no file"}, "full", FAILED, "the engine's disk on host1 is full", "starting", True),
    ],
)
@in_exact_time
async def test_an_error_ends_the_task_at_its_step_and_a_bad_disk_is_the_fault_of_the_node(
    behaviour, fault, state, err, message, is_interrupted
):
    node = Node(**behaviour)
    node.controller.disk_fault = taking(0, fault)

    status = await node.after(2)

    assert (status.state, status.err, status.message) == (state, err, message)
    assert status.interrupted is is_interrupted and node.calls[-4:] == CLEAN_UP


@pytest.mark.parametrize(("method", "exit_code"), [("start", 3), ("start", 0), ("wait", None)])
@in_exact_time
async def test_a_crash_on_a_bad_disk_names_the_disk_but_still_counts_as_the_tasks_failure(method, exit_code):
    node = Node()
    node.controller.disk_fault = taking(0, "full")
    setattr(node.controller, method, AsyncMock(side_effect=TaskFailed("crashed", exit_code)))

    status = await node.after()

    assert (status.err, status.interrupted) == ("crashed; the engine's disk on host1 is full", False)
    assert status.container_status.exit_code == (exit_code or 0)


@pytest.mark.parametrize(
    ("owner", "method", "error", "err"),
    [
        ("controller", "prepare", KeyError("Id"), "runtime failed: KeyError('Id')"),
        ("controller", "wait", TaskInterrupted("the engine has restarted"), "the engine has restarted"),
        ("controller", "until_unhealthy", TaskFailed("no such container"), "no such container"),
        ("network", "expose", OSError("in use"), "cannot make the task reachable: in use"),
    ],
)
@in_exact_time
async def test_an_error_of_the_runtime_or_the_network_fails_the_task(owner, method, error, err):
    node = Node()
    setattr(getattr(node, owner), method, AsyncMock(side_effect=error))

    status = await node.after()

    assert (status.state, status.err, status.interrupted) == (FAILED, err, isinstance(error, TaskInterrupted))
    assert node.runtime.running_task_ids() == []


@in_exact_time
async def test_a_running_task_reports_each_host_port_once_and_the_addresses_that_others_need():
    by_engine, by_node = (
        pb.PortConfig(target_port=port, publish_mode=pb.PUBLISH_MODE_HOST) for port in (1, 2)
    )
    exposed = [
        pb.EndpointAddress(address="10.0.0.5", host_ports=[by_node]),
        pb.EndpointAddress(is_ipv6_only=True, host_ports=[by_engine, by_node]),
    ]
    node = Node(task_in(endpoint={"ports": [by_engine]}), run_seconds=1)
    node.network.expose = taking(0, exposed)

    status = await node.after()
    await node.after(1)

    assert status.port_status.ports == [by_engine, by_node]
    assert status.endpoint_addresses == [pb.EndpointAddress(address="10.0.0.5")]
    assert [other for other in node.statuses if other.HasField("port_status")] == [status]


@in_exact_time
async def test_progress_is_reported_only_before_the_task_runs():
    node = Node(prepare_seconds=1, run_seconds=1)
    reported = []

    for seconds in (0.5, 1, 1):
        await node.after(seconds)
        node.progress("pulling image")
        reported.append((node.statuses[-1].state, node.statuses[-1].message))

    assert reported == [(PREPARING, "pulling image"), (RUNNING, "started"), (COMPLETE, "finished")]


@in_exact_time
async def test_oom_kills_are_added_to_the_status():
    node = Node()
    before = await node.after()

    node.machine.report_oom_kills(pb.OomKills(count=2))

    status = node.statuses[-1]
    assert (status.state, status.container_status.oom_kills.count) == (RUNNING, 2)
    assert before.container_status.oom_kills.count == 0


@in_exact_time
async def test_an_unhealthy_replica_keeps_running_and_may_recover_repeatedly():
    node = Node()
    await node.after()

    for error in ("task: unhealthy: refused", "", "task: unhealthy: timeout", ""):
        node.runtime.set_health(node.task.id, error)
        status = await node.after(600)
        assert (status.state, status.health_error) == (RUNNING, error)


@in_exact_time
async def test_an_adopted_task_stays_unhealthy_until_its_check_passes():
    node = Node(task_in(RUNNING, status={"health_error": "task: unhealthy"}))
    recovered = asyncio.Event()
    node.controller.until_recovered = recovered.wait
    assert (await node.after(60)).health_error == "task: unhealthy"

    recovered.set()

    assert (await node.after()).health_error == ""


@pytest.mark.parametrize("evictor", ["leader", "job", "step"])
@in_exact_time
async def test_an_unhealthy_task_is_stopped_and_fails_with_the_error_of_its_check(evictor):
    fields = {"job": {"job_iteration": {}}, "step": {"one_off": pb.ONE_OFF_PRE_START}}.get(evictor, {})
    node = Node(task_in(**fields), stop_seconds=60)
    await node.after()

    node.runtime.set_health(node.task.id, "task: unhealthy: refused")
    await node.after()
    if evictor == "leader":
        node.machine.desire(FAILED)
    status = await node.after(11)

    assert (status.state, status.err, status.health_error) == (FAILED, "task: unhealthy: refused", "")
    assert status.container_status.exit_code == 137 and "shutdown" in node.calls
    assert node.statuses[-2].health_error == "task: unhealthy: refused"


@pytest.mark.parametrize(
    ("desired", "state", "err"), [(FAILED, FAILED, "task: unhealthy"), (REMOVE, SHUTDOWN, "")]
)
@in_exact_time
async def test_a_healthy_task_that_is_stopped_fails_only_if_it_was_evicted(desired, state, err):
    node = Node()
    await node.after()

    node.machine.desire(task_in(desired=desired).desired_state)

    status = await node.after()
    assert (status.state, status.err) == (state, err)


@in_exact_time
async def test_a_task_fails_if_it_is_lost_while_it_is_unhealthy():
    node = Node(task_in(RUNNING, status={"health_error": "task: unhealthy"}))
    node.controller.until_recovered = AsyncMock(side_effect=TaskFailed("no such container"))

    assert (await node.after()).err == "no such container"


@in_exact_time
async def test_a_routed_task_is_starting_until_it_listens_and_reports_its_wait_reason(server):
    node = Node(task_in(endpoint=ROUTED))
    closed = "nothing accepts connections on port 80 (the task listens on no port)"
    status = await node.after(6)
    assert (status.state, status.message, status.closed_ports.ports) == (STARTING, closed, [80])
    assert status.wait_reason == f"waits for its routed ports: {closed}"
    reports = len(node.statuses)

    server.ports.add(80)
    status = await node.after(1)

    assert (status.state, status.wait_reason, status.observed_ports.listening) == (RUNNING, "", [80])
    assert not status.HasField("closed_ports")
    assert {status.message for status in node.statuses[reports:]} == {closed, "started"}


@in_exact_time
async def test_an_adopted_starting_task_still_names_its_closed_port_without_the_port_check(server):
    status = {"closed_ports": {"ports": [80]}}
    task = task_in(STARTING, endpoint=ROUTED, expected_ports={"is_disabled": True}, status=status)

    assert (await Node(task).after(60)).closed_ports.ports == [80]


@in_exact_time
async def test_a_task_that_does_not_open_its_routed_port_in_time_is_stopped_gracefully(server):
    node = Node(task_in(endpoint=ROUTED, spec={"container_spec": {"healthcheck": {"start_period_ns": 1}}}))
    assert (await node.after(29.9)).state == STARTING

    status = await node.after(0.2)

    assert (status.state, status.closed_ports.ports, status.not_ready.is_starting) == (FAILED, [80], True)
    assert status.err.startswith("task: after 30 s, nothing accepts connections on port 80")
    assert node.calls == ["prepare", "start", *CLEAN_UP]


@pytest.mark.parametrize(("exit_code", "state"), [(0, COMPLETE), (3, FAILED)])
@in_exact_time
async def test_a_routed_task_that_ends_before_it_listens_was_never_running(server, exit_code, state):
    node = Node(task_in(endpoint=ROUTED), run_seconds=1, exit_code=exit_code)

    status = await node.after(2)

    assert node.states[-2:] == [STARTING, state] and not status.HasField("closed_ports")


@pytest.mark.parametrize(
    "fields", [{"state": RUNNING, "endpoint": ROUTED}, {"expected_ports": {"required": [80]}}]
)
@in_exact_time
async def test_a_closed_port_of_an_adopted_or_unrouted_task_only_makes_it_not_ready(server, fields):
    node = Node(task_in(**fields))
    status = await node.after()
    assert (status.state, status.message, status.HasField("not_ready")) == (RUNNING, "started", True)
    assert not any("port 80" in earlier.message for earlier in node.statuses)

    server.ports.add(80)

    assert not (await node.after(2)).HasField("not_ready") and status.HasField("not_ready")


@in_exact_time
async def test_a_task_is_stopping_from_the_stop_request_until_its_end_is_confirmed():
    node = Node(stop_seconds=1)
    node.controller.terminate = taking(1)
    await node.after()
    assert not node.machine.is_stopping

    assert (await node.stop(0.5)).state == RUNNING and node.machine.is_stopping
    assert (await node.after(1)).state == SHUTDOWN and node.machine.is_stopping
    await node.after(1)
    assert not node.machine.is_stopping


@in_exact_time
async def test_a_task_starts_only_after_all_predecessors_and_reports_their_wait_reason():
    first, second = Node(with_grace_period(60), stop_seconds=20), Node(run_seconds=0.001)
    first.controller.wait_reason = lambda: "waits for the engine"
    second.controller.terminate = taking(40)
    await first.stop()

    node = Node(predecessors=[first, second])

    status = await node.after(10)
    assert (status.state, status.message) == (READY, f"waiting for the end of task {first.task.id}")
    assert status.wait_reason == f"waits for the end of task {first.task.id}, which waits for the engine"
    assert (await node.after(20)).wait_reason == f"waits for the end of task {second.task.id}"
    assert (await node.after(11)).state == RUNNING


@pytest.mark.parametrize("state", [RUNNING, COMPLETE])
@in_exact_time
async def test_a_successor_does_not_repeat_an_outdated_wait_reason_of_its_predecessor(state):
    earlier = Node(task_in(state, SHUTDOWN))
    earlier.controller.wait_reason = lambda: "waits for the engine"
    earlier.network.withdraw = taking(60)

    status = await Node(predecessors=[earlier]).after(10)

    assert status.wait_reason == f"waits for the end of task {earlier.task.id}"


@pytest.mark.parametrize(
    ("grace_period", "request_seconds", "delay"), [(10, 2, 2), (7.5, 100, 7.5), (60, 100, 30)]
)
@in_exact_time
async def test_open_requests_delay_the_stop_for_the_grace_period_and_at_most_30_seconds(
    grace_period, request_seconds, delay
):
    node = Node(with_grace_period(grace_period))
    node.network.wait_for_requests = taking(request_seconds)

    status = await node.stop(delay - MOMENT)

    assert "shutdown" not in node.calls
    assert status.wait_reason == ("waits for its open requests to finish" if delay > 5 else "")
    assert (await node.after(2 * MOMENT)).state == SHUTDOWN


@pytest.mark.parametrize(
    ("grace_period", "stop_seconds", "exit_code", "is_killed"),
    [
        (10, 10, 137, True),
        (10, 25, 137, True),
        (10, 9.996, 137, True),
        (10, 9.99, 137, False),
        (10, 1, 137, False),
        (10, 10, 0, False),
        (10, 10, 143, False),
        (0.5, 0.5, 137, True),
        (0.5, 0.4, 137, False),
        (0, 1, 137, False),
    ],
)
@in_exact_time
async def test_a_kill_is_reported_only_if_the_full_grace_period_elapsed(
    grace_period, stop_seconds, exit_code, is_killed
):
    node = Node(with_grace_period(grace_period))
    node.controller.shutdown = taking(stop_seconds)
    node.controller.container_status = lambda: pb.ContainerStatus(exit_code=exit_code)

    status = await node.stop(30)

    assert (status.state, status.killed_after_grace) == (SHUTDOWN, is_killed)


@in_exact_time
async def test_a_task_that_cannot_be_stopped_is_not_reported_as_ended_until_it_is_killed():
    node = Node()
    node.fail("shutdown", times=5)
    node.fail("terminate", times=4)

    status = await node.stop(11)

    assert (status.state, status.wait_reason) == (
        RUNNING,
        "waits for its node to stop it: the engine is down",
    )
    assert (await node.after(2)).state == SHUTDOWN and node.runtime.running_task_ids() == []


@pytest.mark.parametrize(("desired", "state"), [(RUNNING, FAILED), (SHUTDOWN, SHUTDOWN)])
@in_exact_time
async def test_an_adopted_task_that_has_had_its_stop_signal_continues_to_stop(desired, state):
    node = Node(task_in(state=RUNNING, desired=desired, stop_signalled_at=5))

    assert (await node.after()).state == state and node.calls == CLEAN_UP


@in_exact_time
async def test_a_stop_that_the_engine_fails_is_retried_without_a_kill():
    node = Node()
    errors = [TaskFailed("no response")] * 4

    async def shutdown():
        if errors:
            raise errors.pop()
        await asyncio.sleep(60)

    node.controller.shutdown = shutdown
    node.controller.wait_reason = lambda: "waits for its program"

    assert (await node.stop(11)).wait_reason == "waits for its node to stop it: no response"
    assert (await node.after(8)).wait_reason == "waits for its program" and "terminate" not in node.calls


@pytest.mark.parametrize("method", ["release", "terminate"])
@in_exact_time
async def test_the_clean_up_of_an_ended_task_is_retried_without_further_reports(method):
    node = Node(run_seconds=1)
    called_at = node.fail(method, times=5)
    final = await node.after(2)

    await node.machine.life

    assert [later - earlier for earlier, later in pairwise(called_at)] == [1, 2, 4, 5, 5]
    assert node.statuses[-1] is final


@in_exact_time
async def test_a_removal_withdraws_the_task_and_is_retried_until_it_works():
    node = Node(run_seconds=1)
    await node.machine.life
    node.calls.clear()
    node.fail("remove", times=3)

    await node.machine.remove()

    assert node.calls == ["withdraw", "remove"] and await node.runtime.leftovers() == []


@in_exact_time
async def test_the_reason_of_a_wait_is_reported_after_five_seconds_and_then_whenever_it_changes():
    node = Node(task_in(desired=READY), prepare_seconds=20)
    reasons = ["waits for its image"]
    node.controller.wait_reason = lambda: reasons[-1]
    assert (await node.after(4.9)).wait_reason == ""
    assert (await node.after(0.2)).wait_reason == "waits for its image"

    reasons.append("waits for its volume")

    assert (await node.after(0.8)).wait_reason == "waits for its image"
    assert (await node.after(0.2)).wait_reason == "waits for its volume"
    await node.after(60)
    assert [status.wait_reason for status in node.statuses[2:]] == [
        "waits for its image",
        "waits for its volume",
        "",
        "",
    ]


@pytest.mark.parametrize(
    ("is_router", "of_runtime", "reason"),
    [
        (False, "", ""),
        (False, "waits for its health check", "waits for its health check"),
        (True, "waits for the engine", "waits for the engine"),
        (True, "", "waits for its routes to be loaded"),
    ],
)
@in_exact_time
async def test_a_slow_start_reports_a_reason_from_the_runtime_or_the_routes(is_router, of_runtime, reason):
    node = Node(task_in(endpoint={"spec": {"is_router": is_router}}), start_seconds=10)
    node.controller.wait_reason = lambda: of_runtime

    assert (await node.after(6)).wait_reason == reason


@in_exact_time
async def test_a_task_found_alive_after_its_nodes_return_is_marked_alive_in_later_statuses():
    node = Node(run_seconds=60)
    before = await node.after()
    node.fail("is_alive", times=2)

    await node.machine.check(Timestamp(seconds=7))

    assert node.statuses[-1].checked_after.seconds == 7 and not before.HasField("checked_after")
    status = await node.after(60)
    assert (status.state, status.checked_after.seconds) == (COMPLETE, 7)


@pytest.mark.parametrize(("is_alive", "seconds"), [(False, 1), (True, 3600)])
@in_exact_time
async def test_a_task_that_has_ended_is_not_reported_as_alive(is_alive, seconds):
    node = Node(run_seconds=5)
    node.controller.is_alive = taking(seconds, is_alive)

    await node.machine.check(Timestamp(seconds=7))

    assert not node.machine.status.HasField("checked_after") and node.seconds <= 5


@pytest.mark.parametrize(("returned_at", "checked_after"), [(8, 0), (6, 0), (7, 7)])
@in_exact_time
async def test_a_late_liveness_result_is_ignored_if_the_node_has_returned_again(returned_at, checked_after):
    node = Node()
    node.controller.is_alive = taking(5, True)
    earlier = asyncio.create_task(node.machine.check(Timestamp(seconds=7)))
    await node.after()
    node.controller.is_alive = taking(0, False)

    await node.machine.check(Timestamp(seconds=returned_at))
    await earlier

    assert node.machine.status.checked_after.seconds == checked_after


def failing_step(*lines, one_off=pb.ONE_OFF_PRE_START):
    return Node(task_in(one_off=one_off), run_seconds=1, exit_code=1, log_lines=lines)


@pytest.mark.parametrize(
    ("lines", "output"),
    [
        ([str(number) for number in range(30)], "\n".join(str(number) for number in range(10, 30))),
        (["", "\x1b[1;31mno\tsuch table\x07", ""], "no\tsuch table"),
        (["a" * 3000 + "b" * 1999], "a" + "b" * 1999),
        (["a" * 1500, "b" * 1500], "a" * 499 + "\n" + "b" * 1500),
        (["é" + "a" * 1999], "\ufffd" + "a" * 1999),
    ],
    ids=["20 lines", "control characters", "a long line", "long lines", "a cut character"],
)
@in_exact_time
async def test_a_failed_step_reports_the_end_of_its_output(lines, output):
    assert (await failing_step(*lines).after(2)).output == output


@pytest.mark.parametrize(
    ("one_off", "output"), [(pb.ONE_OFF_PRE_START, "migrating"), (pb.ONE_OFF_RUN, ""), (pb.ONE_OFF_NONE, "")]
)
@in_exact_time
async def test_only_a_step_reports_its_output_when_it_is_stopped(one_off, output):
    node = Node(task_in(one_off=one_off), log_lines=("migrating",))

    assert (await node.stop()).output == output


@pytest.mark.parametrize(("error", "ends_at"), [(TaskFailed("no logs"), 1), (OSError(), 1), (None, 6)])
@in_exact_time
async def test_a_step_whose_logs_fail_or_hang_ends_with_what_was_read_within_five_seconds(error, ends_at):
    async def logs(options):
        if options.stderr:
            yield LogRecord(NOW, pb.LOG_STREAM_STDERR, b"no such table")
        raise error or await asyncio.Future()

    node = failing_step()
    node.controller.logs = logs

    await node.machine.reached(FAILED)

    assert (node.machine.status.output, node.seconds) == ("no such table", ends_at)


@in_exact_time
async def test_hanging_logs_delay_the_clean_up_of_an_evicted_step_only_once():
    async def logs(options):
        yield await asyncio.Future()

    node = Node(task_in(desired=FAILED, one_off=pb.ONE_OFF_PRE_START))
    node.controller.logs = logs

    await node.machine.life

    assert (node.states, node.seconds) == ([FAILED], 5)
