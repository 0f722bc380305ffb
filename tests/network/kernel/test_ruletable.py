"""Incremental changes to an nftables table give the same result as a full rewrite."""

from collections.abc import Hashable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Address, IPv4Interface

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarmlet.network.ingress import host_rules, nftables, policy_routing
from swarmlet.network.ingress.backend import Forward
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netfilter.ruletable import RuleTable
from swarmlet.network.netlink import namespaces
from swarmlet.network.virtual_services import BalancerFailed
from tests.network.namespace_hosts import Host, can_make_namespaces, segment

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

type Key = tuple[str, int]
ADDRESSES = st.integers(1, 0xFFFFFFFE).map(IPv4Address)
TARGETS = st.lists(st.tuples(ADDRESSES, st.integers(1, 65535)), max_size=5, unique=True).map(tuple)
FORWARDS = st.builds(
    Forward,
    protocol=st.sampled_from(["tcp", "udp", "sctp"]),
    number=st.sampled_from([1, 80, 8080, 65535]),
    targets=TARGETS,
    host_address=st.none() | ADDRESSES,
    preserves_source=st.booleans(),
)
STEPS = st.lists(st.lists(FORWARDS, max_size=8), min_size=2, max_size=4)
INNER = nftables.ingress_rules("host0", "ingress0", IPv4Address("10.0.0.2"), 1410)
OUTER = host_rules.nft_commands("link0", IPv4Address("169.254.74.2"))
RETURNS = policy_routing.return_rules(
    policy_routing.TaskEnd("eth0", IPv4Interface("10.98.0.2/24"), IPv4Address("172.18.0.2"))
)


@pytest.fixture(scope="module")
def host() -> Iterator[Host]:
    with segment("one") as made:
        yield made.hosts["one"]


def somebody_elses_transaction() -> None:
    """After it, everything is looked at."""
    Nft().run("add table ip somebodys\ndelete table ip somebodys")


def by_port(*forwards: Forward) -> dict[Key, Forward]:
    return {(each.protocol, each.number): each for each in forwards}


def differences[K: Hashable, V](
    host: Host, table: RuleTable[K, V], rules: str, desired: Mapping[K, V]
) -> int:
    """Writes, and says in how many places the kernel has something else afterwards."""
    commands = rules.replace(f" ip {nftables.TABLE} ", f" ip {table.name} ")
    host.run(lambda: table.write(commands, desired))
    host.run(somebody_elses_transaction)
    return host.run(lambda: table.write(commands, desired, verify=True))


@settings(
    max_examples=25,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(steps=STEPS)
def test_incremental_port_changes_match_a_full_rewrite(host: Host, steps: list[list[Forward]]) -> None:
    inner = host.run(lambda: RuleTable[Key, Forward]("inner", nftables.ingress_elements))
    outer = host.run(lambda: RuleTable[Key, Forward]("outer", host_rules.nft_elements))
    chains = nftables.ingress_chains()
    for step in steps:
        balanced = chains.assign(by_port(*step))
        assert differences(host, inner, INNER + chains.commands, balanced) == 0
        assert differences(host, outer, OUTER, by_port(*step)) == 0


def test_chains_are_added_when_a_port_gets_many_tasks(host: Host) -> None:
    table = host.run(lambda: RuleTable[Key, Forward](nftables.TABLE, nftables.ingress_elements))
    chains = nftables.ingress_chains()
    for tasks in (16, 17, 100, 1):
        targets = tuple((IPv4Address(f"10.0.1.{number}"), 80) for number in range(tasks))
        balanced = chains.assign(by_port(Forward("udp", 53, targets)))

        assert differences(host, table, INNER + chains.commands, balanced) == 0
    host.run(table.remove)


def test_a_rule_whose_text_only_gets_longer_is_replaced(host: Host) -> None:
    table = host.run(lambda: RuleTable[Key, Forward](nftables.TABLE, nftables.ingress_elements))
    for own in ("10.0.0.2", "10.0.0.20"):
        rules = nftables.ingress_rules("host0", "ingress0", IPv4Address(own), 1410)

        assert differences(host, table, rules, {}) == 0

        listed = host.run(lambda: Nft().listed(f"list chain ip {nftables.TABLE} own"))
        assert [entry["rule"]["expr"][-1] for entry in listed or [] if "rule" in entry] == [
            {"snat": {"addr": own}}
        ]
    host.run(table.remove)


def test_incremental_node_changes_match_a_full_rewrite(host: Host) -> None:
    table = host.run(
        lambda: RuleTable[IPv4Address, IPv4Address](
            policy_routing.RETURNS_TABLE, policy_routing.return_elements
        )
    )
    for last in ((2, 3), (3, 255), ()):
        nodes = {node: node for node in (IPv4Address(f"203.0.113.{number}") for number in last)}

        assert differences(host, table, RETURNS, nodes) == 0


def test_a_table_that_somebody_removed_is_written_anew_at_the_next_change(host: Host) -> None:
    table = host.run(lambda: RuleTable[Key, Forward](nftables.TABLE, host_rules.nft_elements))
    host.run(lambda: table.write(OUTER, by_port(Forward("tcp", 80))))
    host.run(lambda: Nft().run(f"delete table ip {nftables.TABLE}"))

    host.run(lambda: table.write(OUTER, by_port(Forward("tcp", 80), Forward("tcp", 81))))

    listed = host.run(lambda: Nft().listed(f"list set ip {nftables.TABLE} anywhere"))
    assert listed is not None
    assert [each["concat"] for entry in listed if "set" in entry for each in entry["set"]["elem"]] == [
        ["tcp", 80],
        ["tcp", 81],
    ]
    host.run(table.remove)


def test_rules_that_are_refused_change_nothing(host: Host) -> None:
    table = host.run(lambda: RuleTable[Key, Forward](nftables.TABLE, host_rules.nft_elements))
    one = by_port(Forward("tcp", 80))
    host.run(lambda: table.write(OUTER, one))

    with pytest.raises(BalancerFailed, match="refused"):
        host.run(lambda: table.write("add rule ip nowhere at all", one))

    assert differences(host, table, OUTER, one) == 0
    host.run(table.remove)


def test_a_ports_old_backends_stay_in_their_map_until_the_next_change(host: Host) -> None:
    """A packet that has just found the port's old chain still finds a backend there."""
    table = host.run(lambda: RuleTable[Key, Forward]("left", nftables.ingress_elements))
    chains = nftables.ingress_chains()
    one, two = (IPv4Address("10.0.0.3"), 80), (IPv4Address("10.0.0.4"), 80)

    def write(*forwards: Forward) -> None:
        balanced = chains.assign(by_port(*forwards))
        rules = (INNER + chains.commands).replace(f" ip {nftables.TABLE} ", " ip left ")
        host.run(lambda: table.write(rules, balanced))

    def backends(count: int) -> int:
        (found,) = (
            each["map"].get("elem", [])
            for each in host.run(lambda: Nft().listed(f"list map ip left backends_{count}")) or []
            if "map" in each
        )
        return len(found)

    for number, targets in enumerate([(one, two), (one,), ()]):
        write(Forward("tcp", 80, targets), Forward("tcp", 81, ()))
        assert (backends(1), backends(2)) == [(0, 2), (1, 2), (1, 0)][number]
    write(Forward("tcp", 80, (two,)))
    assert (backends(1), backends(2)) == (1, 0)


class Watched(Nft):
    """Knows which tables there were before each transaction."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[set[str]] = []

    def tables(self) -> set[str]:
        return {each["table"]["name"] for each in self.listed("list tables ip") or [] if "table" in each}

    def run(self, commands: str) -> None:
        self.seen.append(self.tables())
        super().run(commands)


def test_a_temporary_copy_of_a_table_exists_during_its_rewrite() -> None:
    def numbered(number: int) -> str:
        return f"add set ip example numbers {{ type inet_service; elements = {{ {number} }}; }}"

    def work() -> None:
        nft = Watched()
        assert nft.rewrite("ip example", numbered(1)) == 1
        nft.seen.clear()

        assert nft.rewrite("ip example", numbered(2)) == len(nft.seen)

        both = {"example", "example_copy"}
        assert nft.seen == [{"example"}, both, both]
        with pytest.raises(BalancerFailed, match="nftables refused a change"):
            nft.rewrite("ip example", "add rule ip example missing accept")
        assert nft.tables() == {"example"}
        (found,) = (
            each["set"]["elem"] for each in nft.listed("list table ip example") or [] if "set" in each
        )
        assert found == [2]

        # As a process leaves it that is killed in the middle.
        nft.run("add table ip example_copy")
        nft.remove("ip example")
        assert nft.tables() == set()
        nft.run("add table ip example_copy")
        nft.rewrite("ip example", numbered(3))
        assert nft.tables() == {"example"}

    namespaces.scratch(work)


def test_threads_list_the_tables_of_their_namespaces_at_the_same_time():
    sets = [f"add set ip example s{n} {{ type ipv4_addr . inet_proto . inet_service; }}" for n in range(100)]
    found = []

    def list_types():
        nft = Nft()
        nft.rewrite("ip example", "\n".join(sets))
        listings = (nft.listed("list table ip example", elements=False) for _ in range(200))
        found.append({tuple(each["set"]["type"]) for one in listings for each in one if "set" in each})

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(namespaces.scratch, [list_types] * 4))

    assert found == [{("ipv4_addr", "inet_proto", "inet_service")}] * 4
