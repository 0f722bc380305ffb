"""One node's diagnostic report: drift in its kernel, and what its containers can reach.

First the kernel is compared with the managers' endpoint table, and repaired. Then the containers probe each
other, so what still fails has another cause. The managers, which have the reports of all nodes, draw the
conclusions. Limited in the number of probes and in time, to a few seconds.
"""

import asyncio
import random
import socket
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, ip_address, ip_interface
from typing import Any, NamedTuple

import structlog

from swarmlet.api import networks, pb
from swarmlet.api.errors import SwarmletError
from swarmlet.network.desired_overlays import vtep_of
from swarmlet.network.diagnostics import probes
from swarmlet.network.ingress.namespace import Names
from swarmlet.network.ingress.published_ports import own_attachment
from swarmlet.network.netlink import underlay
from swarmlet.network.netlink.namespaces import Namespace, is_sandbox
from swarmlet.network.netlink.rtnetlink import RouteSocket
from swarmlet.network.overlay_spec import Difference, mac_of
from swarmlet.network.proxy.port_probes import listens_or_refuses
from swarmlet.network.table import SERVING, EndpointTable
from swarmlet.network.virtual_services import Address
from swarmlet.transport.addresses import DEFAULT_PORT

PAIRS_MAX = 256
NODES_MAX = 64
NAMES_MAX = 256
FAULTS_MAX = 500
"""In one report."""
TEXT_LENGTH_MAX = 500
NARROWED_MAX = 4
"""How many of the nodes that lose large packets are probed with smaller ones."""
NARROW_STEP_BYTES = 10
NARROW_BYTES_MIN = 576
_LOST_INTERFACE = "attachment"

_DRIFT_MESSAGES = {
    "service": "service addresses that were missing or wrong in the load balancer: {}",
    "isolation": "rules for the ingress network that were changed or missing: {}",
    "return_path": "return routes to clients that were changed or missing: {}",
    "names": "the rules that redirect DNS queries to the node's resolver were changed or missing",
    "published_port": "rules and settings for published ports that were changed or missing: {}",
}

log = structlog.get_logger(__name__)

type Run = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Runs something in a namespace's thread."""


@dataclass
class Drift:
    """What one sync found in the kernel that was not as intended."""

    overlays: Mapping[str, Sequence[Difference]] = field(default_factory=dict)
    """By network."""
    drift: list[tuple[Mapping[str, IPv4Address], Mapping[str, int]]] = field(default_factory=list)
    """For each container, its addresses by network, and kind -> how many; for the node, without addresses."""


@dataclass(frozen=True)
class ProbeSource:
    """A namespace that probes can be sent from."""

    run: Run
    addresses: Mapping[str, IPv4Address]
    """Network id -> its own address there."""
    is_container: bool = True
    addresses6: Mapping[str, IPv6Address] = field(default_factory=dict)
    """Network id -> its own IPv6 address there, on networks with IPv6."""


class Pair(NamedTuple):
    network_id: str
    source: Address
    target: Address
    node_id: str


async def diagnose(
    examination: pb.NetworkExamination,
    *,
    node_id: str,
    address: IPv4Address,
    table: EndpointTable,
    faults: Drift,
    containers: Sequence[ProbeSource],
    rng: random.Random,
) -> pb.NetworkReport:
    """Examines this node's networks, and returns the report.

    `address`: the node's own on the underlay. `table`: what the kernel matches. Failures are reported, not
    raised.
    """
    desired = frozenset(examination.network_ids)
    report = pb.NetworkReport(underlay_mtu=(await asyncio.to_thread(_mtus, [address]))[address])
    report.underlay_interface = await asyncio.to_thread(_interface_name, address)
    async with _ingress_probe_sources(node_id, table) as ingress_sources:
        probe_sources = [*containers, *ingress_sources]
        attached: dict[str, set[IPv4Address]] = defaultdict(set)
        for source in probe_sources:
            for network_id, from_address in source.addresses.items():
                attached[network_id].add(from_address)
        report.networks.extend(
            pb.ExaminedNetwork(network_id=network_id, addresses=sorted(map(str, attached[network_id])))
            for network_id in table.networks
            if network_id in desired
        )
        report.faults.extend(_faults(faults, desired, attached)[:FAULTS_MAX])
        # All nodes are on the ingress network: over it they reach each other, whatever else they have.
        sources = {
            network_id: attached[network_id]
            for network_id in (*desired, table.ingress_id)
            if network_id in table.networks
        }
        targets = _targets(table)
        if table.ingress_id:
            # Other nodes cannot answer a starting task there; see `network.path_probes`.
            serving = targets[table.ingress_id][node_id]
            sources[table.ingress_id] = attached[table.ingress_id].intersection(serving)
        pairs, report.probes_left_out = choose_pairs(sources, targets, rng)
        pairs += _in_ipv6(pairs, table, probe_sources)
        reached, nodes, names = await asyncio.gather(
            _ping_pairs(pairs, probe_sources, rng),
            _probe_nodes(node_id, table, rng),
            _query_names(examination, desired, table, probe_sources, rng),
        )
        await asyncio.gather(*(_probe_tcp(source, reached, table) for source in probe_sources))
    report.probes.extend(reached)
    report.nodes.extend(nodes)
    report.names.extend(names)
    return report


def have_all_nodes_answered(report: pb.NetworkReport, table: EndpointTable, node_id: str) -> bool:
    """Whether every other node has answered one of the report's probes, in a packet without encryption."""
    answered_targets = {
        (probe.network_id, ip_address(probe.to_address)) for probe in report.probes if probe.answered
    }
    answering_ids = {
        other_id
        for network_id, addresses_by_node in _targets(table).items()
        if network_id in table.networks and not networks.is_encrypted(table.networks[network_id])
        for other_id, addresses in addresses_by_node.items()
        if any((network_id, address) in answered_targets for address in addresses)
    }
    return node_id in table.nodes and table.nodes.keys() <= {node_id, *answering_ids}


@asynccontextmanager
async def _ingress_probe_sources(node_id: str, table: EndpointTable) -> AsyncGenerator[list[ProbeSource]]:
    """Yields the node's own attachment to the ingress network as a probe source, if it has one."""
    attachment, path = own_attachment(table, node_id), Names.of(node_id).namespace
    if attachment is None or not is_sandbox(path):
        yield []
        return
    namespace = await asyncio.to_thread(Namespace, path)
    try:
        yield [ProbeSource(namespace.run, {attachment.network_id: attachment.address.ip}, is_container=False)]
    finally:
        await asyncio.to_thread(namespace.close)


def choose_pairs(
    sources: Mapping[str, Collection[IPv4Address]],
    targets: Mapping[str, Mapping[str, Sequence[IPv4Address]]],
    rng: random.Random,
) -> tuple[list[Pair], int]:
    """Chooses which address probes which: every network and node at least once, as far as PAIRS_MAX allows.
    Also returns how many pairs are left out. `targets`: network id -> node id -> addresses."""
    groups: list[list[Pair]] = []
    total = 0
    for network_id, local_addresses in sources.items():
        local = sorted(local_addresses)
        for node_id, remote in sorted(targets.get(network_id, {}).items()):
            size = len(local) * len(remote)
            total += size - len(frozenset(local_addresses).intersection(remote))
            chosen = rng.sample(range(size), min(size, PAIRS_MAX))
            combined = ((local[index // len(remote)], remote[index % len(remote)]) for index in chosen)
            groups.append(
                [Pair(network_id, source, target, node_id) for source, target in combined if source != target]
            )
    pairs: list[Pair] = []
    while groups and len(pairs) < PAIRS_MAX:
        groups = [group for group in groups if group]
        pairs += [group.pop() for group in groups[: PAIRS_MAX - len(pairs)]]
    return pairs, total - len(pairs)


def _in_ipv6(pairs: Sequence[Pair], table: EndpointTable, probe_sources: Sequence[ProbeSource]) -> list[Pair]:
    """The same pairs of containers by their IPv6 addresses, if both have one."""
    ipv6_of: dict[tuple[str, Address], Address] = {}
    for probe_source in probe_sources:
        for network_id, address6 in probe_source.addresses6.items():
            ipv6_of[network_id, probe_source.addresses[network_id]] = address6
    for service in table.services:
        for endpoint in service.endpoints:
            for attachment in endpoint.networks:
                ips_by_version = {(ip := ip_interface(text).ip).version: ip for text in attachment.addresses}
                if len(ips_by_version) > 1:
                    ipv6_of[attachment.network_id, ips_by_version[4]] = ips_by_version[6]
    return [
        Pair(network_id, ipv6_of[network_id, source], ipv6_of[network_id, target], node_id)
        for network_id, source, target, node_id in pairs
        if (network_id, source) in ipv6_of and (network_id, target) in ipv6_of
    ]


def _targets(table: EndpointTable) -> dict[str, dict[str, list[IPv4Address]]]:
    """Returns addresses to probe by network and node: serving tasks, and each node's own on ingress."""
    addresses_by_network: dict[str, dict[str, list[IPv4Address]]] = defaultdict(lambda: defaultdict(list))
    for service in table.services:
        for endpoint in service.endpoints:
            if endpoint.state not in SERVING or endpoint.absence:
                continue
            for attachment in endpoint.networks:
                addresses = [IPv4Interface(text).ip for text in attachment.addresses if ":" not in text]
                addresses_by_network[attachment.network_id][endpoint.node_id] += addresses[:1]
    ingress_id = table.ingress_id
    for node in table.nodes.values():
        if ingress_id and node.ingress_address:
            addresses_by_network[ingress_id][node.node_id].append(IPv4Interface(node.ingress_address).ip)
    return addresses_by_network


def _faults(
    faults: Drift, desired: Collection[str], attached: Mapping[str, Collection[IPv4Address]]
) -> list[pb.KernelFault]:
    """Converts the drift into faults for the report, for the node and the `desired` networks."""
    kernel_faults = []
    for network_id, differences in faults.overlays.items():
        by_mac = {mac_of(address): address for address in attached.get(network_id, ())}
        for difference in differences if network_id in desired else ():
            fault = pb.KernelFault(
                network_id=network_id, kind=difference.kind, text=difference.text[:TEXT_LENGTH_MAX]
            )
            if difference.kind == _LOST_INTERFACE:
                mac = next((mac for mac in by_mac if mac in difference.text), None)
                if mac is None:
                    # A container that is just starting or ending.
                    continue
                fault.address = str(by_mac[mac])
            kernel_faults.append(fault)
    for callers, drift in faults.drift:
        location = next(
            (
                (network_id, str(local_address))
                for network_id, local_address in callers.items()
                if network_id in desired
            ),
            ("", ""),
        )
        for kind, count in drift.items():
            if count and (not callers or location[0]):
                text = _DRIFT_MESSAGES.get(kind, kind + ": {}").format(count)
                kernel_faults.append(
                    pb.KernelFault(network_id=location[0], address=location[1], kind=kind, text=text)
                )
    return kernel_faults


async def _ping_pairs(
    pairs: Sequence[Pair], probe_sources: Sequence[ProbeSource], rng: random.Random
) -> list[pb.NetworkProbe]:
    """Pings each pair's target from the namespace that has its source address, and returns the results."""
    pings = []
    for source in probe_sources:
        for local_addresses in (source.addresses, source.addresses6):
            own_pairs = [pair for pair in pairs if local_addresses.get(pair.network_id) == pair.source]
            if own_pairs:
                pings.append(_ping_from(source, own_pairs, rng))
    return [probe for source_probes in await asyncio.gather(*pings) for probe in source_probes]


async def _ping_from(source: ProbeSource, pairs: Sequence[Pair], rng: random.Random) -> list[pb.NetworkProbe]:
    """Pings the pairs' targets from the source. All addresses of the pairs are of one family."""
    results = {
        pair: pb.NetworkProbe(
            network_id=pair.network_id,
            from_address=str(pair.source),
            to_address=str(pair.target),
            to_node_id=pair.node_id,
        )
        for pair in pairs
    }
    try:
        mtus = await source.run(lambda: _mtus({pair.source for pair in pairs}))
        sock = await source.run(lambda: probes.echo_socket(pairs[0].source.version))
    except (SwarmletError, OSError) as error:
        # The container may just have ended, which the managers know.
        for probe in results.values():
            probe.error = getattr(error, "strerror", None) or str(error)
    else:
        with sock:
            await _echo(sock, results, mtus, rng)
    return list(results.values())


def _mtus(local_addresses: Iterable[Address]) -> dict[Address, int]:
    """How large packets from these addresses of the thread's namespace may be; 0: not known."""
    with RouteSocket() as kernel:
        return {address: underlay.own_mtu(kernel, address) or 0 for address in local_addresses}


def _interface_name(address: Address) -> str:
    with RouteSocket() as kernel:
        link = underlay.own_link(kernel, address)
    return link.name if link else ""


async def _probe_tcp(source: ProbeSource, reached: Iterable[pb.NetworkProbe], table: EndpointTable) -> None:
    """Tries TCP wherever the source's ping succeeded, and records the result in the probe.

    Some network cards damage only the packets whose checksum they compute.
    """
    # On the ingress network, tasks are isolated; only the nodes answer each other.
    nodes = {node.ingress_address.partition("/")[0] for node in table.nodes.values()}
    ingress_id = table.ingress_id
    tried = [
        probe
        for probe in reached
        if probe.answered
        and str(source.addresses.get(probe.network_id)) == probe.from_address
        and (probe.network_id != ingress_id or {probe.from_address, probe.to_address} <= nodes)
    ]

    async def connect(sock: socket.socket, probe: pb.NetworkProbe) -> None:
        """Connects to the probe's target, and records whether TCP gets a response."""
        answered = await probes.answers_tcp(sock, ip_address(probe.to_address), probes.DISCARD_PORT)
        if answered is not None:
            probe.tcp_answered = answered

    # The container may just have ended.
    with suppress(SwarmletError, OSError), ExitStack() as stack:
        sockets = await source.run(lambda: [stack.enter_context(probes.tcp_socket()) for _ in tried])
        await asyncio.gather(*map(connect, sockets, tried, strict=True))


async def _echo(
    sock: socket.socket,
    results: Mapping[Pair, pb.NetworkProbe],
    mtus: Mapping[Address, int],
    rng: random.Random,
) -> None:
    """Pings the targets with small and then MTU-sized packets, and fills in `results`."""
    small = probes.ECHO_BYTES_MIN
    responses = await probes.echo(sock, [(pair.target, small) for pair in results], rng)
    large: dict[tuple[Address, int], pb.NetworkProbe] = {}
    for pair, probe in results.items():
        probe.answered = (pair.target, small) in responses.answered
        probe.error = responses.refused.get((pair.target, small), "")[:TEXT_LENGTH_MAX]
        mtu = mtus[pair.source]
        if probe.answered and mtu > small:
            probe.bytes_tried, probe.bytes_answered = mtu, small
            large[pair.target, mtu] = probe
    responses = await probes.echo(sock, list(large), rng)
    for requested in responses.answered:
        large[requested].bytes_answered = requested[1]
    await _estimate_path_mtus(
        sock, [probe for requested, probe in large.items() if requested not in responses.answered], rng
    )


async def _estimate_path_mtus(
    sock: socket.socket, lossy: Sequence[pb.NetworkProbe], rng: random.Random
) -> None:
    """Estimates the path MTU to a few nodes that lose large packets, and records it in their probes."""
    by_node = {probe.to_node_id: probe for probe in lossy}
    by_address = {ip_address(probe.to_address): probe for probe in list(by_node.values())[:NARROWED_MAX]}
    sizes = [
        (address, size)
        for address, probe in by_address.items()
        for size in range(NARROW_BYTES_MIN, probe.bytes_tried, NARROW_STEP_BYTES)
    ]
    responses = await probes.echo(sock, sizes, rng)
    for address, size in responses.answered:
        by_address[address].bytes_answered = max(by_address[address].bytes_answered, size)


async def _probe_nodes(node_id: str, table: EndpointTable, rng: random.Random) -> list[pb.NodeProbe]:
    """Probes up to NODES_MAX other nodes on the underlay, with a ping and a TCP connection."""
    others = [node for node in table.nodes.values() if node.node_id != node_id and vtep_of(node)]
    chosen = others if len(others) <= NODES_MAX else rng.sample(others, NODES_MAX)
    if not chosen:
        return []
    requested = [(IPv4Address(node.address), probes.ECHO_BYTES_MIN) for node in chosen]
    with probes.echo_socket() as sock:
        echoes, listens = await asyncio.gather(
            probes.echo(sock, requested, rng),
            # Managers listen there. Other nodes refuse, which is an answer too.
            asyncio.gather(*(listens_or_refuses(node.address, DEFAULT_PORT) for node in chosen)),
        )
    interfaces = await asyncio.to_thread(_interfaces_towards, [address for address, _ in requested])
    return [
        pb.NodeProbe(
            node_id=node.node_id,
            address=node.address,
            answered=request in echoes.answered or answers_tcp,
            interface=interface,
        )
        for node, request, answers_tcp, interface in zip(chosen, requested, listens, interfaces, strict=True)
    ]


def _interfaces_towards(addresses: Iterable[IPv4Address]) -> list[str]:
    with RouteSocket() as kernel:
        outgoing_links = [underlay.link_towards(kernel, address) for address in addresses]
    return [link.name if link else "" for link in outgoing_links]


async def _query_names(
    examination: pb.NetworkExamination,
    desired: Collection[str],
    table: EndpointTable,
    probe_sources: Sequence[ProbeSource],
    rng: random.Random,
) -> list[pb.NameProbe]:
    """Resolves service names from inside the containers on the `desired` networks."""
    named = _service_names(table, examination.service_id)
    lookups = []
    remaining_count = NAMES_MAX
    for source in probe_sources:
        queries = [
            pb.NameProbe(
                network_id=network_id, from_address=str(local_address), service_id=service_id, name=name
            )
            for network_id, local_address in source.addresses.items()
            if source.is_container and network_id in desired
            for service_id, name in named.get(network_id, ())
        ][:remaining_count]
        remaining_count -= len(queries)
        if queries:
            lookups.append(_query_in(source, queries, rng))
    return [probe for source_probes in await asyncio.gather(*lookups) for probe in source_probes]


def _service_names(table: EndpointTable, service_id: str) -> dict[str, list[tuple[str, str]]]:
    """Maps network ids to (service id, DNS name) pairs, for one service, or all if the id is empty."""
    ingress_id = table.ingress_id
    names_by_network: dict[str, list[tuple[str, str]]] = defaultdict(list)
    for service in table.services:
        # The managers judge only the names of services, and a container's may be longer than DNS allows.
        is_standalone = service.service_id.startswith(networks.STANDALONE_PREFIX)
        if service_id in ("", service.service_id) and not is_standalone:
            for network in service.networks:
                if network.network_id != ingress_id:
                    name = service.service_name
                    names_by_network[network.network_id] += [
                        (service.service_id, n) for n in (name, f"tasks.{name}")
                    ]
    return names_by_network


async def _query_in(
    source: ProbeSource, queries: Sequence[pb.NameProbe], rng: random.Random
) -> list[pb.NameProbe]:
    """Resolves the names in the source's namespace, and fills in each query's addresses or error."""
    names = list(dict.fromkeys(query.name for query in queries))
    try:
        sock = await source.run(probes.dns_socket)
    except (SwarmletError, OSError) as error:
        log.debug("cannot send DNS queries from a container", error=str(error))
        return []
    with sock:
        reported = await probes.resolve(sock, networks.ENGINE_RESOLVER, names, rng)
        if all(isinstance(response, str) for response in reported.values()):
            behind = await probes.resolve(sock, networks.RESOLVER_ADDRESS, names[:1], rng)
            node_resolver_works = not isinstance(behind[names[0]], str)
            also = "but the node's works" if node_resolver_works else "and so does the node's"
            reported = {name: f"the engine's resolver fails ({reported[name]}), {also}" for name in names}
    for query in queries:
        response = reported[query.name]
        if isinstance(response, str):
            query.error = response[:TEXT_LENGTH_MAX]
        else:
            query.addresses.extend(response)
    return list(queries)
