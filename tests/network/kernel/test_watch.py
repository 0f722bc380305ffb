"""Which changes in a namespace lead to a check, and that nothing else does."""

import subprocess
from contextlib import closing

import pytest

from swarmlet.network import watch as module
from swarmlet.network.watch import NamespaceWatch, Scope
from tests.network.namespace_hosts import Client, can_make_namespaces, ip_batch, segment
from tests.network.watching import assert_unnoticed, noticed

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]


@pytest.fixture(scope="module")
def hosts():
    with segment("one", "two") as made:
        yield made.hosts


@pytest.fixture
def watch(hosts):
    with closing(NamespaceWatch(hosts["one"].namespace.path, Scope())) as made:
        yield made


def run(host, command: str) -> int:
    return host.run(lambda: subprocess.run(command.split(), check=False).returncode)


@pytest.mark.parametrize("program", ["iptables-nft", "iptables-legacy"])
async def test_a_flushed_firewall_is_noticed_and_traffic_through_it_is_not(hosts, watch, program) -> None:
    if run(hosts["one"], f"{program} -A INPUT -j ACCEPT"):
        pytest.skip(f"this kernel does not support {program}")

    await assert_unnoticed([watch], lambda: Client(hosts["two"]).pings(hosts["one"].address))
    async with noticed([watch]):
        run(hosts["one"], f"{program} -F")


@pytest.mark.parametrize(
    "change",
    [
        "ip rule add priority 7 table 7",
        "ip route add 192.0.2.1 dev lo table 7",
        "ip neigh add 192.0.2.2 lladdr 02:00:00:00:00:01 dev lo",
        "sysctl -qw net.ipv4.conf.lo.rp_filter=1 net.ipv4.conf.lo.rp_filter=2",
    ],
)
async def test_a_change_of_routing_is_noticed(hosts, watch, change) -> None:
    async with noticed([watch]):
        assert run(hosts["one"], change) == 0


async def test_lost_events_count_as_a_change_and_the_watch_continues(hosts, watch) -> None:
    routes = [f"route add 192.0.2.3 dev lo table {1000 + number}" for number in range(2000)]

    for commands in (routes, ["route flush table 1000"]):
        async with noticed([watch]):
            ip_batch(hosts["one"].namespace.path.name, commands)


async def test_an_unchanged_namespace_is_still_checked_periodically(watch, monkeypatch) -> None:
    monkeypatch.setattr(module, "monotonic", lambda: 0.0)

    async with noticed([watch]):
        monkeypatch.setattr(module, "monotonic", lambda: module.FULL_CHECK_SECONDS)
