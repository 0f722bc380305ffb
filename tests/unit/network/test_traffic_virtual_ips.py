"""Calls of a node's containers are added up by service and network."""

from collections.abc import Iterator, Mapping
from ipaddress import IPv4Address
from pathlib import Path
from typing import cast

from swarmlet.api.errors import NotFound, SwarmletError
from swarmlet.network.sandbox import Sandbox
from swarmlet.network.sandboxes import VipTraffic
from swarmlet.network.table import EndpointTable
from swarmlet.network.traffic import AtAddress, Traffic
from swarmlet.network.virtual_services import Address, BalancerFailed
from tests.unit.network.endpoints import make_network, make_service, read

VIP = IPv4Address("10.0.1.2")


class Container:
    """What it was asked for, one answer after the other."""

    is_open = True
    path = Path("container")

    def __init__(self, *responses: int | SwarmletError, on: str = "n1") -> None:
        """`responses`: connections to the one virtual IP that there is."""
        self.callers = {on: IPv4Address("10.0.1.9")}
        self._answers: Iterator[int | SwarmletError] = iter(responses)

    async def called(self) -> Mapping[Address, Traffic]:
        response = next(self._answers)
        if isinstance(response, SwarmletError):
            raise response
        return {VIP: Traffic(connections=response)}


def table(*names: str) -> EndpointTable:
    """A network for each, all with the same addresses, and a service of that name on it."""
    services = []
    for name in names:
        service = make_service(network_id=f"{name}-net")
        service.service_id = service.service_name = name
        services.append(service)
    return EndpointTable(services, {f"{n}-net": make_network(f"{n}-net", f"{n}-net") for n in names}, {})


async def told(calls: VipTraffic, table: EndpointTable, *containers: Container) -> dict[tuple[str, str], int]:
    found = await calls.traffic([cast(Sandbox, each) for each in containers], read(table))
    return {of: traffic.connections for of, traffic in found.items()}


async def test_the_same_virtual_ip_on_two_networks_is_counted_for_separate_services() -> None:
    found = await told(
        VipTraffic(), table("web", "db"), Container(1, on="web-net"), Container(2, on="db-net"), Container(4)
    )

    assert found == {AtAddress("web", "web-net"): 1, AtAddress("db", "db-net"): 2}


async def test_totals_last_as_long_as_the_service_and_not_the_container() -> None:
    calls, container = VipTraffic(), Container(3, 1, on="web-net")

    totals = [
        await told(calls, table(*services), *containers)
        for services, containers in (
            (["web"], [container]),
            (["web"], []),
            (["web"], [container]),
            ([], []),
            (["web"], []),
        )
    ]

    assert [each.get(("web", "web-net")) for each in totals] == [3, 3, 4, None, None]


async def test_a_container_with_unreadable_counters_does_not_hide_the_traffic_of_others() -> None:
    silent = Container(BalancerFailed("no answer"), 5, on="web-net")
    ended = Container(NotFound("gone"), on="web-net")
    calls, speaking = VipTraffic(), Container(1, 1, on="web-net")

    assert await told(calls, table("web"), silent, ended, speaking) == {("web", "web-net"): 1}
    assert await told(calls, table("web"), silent, speaking) == {("web", "web-net"): 7}
