"""The addresses of IPv6 subnets that standalone containers get, beside those that the cluster gives."""

from ipaddress import IPv6Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.api import networks, pb

GIVEN = 1 << 32
"""As many addresses of a subnet, or of its range, are looked at for tasks and services."""


def a_share(ip_range: str) -> pb.NodeShare:
    return pb.NodeShare(network_id="n1", ip_range=ip_range, prefix_length=24)


@pytest.mark.integration
@given(
    first=st.integers(0, 15),
    second=st.integers(0, 15),
    prefix=st.sampled_from([48, 64, 80, 94]),
    ip_range=st.sampled_from(["", "fd00:1::/96", "fd00:1::10:0/112"]),
)
def test_a_nodes_ipv6_range_overlaps_neither_other_nodes_nor_task_addresses(
    first: int, second: int, prefix: int, ip_range: str
) -> None:
    config = pb.IPAMConfig(subnet=f"fd00:1::/{prefix}", ip_range=ip_range)

    one, other = (
        IPv6Network(networks.ipv6_range(a_share(f"10.0.1.{16 * n}/28"), config)) for n in (first, second)
    )

    subnet = IPv6Network(config.subnet)
    assert one.num_addresses == 16
    assert one.subnet_of(subnet)
    assert one.overlaps(other) == (first == second)
    begin = int(IPv6Network(ip_range).network_address) if ip_range else int(subnet.network_address)
    assert int(one.network_address) >= begin + (0 if ip_range else GIVEN)


@pytest.mark.parametrize(
    ("share", "subnet", "ip_range"),
    [
        ("", "fd00:1::/64", ""),
        ("10.0.1.0/28", "10.0.1.0/24", ""),
        ("10.0.1.0/28", "fd00:1::/96", ""),
        ("10.0.1.0/28", "fd00:1::/64", "fd00:1::ffff:ffff:0:0/96"),
    ],
)
def test_a_node_has_no_ipv6_range_without_a_share_or_without_room_in_the_subnet(
    share: str, subnet: str, ip_range: str
) -> None:
    assert networks.ipv6_range(a_share(share), pb.IPAMConfig(subnet=subnet, ip_range=ip_range)) == ""


def test_ipv6_addresses_of_standalone_containers_are_derived_from_the_ipv4_share() -> None:
    network = pb.Network(id="n1")
    network.ipam_options.configs.add(subnet="10.0.1.0/24")
    network.ipam_options.configs.add(subnet="fd00:1::/64")

    found = networks.ipv6_addresses_of(a_share("10.0.1.4/30"), network)

    assert found == [f"fd00:1::ffff:ffff:a00:1{n:02x}/64" for n in (4, 5, 6, 7)]
