"""Waits until a task accepts connections at the ports of its routes.

Called by the task machine, which reports the task as running only then. The probe connects to the address
that routers use, from inside the task's network namespace, so the image needs nothing for it.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from ipaddress import ip_address
from pathlib import Path

import structlog

from swarmlet.api import pb
from swarmlet.api.networks import ENGINE_RESOLVER, RESOLVER_ADDRESS
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.rules.routes.spec import target_ports

TIMEOUT_SECONDS = 120.0
"""How long a task that is otherwise ready may take to open its ports, unless it has a start period."""
TIMEOUT_SECONDS_MIN = 30.0
CONNECT_SECONDS = 1.0
POLL_SECONDS_MIN, POLL_SECONDS_MAX = 0.02, 0.5
REPORT_SECONDS = 2.0
"""The interval of reports. Most tasks listen before the first."""
LISTENING_MAX = 10
"""How many of a task's listening sockets are reported."""
_LISTEN = "0A"
"""The state as /proc/net/tcp shows it."""

log = structlog.get_logger(__name__)


def routed_ports(task: pb.Task) -> list[int]:
    return [] if task.one_off else sorted(target_ports(task.endpoint.spec.routes))


def timeout_of(task: pb.Task) -> float:
    """The seconds that the task has to open its ports."""
    start_period = task.spec.container_spec.healthcheck.start_period_ns / 1e9
    return max(start_period, TIMEOUT_SECONDS_MIN) if start_period else TIMEOUT_SECONDS


async def wait_until_open(task: pb.Task, namespace: Path, report: Callable[[pb.ClosedPorts], None]) -> None:
    """Returns once each routed port has accepted a connection; meanwhile reports those that have not.

    A task whose namespace cannot be entered is not held back. Raises NotFound if its process is gone.
    """
    addresses = [a.addresses[0] for a in task.networks_attachments if a.network.spec.ingress and a.addresses]
    if not addresses:
        return
    try:
        async with probing(namespace, addresses[0].partition("/")[0]) as probe:
            await _poll(probe, routed_ports(task), report)
    except OSError as error:
        log.warning("cannot check the routed ports of a task", task=task.id, error=str(error))


async def _poll(probe: PortProbe, ports: list[int], report: Callable[[pb.ClosedPorts], None]) -> None:
    loop = asyncio.get_running_loop()
    pause_seconds, report_at = POLL_SECONDS_MIN, loop.time() + REPORT_SECONDS
    while ports := [port for port in ports if not await probe.accepts(port)]:
        if loop.time() >= report_at:
            report(pb.ClosedPorts(ports=ports, listening=await probe.listening()))
            report_at = loop.time() + REPORT_SECONDS
        await asyncio.sleep(pause_seconds)
        pause_seconds = min(1.5 * pause_seconds, POLL_SECONDS_MAX)


class PortProbe:
    """The TCP ports of one network namespace. Methods raise OSError."""

    def __init__(self, namespace: Namespace, address: str) -> None:
        self._namespace = namespace
        self._address = address

    async def accepts(self, port: int) -> bool:
        with await self._namespace.run(socket.socket) as connection, suppress(OSError):
            connection.setblocking(False)
            async with asyncio.timeout(CONNECT_SECONDS):
                await asyncio.get_running_loop().sock_connect(connection, (self._address, port))
            # If the kernel chooses the same number for the source port, the socket connects to itself.
            return bool(connection.getsockname() != connection.getpeername())
        return False

    async def listening(self) -> list[str]:
        """Returns where the task listens, in the form of `ClosedPorts.listening`."""
        return await self._namespace.run(_listening)


@asynccontextmanager
async def probing(namespace: Path, address: str) -> AsyncIterator[PortProbe]:
    """Yields a probe for the ports in a task's network namespace. Raises NotFound or OSError."""
    with closing(await asyncio.to_thread(Namespace, namespace)) as entered:
        yield PortProbe(entered, address)


def _listening() -> list[str]:
    """Returns the listening TCP ports of this thread's namespace, except the container's DNS resolvers."""
    found: set[tuple[int, str]] = set()
    for path in filter(Path.exists, (Path("/proc/thread-self/net", name) for name in ("tcp", "tcp6"))):
        rows = (line.split(maxsplit=4) for line in path.read_text().splitlines()[1:])
        found.update(_parse_address(row[1]) for row in rows if row[3] == _LISTEN)
    shown = [
        str(port) if host == "0.0.0.0" else f"{host}:{port}"
        for port, host in sorted(found)
        if host not in (ENGINE_RESOLVER, RESOLVER_ADDRESS)
        and not (host == "[::]" and (port, "0.0.0.0") in found)
    ]
    return shown[:LISTENING_MAX]


def _parse_address(text: str) -> tuple[int, str]:
    """The port and host of an address in /proc/net/tcp, which has 32-bit words in the host's byte order."""
    digits, _, port = text.partition(":")
    host = ip_address(
        b"".join(struct.pack("=I", int(digits[i : i + 8], 16)) for i in range(0, len(digits), 8))
    )
    return int(port, 16), str(host) if host.version == 4 else f"[{host}]"
