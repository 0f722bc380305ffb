"""A node's network report: which targets are probed, and how the results are reported."""

import asyncio
import os
import random
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address
from typing import Any
from unittest.mock import AsyncMock

import pytest
from dnslib import QTYPE, RR, A, DNSRecord
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.api import networks, pb
from swarmlet.api.errors import NotFound
from swarmlet.network.diagnostics import probes
from swarmlet.network.diagnostics.report import PAIRS_MAX, Drift, ProbeSource, choose_pairs, diagnose
from swarmlet.network.netlink import underlay
from swarmlet.network.overlay_spec import Difference
from swarmlet.network.table import EndpointTable
from swarmlet.network.virtual_services import Address
from tests.freeport import free_port
from tests.unit.network.servers import HOST

OWN, OTHER, REMOTE = (IPv4Address(f"10.0.1.{number}") for number in (3, 4, 5))
OWN6, REMOTE6 = IPv6Address("fd00::3"), IPv6Address("fd00::5")
MAC_OF_OWN = "02:42:0a:00:01:03"

numbers = st.integers(min_value=0, max_value=20)

# ---- who asks whom


@settings(max_examples=30, deadline=None)
@given(
    own=st.lists(st.integers(min_value=1, max_value=300), max_size=12, unique=True),
    per_node=st.lists(numbers, max_size=6),
    seed=st.integers(),
)
def test_probe_pairs_cover_every_node_on_every_network_within_the_limit(
    own: list[int], per_node: list[int], seed: int
) -> None:
    sources = {"n1": [IPv4Address(number) for number in own], "n2": [IPv4Address(9_999)]}
    starts = range(1, 1_000_000, 50)
    there = {
        f"node{index}": [IPv4Address(start + i) for i in range(size)]
        for index, (start, size) in enumerate(zip(starts, per_node, strict=False))
    }

    pairs, left_out = choose_pairs(sources, {"n1": there, "n2": there}, random.Random(seed))

    assert len(pairs) == len(set(pairs)) <= PAIRS_MAX
    assert all(pair.source != pair.target for pair in pairs)
    assert all(pair.target in there[pair.node_id] for pair in pairs)
    possible = {
        (network, source, target, node)
        for network, asking in sources.items()
        for source in asking
        for node, some in there.items()
        for target in some
        if source != target
    }
    assert len(pairs) + left_out == len(possible)
    assert len(pairs) == min(len(possible), PAIRS_MAX)
    assert {(p.network_id, p.node_id) for p in pairs} == {(n, node) for n, _, _, node in possible}


def test_thousands_of_tasks_are_sampled_without_listing_every_pair() -> None:
    many = [IPv4Address(number) for number in range(1, 20_001)]

    pairs, left_out = choose_pairs({"n1": many}, {"n1": {"a": many, "b": many}}, random.Random(1))

    assert len(pairs) == PAIRS_MAX
    assert left_out == 2 * 20_000 * 19_999 - PAIRS_MAX


# ---- the report


def a_table(*, has_ipv6: bool = False) -> EndpointTable:
    service = pb.ServiceEndpoints(service_id="web-id", service_name="web")
    service.networks.add(network_id="n1", virtual_ip="10.0.1.2/24")
    for node, address, state in (
        ("here", OWN, pb.ENDPOINT_STATE_ACTIVE),
        ("there", REMOTE, pb.ENDPOINT_STATE_ACTIVE),
        ("there", IPv4Address("10.0.1.6"), pb.ENDPOINT_STATE_DRAINING),
    ):
        endpoint = service.endpoints.add(node_id=node, state=state)
        place = endpoint.networks.add(network_id="n1", addresses=[f"{address}/24"])
        if has_ipv6:
            place.addresses.append(f"fd00::{address.packed[-1]}/64")
    return EndpointTable(
        services=[service],
        networks={"n1": pb.Network(id="n1")},
        nodes={"there": pb.NodeAddress(node_id="there", address="192.0.2.2")},
    )


class Kernel:
    """Answers instead of the network. Packets to an address pass up to so many bytes."""

    def __init__(self, passes: Mapping[Address, int], names: Mapping[str, Any] | None = None) -> None:
        self.passes = passes
        self.names = names if names is not None else {"web": ["10.0.1.2"], "tasks.web": [str(OWN)]}
        self.engine_responds = True

    async def echo(
        self, sock: object, requested: Sequence[tuple[Address, int]], rng: random.Random
    ) -> probes.ProbeResponses[tuple[Address, int]]:
        return probes.ProbeResponses(
            {each: b"" for each in requested if each[1] <= self.passes.get(each[0], 0)}
        )

    async def resolve(
        self, sock: object, server: str, names: Sequence[str], rng: random.Random
    ) -> Mapping[str, Any]:
        for name in names:
            # Raises for a name that does not fit into a query.
            DNSRecord.question(name)
        if server == networks.ENGINE_RESOLVER and not self.engine_responds:
            return dict.fromkeys(names, "no answer")
        return {name: self.names.get(name, []) for name in names}

    async def answers_tcp(self, sock: object, address: Address, port: int) -> bool:
        return address in self.passes

    async def listens(self, address: str, port: int) -> bool:
        return False


async def run(work: Callable[[], Any]) -> Any:
    return work()


async def report_of(
    kernel: Kernel,
    monkeypatch: pytest.MonkeyPatch,
    faults: Drift | None = None,
    has_ipv6: bool = False,
    table: EndpointTable | None = None,
    **requested: Any,
) -> pb.NetworkReport:
    monkeypatch.setattr(probes, "echo", kernel.echo)
    monkeypatch.setattr(probes, "resolve", kernel.resolve)
    monkeypatch.setattr("swarmlet.network.diagnostics.report.listens_or_refuses", kernel.listens)
    monkeypatch.setattr(probes, "echo_socket", lambda version=4: probes.dns_socket())
    monkeypatch.setattr(probes, "answers_tcp", kernel.answers_tcp)
    monkeypatch.setattr(underlay, "own_mtu", lambda *_: 1450)
    return await diagnose(
        pb.NetworkExamination(network_ids=["n1"], **requested),
        node_id="here",
        address=IPv4Address("192.0.2.1"),
        table=table or a_table(has_ipv6=has_ipv6),
        faults=faults or Drift(),
        containers=[ProbeSource(run, {"n1": OWN}, addresses6={"n1": OWN6} if has_ipv6 else {})],
        rng=random.Random(3),
    )


async def test_remote_serving_tasks_are_probed_with_packets_up_to_the_mtu(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    report = await report_of(Kernel({REMOTE: 1450}), monkeypatch)

    (probe,) = report.probes
    assert (probe.from_address, probe.to_address, probe.to_node_id) == (str(OWN), str(REMOTE), "there")
    assert (probe.answered, probe.bytes_tried, probe.bytes_answered) == (True, 1450, 1450)
    assert [(each.network_id, list(each.addresses)) for each in report.networks] == [("n1", [str(OWN)])]


async def test_dual_stack_containers_are_probed_over_ipv4_and_ipv6(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    report = await report_of(Kernel({REMOTE: 1450, REMOTE6: 84}), monkeypatch, has_ipv6=True)

    assert [(p.from_address, p.to_address, p.answered, p.bytes_answered) for p in report.probes] == [
        (str(OWN), str(REMOTE), True, 1450),
        (str(OWN6), str(REMOTE6), True, 84),
    ]


async def test_the_largest_packet_size_that_passes_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    report = await report_of(Kernel({REMOTE: 1250}), monkeypatch)

    (probe,) = report.probes
    assert probe.answered
    assert 1240 <= probe.bytes_answered <= 1250


@pytest.mark.parametrize("answer", [True, False, None])
async def test_blocked_tcp_is_reported_where_ping_works_unless_tcp_could_not_be_probed(
    monkeypatch: pytest.MonkeyPatch, answer: bool | None
) -> None:
    monkeypatch.setattr(Kernel, "answers_tcp", AsyncMock(return_value=answer))

    (probe,) = (await report_of(Kernel({REMOTE: 1450}), monkeypatch)).probes
    (silent,) = (await report_of(Kernel({}), monkeypatch)).probes

    assert (probe.tcp_answered if probe.HasField("tcp_answered") else None) == answer
    assert not silent.HasField("tcp_answered")


async def test_the_report_says_whether_each_other_node_is_reachable(monkeypatch: pytest.MonkeyPatch) -> None:
    kernel = Kernel({IPv4Address("192.0.2.2"): 1500})
    assert [(n.node_id, n.answered) for n in (await report_of(kernel, monkeypatch)).nodes] == [
        ("there", True)
    ]

    kernel.passes = {}
    report = await report_of(kernel, monkeypatch)
    assert [(n.node_id, n.answered) for n in report.nodes] == [("there", False)]
    assert [probe.answered for probe in report.probes] == [False]


async def test_the_names_of_the_examined_service_are_resolved_from_its_containers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    kernel = Kernel({})
    report = await report_of(kernel, monkeypatch)
    of_another = await report_of(kernel, monkeypatch, service_id="another")

    assert [(n.name, n.service_id, list(n.addresses)) for n in report.names] == [
        ("web", "web-id", ["10.0.1.2"]),
        ("tasks.web", "web-id", [str(OWN)]),
    ]
    assert not of_another.names


async def test_a_standalone_container_whose_name_is_too_long_for_dns_does_not_fail_the_report(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    standalone = pb.ServiceEndpoints(service_id=f"{networks.STANDALONE_PREFIX}there/1", service_name="c" * 64)
    standalone.networks.add(network_id="n1")
    table = a_table()

    report = await report_of(
        Kernel({}), monkeypatch, table=replace(table, services=[standalone, *table.services])
    )

    assert [probe.name for probe in report.names] == ["web", "tasks.web"]


async def test_a_dns_error_names_the_resolver_that_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    kernel = Kernel({}, {"web": "no answer", "tasks.web": "no answer"})
    neither = await report_of(kernel, monkeypatch)
    kernel.names, kernel.engine_responds = {"web": ["10.0.1.2"]}, False
    engines = await report_of(kernel, monkeypatch)

    assert neither.names[0].error == "the engine's resolver fails (no answer), and so does the node's"
    assert engines.names[0].error == "the engine's resolver fails (no answer), but the node's works"


async def test_faults_are_reported_with_their_network_and_address(monkeypatch: pytest.MonkeyPatch) -> None:
    fdb = Difference("fdb", "no FDB entry")
    lost = Difference("attachment", f"the interface of {MAC_OF_OWN} is gone")
    of_another = Difference("attachment", "the interface of 02:42:0a:00:01:63 is gone")
    faults = Drift({"n1": [fdb, lost, of_another], "n2": [fdb]})
    faults.drift = [
        ({"n1": OWN}, {"service": 2, "names": 0}),
        ({"n2": OTHER}, {"service": 1}),
        ({}, {"x": 1}),
    ]

    report = await report_of(Kernel({}), monkeypatch, faults)

    assert [(f.network_id, f.kind, f.address) for f in report.faults] == [
        ("n1", "fdb", ""),
        ("n1", "attachment", str(OWN)),
        ("n1", "service", str(OWN)),
        ("", "x", ""),
    ]
    assert report.faults[2].text == "service addresses that were missing or wrong in the load balancer: 2"


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (OSError(2, "No such file or directory"), "No such file or directory"),
        (NotFound("not open"), "not open"),
    ],
)
async def test_a_container_that_has_just_ended_fails_its_probe_but_not_the_report(
    monkeypatch: pytest.MonkeyPatch, error: Exception, said: str
) -> None:
    async def gone(work: Callable[[], Any]) -> Any:
        raise error

    kernel = Kernel({})
    await report_of(kernel, monkeypatch)
    report = await diagnose(
        pb.NetworkExamination(network_ids=["n1"]),
        node_id="here",
        address=IPv4Address("192.0.2.1"),
        table=a_table(),
        faults=Drift(),
        containers=[ProbeSource(gone, {"n1": OWN})],
        rng=random.Random(3),
    )

    assert [(probe.answered, probe.error) for probe in report.probes] == [(False, said)]
    assert not report.names


# ---- on the wire


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="raw sockets need root")
@pytest.mark.parametrize("local", [IPv4Address("127.0.0.1"), IPv6Address("::1")], ids=["ipv4", "ipv6"])
async def test_echo_to_a_local_address_succeeds_unless_the_packet_exceeds_the_mtu(
    monkeypatch: pytest.MonkeyPatch, local: Address
) -> None:
    monkeypatch.setattr(probes, "ROUNDS_SECONDS", (0.2,))
    requested = [(local, 84), (local, 1450), (local, 65_530)]
    with probes.echo_socket(local.version) as sock:
        found = await probes.echo(sock, [*requested, (local, 65_537)], random.Random(1))

    assert set(found.answered) == set(requested)
    assert list(found.refused) == [(local, 65_537)]


@pytest.mark.integration
async def test_resolve_returns_the_addresses_or_the_failure_of_each_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    port = free_port(socket.SOCK_DGRAM)
    monkeypatch.setattr(probes, "_DNS_PORT", port)
    monkeypatch.setattr(probes, "ROUNDS_SECONDS", (0.1, 1.0))
    with closing(await _resolver(port)), probes.dns_socket() as sock:
        found = await probes.resolve(
            sock, HOST, ["web", "nobody", "refused", "late", "silent", "garbage"], random.Random(1)
        )

    assert found == {
        "web": ["10.0.0.2", "10.0.0.3"],
        "nobody": [],
        "refused": "the resolver says REFUSED",
        "late": ["10.0.0.9"],
        "silent": "no answer",
        "garbage": "an unreadable answer",
    }


async def _resolver(port: int) -> Any:
    """Answers `late` only when it is asked again."""

    class Answers(asyncio.DatagramProtocol):
        asked_late = False

        def connection_made(self, transport: Any) -> None:
            self._transport = transport

        def datagram_received(self, data: bytes, address: Any) -> None:
            query = DNSRecord.parse(data)
            name = str(query.q.qname).rstrip(".")
            reply = query.reply()
            if name == "silent" or (name == "late" and not self.asked_late):
                self.asked_late |= name == "late"
                return
            if name == "garbage":
                self._transport.sendto(data[:2] + b"\xff" * 9, address)
                return
            for text in {"web": ["10.0.0.3", "10.0.0.2"], "late": ["10.0.0.9"]}.get(name, []):
                reply.add_answer(RR(name, QTYPE.A, rdata=A(text)))
            reply.header.rcode = {"refused": 5, "nobody": 3}.get(name, 0)
            self._transport.sendto(reply.pack(), address)

    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Answers, local_addr=(HOST, port))
    return transport
