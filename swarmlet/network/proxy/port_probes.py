"""Probes published ports as a client on the node would use them.

A TCP port answers if it accepts a connection, which is closed at once. Nothing is sent to a UDP
or SCTP port: a program would take any datagram for a request, and some crash on an empty one. The agent reads
its tasks' socket tables instead (`agent.diagnostics`).
"""

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence

from swarmlet.api import pb
from swarmlet.network.proxy.backends import ANYWHERE
from swarmlet.network.proxy.udp import datagram_socket
from swarmlet.rules.services.port_targets import mesh_ports

PORTS_MAX = 500
"""How many ports one report covers."""
_AT_ONCE_MAX = 50
_CONNECT_TIMEOUT_SECONDS = 2.0
PROBES_MAX = 8
"""How many of a port's tasks are probed."""
NOBODY = "no task serves it"

type ProbeFunction = Callable[[pb.PortConfig, pb.PortProbe], Awaitable[None]]
"""Probes the port, and fills in the result."""


async def probe_ports(
    services: Iterable[pb.ServiceEndpoints], service_id: str, probe_port: ProbeFunction
) -> pb.NetworkReport:
    """Probes the services' routing mesh ports, or only those of `service_id`, and returns a report."""
    ports = ((service.service_id, port) for service in services for port in mesh_ports(service.ports))
    return await _probe(ports, service_id, probe_port)


async def _probe(
    ports: Iterable[tuple[str, pb.PortConfig]], service_id: str, probe_port: ProbeFunction
) -> pb.NetworkReport:
    """Probes up to PORTS_MAX (service id, port) pairs concurrently; with `service_id`, only its own."""
    probes = [
        pb.PortProbe(service_id=owner_id, port=port)
        for owner_id, port in ports
        if service_id in ("", owner_id)
    ]
    left_out = len(probes[PORTS_MAX:])
    del probes[PORTS_MAX:]
    semaphore = asyncio.Semaphore(_AT_ONCE_MAX)

    async def probe_with_semaphore(probe: pb.PortProbe) -> None:
        async with semaphore:
            await probe_port(probe.port, probe)

    await asyncio.gather(*map(probe_with_semaphore, probes))
    return pb.NetworkReport(asked_ports=True, ports=probes, ports_left_out=left_out)


async def probe_host_ports(
    ports: Iterable[tuple[str, pb.PortConfig]], service_id: str, address: str
) -> Sequence[pb.PortProbe]:
    """Probes the ports that tasks on this node publish in host mode. `ports`: each with its service's id.

    `address`: the node's own, for ports that are published on all addresses.
    """

    anywhere = from_here(address)

    async def probe_port(port: pb.PortConfig, probe: pb.PortProbe) -> None:
        host = anywhere if port.host_ip in ("", ANYWHERE) else port.host_ip
        refused = await refusals(port.protocol, [(host, port.published_port)])
        probe.answered = not refused
        if refused:
            note_refusal(probe, refused[0])

    return (await _probe(ports, service_id, probe_port)).ports


def needs_another_probe(report: pb.NetworkReport) -> bool:
    """Whether a port that this node should serve has failed its probe."""
    return any(not (probe.answered or probe.is_elsewhere) for probe in report.ports)


def merge_after_repair(before: pb.NetworkReport, after: pb.NetworkReport) -> pb.NetworkReport:
    """Merges two reports, from before and after the node's own rules were repaired.

    As long as the rules are wrong, a refusal by the rules looks like a refusal by a task.
    """
    merged = pb.NetworkReport()
    merged.CopyFrom(after)
    refused = {
        (probe.service_id, str(probe.port)): probe
        for probe in before.ports
        if not (probe.answered or probe.is_elsewhere)
    }
    for probe in merged.ports:
        earlier = refused.get((probe.service_id, str(probe.port)))
        if earlier is not None and probe.answered:
            probe.answered = False
            probe.error = f"{earlier.error}, until the node repaired its rules just now"
    return merged


async def refusals(protocol: pb.PortProtocol.ValueType, at: Iterable[tuple[str, int]]) -> list[OSError]:
    """Connects to all addresses concurrently, and returns the errors. Only TCP is checked."""
    outcomes = await asyncio.gather(*(_refusal(protocol, host, port) for host, port in at))
    return [error for error in outcomes if error is not None]


async def listens_or_refuses(address: str, port: int) -> bool:
    """Whether a host answers to TCP at all, from the daemon's own namespace."""
    refused = await refusals(pb.PORT_PROTOCOL_TCP, [(address, port)])
    return not refused or isinstance(refused[0], ConnectionRefusedError)


def note_refusal(probe: pb.PortProbe, error: OSError) -> None:
    probe.error = error.strerror or str(error)
    probe.refused_by_tasks = isinstance(error, ConnectionRefusedError)


async def _refusal(protocol: pb.PortProtocol.ValueType, host: str, port: int) -> OSError | None:
    """Connects to a TCP port, and returns the error; None on success, and for other protocols."""
    if protocol != pb.PORT_PROTOCOL_TCP:
        return None
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    except OSError as error:
        return error
    return await refusal_of(sock, (host, port))


async def refusal_of(sock: socket.socket, address: tuple[str, int]) -> OSError | None:
    """Probes from a non-blocking socket, and closes it. Returns the error if the address does not answer."""
    loop = asyncio.get_running_loop()
    try:
        with sock:
            async with asyncio.timeout(_CONNECT_TIMEOUT_SECONDS):
                await loop.sock_connect(sock, address)
    except TimeoutError:
        return TimeoutError(errno.ETIMEDOUT, f"no answer within {_CONNECT_TIMEOUT_SECONDS:.0f} s")
    except OSError as error:
        return error
    return None


def is_here(address: str) -> bool:
    """Whether `address` is one of this host's IP addresses."""
    try:
        with datagram_socket(address) as sock:
            sock.bind((address, 0))
            # With ip_nonlocal_bind, any address can be bound. Only the host's own ones can be a source.
            if sock.family == socket.AF_INET:
                sock.connect(sock.getsockname())
    except OSError:
        return False
    return True


def can_bind(address: str) -> bool:
    """Whether a socket can be bound to the address. With ip_nonlocal_bind, that holds for any."""
    try:
        with datagram_socket(address) as sock:
            sock.bind((address, 0))
    except OSError:
        return False
    return True


def from_here(address: str) -> str:
    """Returns `address` if this host has it, or else 127.0.0.1, as behind a NAT router."""
    return address if is_here(address) else "127.0.0.1"
