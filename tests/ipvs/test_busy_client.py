"""A client that reuses its source ports is balanced like any other, at a service address and a port."""

import select
import socket
import struct
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import cycle, islice
from pathlib import Path

import pytest

from swarmlet.network.balancer.ipvs import IpvsBalancer
from swarmlet.network.ingress.ipvs import IPVS
from tests.network.balancing import PORT, VIP, Bench
from tests.network.mesh import TARGET, Mesh, mesh
from tests.network.namespace_hosts import RESPONSE_TIMEOUT_SECONDS, Host, segment

pytestmark = pytest.mark.root

OLD, NEW = ("a", "b", "c"), ("d", "e", "f")
SOURCE_PORTS = range(20000, 20020)
CONNECTIONS = 90
REUSE_MODE = Path("/proc/sys/net/ipv4/vs/conn_reuse_mode")
TOTAL_RETRANSMISSIONS = struct.Struct("100xI")
"""In `struct tcp_info`."""

type SetBackends = Callable[[Sequence[str], Sequence[str]], Awaitable[object]]
"""Takes the names of the active and the draining servers."""


@pytest.fixture
def built() -> Iterator[Mesh]:
    with mesh(IPVS) as built:
        yield built


async def test_a_published_port_balances_a_client_that_reuses_its_source_ports(built: Mesh) -> None:
    with Servers(TARGET) as servers:
        for number, name in enumerate((*OLD, *NEW), 11):
            servers.add(built.add_task(name, "two", number).host)

        async def set_backends(active: Sequence[str], draining: Sequence[str]) -> None:
            await built.publish(built.port(PORT, *active, draining=draining))

        address = built.address_of("one")
        await scale_and_update(set_backends, lambda: built.client.host.run(lambda: servers.call(address)))


async def test_a_virtual_ip_balances_calls_from_a_container_started_by_an_older_version() -> None:
    with segment("caller", *OLD, *NEW) as hosts, Servers(PORT) as servers:
        for name in (*OLD, *NEW):
            servers.add(hosts.hosts[name])
        older = Bench(hosts, IpvsBalancer)
        older.sync(older.service(OLD[0]))
        older.caller.run(lambda: REUSE_MODE.write_text("0"))
        bench = Bench(hosts, IpvsBalancer)

        async def set_backends(active: Sequence[str], draining: Sequence[str]) -> None:
            bench.sync(bench.service(*active, draining=tuple(draining)))

        await scale_and_update(set_backends, lambda: bench.caller.run(lambda: servers.call(VIP)))


async def scale_and_update(set_backends: SetBackends, call: Callable[[], Counter[str]]) -> None:
    async def assert_spread(active: Sequence[str], draining: Sequence[str] = ()) -> None:
        await set_backends(active, draining)
        assert dict(call()) == pytest.approx(dict.fromkeys(active, CONNECTIONS / len(active)), rel=0.1)

    await assert_spread(OLD[:1])
    await assert_spread(OLD)
    active = list(OLD)
    for old, new in zip(OLD, NEW, strict=True):
        active.remove(old)
        await assert_spread(active, [old])
        active.append(new)
        await assert_spread(active)


class Servers(ExitStack):
    """Listeners that close each connection first, so that the client can reuse its port at once."""

    def __init__(self, port: int) -> None:
        super().__init__()
        self._port = port
        self._names: dict[socket.socket, str] = {}

    def add(self, host: Host) -> None:
        listener = host.run(lambda: socket.create_server(("", self._port)))
        self._names[self.enter_context(listener)] = host.name

    def call(self, address: str) -> Counter[str]:
        """Counts the connections that each server gets, and asserts that none had to repeat its SYN."""
        counts: Counter[str] = Counter()
        for source_port in islice(cycle(SOURCE_PORTS), CONNECTIONS):
            with socket.create_connection(
                (address, PORT), RESPONSE_TIMEOUT_SECONDS, ("", source_port)
            ) as client:
                info = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TOTAL_RETRANSMISSIONS.size)
                assert TOTAL_RETRANSMISSIONS.unpack(info) == (0,)
                (listener,), _, _ = select.select(self._names, [], [], RESPONSE_TIMEOUT_SECONDS)
                listener.accept()[0].close()
                client.recv(1)
            counts[self._names[listener]] += 1
        return counts
