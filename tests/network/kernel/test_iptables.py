"""The rules beside IPVS, in whichever variant of iptables this machine has; no IPVS is needed for them."""

import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator

import pytest

from swarmlet.network.netfilter.iptables import Iptables, Rules
from swarmlet.network.netfilter.rulestate import rule_state
from swarmlet.network.virtual_services import BalancerFailed
from tests.network.namespace_hosts import UDP, Client, Host, can_make_namespaces, segment

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
    pytest.mark.skipif(shutil.which("iptables-restore") is None, reason="iptables is not installed"),
]

FIRST, SECOND = "10.99.0.100", "10.99.0.101"
PINGS = "-p icmp -m icmp --icmp-type 8"


def pings(*vips: str) -> dict[str, Rules]:
    return {"nat": Rules(PINGS, [f"-d {vip}/32 -j DNAT --to-destination 10.99.0.1" for vip in vips])}


def destinations(rules: Iterable[str]) -> list[str]:
    return sorted(found[1] for rule in rules if (found := re.search(r" -d ([0-9.]+)/32 ", rule)))


def saved(caller: Host) -> str:
    return caller.run(lambda: subprocess.check_output(["iptables-save", "-t", "nat"], text=True))


@pytest.fixture(scope="module")
def host() -> Iterator[Host]:
    with segment("caller") as made:
        yield made.hosts["caller"]


@pytest.fixture
def caller(host: Host) -> Iterator[Host]:
    yield host
    host.run(lambda: Iptables("OURS").remove(["nat"]))


def test_a_write_replaces_the_previous_rules(caller: Host) -> None:
    iptables = Iptables("OURS")
    caller.run(lambda: iptables.write(pings(FIRST)))

    there = caller.run(lambda: iptables.write(pings(SECOND)))

    assert destinations(there) == [SECOND]
    assert saved(caller).count("-j OURS") == 1


def test_rules_are_written_again_when_somebody_changed_them(caller: Host) -> None:
    iptables = Iptables("OURS")
    assert caller.run(lambda: iptables.settle(pings(FIRST))) == 0
    caller.run(lambda: subprocess.run(["iptables", "-t", "nat", "-F", "OURS"], check=True))

    assert caller.run(lambda: iptables.settle(pings(FIRST), verify=False)) == 0
    assert destinations(caller.run(iptables.read)) == []
    assert caller.run(lambda: iptables.settle(pings(FIRST))) == 1
    assert destinations(caller.run(iptables.read)) == [FIRST]
    assert caller.run(lambda: iptables.settle(pings(FIRST))) == 0


def test_a_new_daemon_replaces_leftover_rules(caller: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    caller.run(lambda: Iptables("OURS").write(pings(FIRST)))
    monkeypatch.setattr(Iptables, "_variant", None)

    caller.run(lambda: Iptables("OURS").write(pings(SECOND)))

    assert FIRST not in saved(caller)
    assert saved(caller).count("-j OURS") == 1


def test_a_new_daemon_removes_leftover_rules_before_its_first_write(
    caller: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    caller.run(lambda: Iptables("OURS").write(pings(FIRST)))
    monkeypatch.setattr(Iptables, "_variant", None)

    removed = caller.run(lambda: Iptables("OURS").remove(["nat"]))

    assert destinations(removed) == [FIRST]
    assert "OURS" not in saved(caller)


def test_rules_of_other_programs_are_kept(caller: Host) -> None:
    theirs = ["iptables", "-t", "nat", "-A", "OUTPUT", "-d", "192.0.2.1", "-j", "ACCEPT"]
    caller.run(lambda: subprocess.run(theirs, check=True))
    iptables = Iptables("OURS")

    caller.run(lambda: iptables.write(pings(FIRST)))
    removed = caller.run(lambda: iptables.remove(["nat"]))

    assert destinations(removed) == [FIRST]
    assert "OURS" not in saved(caller)
    assert "-A OUTPUT -d 192.0.2.1/32 -j ACCEPT" in saved(caller)


def test_a_rule_that_is_refused_changes_nothing(caller: Host) -> None:
    iptables = Iptables("OURS")
    caller.run(lambda: iptables.write(pings(FIRST)))

    with pytest.raises(BalancerFailed, match="refused"):
        caller.run(lambda: iptables.write({"nat": Rules(PINGS, ["-d 10.99.0.101/32 -j NO-SUCH-CHAIN"])}))

    assert destinations(caller.run(iptables.read)) == [FIRST]


def test_a_deleted_chain_fails_one_write_and_is_recreated_by_the_next(caller: Host) -> None:
    iptables = Iptables("OURS")
    caller.run(lambda: iptables.write(pings(FIRST)))
    caller.run(lambda: Iptables("OURS").remove(["nat"]))

    with pytest.raises(BalancerFailed):
        caller.run(lambda: iptables.write(pings(SECOND)))
    there = caller.run(lambda: iptables.write(pings(SECOND)))

    assert destinations(there) == [SECOND]
    assert saved(caller).count("-j OURS") == 1


@pytest.mark.parametrize("variant", ["iptables-nft", "iptables-legacy"])
def test_read_runs_iptables_save_only_after_a_rule_changes(
    caller: Host, monkeypatch: pytest.MonkeyPatch, variant: str
) -> None:
    monkeypatch.setattr(Iptables, "_variant", variant)
    iptables = Iptables("OURS")
    theirs = ["OUTPUT", "-d", "127.0.0.1", "-j", "ACCEPT"]
    caller.run(lambda: subprocess.run([variant, "-A", *theirs], check=True))
    there = caller.run(lambda: iptables.write(pings(FIRST)))
    with monkeypatch.context() as patched:
        patched.setattr(Iptables, "_saved", lambda *_: frozenset({"looked"}))

        # Which rules count.
        Client(caller).connect("127.0.0.1", 9, UDP).send(b"x")

        assert caller.run(iptables.read) == there
        caller.run(lambda: subprocess.run([variant, "-D", *theirs], check=True))
        assert caller.run(iptables.read) == {"looked"}
    caller.run(lambda: Iptables("OURS").remove(["nat"]))


def test_a_table_has_chains_for_other_hooks_too(caller: Host) -> None:
    iptables = Iptables("OURS")
    tables = pings(FIRST) | {"nat POSTROUTING": Rules("-s 127.0.0.0/8", ["-j MASQUERADE"])}

    caller.run(lambda: iptables.write(tables))

    assert "-A POSTROUTING -s 127.0.0.0/8 -j OURS-POSTROUTING" in saved(caller)
    assert "-A OURS-POSTROUTING -j MASQUERADE" in saved(caller)
    caller.run(lambda: Iptables("OURS").remove(tables))
    assert "OURS" not in saved(caller)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("-I OUTPUT -j USER\n-I OUTPUT -j OTHER", "OTHER USER OURS"),
        ("-A OUTPUT -j USER\n-A OUTPUT -j OTHER", "USER OURS OTHER"),
        ("-I OUTPUT -j LATE\n-I OUTPUT -j USER", "USER OURS LATE"),
        ("-I OUTPUT -j USER\n-I OUTPUT -j LATE", "LATE USER OURS"),
        ("-I OUTPUT -j LATE", "OURS LATE"),
    ],
)
def test_a_jump_rule_keeps_its_position_among_rules_of_a_program_that_starts_later(
    change: str, expected: str
) -> None:
    iptables, tables = Iptables("OURS", behind="USER", ahead_of=["LATE"]), {"nat": Rules("", [])}
    theirs = f"*nat\n-N USER\n-N LATE\n-N OTHER\n{change}\nCOMMIT\n"
    with segment("node") as made:
        node = made.hosts["node"]
        node.run(lambda: iptables.settle(tables))
        node.run(lambda: subprocess.run(["iptables-restore", "-n"], input=theirs, text=True, check=True))

        node.run(lambda: iptables.settle(tables))

        assert re.findall(r"-A OUTPUT -j (\w+)", saved(node)) == expected.split()
        settled = node.run(rule_state)
        node.run(lambda: iptables.settle(tables))
        assert node.run(rule_state) == settled


def test_our_chain_jumps_to_the_earlier_chain_while_the_hook_does_not() -> None:
    iptables, tables = Iptables("OURS", behind="USER"), {"nat": Rules("", ["-j ACCEPT"])}
    steps = {
        "-N USER": ["USER", "ACCEPT"],
        "-I OUTPUT -j USER": ["ACCEPT"],
        "-F OUTPUT": ["USER", "ACCEPT"],
    }
    with segment("node") as made:
        node = made.hosts["node"]
        node.run(lambda: iptables.settle(tables))
        for change, expected in steps.items():
            command = ["iptables", "-t", "nat", *change.split()]
            node.run(lambda command=command: subprocess.run(command, check=True))

            node.run(lambda: iptables.settle(tables))

            assert re.findall(r"-A OURS -j (\w+)", saved(node)) == expected
            settled = node.run(rule_state)
            node.run(lambda: iptables.settle(tables))
            assert node.run(rule_state) == settled
