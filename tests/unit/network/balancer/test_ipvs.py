"""What the IPVS balancer writes to a container's kernel, and what it repairs there."""

from ipaddress import IPv4Address

import pytest

from swarmlet.network.balancer import ipvs
from swarmlet.network.balancer.ipvs import IpvsBalancer, has_ipvs_rules
from swarmlet.network.netlink.ipvs import KernelService
from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import BalancerFailed, VirtualService
from tests.unit.network.ipvs_kernel import Kernel

WEB, DB, OWN, A, B = (IPv4Address(f"10.0.1.{number}") for number in (2, 3, 10, 11, 12))
USERS_MARK = 7


@pytest.fixture
def kernel(monkeypatch):
    kernel = Kernel(monkeypatch, ipvs)
    monkeypatch.setattr(ipvs, "netlink", kernel.netlink)
    monkeypatch.setattr(ipvs, "RouteSocket", kernel.netlink)
    return kernel


def service(address, *active, draining=()):
    return VirtualService(address, OWN, active, draining)


def synced(*services):
    balancer = IpvsBalancer()
    assert balancer.sync(services, verify=True) == 0
    return balancer


def test_only_active_backends_get_connections_and_without_one_callers_are_refused(kernel):
    synced(service(WEB, A, draining=(B,)), service(DB, draining=(A,)))

    assert kernel.weights(int(WEB)) == {(A, 0): 1, (B, 0): 0}
    assert kernel.entries == {WEB: int(WEB), DB: 0}
    assert kernel.has_settings and kernel.rules


def test_a_change_touches_only_its_service_and_ends_the_flows_of_a_removed_backend(kernel):
    balancer = synced(service(WEB, A, B), service(DB, A))
    kernel.commands.clear()

    assert balancer.sync([service(WEB, A), service(DB, A)]) == 0

    assert kernel.commands == [("delete_backend", int(WEB))]
    assert kernel.forgotten == {WEB: {B}}


def test_a_sync_adds_new_services_and_removes_obsolete_ones(kernel):
    balancer = synced(service(WEB, A))

    balancer.sync([service(DB, B)])

    assert (list(kernel.services), list(kernel.entries)) == ([int(DB)], [DB])
    assert kernel.forgotten == {WEB: {A}}
    assert balancer.sync([service(DB, B)], verify=True) == 0


def test_a_caller_has_a_route_to_its_own_service_for_as_long_as_it_is_a_backend(kernel):
    balancer = synced(service(WEB, A), service(DB, OWN))
    routed = []

    for web in (service(WEB, A, OWN), service(WEB, A, draining=(OWN,)), service(WEB, A)):
        balancer.sync([web, service(DB, OWN)])
        routed.append(f"{WEB}/32" in kernel.routes)

    assert routed == [True, True, False]
    assert ipvs.present_routes() == {DB: OWN}


DAMAGES = {
    "backend": lambda kernel: kernel.services[int(WEB)].backends.clear(),
    "scheduler": lambda kernel: setattr(kernel.services[int(WEB)], "scheduler", "sh"),
    "service": lambda kernel: kernel.services.clear(),
    "mark": lambda kernel: kernel.entries.clear(),
    "foreign mark": lambda kernel: kernel.entries.update({DB: 1}),
    "set": lambda kernel: setattr(kernel, "entries", None),
    "rules": lambda kernel: kernel.rules.clear(),
    "route": lambda kernel: kernel.routes.clear(),
    "settings": lambda kernel: setattr(kernel, "has_settings", False),
}


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES)
def test_a_verifying_sync_repairs_what_another_program_has_changed(kernel, damage):
    services = [service(WEB, A, OWN)]
    balancer, intact = synced(*services), kernel.state()
    damage(kernel)

    assert [balancer.sync(services), balancer.sync(services, verify=True)] == [0, 1]
    assert kernel.state() == intact


def test_rules_are_repaired_also_without_a_service(kernel):
    balancer = synced()
    kernel.rules.clear()

    assert balancer.sync([], verify=True) == 1
    assert kernel.rules


def test_a_refused_change_causes_a_full_sync_from_the_kernels_state(kernel):
    balancer = synced(service(WEB, A), service(DB, A))
    kernel.services.clear()

    balancer.sync([service(WEB, B), service(DB, A)])

    assert [kernel.weights(int(vip)) for vip in (WEB, DB)] == [{(B, 0): 1}, {(A, 0): 1}]


def test_after_a_failed_sync_the_next_one_writes_everything(kernel, monkeypatch):
    def refuse(_):
        raise BalancerFailed("no route")

    services = [service(WEB, A)]
    balancer = synced(*services)
    kernel.services.clear()
    with monkeypatch.context() as broken:
        broken.setattr(ipvs, "_write_routes", refuse)
        with pytest.raises(BalancerFailed):
            balancer.sync(services, verify=True)

    balancer.sync(services)

    assert kernel.weights(int(WEB)) == {(A, 0): 1}


def test_a_new_daemon_leaves_correct_services_and_the_users_services_untouched(kernel):
    synced(service(WEB, A), service(DB, B))
    kernel.services[USERS_MARK] = KernelService()
    kernel.commands.clear()

    synced(service(WEB, A))

    assert kernel.commands == [("change_set", {DB}), ("delete_service", int(DB))]
    assert set(kernel.services) == {int(WEB), USERS_MARK}


@pytest.mark.parametrize("is_new_daemon", [False, True])
def test_removal_leaves_only_the_users_services(kernel, is_new_daemon):
    balancer = synced(service(WEB, OWN))
    kernel.services[USERS_MARK] = KernelService()
    assert has_ipvs_rules()

    (IpvsBalancer() if is_new_daemon else balancer).remove()

    assert (list(kernel.services), kernel.rules, kernel.routes) == ([USERS_MARK], {}, {})
    assert not has_ipvs_rules()


def test_a_balancer_can_be_used_again_after_its_removal(kernel):
    balancer, intact = synced(service(WEB, A)), kernel.state()
    balancer.remove()

    balancer.sync([service(WEB, A)])

    assert kernel.state() == intact


def test_traffic_is_counted_by_virtual_ip(kernel):
    kernel.counters = {int(WEB): Traffic(connections=3)}

    assert synced(service(WEB, A)).traffic() == {WEB: Traffic(connections=3)}
