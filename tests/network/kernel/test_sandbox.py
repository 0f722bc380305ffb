"""The daemon's DNS sockets, rules and handles in a container's network namespace."""

import asyncio
import gc
import os
import random
import socket
import subprocess
from collections.abc import Callable, Iterator, Mapping
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

import pytest
from dnslib import DNSRecord

from swarmlet.api.networks import ENGINE_RESOLVER
from swarmlet.network.balancer.nftables import NftablesBalancer
from swarmlet.network.dns.names import NamedNetwork, NamedService, NameTable
from swarmlet.network.dns.responder import Responder
from swarmlet.network.dns.upstream import Upstream
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.overlay_spec import mac_of
from swarmlet.network.sandbox import Sandbox, SandboxSpec, _has_clients
from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import Address, Balancer, BalancerFailed
from tests.network.namespace_hosts import can_make_namespaces, delete_namespaces, ip, ip_batch, segment

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

NAME = f"swt{os.getpid()}-box"
PLUG = f"swt{os.getpid() % 100_000}"
CLIENT_PORT = 40_000
GONE_TIMEOUT_SECONDS = 30.0


@pytest.fixture
def container() -> Iterator[Path]:
    """A namespace with a plug in this one."""
    ip("netns", "add", NAME)
    try:
        ip("link", "add", PLUG, "type", "veth", "peer", "eth0", "netns", NAME)
        ip_batch(NAME, ["link set lo up", "link set eth0 up"])
        yield Path("/run/netns") / NAME
    finally:
        # With its namespace it would go a moment later, when the next test may want the name.
        subprocess.run(["ip", "link", "del", PLUG], capture_output=True, check=False)
        delete_namespaces([NAME])


def a_sandbox(path: Path, make_balancer: Callable[[], Balancer] = NftablesBalancer) -> Sandbox:
    rng = random.Random(1)
    responder = Responder(rng)
    web = NamedService("web", virtual_ips=(IPv4Address("10.99.0.2"),))
    responder.use(NameTable([NamedNetwork("n1", "front", (web,))]))
    return Sandbox(
        path,
        make_balancer=make_balancer,
        responder=responder,
        upstream=Upstream(rng=rng),
        nameservers=lambda: (),
    )


def within[T](path: Path, work: Callable[[], T]) -> T:
    """Blocking. In a thread of its own: the namespace's may be busy with what is tested."""
    namespace = Namespace(path)
    try:
        return namespace.call(work)
    finally:
        namespace.close()


async def test_a_dns_query_from_a_reused_source_port_is_answered_by_the_restarted_daemon(
    container: Path,
) -> None:
    """Its query belongs to a flow that conntrack has bound to the last one's socket."""

    def asked_again() -> list[str]:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
            asking.settimeout(5)
            asking.bind(("127.0.0.1", CLIENT_PORT))
            asking.connect((ENGINE_RESOLVER, 53))
            asking.send(DNSRecord.question("web").pack())
            return [str(record.rdata) for record in DNSRecord.parse(asking.recv(4096)).rr]

    for _ in range(2):
        sandbox = a_sandbox(container)
        sandbox.admit("n1", IPv4Address("10.99.0.1"), None)
        await sandbox.open()
        try:
            assert await asyncio.to_thread(within, container, asked_again) == ["10.99.0.2"]
        finally:
            await sandbox.close()


async def test_dns_rules_are_listed_only_after_a_change_and_then_repaired(container, monkeypatch) -> None:
    sandbox = a_sandbox(container)
    await sandbox.open()
    try:
        for _ in range(2):
            await sandbox.sync(SandboxSpec, verify=True)
        with monkeypatch.context() as patch:
            patch.setattr(Nft, "listed", lambda *_, **__: pytest.fail("they were listed"))
            await sandbox.sync(SandboxSpec, verify=True)

        await sandbox.run(lambda: Nft().run("delete table ip swarmlet_names"))
        await sandbox.sync(SandboxSpec, verify=True)

        assert await sandbox.run(lambda: Nft().listed("list table ip swarmlet_names"))
    finally:
        await sandbox.close()


async def test_a_container_that_leaves_the_cluster_keeps_none_of_its_rules(container: Path) -> None:
    def tables() -> str:
        return subprocess.check_output(["ip", "netns", "exec", NAME, "nft", "list", "tables"], text=True)

    sandbox = a_sandbox(container)
    await sandbox.open()
    assert "swarmlet_names" in tables()

    await sandbox.clear()

    assert "swarmlet" not in tables()


async def test_router_advertisements_are_ignored_only_on_ipv6_cluster_networks(container: Path) -> None:
    ip("-n", NAME, "link", "set", "eth0", "address", mac_of(IPv4Address("10.99.0.1")))
    ip("-n", NAME, "link", "add", "eth1", "type", "bridge")
    sandbox = a_sandbox(container)
    sandbox.admit("n1", IPv4Address("10.99.0.1"), IPv6Address("fd00:99::1"))

    def accepts(name: str) -> str:
        return Path("/proc/sys/net/ipv6/conf", name, "accept_ra").read_text().strip()

    await sandbox.open()
    try:
        before = await sandbox.run(lambda: accepts("eth1"))
        await sandbox.sync(SandboxSpec, verify=False)

        assert await sandbox.run(lambda: accepts("eth0")) == "0"
        assert await sandbox.run(lambda: accepts("eth1")) == before == "1"
    finally:
        await sandbox.close()


async def test_interfaces_are_listed_again_only_when_the_container_has_a_new_one(container, monkeypatch):
    """Every container is synced whenever another joins, so a node with a hundred would do little else."""
    own = IPv4Address("10.99.0.1")
    ip("-n", NAME, "link", "set", "eth0", "address", mac_of(own))
    sandbox = a_sandbox(container)
    sandbox.admit("n1", own, IPv6Address("fd00:99::1"))
    await sandbox.open()
    try:
        await sandbox.sync(SandboxSpec, verify=False)
        with monkeypatch.context() as patch:
            patch.setattr("swarmlet.network.sandbox.list_links", lambda _: pytest.fail("they were listed"))
            await sandbox.sync(SandboxSpec, verify=True)

        # As the engine plugs it in again: the address comes after the interface.
        ip_batch(NAME, ["link del eth0", "link add eth0 type bridge"])
        await sandbox.sync(SandboxSpec, verify=False)
        ip("-n", NAME, "link", "set", "eth0", "address", mac_of(own))
        await sandbox.sync(SandboxSpec, verify=False)

        assert await sandbox.run(Path("/proc/sys/net/ipv6/conf/eth0/accept_ra").read_text) == "0\n"
    finally:
        await sandbox.close()


class Uncounted(NftablesBalancer):
    def traffic(self) -> Mapping[Address, Traffic]:
        raise BalancerFailed("no counters")


async def test_a_container_is_still_served_if_its_traffic_cannot_be_counted(container: Path) -> None:
    sandbox = a_sandbox(container, Uncounted)
    await sandbox.open()
    try:
        await sandbox.sync(SandboxSpec, verify=False)

        with pytest.raises(BalancerFailed, match="no counters"):
            await sandbox.called()
    finally:
        await sandbox.close()


async def test_a_closed_sandbox_holds_no_reference_to_the_namespace(container: Path) -> None:
    sandbox = a_sandbox(container)
    await sandbox.open()
    await sandbox.sync(SandboxSpec, verify=False)
    gc.disable()
    try:
        await sandbox.close()
        delete_namespaces([NAME])

        async with asyncio.timeout(GONE_TIMEOUT_SECONDS):
            # The kernel clears a namespace that nobody holds a moment later, and tells nobody.
            while Path("/sys/class/net", PLUG).exists():  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    finally:
        gc.enable()


def test_only_connections_to_a_listening_port_count_as_clients() -> None:
    def story() -> list[bool]:
        with socket.create_server(("127.0.0.1", 0)) as server:
            found = [_has_clients()]
            with socket.create_connection(server.getsockname()), server.accept()[0]:
                found.append(_has_clients())
                server.close()
                return [*found, _has_clients()]

    with segment("task") as made:
        assert made.hosts["task"].run(story) == [False, True, False]


async def test_calls_in_a_namespace_keep_their_order_and_leave_no_thread_there(container: Path) -> None:
    namespace, inode, seen = Namespace(container), os.stat(container).st_ino, []  # noqa: PTH116

    def call(number: int) -> Path:
        thread = Path("/proc/thread-self").resolve() / "ns/net"
        seen.append((number, thread.stat().st_ino))
        return thread

    threads = await asyncio.gather(*(namespace.run(lambda n=n: call(n)) for n in range(50)))

    assert seen == [(number, inode) for number in range(50)]
    assert inode not in {thread.stat().st_ino for thread in threads}
    namespace.close()


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_a_connection_is_found_after_a_search_that_found_none(container: Path, family, host) -> None:
    find = a_sandbox(container).waiting_sockets

    def search() -> None:
        with socket.create_server((host, 80), family=family):
            assert find() == find() == []
            with socket.create_connection((host, 80)):
                assert len(find()) == len(find()) == 2

    within(container, search)
