"""When a port is closed, stalled or open, on simulated sockets. `test_check` uses the real kernel."""

import pytest

from swarmlet.agent.ports.check import PortCheck, PortState
from tests.simulated_sockets import SimulatedSockets
from tests.unit.agent.exact_time import in_exact_time

CLOSED, STALLED, OPEN = PortState.CLOSED, PortState.STALLED, PortState.OPEN


class Server(SimulatedSockets):
    """Port 80 of a task, with its check. It listens, and accepts only what a test takes from its queue."""

    def __init__(self, queue=(), state=CLOSED, *, needs_probe=False, is_routed=False):
        super().__init__()
        self.ports, self.accepts, self.queue = {80}, False, list(queue)
        self.reset = set()
        """Queued connections that their clients have reset: the table no longer lists them."""
        self.attempts = 0
        self.is_full = False
        self.check = PortCheck(self, 80, state, needs_probe=needs_probe, is_routed=is_routed)

    async def connect(self, port):
        self.attempts += 1
        return None if self.is_full else await super().connect(port)

    async def queued(self, listener):
        return set(self.queue) - self.reset

    async def states_at(self, *times):
        states = []
        for now in times:
            await self.check.poll(now)
            states.append(self.check.state)
        return states

    async def stalls_after(self, seconds, start):
        """Whether a queue that stands still from `start` on is stalled after exactly so many seconds."""
        return await self.states_at(start, start + seconds - 0.01, start + seconds) == [OPEN, OPEN, STALLED]


@in_exact_time
async def test_a_port_without_a_listener_is_closed_and_gets_no_connection():
    server = Server(needs_probe=True)
    server.ports.clear()

    assert await server.states_at(1, 2) == [CLOSED, CLOSED]
    assert (server.attempts, server.check.queue_length) == (0, 0)


@in_exact_time
async def test_a_new_port_is_stalled_until_its_probe_is_accepted_and_is_probed_only_once():
    server = Server(needs_probe=True)
    assert await server.states_at(1, 2) == [STALLED, STALLED]
    assert server.check.queue_length == 0

    server.queue = ["a client"]

    assert await server.states_at(3, 4) == [OPEN, OPEN]
    assert await server.stalls_after(2.5, start=5)
    assert server.attempts == 1


@in_exact_time
async def test_a_probe_dropped_by_a_crashing_program_does_not_mark_the_port_open():
    server = Server(needs_probe=True)
    server.is_queued = lambda probe: server.ports.clear()

    assert await server.states_at(1) == [CLOSED]


@in_exact_time
async def test_a_port_that_needs_no_probe_is_open_as_soon_as_it_listens():
    server = Server("ab")

    assert await server.states_at(1) == [OPEN]
    assert (server.attempts, server.check.queue_length) == (0, 2)


@pytest.mark.parametrize(("queue", "state"), [("ab", STALLED), ("", OPEN)])
@in_exact_time
async def test_the_accept_queue_decides_the_state_if_the_probe_cannot_connect(queue, state):
    server = Server(queue, needs_probe=True)
    server.is_full = True
    assert await server.states_at(1, 2) == [state, state]

    del server.queue[:1]

    assert await server.states_at(3) == [OPEN]


@pytest.mark.parametrize("start", [1, 1000])
@in_exact_time
async def test_an_accept_queue_without_progress_for_two_and_a_half_seconds_is_stalled(start):
    server = Server("ab")
    await server.states_at(start)

    assert await server.stalls_after(2.5, start + 1)


@pytest.mark.parametrize(
    ("queue", "reset", "state"),
    [
        ("bc", "", OPEN),
        ("bcd", "", OPEN),
        ("bcdef", "", OPEN),
        ("defg", "", OPEN),
        ("abc", "", STALLED),
        ("abcd", "", STALLED),
        ("abcde", "", STALLED),
        ("abc", "ab", STALLED),
        ("abcd", "a", STALLED),
        ("abcd", "d", STALLED),
    ],
)
@pytest.mark.parametrize("before", [OPEN, STALLED])
@in_exact_time
async def test_an_accept_queue_has_progressed_only_if_the_program_accepted_a_connection(
    before, queue, reset, state
):
    server = Server("abc", before)
    await server.states_at(1, 2)

    server.queue, server.reset = list(queue), set(reset)

    assert await server.states_at(10) == [state]


@pytest.mark.parametrize("queue", ["b", ""])
@in_exact_time
async def test_a_stall_ends_as_soon_as_the_queue_is_shorter(queue):
    server = Server("ab")
    assert await server.states_at(1, 2, 5) == [OPEN, OPEN, STALLED]

    server.queue = list(queue)

    assert await server.states_at(5.25) == [OPEN]


@pytest.mark.parametrize(("pause", "limit"), [(0.5, 2.5), (7, 14), (29.75, 59.5), (100, 60)])
@in_exact_time
async def test_a_slow_servers_stall_limit_is_twice_its_pause_but_at_most_a_minute(pause, limit):
    server = Server("abc", STALLED)
    assert await server.states_at(3) == [STALLED]

    server.queue.pop()
    await server.states_at(3 + pause)

    assert await server.stalls_after(limit, start=200)


@in_exact_time
async def test_a_pause_is_measured_from_the_last_movement_and_counts_only_after_a_stall():
    server = Server("abc")
    await server.states_at(1)
    server.queue.pop()
    await server.states_at(10)
    assert await server.stalls_after(2.5, start=11)

    server.queue.pop()
    await server.states_at(15)

    assert await server.stalls_after(10, start=16)


@in_exact_time
async def test_a_slow_server_that_empties_its_queue_gets_the_default_stall_limit_again():
    server = Server("ab", STALLED)
    for now in (1, 20, 21):
        await server.states_at(now)
        server.queue = server.queue[1:]

    server.queue = ["c"]
    await server.states_at(22)

    assert await server.stalls_after(2.5, start=23)


@pytest.mark.parametrize(("ports", "queue", "state"), [(set(), "a", CLOSED), ({80}, "", OPEN)])
@in_exact_time
async def test_the_stall_timer_restarts_after_the_port_was_closed_or_its_queue_empty(ports, queue, state):
    server = Server("a")
    await server.states_at(1, 2)
    server.ports, server.queue = ports, list(queue)
    assert await server.states_at(3) == [state] and server.check.queue_length == 0

    server.ports, server.queue = {80}, ["a"]

    assert await server.states_at(10) == [OPEN] and await server.stalls_after(2.5, start=11)


@in_exact_time
async def test_a_listener_that_closes_while_its_queue_is_read_is_not_stalled():
    server = Server("a")
    await server.states_at(1, 2)

    async def close(listener):
        server.ports.clear()
        return set()

    server.queued = close

    assert await server.states_at(10, 11) == [OPEN, CLOSED]


@in_exact_time
async def test_a_routed_port_without_a_visible_listener_stays_open_after_one_connection():
    server = Server(needs_probe=True, is_routed=True)
    server.is_hidden = True

    assert await server.states_at(0, 1, 100) == [OPEN] * 3
    assert server.attempts == 1


@in_exact_time
async def test_a_closed_routed_port_is_probed_twice_a_second():
    server, attempts = Server(needs_probe=True, is_routed=True), []
    server.ports.clear()

    for now in (10, 10.49, 10.5, 10.99, 12):
        assert await server.states_at(now) == [CLOSED]
        attempts.append(server.attempts)

    assert attempts == [1, 1, 2, 2, 3]


@in_exact_time
async def test_a_connection_to_a_routed_port_that_has_just_opened_serves_as_its_probe():
    server = Server(needs_probe=True, is_routed=True)
    server.ports.clear()
    connect = server.connect
    server.connect = lambda port: server.ports.add(port) or connect(port)
    assert await server.states_at(1, 2) == [STALLED, STALLED]

    server.queue.clear()

    assert await server.states_at(3) == [OPEN] and server.attempts == 1


@in_exact_time
async def test_a_routed_port_is_closed_when_its_previously_visible_listener_disappears():
    server = Server(is_routed=True)
    await server.states_at(1)

    server.ports.clear()

    assert await server.states_at(2) == [CLOSED] and server.attempts == 0
