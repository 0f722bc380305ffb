from ipaddress import IPv4Address, IPv4Interface, IPv6Address

import pytest

from swarmlet.api import networks, pb
from swarmlet.network.desired_state import Reader, mac_of
from swarmlet.network.dns.names import Addresses, DnsClient
from swarmlet.network.overlay_spec import OverlayPeer
from swarmlet.network.table import EndpointTable
from swarmlet.network.virtual_services import VirtualService
from tests.unit.network.endpoints import make_endpoint, make_service, make_table, overlays, read

ON_N1 = DnsClient(("n1",))


def test_containers_of_other_nodes_are_peers_in_every_state() -> None:
    states = (pb.ENDPOINT_STATE_ACTIVE, pb.ENDPOINT_STATE_DRAINING, pb.ENDPOINT_STATE_STARTING)
    endpoints = [make_endpoint(f"t{n}", "there", f"10.0.1.{10 + n}", state) for n, state in enumerate(states)]
    table = make_table(make_service(*endpoints, make_endpoint("t9", "here", "10.0.1.9")))

    (spec,) = overlays(read(table))

    vtep = IPv4Address("192.168.0.2")
    addresses = [IPv4Address(f"10.0.1.{10 + n}") for n in range(3)]
    assert spec.peers == {OverlayPeer(a, mac_of(a), vtep) for a in addresses}
    assert spec.vni == 4096
    assert spec.gateways == {IPv4Interface("10.0.1.1/24")}


def test_a_task_on_an_unknown_node_is_not_a_peer() -> None:
    table = make_table(make_service(make_endpoint("t1", "elsewhere", "10.0.1.5")))

    assert overlays(read(table))[0].peers == frozenset()


def test_other_nodes_are_peers_on_the_ingress_network() -> None:
    (spec,) = overlays(read(make_table(ingress=True)))

    assert {str(peer.address) for peer in spec.peers} == {"10.0.1.202"}


def test_an_overlay_uses_the_configured_vxlan_port() -> None:
    table = make_table()
    table.networks["n1"].driver_state.options[networks.VXLAN_PORT_OPTION] = "7789"

    (spec,) = overlays(read(table))

    assert spec.port == 7789


@pytest.mark.parametrize(("asked", "mtu"), [("1400", 1350), ("0", 0), ("jumbo", 0), ("1400²", 0)])
def test_the_overlay_mtu_is_a_numeric_mtu_option_less_the_vxlan_header(asked: str, mtu: int) -> None:
    table = make_table()
    table.networks["n1"].spec.driver_configuration.options[networks.MTU_OPTION] = asked

    (spec,) = overlays(read(table))

    assert spec.mtu == mtu


@pytest.mark.parametrize(("asked", "has_ipv6", "mtu"), [("1400", False, 1312), ("1280", True, 1280)])
def test_encryption_takes_more_of_the_mtu_but_leaves_enough_for_ipv6(asked, has_ipv6, mtu) -> None:
    table = make_table()
    network = table.networks["n1"].spec
    network.driver_configuration.options.update({networks.MTU_OPTION: asked, networks.ENCRYPTED_OPTION: ""})
    network.ipv6_enabled = has_ipv6

    (spec,) = overlays(read(table))

    assert spec.mtu == mtu


def test_a_network_of_the_engine_is_no_overlay() -> None:
    local = pb.Network(
        id="n2", spec=pb.NetworkSpec(name="bridge", driver_configuration=pb.Driver(name="bridge"))
    )

    assert overlays(read(EndpointTable((), {"n2": local}, {}))) == []


def test_only_active_backends_take_new_connections() -> None:
    service = make_service(
        make_endpoint("t2", "there", "10.0.1.6"),
        make_endpoint("t1", "here", "10.0.1.5"),
        make_endpoint("t3", "there", "10.0.1.7", pb.ENDPOINT_STATE_DRAINING),
        make_endpoint("t4", "there", "10.0.1.8", pb.ENDPOINT_STATE_STARTING),
    )

    (found,) = read(make_table(service)).virtual_services({"n1": IPv4Address("10.0.1.9")})

    assert found == VirtualService(
        address=IPv4Address("10.0.1.2"),
        caller=IPv4Address("10.0.1.9"),
        active=(IPv4Address("10.0.1.6"), IPv4Address("10.0.1.5")),
        draining=(IPv4Address("10.0.1.7"),),
    )


def make_dual_service() -> pb.ServiceEndpoints:
    service = make_service(
        make_endpoint("t1", "here", "10.0.1.5"),
        make_endpoint("t2", "there", "10.0.1.6"),
        make_endpoint("t3", "there", "10.0.1.7", pb.ENDPOINT_STATE_DRAINING),
    )
    service.networks[0].virtual_ip6 = "fd00:1::2/64"
    for number, endpoint in enumerate(service.endpoints, 5):
        endpoint.networks[0].addresses.append(f"fd00:1::{number}/64")
    return service


def test_a_service_with_both_families_is_balanced_in_each() -> None:
    desired = read(make_table(make_dual_service()))

    four, six = desired.virtual_services({"n1": IPv4Address("10.0.1.9")}, {"n1": IPv6Address("fd00:1::9")})

    assert {str(a) for a in four.active} == {"10.0.1.5", "10.0.1.6"}
    assert six.address == IPv6Address("fd00:1::2")
    assert six.caller == IPv6Address("fd00:1::9")
    assert set(six.active) == {IPv6Address("fd00:1::5"), IPv6Address("fd00:1::6")}
    assert six.draining == (IPv6Address("fd00:1::7"),)
    assert desired.virtual_services({"n1": IPv4Address("10.0.1.9")}) == [four]


def test_both_addresses_of_a_task_share_one_mac_address() -> None:
    (spec,) = overlays(read(make_table(make_dual_service())))

    mac = mac_of(IPv4Address("10.0.1.6"))
    assert {str(peer.address) for peer in spec.peers if peer.mac == mac} == {"10.0.1.6", "fd00:1::6"}


def test_names_have_addresses_of_both_families() -> None:
    names = read(make_table(make_dual_service())).names

    def found(name: str) -> list[str]:
        leads = names.lookup(ON_N1, name)
        return sorted(map(str, leads.addresses)) if leads is not None else []

    assert found("web") == ["10.0.1.2", "fd00:1::2"]
    assert found("tasks.web") == ["10.0.1.5", "10.0.1.6", "fd00:1::5", "fd00:1::6"]
    assert names.reverse(ON_N1, IPv6Address("fd00:1::2")) == "web.front"


def test_without_ipv6_balancing_names_resolve_to_ipv4_virtual_ips() -> None:
    desired = Reader(without_ipv6=True).read(make_table(make_dual_service()))

    assert desired.names.lookup(ON_N1, "web") == Addresses((IPv4Address("10.0.1.2"),))
    both = ({"n1": IPv4Address("10.0.1.9")}, {"n1": IPv6Address("fd00:1::9")})
    assert [service.address.version for service in desired.virtual_services(*both)] == [4]


def test_callers_begin_with_different_backends() -> None:
    service = make_service(*(make_endpoint(f"t{n}", "there", f"10.0.1.{n}") for n in range(10, 14)))
    desired = read(make_table(service))

    first = [
        desired.virtual_services({"n1": IPv4Address(f"10.0.1.{caller}")})[0].active[0]
        for caller in range(20, 28)
    ]

    assert [first.count(backend) for backend in set(first)] == [2, 2, 2, 2]


def test_services_of_other_networks_and_those_without_an_address_are_not_balanced() -> None:
    caller = {"n1": IPv4Address("10.0.1.9")}

    for service in (make_service(network_id="n2"), make_service(vip="")):
        assert read(make_table(service)).virtual_services(caller) == []


def test_names_resolve_to_the_virtual_ip_to_all_tasks_and_to_each_task() -> None:
    service = make_service(
        make_endpoint("t1", "here", "10.0.1.5"),
        make_endpoint("t2", "there", "10.0.1.6", pb.ENDPOINT_STATE_STARTING),
    )

    table = read(make_table(service)).names

    vip, task = Addresses((IPv4Address("10.0.1.2"),)), (IPv4Address("10.0.1.5"),)
    assert table.lookup(ON_N1, "web") == table.lookup(ON_N1, "db") == table.lookup(ON_N1, "web.front") == vip
    assert table.lookup(ON_N1, "tasks.web") == Addresses(task, rotates=True)
    assert table.lookup(ON_N1, "web.1.t1") == Addresses(task)
    assert table.reverse(ON_N1, task[0]) == "web.1.t1.front"
    assert table.lookup(ON_N1, "web.2.t2") is None


def test_a_started_task_resolves_before_it_is_healthy() -> None:
    begun = make_endpoint("t2", "there", "10.0.1.6", pb.ENDPOINT_STATE_STARTING)
    begun.has_begun = True
    service = make_service(make_endpoint("t1", "here", "10.0.1.5"), begun)
    service.stack = "shop"

    desired = read(make_table(service))

    table, own = desired.names, IPv4Address("10.0.1.6")
    assert own in table.lookup(ON_N1, "tasks.web").addresses
    assert table.lookup(ON_N1, "web.2.t2") == Addresses((own,))
    assert table.dns_client({"n1": own}) == DnsClient(("n1",), "shop")
    (balanced,) = desired.virtual_services({"n1": IPv4Address("10.0.1.9")})
    assert balanced.active == (IPv4Address("10.0.1.5"),)


def test_dnsrr_leaves_out_an_unhealthy_task_that_its_peers_still_find() -> None:
    unhealthy = make_endpoint("t2", "there", "10.0.1.6", pb.ENDPOINT_STATE_NOT_READY)
    unhealthy.readiness = pb.READINESS_UNHEALTHY
    service = make_service(make_endpoint("t1", "here", "10.0.1.5"), unhealthy)
    service.networks[0].ClearField("virtual_ip")

    table = read(make_table(service)).names

    assert table.lookup(ON_N1, "web").addresses == (IPv4Address("10.0.1.5"),)
    assert IPv4Address("10.0.1.6") in table.lookup(ON_N1, "tasks.web").addresses


def test_a_standalone_container_resolves_by_its_container_name() -> None:
    standalone = make_service(make_endpoint("e1", "there", "10.0.1.225"), vip="")
    standalone.service_id, standalone.service_name = "guest/there/e1", "probe"
    names = read(make_table(standalone)).names

    found = names.lookup(ON_N1, "probe")
    assert found is not None
    assert [str(address) for address in found.addresses] == ["10.0.1.225"]
    assert names.reverse(ON_N1, found.addresses[0]) == "probe.front"


def test_without_a_virtual_ip_the_name_resolves_to_the_tasks() -> None:
    table = read(make_table(make_service(make_endpoint("t1", "here", "10.0.1.5"), vip=""))).names

    assert table.lookup(ON_N1, "web") == Addresses((IPv4Address("10.0.1.5"),), rotates=True)


def test_the_ingress_network_has_no_dns_names() -> None:
    names = read(make_table(make_service(), ingress=True)).names

    assert names.lookup(names.dns_client({"n1": IPv4Address("10.0.1.9")}), "web") is None


def test_only_changed_entries_are_recomputed() -> None:
    reader = Reader()
    kept = make_service(make_endpoint("t1", "here", "10.0.1.5"))
    first = reader.read(make_table(kept)).virtual_services({"n1": IPv4Address("10.0.1.9")})
    changed = make_service(make_endpoint("t1", "here", "10.0.1.6"))

    same = reader.read(make_table(kept)).virtual_services({"n1": IPv4Address("10.0.1.9")})
    other = reader.read(make_table(changed)).virtual_services({"n1": IPv4Address("10.0.1.9")})

    assert same == first
    assert all(one is other for one, other in zip(same[0].active, first[0].active, strict=True))
    assert other[0].active == (IPv4Address("10.0.1.6"),)


def test_a_task_answers_at_its_services_target_ports_also_before_the_table_has_it() -> None:
    service = make_service(make_endpoint("t1", "here", "10.0.1.5"))
    service.ports.add(published_port=80, target_port=8000)
    desired = read(make_table(service, ingress=True))
    known, new = IPv4Address("10.0.1.5"), IPv4Address("10.0.1.9")

    (port,) = desired.target_ports(known, "")

    assert 8000 in port and desired.target_ports(new, "s1") == {port}
    assert desired.target_ports(new, "") == desired.target_ports(known, "other") == frozenset()
