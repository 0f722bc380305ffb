"""Which published ports are left to programs of the host, with real sockets."""

import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.network.ingress import reservation as module
from swarmlet.network.ingress.reservation import Reservation

LOCAL, OTHER = "127.93.0.2", "127.93.0.3"
"""Addresses of this machine that no other program uses."""


@contextmanager
def program(address: str = LOCAL, kind: int = socket.SOCK_STREAM, *, listens: bool = True) -> Iterator[int]:
    """Yields the port of a socket that only another process has."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind) as held:
        held.bind((address, 0))
        if listens and kind == socket.SOCK_STREAM:
            held.listen()
        number = held.getsockname()[1]
        command = [sys.executable, "-Sc", "input()"]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[held.fileno()])
    with process:
        try:
            yield number
        finally:
            process.kill()


def port(number: int, address: str = LOCAL, kind: int = socket.SOCK_STREAM) -> pb.PortConfig:
    protocol = pb.PORT_PROTOCOL_TCP if kind == socket.SOCK_STREAM else pb.PORT_PROTOCOL_UDP
    return pb.PortConfig(protocol=protocol, published_port=number, host_ip=address)


async def publishes(reservation: Reservation, published: pb.PortConfig) -> bool:
    reservation.replace([published])
    await reservation.check(verify=True)
    return bool(reservation.published)


@pytest.fixture
def reservation(tmp_path: Path) -> Iterator[Reservation]:
    with closing(Reservation(tmp_path / "ports.json")) as made:
        yield made


@pytest.mark.integration
@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
@pytest.mark.parametrize(
    ("listening", "published"), [(LOCAL, LOCAL), (LOCAL, ""), ("0.0.0.0", LOCAL), (f"::ffff:{LOCAL}", "")]
)
async def test_a_port_in_use_by_a_host_program_is_not_taken_over(reservation, listening, published, kind):
    with program(listening, kind) as number:
        assert not await publishes(reservation, port(number, published, kind))

    name = "python" if shutil.which("ss") else "another program"
    assert f"is not served: it is in use on the host by {name}" in reservation.problems[0]


async def test_a_port_with_a_bound_but_not_listening_socket_is_not_taken_over(reservation):
    with program(listens=False) as number:
        assert not await publishes(reservation, port(number))


async def test_a_program_on_another_address_or_protocol_is_no_conflict(reservation):
    with program() as number:
        assert await publishes(reservation, port(number, OTHER))
        assert await publishes(reservation, port(number, LOCAL, socket.SOCK_DGRAM))


async def test_own_listeners_and_connections_in_any_state_are_no_conflict(reservation):
    with socket.create_server((LOCAL, 0)) as server, socket.create_connection(server.getsockname()) as client:
        own = port(server.getsockname()[1])
        assert await publishes(reservation, own)
        assert await publishes(reservation, port(client.getsockname()[1], ""))
        # The side that closes first stays in TIME_WAIT.
        server.accept()[0].close()

    assert await publishes(reservation, own)
    assert reservation.problems == []


async def test_the_host_mode_port_of_an_old_task_is_no_conflict():
    with program() as number, closing(Reservation(of_tasks=lambda: [port(number, "")])) as reservation:
        assert await publishes(reservation, port(number))


async def test_a_port_on_another_nodes_address_is_skipped_without_reporting_a_conflict(reservation):
    with program("0.0.0.0") as number:
        assert not await publishes(reservation, port(number, "192.0.2.1"))

    assert reservation.problems == []


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_a_port_that_a_host_program_frees_is_published_after_a_delay_unless_a_user_waits(
    reservation, monkeypatch, is_awaited
):
    with program() as number:
        await publishes(reservation, port(number))
    assert not await publishes(reservation, port(number))
    socket.create_server((LOCAL, number)).close()

    if is_awaited:
        reservation.stop_waiting([port(number)])
    else:
        monkeypatch.setattr(module, "RESTART_SECONDS", 0.0)

    assert await publishes(reservation, port(number))
    assert reservation.problems == []


@pytest.mark.parametrize("was_served", [False, True])
async def test_the_owner_of_a_contested_port_is_remembered_across_restarts_and_reboots(tmp_path, was_served):
    with program() as number, ExitStack() as stack:
        upgraded = [port(number)] if was_served else []
        for last_table in (upgraded, [port(number)], []):
            reservation = stack.enter_context(closing(Reservation(tmp_path / "ports.json")))

            await reservation.resume(last_table)

            assert await publishes(reservation, port(number)) == was_served
            assert ("takes the clients of" in reservation.problems[0]) == was_served
