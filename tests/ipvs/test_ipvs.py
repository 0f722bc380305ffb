"""The IPVS balancer: what every balancer must do, and what is IPVS's own."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from swarmlet.network.balancer.factory import choose_balancer
from swarmlet.network.balancer.forwarded import WithForwarded
from swarmlet.network.balancer.ipvs import CHAIN, IpvsBalancer, present_routes
from swarmlet.network.netfilter.iptables import Iptables
from swarmlet.network.netlink import ipvs as ipvs_netlink
from swarmlet.network.netlink.ipset import ADDRESSES, IpSet
from swarmlet.network.netlink.ipvs import (
    MASQUERADE,
    Command,
    IpvsSocket,
    KernelService,
    Service,
    idle_tcp_seconds,
)
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.sandbox import IPVS_SCOPE
from swarmlet.network.virtual_services import Balancer, BalancerFailed, VirtualService
from swarmlet.network.watch import NamespaceWatch
from tests.network.balancing import OTHER_VIP, VIP, BalancerConformance, Bench
from tests.network.namespace_hosts import ip, segment
from tests.network.watching import assert_unnoticed, noticed

pytestmark = pytest.mark.root

MARK = int(IPv4Address(VIP))
ONE, TWO = (IPv4Address("10.99.0.2"), 0), (IPv4Address("10.99.0.3"), 0)


def tell(*commands: Command) -> None:
    with IpvsSocket() as ipvs:
        ipvs.run(commands)


def iptables(*words: str) -> None:
    subprocess.run(["iptables", *words], check=True, capture_output=True)


def listed(bench: Bench) -> dict[Service, KernelService]:
    return bench.caller.run(ipvs_netlink.services)


def lower_timeout() -> None:
    with IpvsSocket() as ipvs:
        ipvs.set_tcp_timeout(900)


class TestIpvs(BalancerConformance):
    @staticmethod
    def make() -> Balancer:
        return WithForwarded(IpvsBalancer())

    @staticmethod
    def idle_seconds() -> list[int]:
        with IpvsSocket() as ipvs:
            return [ipvs.tcp_timeout_seconds(), idle_tcp_seconds()]

    def test_the_estimator_runs_only_while_traffic_is_counted(self, bench: Bench) -> None:
        for counts_traffic in (False, True):
            bench.caller.run(lambda is_on=counts_traffic: IpvsBalancer(counts_traffic=is_on).sync([]))

            setting = bench.caller.run(Path("/proc/sys/net/ipv4/vs/run_estimation").read_text)
            assert int(setting) == counts_traffic

    def test_a_container_with_remapped_users_gets_a_balancer_that_works(self) -> None:
        script = "echo; read line"
        command = ["unshare", "--user", "--map-root-user", "--net", "sh", "-c", script]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
            container.stdout.readline()
            with closing(Namespace(Path(f"/proc/{container.pid}/ns/net"))) as namespace:
                namespace.call(lambda: subprocess.check_call(["ip", "link", "set", "lo", "up"]))
                balancer = namespace.call(choose_balancer().make)
                backend = IPv4Address("127.0.0.1")
                services = [VirtualService(IPv4Address(VIP), backend, (backend,))]

                namespace.call(lambda: balancer.sync(services))

                assert namespace.call(lambda: balancer.sync(services, verify=True)) == 0
                namespace.call(balancer.close)

    def test_a_draining_backend_has_no_weight(self, bench: Bench) -> None:
        bench.sync(bench.service("one"))

        bench.sync(bench.service("two", draining=("one",)))

        assert listed(bench) == {MARK: KernelService("rr", {ONE: (MASQUERADE, 0), TWO: (MASQUERADE, 1)})}
        bench.sync(bench.service("two"))
        assert listed(bench) == {MARK: KernelService("rr", {TWO: (MASQUERADE, 1)})}

    def test_a_removed_balancer_leaves_nothing_in_the_kernel(self, bench: Bench) -> None:
        bench.sync(bench.service("one"), bench.service(vip=OTHER_VIP))

        bench.caller.run(bench.balancer.remove)

        assert listed(bench) == {}
        rules = bench.caller.run(lambda: subprocess.check_output(["iptables-save"], text=True))
        assert CHAIN not in rules
        assert bench.caller.run(IpSet(CHAIN, ADDRESSES).present) is None

    def test_a_new_process_takes_over_services_and_rules(
        self, bench: Bench, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        bench.sync(bench.service("caller", "one"), bench.service("caller", vip=OTHER_VIP))
        monkeypatch.setattr(Iptables, "_variant", None)
        bench.balancer = bench.caller.run(self.make)

        bench.sync(bench.service("two"))

        assert listed(bench) == {MARK: KernelService("rr", {TWO: (MASQUERADE, 1)})}
        rules = bench.caller.run(lambda: subprocess.check_output(["iptables-save"], text=True))
        assert rules.count(f"-j {CHAIN}") == 3
        assert bench.caller.run(IpSet(CHAIN, ADDRESSES).present) == {IPv4Address(VIP): MARK}
        assert bench.caller.run(present_routes) == {}

    def test_a_batch_reports_refused_changes_and_applies_the_rest(self, bench: Bench) -> None:
        add, delete = ipvs_netlink.add_service, ipvs_netlink.delete_service

        for commands, refused in (([add(7), delete(8), add(9)], 1), ([delete(7), delete(9), delete(8)], 1)):
            with pytest.raises(BalancerFailed, match=f"refused {refused} of 3 changes"):
                bench.caller.run(lambda each=commands: tell(*each))  # type: ignore[misc]

        assert listed(bench) == {}

    async def test_many_services_are_all_listed_beside_those_of_other_containers(self, bench: Bench) -> None:
        desired = [bench.service("one", "two", vip=f"10.99.0.{host}") for host in range(100, 220)]
        for name in ("one", "two"):
            bench.segment.hosts[name].run(lambda: tell(*map(ipvs_netlink.add_service, range(1, 600))))

        bench.sync(*desired)

        assert len(listed(bench)) == len(desired)
        assert bench.sync(*desired, verify=True) == 0
        with closing(NamespaceWatch(bench.caller.namespace.path, IPVS_SCOPE)) as watch:
            for service in desired[::20]:
                async with noticed([watch]):
                    bench.caller.run(lambda mark=service.key: tell(ipvs_netlink.delete_backend(mark, TWO)))
        assert bench.sync(*desired, verify=True) == 6
        for name in ("one", "two"):
            bench.segment.hosts[name].run(lambda: tell(*map(ipvs_netlink.delete_service, range(1, 600))))

    def test_services_and_rules_of_other_programs_are_kept(self, bench: Bench) -> None:
        bench.caller.run(lambda: tell(ipvs_netlink.add_service(7), ipvs_netlink.add_backend(7, ONE, 1)))
        bench.caller.run(lambda: iptables("-A", "OUTPUT", "-d", "192.0.2.1", "-j", "DROP"))

        bench.sync(bench.service("one"))
        bench.sync(bench.service("two"), verify=True)
        bench.caller.run(bench.balancer.remove)

        assert list(listed(bench)) == [7]
        # Which fails when it is not there.
        bench.caller.run(lambda: iptables("-D", "OUTPUT", "-d", "192.0.2.1", "-j", "DROP"))
        bench.caller.run(lambda: tell(ipvs_netlink.delete_service(7)))


class TestRepair:
    """All on one bench: every repair leaves it as it was."""

    @pytest.fixture(scope="class")
    @classmethod
    def bench(cls) -> Iterator[Bench]:
        with segment("caller", "one", "two") as made:
            bench = Bench(made, IpvsBalancer)
            bench.serve("caller", "one", "two")
            yield bench
            bench.caller.run(bench.balancer.remove)

    @pytest.mark.parametrize(
        ("damage", "services"),
        [
            (lambda: tell(ipvs_netlink.delete_service(MARK)), 1),
            (lambda: tell(ipvs_netlink.delete_backend(MARK, TWO)), 1),
            (lambda: tell(ipvs_netlink.set_backend(MARK, TWO, 0)), 1),
            (lambda: tell(ipvs_netlink.add_backend(MARK, (IPv4Address("10.99.0.77"), 0), 1)), 1),
            (lambda: IpSet(CHAIN, ADDRESSES).change([IPv4Address(VIP)], {}), 1),
            (lambda: IpSet(CHAIN, ADDRESSES).change([], {IPv4Address("10.99.0.77"): 7}), 1),
            (lambda: iptables("-t", "mangle", "-D", CHAIN, "1"), 2),
            (lambda: iptables("-t", "nat", "-F", CHAIN), 2),
            (lambda: iptables("-t", "filter", "-F", "OUTPUT"), 2),
            (lambda: ip("route", "flush", "table", "local", "proto", "83"), 1),
            (lower_timeout, 2),
            (lambda: Path("/proc/sys/net/ipv4/vs/conntrack").write_text("0"), 2),
        ],
        ids=[
            "service", "backend", "weight", "strange-backend",
            "address", "strange-address", "mark", "pings", "jump", "route", "timeout", "sysctl",
        ],
    )  # fmt: skip
    async def test_external_damage_is_repaired(
        self, bench: Bench, damage: Callable[[], object], services: int
    ) -> None:
        desired = [bench.service("caller", "one", "two"), bench.service(vip=OTHER_VIP)]
        bench.sync(*desired)
        with closing(NamespaceWatch(bench.caller.namespace.path, IPVS_SCOPE)) as watch:
            await assert_unnoticed([watch], lambda: bench.who(1))
            async with noticed([watch]):
                bench.caller.run(damage)

        repaired = bench.sync(*desired, verify=True)

        assert repaired == services
        assert set(bench.who(6)) == {"caller", "one", "two"}
        assert bench.client.pings(OTHER_VIP)
        assert bench.sync(*desired, verify=True) == 0
