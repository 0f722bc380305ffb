"""A node's probes of the ports that its proxy publishes, with real sockets."""

import os
import socket
from collections.abc import Iterable
from pathlib import Path

import pytest
from pyroute2 import IPRoute

from swarmlet.api import pb
from swarmlet.network.netlink import namespaces
from swarmlet.network.proxy import port_probes
from swarmlet.network.proxy.port_probes import is_here, merge_after_repair, probe_host_ports
from swarmlet.network.proxy.server import PortProxy
from tests.freeport import free_port
from tests.unit.network.servers import HOST, Server, a_table


async def asked(proxy: PortProxy) -> pb.PortProbe:
    report = await proxy.diagnose(pb.NetworkExamination())
    assert report.asked_ports
    (probe,) = report.ports
    return probe


async def test_a_port_probe_succeeds_only_if_a_task_accepts_the_connection() -> None:
    server, port = await Server("task").start(), free_port()
    proxy = PortProxy(HOST)

    await proxy.apply(a_table(port))
    assert (await asked(proxy)).error == "no task serves it"

    await proxy.apply(a_table(port, server.endpoint()))
    assert (await asked(proxy)).answered

    await server.kill()
    refused = await asked(proxy)
    assert (refused.answered, refused.refused_by_tasks) == (False, True)
    await proxy.close()


async def test_a_port_probe_fails_if_another_program_has_bound_the_port() -> None:
    proxy = PortProxy(HOST)
    with socket.create_server((HOST, 0)) as other:
        await proxy.apply(a_table(other.getsockname()[1]))

        assert "cannot be bound" in (await asked(proxy)).error
    await proxy.close()


@pytest.mark.parametrize(("host", "family"), [(HOST, socket.AF_INET), ("::1", socket.AF_INET6)])
async def test_the_port_probe_sends_nothing_to_a_udp_server(host: str, family: socket.AddressFamily) -> None:
    with socket.socket(family, socket.SOCK_DGRAM) as task:
        task.bind((host, 0))
        number = task.getsockname()[1]
        port = pb.PortConfig(protocol=pb.PORT_PROTOCOL_UDP, published_port=number, host_ip=host)

        (probe,) = await probe_host_ports([("dns", port)], "dns", HOST)

        with pytest.raises(BlockingIOError):
            task.recv(1, socket.MSG_DONTWAIT)
    assert (probe.answered, probe.error) == (True, "")


async def test_host_ports_of_a_node_behind_nat_are_probed_at_a_local_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    requested: list[tuple[str, int]] = []

    async def nobody_refuses(_: object, at: Iterable[tuple[str, int]]) -> list[OSError]:
        requested.extend(at)
        return []

    monkeypatch.setattr(port_probes, "refusals", nobody_refuses)
    port = pb.PortConfig(published_port=8080, publish_mode=pb.PUBLISH_MODE_HOST)

    await probe_host_ports([("web", port)], "web", "192.0.2.1")

    assert requested == [(HOST, 8080)]


def test_a_port_that_works_only_after_a_repair_is_reported_as_failed_until_then() -> None:
    def report(*answers: bool) -> pb.NetworkReport:
        return pb.NetworkReport(
            ports=[
                pb.PortProbe(
                    port={"published_port": number}, answered=answer, error="" if answer else "refused"
                )
                for number, answer in enumerate(answers, start=80)
            ]
        )

    merged = merge_after_repair(report(True, False, False), report(True, True, False))

    assert [(each.answered, each.error) for each in merged.ports] == [
        (True, ""),
        (False, "refused, until the node repaired its rules just now"),
        (False, "refused"),
    ]


@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
def test_an_address_that_is_merely_bindable_does_not_count_as_local():
    def check():
        with IPRoute() as kernel:
            kernel.link("set", index=1, state="up")
            kernel.addr("add", index=1, address="192.0.2.1", prefixlen=32)
        Path("/proc/sys/net/ipv4/ip_nonlocal_bind").write_text("1")

        assert [is_here(address) for address in ("192.0.2.1", "0.0.0.0", "192.0.2.2")] == [True, True, False]

    namespaces.scratch(check)
