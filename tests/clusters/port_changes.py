"""Changes the published ports of a running service under load, and counts the failed requests.

A global service publishes up to eight ports: TCP and UDP, in ingress and host mode, with and without the
client's address. `swarmlet service update` adds, changes and removes them in a seeded order. Each port gets
requests on every node, from the end of the command that publishes it to the start of the one that removes it.

Only ports in host mode replace tasks. Such ports get no requests meanwhile: each belongs to one container.
"""

import asyncio
import os
import random
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import count

from swarmlet.api import pb
from swarmlet.lab.cluster import Lab
from swarmlet.lab.hosts import ipv6_of
from swarmlet.lab.loadgen import LoadGenerator, Outcome
from swarmlet.transport.addresses import join_address
from tests.clusters import drained_server
from tests.clusters.board import Board
from tests.clusters.control import create, service_spec
from tests.clusters.overlay_lab import IMAGE, PYTHON, inside, mount_python

SERVICE = "ported"
TARGET = 8000
PORTS_MIN, PORTS_MAX = 3, 8
FIRST_NUMBER = 20000
RESPONSE_TIMEOUT_SECONDS = 15.0
"""Long, so that a late response does not count as a failure."""
COMMAND_TIMEOUT_SECONDS = 120.0
HOST_MODE_SHARE = 0.1
_HEALTHY = ["CMD", "busybox", "wget", "-q", "-O", "/dev/null", f"http://127.0.0.1:{TARGET}/"]


@dataclass(frozen=True)
class Port:
    number: int
    protocol: str = "tcp"
    mode: str = "ingress"
    source: str = "masquerade"

    def __str__(self) -> str:
        return (
            f"published={self.number},target={TARGET},protocol={self.protocol},"
            f"mode={self.mode},source={self.source}"
        )


class Datagrams:
    """As `LoadGenerator`, for a UDP port that sends back what it gets."""

    def __init__(self, hosts: Sequence[str], port: int, *, rate: float) -> None:
        self.outcome = Outcome()
        self._hosts, self._port, self._rate = hosts, port, rate
        self._asking: list[asyncio.Task[None]] = []
        self._enough = asyncio.Event()

    async def once(self) -> Outcome:
        await asyncio.gather(*map(self._send_request, self._hosts))
        return self.outcome

    def start(self) -> None:
        self._asking = [asyncio.create_task(self._keep_asking(host)) for host in self._hosts]

    async def stop(self) -> Outcome:
        self._enough.set()
        await asyncio.gather(*self._asking)
        return self.outcome

    async def _keep_asking(self, host: str) -> None:
        while not self._enough.is_set():
            await self._send_request(host)
            await asyncio.sleep(len(self._hosts) / self._rate)

    async def _send_request(self, host: str) -> None:
        loop = asyncio.get_running_loop()
        response: asyncio.Future[bytes] = loop.create_future()
        transport, _ = await loop.create_datagram_endpoint(
            lambda: _Answer(response), remote_addr=(host, self._port)
        )
        try:
            transport.sendto(b"?")
            async with asyncio.timeout(RESPONSE_TIMEOUT_SECONDS):
                await response
        except (OSError, TimeoutError) as error:
            reason = str(error) or "no answer"
            self.outcome.failures[reason] += 1
            self.outcome.examples.append(f"{host}:{self._port}/udp: {reason}")
        else:
            self.outcome.ok += 1
        finally:
            transport.close()


class _Answer(asyncio.DatagramProtocol):
    def __init__(self, response: asyncio.Future[bytes]) -> None:
        self._answer = response

    def datagram_received(self, data: bytes, _addr: object) -> None:
        if not self._answer.done():
            self._answer.set_result(data)

    def error_received(self, exc: Exception) -> None:
        if not self._answer.done():
            self._answer.set_exception(exc)


@dataclass
class Changing:
    """The service, and what came of asking it so far."""

    lab: Lab
    board: Board
    service_id: str
    rng: random.Random
    rate: float
    hosts: Sequence[str]
    ports: dict[Port, LoadGenerator | Datagrams] = field(default_factory=dict)
    outcomes: dict[str, Outcome] = field(default_factory=dict)
    """By kind of port."""
    replaced: int = 0
    """Tasks, by changes of ingress ports."""
    _numbers: count[int] = field(default_factory=lambda: count(FIRST_NUMBER))

    async def change(self) -> None:
        """One `service update`, chosen by the seed."""
        kinds = ["add"] * (len(self.ports) < PORTS_MAX) + ["change", "remove"] * (len(self.ports) > PORTS_MIN)
        kind = self.rng.choice(kinds)
        removed = [self.rng.choice(list(self.ports))] if kind != "add" else []
        added = [self._new_port(removed)] if kind != "remove" else []
        await self.update(removed, added)

    async def update(self, removed: Sequence[Port], added: Sequence[Port]) -> None:
        on_hosts = [port for port in self.ports if port.mode == "host"]
        replaces = any(port.mode == "host" for port in (*removed, *added))
        paused = dict.fromkeys([*removed, *(on_hosts if replaces else ())])
        await asyncio.gather(*map(self._leave, paused))
        before = self._tasks()
        flags = [word for port in removed for word in ("--publish-rm", str(port))]
        flags += [word for port in added for word in ("--publish-add", str(port))]
        await _command(self.lab, "service", "update", "--quiet", *flags, SERVICE)
        if not replaces:
            self.replaced += len(before - self._tasks())
        desired = [*(port for port in paused if port not in removed), *added]
        await asyncio.gather(*map(self._enter, desired))

    async def end(self) -> None:
        await asyncio.gather(*map(self._leave, list(self.ports)))

    def _new_port(self, instead_of: Sequence[Port]) -> Port:
        number = next(self._numbers)
        protocol = self.rng.choice(["tcp", "tcp", "udp"])
        # One at a time: another would have to be taken from its clients for it.
        may_be_on_hosts = not any(port.mode == "host" for port in self.ports.keys() - set(instead_of))
        if may_be_on_hosts and self.rng.random() < HOST_MODE_SHARE:
            return Port(number, protocol, "host")
        return Port(number, protocol, source=self.rng.choice(["masquerade", "preserve"]))

    def _tasks(self) -> set[str]:
        return {task.id for task in self.board.running(self.service_id)}

    async def _enter(self, port: Port) -> None:
        """The first request to each node at once: the command has ended."""
        self._note(port, await self._client(port).once())
        client = self.ports[port] = self._client(port)
        client.start()

    async def _leave(self, port: Port) -> None:
        self._note(port, await self.ports.pop(port).stop())

    def _client(self, port: Port) -> LoadGenerator | Datagrams:
        if port.protocol == "udp":
            return Datagrams(self.hosts, port.number, rate=self.rate)
        urls = [f"http://{join_address(host, port.number)}/" for host in self.hosts]
        return LoadGenerator(urls, rate=self.rate, timeout=RESPONSE_TIMEOUT_SECONDS)

    def _note(self, port: Port, outcome: Outcome) -> None:
        kind = f"{port.protocol}, {port.mode}" + (", preserve" if port.source == "preserve" else "")
        known = self.outcomes.setdefault(kind, Outcome())
        known.ok += outcome.ok
        known.failures += outcome.failures
        known.examples += [f"{port}: {example}" for example in outcome.examples]


@asynccontextmanager
async def changing(
    lab: Lab, *, seed: int, rate: float, in_containers: bool, versions: Sequence[int] = (4,)
) -> AsyncIterator[Changing]:
    """The service with its first three ports, which are asked from here on, with these versions of IP."""
    addresses = [node.address for node in lab.layout.nodes]
    hosts = [each if version == 4 else ipv6_of(each) for version in versions for each in addresses]
    async with Board(lab) as board:
        service_id = await create(lab, _spec(in_containers=in_containers))
        nodes = len(lab.layout.nodes)
        await board.until(lambda: len(board.running(service_id)) == nodes)
        made = Changing(lab, board, service_id, random.Random(seed), rate, hosts)
        first = [next(made._numbers) for _ in range(3)]
        await made.update([], [Port(first[0]), Port(first[1], source="preserve"), Port(first[2], "udp")])
        made.replaced = 0
        try:
            yield made
        finally:
            await made.end()


def _spec(*, in_containers: bool) -> pb.ServiceSpec:
    if in_containers:
        command = [IMAGE, PYTHON, "-I", "-S", inside(drained_server.__file__), str(TARGET)]
    else:
        command = [
            "web",
            sys.executable,
            "-I",
            "-S",
            drained_server.__file__,
            str(TARGET),
            "{{.Task.Address}}",
        ]
    spec = service_spec(SERVICE, command, replicas=1, monitor_seconds=0.5)
    getattr(spec.mode, "global").SetInParent()
    # What a task is made with it serves, whatever that is published as.
    for protocol in (pb.PORT_PROTOCOL_TCP, pb.PORT_PROTOCOL_UDP):
        spec.endpoint_spec.ports.add(target_port=TARGET, protocol=protocol)
    if in_containers:
        container = spec.task_template.container_spec
        container.healthcheck.test.extend(_HEALTHY)
        container.healthcheck.interval_ns = 5 * 10**9
        container.healthcheck.start_interval_ns = 10**9
        container.healthcheck.start_period_ns = 30 * 10**9
        mount_python(spec, drained_server.__file__)
    return spec


async def _command(lab: Lab, *words: str) -> None:
    """As a user types it. Raises RuntimeError with what it said when it fails."""
    socket = lab.layout.node("manager1").directory / "swarmlet.sock"
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "swarmlet", *words),
        env={**os.environ, "SWARMLET_HOST": f"unix://{socket}"},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    async with asyncio.timeout(COMMAND_TIMEOUT_SECONDS):
        output, _ = await process.communicate()
    if process.returncode:
        raise RuntimeError(f"swarmlet {' '.join(words)}: {output.decode()}")
