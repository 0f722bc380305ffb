"""What a port watcher reports, and when it polls. `test_watcher_in_agent` has it inside an agent."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from swarmlet.agent.ports.watcher import PortWatcher
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound
from tests.builders import NOW
from tests.simulated_sockets import SimulatedSockets, simulate_sockets
from tests.unit.agent.exact_time import in_exact_time

STARTING, RUNNING = pb.TASK_STATE_STARTING, pb.TASK_STATE_RUNNING
BACK = pb.ServiceEndpoints(service_id="back", networks=[{"virtual_ip": "10.0.0.2/24"}])
STALL = "the task listens on port 80, but does not accept connections"


class Server(SimulatedSockets):
    def __init__(self):
        super().__init__()
        self.read_at = []
        """When the listeners were read, by the loop's clock."""
        self.error = None

    def listener(self, port):
        if self.error is not None:
            raise self.error
        if self.read_at[-1:] != [now := asyncio.get_running_loop().time()]:
            self.read_at.append(now)
        return super().listener(port)

    async def intervals_within(self, seconds):
        """Returns the times between the polls of the next seconds."""
        self.read_at.clear()
        await asyncio.sleep(seconds)
        return {round(later - earlier, 3) for earlier, later in pairwise(self.read_at)}


@pytest.fixture
def server(monkeypatch):
    sockets = Server()
    simulate_sockets(monkeypatch, lambda _: sockets)
    return sockets


def a_server_task(*, routed=(), published=(), status=None, start_period=0, **expected):
    routes, ports = ([{"target_port": port} for port in ports] for ports in (routed, published))
    return pb.Task(
        spec={"container_spec": {"healthcheck": {"start_period_ns": start_period * 10**9}}},
        endpoint={"spec": {"routes": routes, "ports": ports}},
        expected_ports=expected,
        status=status or {"state": STARTING},
    )


class Watcher(PortWatcher):
    """Keeps a copy of each report that it has announced."""

    def __init__(self, task):
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        self.announced = []
        super().__init__(
            task, lambda: [BACK], lambda: NOW + timedelta(seconds=loop.time() - began_at), self._announce
        )

    def _announce(self):
        self.announced.append(pb.TaskStatus.FromString(self.report.SerializeToString()))

    async def after(self, seconds):
        await asyncio.sleep(seconds)
        return self.announced[-1]


@asynccontextmanager
async def watching(task, namespace=Path("net")):
    watcher = Watcher(task)
    async with watcher.watching(SimpleNamespace(network_namespace=lambda: namespace)):
        yield watcher


@in_exact_time
async def test_the_port_report_is_current_on_entering_the_watcher_and_polling_stops_on_exit(server):
    server.ports.add(8080)

    async with watching(a_server_task(required=[80])) as watcher:
        assert watcher.announced == [watcher.report]

    reason = "nothing accepts connections on port 80 (the task listens on 8080)"
    assert watcher.report == pb.TaskStatus(
        closed_ports={"ports": [80], "listening": ["8080"]},
        not_ready={"reason": reason, "is_starting": True, "since": NOW},
        observed_ports={"listening": [8080]},
    )
    assert await server.intervals_within(10) == set()


@in_exact_time
async def test_each_change_of_port_state_during_a_start_is_reported_once(server):
    server.accepts = False
    async with watching(a_server_task(routed=[80])) as watcher:
        await watcher.after(1)
        assert not watcher.routes_listen.is_set()
        server.ports.add(80)
        await watcher.after(1)
        assert watcher.routes_listen.is_set()
        server.accepts = True
        await watcher.after(10)

    stalled = {"reason": STALL, "stalled_ports": [80], "is_starting": True, "since": NOW}
    assert watcher.announced[1:] == [
        pb.TaskStatus(not_ready=stalled, observed_ports={"listening": [80]}),
        pb.TaskStatus(observed_ports={"listening": [80]}),
    ]


@in_exact_time
async def test_routes_do_not_wait_for_other_expected_ports(server):
    server.ports.add(80)

    async with watching(a_server_task(routed=[80], required=[5432])) as watcher:
        assert watcher.routes_listen.is_set() and watcher.report.closed_ports.ports == [5432]


@in_exact_time
async def test_a_task_without_listeners_is_ready_and_known_to_be_observed(server):
    async with watching(a_server_task()) as watcher:
        assert watcher.announced == [pb.TaskStatus(observed_ports={})]


@in_exact_time
async def test_calls_and_unexpected_ports_are_reported_when_they_change(server):
    async with watching(a_server_task()) as watcher:
        server.ports.update([5432, 9010])
        assert (await watcher.after(2)).observed_ports == pb.ObservedPorts(listening=[5432, 9010])

        server.called.add(("10.0.0.2", 80))
        assert (await watcher.after(2)).observed_ports.calls == [pb.ServiceCall(service_id="back", port=80)]

        server.ports.remove(9010)
        assert (await watcher.after(2)).observed_ports.listening == [5432]


@in_exact_time
async def test_a_port_that_closes_later_is_reported_as_closed_and_the_task_not_as_starting(server):
    server.ports.update([80, 81])
    async with watching(a_server_task(required=[80, 81])) as watcher:
        await watcher.after(200.25)

        server.ports.remove(80)
        report = await watcher.after(1.5)

    assert (report.closed_ports.ports, report.observed_ports.listening) == ([80], [81])
    assert not report.not_ready.is_starting
    assert report.not_ready.since.ToDatetime(NOW.tzinfo) == NOW + timedelta(seconds=201.5)


@in_exact_time
async def test_a_stall_is_reported_by_the_same_poll_that_detects_it(server):
    server.ports.add(80)
    async with watching(a_server_task(published=[80], required=[80])) as watcher:
        server.accepts, server.queue = False, ["a client"]

        assert not (await watcher.after(2.7)).HasField("not_ready")
        assert (await watcher.after(0.1)).not_ready.reason == STALL


@in_exact_time
async def test_most_polls_of_an_idle_task_do_not_list_its_sockets(server):
    server.ports.add(80)
    async with watching(a_server_task(published=[80], required=[80])):
        await asyncio.sleep(300)
        server.listeners = Mock(wraps=server.listeners)

        await asyncio.sleep(60)

    assert server.listeners.call_count == 2


@in_exact_time
async def test_a_port_that_opens_during_a_poll_is_not_named_as_both_closed_and_listening(server):
    listeners = server.listeners
    server.listeners = lambda: server.ports.add(80) or listeners()

    async with watching(a_server_task(required=[80])) as watcher:
        assert watcher.report.closed_ports == pb.ClosedPorts(ports=[80])


@in_exact_time
async def test_new_expectations_apply_at_the_next_poll_and_repeat_no_probe(server):
    task = a_server_task(required=[80, 81])
    server.ports.add(80)
    server.accepts = False
    async with watching(task) as watcher:
        task.expected_ports.required[:] = [80, 82]
        report = await watcher.after(0.1)
        assert (report.closed_ports.ports, report.not_ready.stalled_ports) == ([82], [80])

        task.expected_ports.Clear()

        assert not (await watcher.after(0.1)).HasField("not_ready") and server.probes == [80]


@in_exact_time
async def test_a_ready_task_is_no_longer_ready_once_a_closed_port_is_expected(server):
    task = a_server_task()
    async with watching(task) as watcher:
        task.expected_ports.required.append(80)

        assert (await watcher.after(2)).closed_ports.ports == [80]


@in_exact_time
async def test_a_port_that_becomes_expected_after_the_task_is_ready_is_not_probed(server):
    task = a_server_task()
    async with watching(task) as watcher:
        server.ports.add(80)
        task.expected_ports.required[:] = [80, 81]

        assert (await watcher.after(2)).closed_ports.ports == [81] and server.probes == []


@pytest.mark.parametrize(
    ("status", "probes"),
    [
        ({"state": pb.TASK_STATE_ASSIGNED}, [80]),
        ({"state": STARTING}, [80]),
        ({"state": RUNNING, "not_ready": {"is_starting": True}}, [80]),
        ({"state": RUNNING, "not_ready": {"is_starting": True}, "observed_ports": {"listening": [80]}}, []),
        ({"state": RUNNING}, []),
        ({"state": pb.TASK_STATE_FAILED}, []),
    ],
)
@in_exact_time
async def test_a_restarted_daemon_probes_only_what_a_starting_task_had_not_opened(server, status, probes):
    server.ports.add(80)

    async with watching(a_server_task(required=[80], status=status)):
        assert server.probes == probes


@in_exact_time
async def test_a_restarted_daemon_repeats_no_report(server):
    not_ready = {"reason": STALL, "stalled_ports": [80], "is_overdue": True, "since": NOW - timedelta(1)}
    observed = {"listening": [80, 82], "abandoned": [81], "calls": [{"service_id": "back", "port": 80}]}
    findings = {"not_ready": not_ready, "observed_ports": observed}
    server.ports, server.accepts, server.queue = {80, 82}, False, ["a client"]
    task = a_server_task(required=[80], movable=[81], status={"state": RUNNING, **findings})

    async with watching(task) as watcher:
        await asyncio.sleep(10)

    assert (watcher.announced, watcher.report) == ([], pb.TaskStatus(**findings))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("fault", "start_period", "delay", "overdue_at"),
    [
        ("closed", 0, 0, 600),
        ("stalled", 0, 0.1, 600.15),
        ("loopback", 0, 0, 60),
        ("loopback", 0, 0.1, 60.15),
        ("loopback", 90, 0, 90),
        ("loopback", 90, 0.1, 90.15),
    ],
)
@in_exact_time
async def test_a_task_is_overdue_from_the_first_poll_at_or_after_its_limit(
    server, fault, start_period, delay, overdue_at
):
    server.accepts = False
    server.ports = {80} if fault == "stalled" else set()
    server.loopback_ports = {80} if fault == "loopback" else {81}
    await asyncio.sleep(delay)

    async with watching(a_server_task(required=[80], start_period=start_period)) as watcher:
        assert not (await watcher.after(overdue_at - 0.01)).not_ready.is_overdue
        assert (await watcher.after(0.02)).not_ready.is_overdue
        assert (await watcher.after(0.25)).not_ready.is_overdue


@in_exact_time
async def test_the_overdue_timer_restarts_after_the_task_was_ready(server):
    server.loopback_ports.add(80)
    async with watching(a_server_task(required=[80])) as watcher:
        await watcher.after(50)
        server.ports.add(80)
        await watcher.after(5)

        server.ports.clear()

        assert not (await watcher.after(59)).not_ready.is_overdue
        assert (await watcher.after(4)).not_ready.is_overdue


@in_exact_time
async def test_a_movable_port_is_abandoned_once_a_new_port_opens_unless_it_becomes_required(server):
    task = a_server_task(required=[443], movable=[80])
    async with watching(task) as watcher:
        server.ports.add(8080)
        report = await watcher.after(0.2)
        assert (report.closed_ports.ports, report.observed_ports.abandoned) == ([443], [80])

        task.expected_ports.CopyFrom(pb.ExpectedPorts(required=[80, 443]))

        report = await watcher.after(0.2)
        assert (report.closed_ports.ports, report.observed_ports.abandoned) == ([80, 443], [])


@in_exact_time
async def test_a_movable_port_is_awaited_until_the_task_opens_a_new_port(server):
    server.ports.update([443, 9010])

    async with watching(a_server_task(required=[443], movable=[80], unused=[9010])) as watcher:
        assert (await watcher.after(35)).closed_ports.ports == [80]


@pytest.mark.parametrize(("port", "is_overdue"), [(3000, True), (9010, False)])
@in_exact_time
async def test_a_called_port_is_overdue_after_a_minute_if_the_task_opened_a_new_port(
    server, port, is_overdue
):
    server.ports.add(port)
    task = a_server_task(required=[80], unused=[9010], callers=[{"name": "front", "port": 80}])

    async with watching(task) as watcher:
        assert not (await watcher.after(29)).not_ready.is_slow
        assert (await watcher.after(30)).not_ready.is_slow and not watcher.report.not_ready.is_overdue
        assert (await watcher.after(2)).not_ready.is_overdue is is_overdue

    assert "on port 80, which front calls (the task listens on" in watcher.report.not_ready.reason


@pytest.mark.parametrize(
    ("accepts", "closes_after", "port"), [(True, 0.01, 80), (True, 0.9, 80), (True, 1.5, 0), (False, 0.5, 0)]
)
@pytest.mark.parametrize("ends_at_once", [False, True])
@in_exact_time
async def test_the_probe_is_suspected_only_if_the_port_closes_right_after_the_program_took_it(
    server, accepts, closes_after, port, ends_at_once
):
    server.ports, server.accepts = {80}, accepts

    async with watching(a_server_task(required=[80])) as watcher:
        await asyncio.sleep(closes_after)
        server.ports.clear()
        server.queue.clear()
        await asyncio.sleep(0 if ends_at_once else 3)

    assert watcher.port_closed_by_probe == port


@pytest.mark.parametrize("reopens", [False, True])
@in_exact_time
async def test_a_port_that_closes_after_its_probe_is_lost_unless_it_reopens(server, reopens):
    server.ports.add(80)
    async with watching(a_server_task(required=[80])) as watcher:
        server.ports.clear()
        await asyncio.sleep(25)
        server.ports = {80} if reopens else set()
        await asyncio.sleep(10)

    assert (watcher.has_lost_port.is_set(), watcher.port_closed_by_probe) == (
        not reopens,
        0 if reopens else 80,
    )


@pytest.mark.parametrize("expected", [{"skips_probe": True}, {"is_disabled": True}])
@in_exact_time
async def test_a_task_is_not_probed_if_the_leader_disables_the_probe(server, expected):
    server.ports.add(80)

    async with watching(a_server_task(routed=[80], **expected)) as watcher:
        assert server.probes == [] and not watcher.report.HasField("not_ready")


@in_exact_time
async def test_a_loopback_listener_does_not_count_as_listening(server):
    server.loopback_ports.add(5432)
    async with watching(a_server_task(is_disabled=True)) as watcher:
        await asyncio.sleep(5)
        assert not watcher.listens.is_set()

        server.ports.add(5432)

        await asyncio.wait_for(watcher.listens.wait(), 1)


@in_exact_time
async def test_without_the_port_check_only_closed_routed_ports_are_reported(server):
    server.accepts = False
    async with watching(a_server_task(routed=[80], is_disabled=True)) as watcher:
        server.ports.add(8080)
        assert await watcher.after(1) == pb.TaskStatus(closed_ports={"ports": [80], "listening": ["8080"]})

        server.ports.add(80)

        assert await watcher.after(1) == pb.TaskStatus() and watcher.routes_listen.is_set()
        assert await server.intervals_within(40) <= {0.25, 0.5, 0.75, 1.0, 1.25, 1.5}


@in_exact_time
async def test_without_the_port_check_a_task_without_routes_causes_no_socket_reads(server):
    server.ports.add(80)

    async with watching(a_server_task(is_disabled=True)):
        assert await server.intervals_within(10) == set()


@in_exact_time
async def test_a_snapshot_of_the_sockets_is_renewed_when_it_is_outdated(server):
    server.ports.add(80)
    async with watching(a_server_task(required=[80])) as watcher:
        assert not (await watcher.after(100)).HasField("not_ready")

        async def refresh():
            server.ports.clear()

        server.is_outdated, server.refresh = lambda: bool(server.ports), refresh

        assert (await watcher.after(2)).closed_ports.ports == [80]


@pytest.mark.parametrize(
    ("fields", "routed", "namespace", "is_watched"),
    [
        ({}, [], Path("net"), True),
        ({}, [80], None, False),
        ({"one_off": pb.ONE_OFF_PRE_START}, [80], Path("net"), False),
        ({"job_iteration": {}}, [], Path("net"), False),
        ({"job_iteration": {}}, [80], Path("net"), True),
        ({"endpoint": {"spec": {"is_router": True}}}, [], Path("net"), False),
    ],
)
@in_exact_time
async def test_only_servers_with_a_namespace_are_watched_and_others_are_ready(
    server, fields, routed, namespace, is_watched
):
    task = a_server_task(routed=routed, required=[80], status={"not_ready": {"reason": "earlier"}})
    task.MergeFrom(pb.Task(**fields))

    async with watching(task, namespace) as watcher:
        assert watcher.announced[-1].HasField("not_ready") is is_watched
        assert watcher.routes_listen.is_set() is not (is_watched and bool(routed))


@in_exact_time
async def test_a_task_without_an_address_is_ready(monkeypatch):
    simulate_sockets(monkeypatch, lambda _: None)

    async with watching(a_server_task(routed=[80])) as watcher:
        assert watcher.announced == [pb.TaskStatus()] and watcher.routes_listen.is_set()


@in_exact_time
async def test_a_task_whose_sockets_cannot_be_opened_is_ready_and_its_status_says_why(monkeypatch):
    simulate_sockets(monkeypatch, Mock(side_effect=FailedPrecondition("it is hidden")))
    status = pb.TaskStatus(state=RUNNING)

    async with watching(a_server_task(routed=[80])) as watcher:
        watcher.fill(status)

    assert status == pb.TaskStatus(state=RUNNING, port_check_error="it is hidden")
    assert watcher.routes_listen.is_set()


@in_exact_time
async def test_a_task_is_ready_once_its_sockets_can_no_longer_be_read(server):
    async with watching(a_server_task(routed=[80])) as watcher:
        server.error = OSError("no buffer space")

        assert await watcher.after(1) == pb.TaskStatus(port_check_error="no buffer space")
        assert watcher.routes_listen.is_set()


@pytest.mark.parametrize("state", [STARTING, RUNNING])
@pytest.mark.parametrize("expected", [{"required": [80]}, {"movable": [80]}, {}])
@in_exact_time
async def test_a_container_that_is_already_gone_is_not_ready_if_ports_were_expected(server, state, expected):
    server.ports, server.error = {80}, NotFound("no such namespace")

    async with watching(a_server_task(routed=[81], status={"state": state}, **expected)) as watcher:
        assert not watcher.routes_listen.is_set()

    not_ready = {"reason": "its container has ended", "is_starting": state == STARTING}
    assert watcher.report == pb.TaskStatus(
        not_ready=not_ready if expected else None, port_check_error="no such namespace"
    )


@pytest.mark.parametrize(
    ("state", "is_starting", "fields"),
    [
        (STARTING, True, []),
        (RUNNING, False, ["not_ready", "observed_ports"]),
        (pb.TASK_STATE_COMPLETE, True, ["not_ready"]),
        (pb.TASK_STATE_FAILED, True, ["not_ready"]),
        (pb.TASK_STATE_FAILED, False, []),
    ],
)
@in_exact_time
async def test_a_running_status_gets_all_findings_and_a_final_one_says_if_it_was_never_ready(
    state, is_starting, fields
):
    findings = {"not_ready": {"is_starting": is_starting}, "observed_ports": {"listening": [80]}}
    status = pb.TaskStatus(state=state, closed_ports={"ports": [80]} if state == RUNNING else None)

    Watcher(a_server_task(status=findings)).fill(status)

    assert status == pb.TaskStatus(state=state, **{name: findings[name] for name in fields})


@in_exact_time
async def test_a_starting_task_is_polled_quickly_for_30_seconds_and_then_four_times_a_second(server):
    async with watching(a_server_task(required=[80])):
        assert await server.intervals_within(29.99) == {0.05}
        assert await server.intervals_within(2) == {0.25}


@in_exact_time
async def test_a_ready_task_is_watched_closely_after_its_probe_and_rarely_after_30_seconds(server):
    server.ports.add(80)

    async with watching(a_server_task(published=[80], required=[80])):
        assert await server.intervals_within(0.99) == {0.05}
        await asyncio.sleep(0.51)
        assert await server.intervals_within(28.4) == {0.25}
        await asyncio.sleep(0.2)
        assert await server.intervals_within(10) == {1.5}


@in_exact_time
async def test_a_task_with_queued_connections_is_polled_four_times_a_second(server):
    server.ports.add(80)
    async with watching(a_server_task(published=[80], required=[80])):
        await asyncio.sleep(40)
        server.accepts, server.queue = False, ["a client"]

        assert await server.intervals_within(5) == {0.25}


@pytest.mark.parametrize("delay", [0.3, 0.495, 0.6, 1.2])
@in_exact_time
async def test_all_idle_tasks_poll_at_the_same_moments(server, delay):
    server.ports.add(80)
    await asyncio.sleep(delay)

    async with watching(a_server_task(published=[80], required=[80])):
        await asyncio.sleep(39 - delay)

    assert server.read_at[-3:] == [45, 46.5, 48]
