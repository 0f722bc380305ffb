"""What published ports are in a kernel with IPVS, and what is repaired there."""

from ipaddress import IPv4Address, IPv4Network
from socket import IPPROTO_TCP, IPPROTO_UDP
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.ingress import ipvs
from swarmlet.network.ingress.backend import Forward
from swarmlet.network.ingress.ipvs import IPVS, LINGER_SECONDS
from swarmlet.network.ingress.namespace import INNER_END
from swarmlet.network.netlink.ipset import Port
from swarmlet.network.netlink.ipvs import PortService
from swarmlet.network.virtual_services import BalancerFailed
from tests.unit.network.ipvs_kernel import Kernel

OWN = IPv4Address("10.0.0.2")
A, B = (IPv4Address("10.0.0.11"), 8000), (IPv4Address("10.0.0.12"), 8000)
WEB, DNS = PortService(IPPROTO_TCP, INNER_END.ip, 80), PortService(IPPROTO_UDP, INNER_END.ip, 53)


@pytest.fixture
def kernel(monkeypatch, tmp_path):
    kernel = Kernel(monkeypatch, ipvs)
    kernel.dnat = Mock(**{"write.return_value": 0, "traffic.return_value": {}})
    kernel.icmp_limit = tmp_path / "icmp_ratelimit"
    kernel.icmp_limit.write_text("1000\n")
    monkeypatch.setattr(ipvs, "_ICMP_RATE_LIMIT", kernel.icmp_limit)
    monkeypatch.setattr(ipvs, "DnatBesideIpvs", lambda: kernel.dnat)
    return kernel


def ports(*forwards):
    return {str(each): each for each in forwards}


def write(rules, *forwards, verify=False):
    return rules.write(OWN, 1410, ports(*forwards), verify=verify)


def test_only_ports_with_one_target_are_left_to_nftables(kernel):
    shared = Forward("tcp", 80, [A]), Forward("tcp", 81, [], [A])

    write(IPVS.inside(), *shared, Forward("udp", 80, [A]), Forward("tcp", 82, [B]))

    kernel.dnat.write.assert_called_once_with(ports(*shared), verify=False)


def test_without_nftables_ipvs_balances_ports_with_one_target(kernel):
    kernel.dnat.write.side_effect = FailedPrecondition("libnftables is missing")

    assert write(IPVS.inside(), Forward("tcp", 80, [A]), Forward("tcp", 81, [A])) == 0

    assert kernel.services[WEB].backends.keys() == {A}


def test_a_draining_task_keeps_its_connections_but_gets_no_datagrams(kernel):
    write(IPVS.inside(), Forward("tcp", 80, [A], [B]), Forward("udp", 53, [A], [B]), Forward("tcp", 81))

    assert {each: kernel.weights(each) for each in kernel.services} == {WEB: {A: 1, B: 0}, DNS: {A: 1}}


def test_tasks_see_the_nodes_address_unless_their_port_preserves_the_source(kernel):
    rules = IPVS.inside()
    rules.write(None, 1410, {})
    assert not kernel.rules["nat POSTROUTING"].rules

    write(rules, Forward("tcp", 80, [A], preserves_source=True), Forward("udp", 53, [A]))

    ((port, mark),) = kernel.entries.items()
    assert port == Port(IPv4Network(INNER_END.ip), IPPROTO_TCP, 80) and mark
    assert kernel.rules["nat POSTROUTING"].rules == [
        f"-m mark --mark {mark:#x} -j RETURN",
        f"-j SNAT --to-source {OWN}",
    ]


@pytest.mark.parametrize("is_new_daemon", [False, True])
def test_a_change_touches_only_its_port(kernel, is_new_daemon):
    rules, dns = IPVS.inside(), Forward("udp", 53, [A], preserves_source=True)
    write(rules, Forward("tcp", 80, [A]), dns)
    kernel.commands.clear()

    assert write(IPVS.inside() if is_new_daemon else rules, Forward("tcp", 80, [A, B]), dns) == 0

    assert kernel.commands == [("add_backend", WEB)]


def test_connections_outlast_their_port_for_a_while(kernel, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 1000.0)
    monkeypatch.setattr(ipvs, "time", clock)
    rules = IPVS.inside()
    write(rules, Forward("tcp", 80, [A]), Forward("udp", 53, [A]))
    found = []

    for seconds in (0, LINGER_SECONDS - 1, LINGER_SECONDS):
        clock.monotonic = lambda seconds=seconds: 1000.0 + seconds
        write(rules)
        found.append({each: kernel.weights(each) for each in kernel.services})

    assert found == [{WEB: {A: 0}}, {WEB: {A: 0}}, {}]


DAMAGES = {
    "backend": lambda kernel: kernel.services[WEB].backends.clear(),
    "service": lambda kernel: kernel.services.clear(),
    "foreign service": lambda kernel: kernel.services.update({DNS: kernel.services[WEB]}),
    "mark": lambda kernel: kernel.entries.clear(),
    "set": lambda kernel: setattr(kernel, "entries", None),
    "rules": lambda kernel: kernel.rules.clear(),
    "settings": lambda kernel: setattr(kernel, "has_settings", False),
    "limit of refusals": lambda kernel: kernel.icmp_limit.write_text("1000\n"),
}


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES)
def test_a_verifying_write_repairs_what_another_program_has_changed(kernel, damage):
    rules, web = IPVS.inside(), Forward("tcp", 80, [A], preserves_source=True)
    assert write(rules, web, verify=True) == 0
    intact = kernel.state()
    damage(kernel)

    assert [write(rules, web, verify=True), write(rules, web, verify=True)] == [1, 0]
    assert kernel.state() == intact


def test_after_a_refusal_the_next_write_starts_from_what_the_kernel_has(kernel):
    rules = IPVS.inside()
    write(rules, Forward("tcp", 80, [A]))
    kernel.services.clear()
    with pytest.raises(BalancerFailed):
        write(rules, Forward("tcp", 80, [B]))

    write(rules, Forward("tcp", 80, [B]))

    assert kernel.weights(WEB) == {B: 1}


def test_a_setting_that_cannot_be_written_is_named_in_the_error(kernel):
    kernel.icmp_limit.unlink()
    kernel.icmp_limit.mkdir()

    with pytest.raises(BalancerFailed, match="cannot change a setting"):
        write(IPVS.inside())


def test_removal_leaves_nothing_and_the_next_write_restores_everything(kernel):
    rules = IPVS.inside()
    arguments = (OWN, 1410, ports(Forward("tcp", 80, [A], preserves_source=True)))
    rules.write(*arguments)
    intact = kernel.state()

    rules.remove()
    assert (kernel.services, kernel.entries, kernel.rules) == ({}, None, {})

    rules.write(*arguments)
    assert kernel.state() == intact
