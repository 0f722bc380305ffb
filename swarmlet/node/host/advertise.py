"""Chooses the address that this node advertises to others, and the one for the packets of containers."""

import ipaddress
import re
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from swarmlet.api import pb
from swarmlet.api.errors import AmbiguousAddress, InvalidArgument
from swarmlet.api.networks import ATTACHED_RUNTIME, VXLAN_PORT
from swarmlet.ca.identity import Identity
from swarmlet.network.proxy.port_probes import is_here
from swarmlet.node.config import DaemonConfig
from swarmlet.node.state.directory import Membership
from swarmlet.transport.addresses import host_of, is_unspecified, join_address, split_address

_INTERFACE = re.compile(r"(?![0-9.]+$)[A-Za-z0-9_.@-]{1,15}")


def advertise_address(requested: str, listen_addr: str) -> str:
    """The IP:PORT that other nodes use for this one, chosen as in Docker.

    `requested` is an IP address or an interface, with a port unless it is the listener's. If it is empty,
    this is the listen address, or the machine's only address if the daemon listens on all. Raises
    AmbiguousAddress if the choice is unclear, naming the candidates.
    """
    listen_host, port = split_address(listen_addr)
    if requested:
        try:
            host, requested_port = split_address(requested, port)
            ipaddress.ip_address(host)
        except InvalidArgument, ValueError:
            return _address_of_interface(requested, port)
        if is_unspecified(host):
            raise InvalidArgument("advertise address must be a non-zero IP address")
        return join_address(host, requested_port)
    if not is_unspecified(listen_host):
        return join_address(listen_host, port)
    candidates = _host_addresses()
    if not candidates:
        raise InvalidArgument(
            "could not find a system IP address to advertise - specify one with --advertise-addr"
        )
    if len(candidates) > 1:
        choices = ", ".join(f"{ip} on interface {name}" for name, ip in candidates)
        raise AmbiguousAddress(
            "could not choose an IP address to advertise since this system has multiple addresses "
            f"({choices}) - specify one with --advertise-addr"
        )
    return join_address(candidates[0][1], port)


def requested_listen_address(requested: str, config: DaemonConfig) -> str:
    """The IP:PORT for the --listen-addr of a command, which may name an interface. Raises InvalidArgument."""
    host, port = split_address(config.listen_addr)
    if port_only := re.fullmatch(r":([0-9]{1,5})", requested):
        requested = join_address(host, int(port_only[1]))
    try:
        host, port = split_address(requested, port)
        ipaddress.ip_address(host)
    except InvalidArgument, ValueError:
        return _address_of_interface(requested, port, "listen") if requested else config.listen_addr
    return join_address(host, port)


def check_data_path(requested: str, *, may_appear: bool = False) -> None:
    """Raises InvalidArgument unless a --data-path-addr is empty, an IPv4 address, or an interface with one.

    With `may_appear`, the interface need not exist yet.
    """
    try:
        address = ipaddress.ip_address(requested)
    except ValueError:
        if not requested or (may_appear and _INTERFACE.fullmatch(requested)):
            return
        usable = {name for name, ip in _ipv4_addresses() if not ipaddress.IPv4Address(ip).is_loopback}
        names = sorted(filter(_INTERFACE.fullmatch, usable))
        if requested in names:
            return
        raise InvalidArgument(
            "data path address must be a non-zero IP address or network interface (without a port number): "
            f'"{requested}" is not among the interfaces with an IPv4 address ({", ".join(names)})'
        ) from None
    if address.version != 4 or address.is_unspecified or address.is_loopback or address.is_multicast:
        raise InvalidArgument(
            f"data path address must be a non-zero IPv4 address that other nodes reach, not {requested}"
        )


def new_membership(
    identity: Identity,
    address: str,
    managers: Sequence[str],
    config: DaemonConfig,
    request: pb.SwarmInitRequest | pb.SwarmJoinRequest,
    listen: str,
) -> Membership:
    """Returns the membership, with the addresses that the request has chosen instead of the daemon's."""
    membership = Membership(identity.node_id, identity.cluster_id, address, tuple(managers))
    membership = with_choice(membership, request.advertise_addr, config)
    if listen != config.listen_addr:
        membership = replace(membership, listen_addr=listen, listen_beside=config.listen_addr)
    return with_data_path(membership, request.data_path_addr, config)


def with_choice(membership: Membership, requested: str, config: DaemonConfig) -> Membership:
    """Returns the membership with a record of the --advertise-addr that a command has given, if any."""
    if not requested:
        return membership
    # Listing interfaces imports psutil, which a node that is given an address does not need.
    is_address = re.fullmatch(r"\d+(\.\d+){3}(:\d+)?", requested)
    interfaces = set() if is_address else {name for name, _ in _ipv4_addresses()}
    interface = next((name for name in (requested, requested.rpartition(":")[0]) if name in interfaces), "")
    return replace(membership, chosen_beside=config.advertise_addr, chosen_interface=interface)


def with_data_path(membership: Membership, requested: str, config: DaemonConfig) -> Membership:
    """Returns the membership with the requested data path.

    One that a command has named is kept until the daemon is given another --data-path-addr.
    """
    if requested:
        return replace(membership, data_path_addr=requested, data_path_beside=config.data_path_addr)
    if membership.data_path_addr and membership.data_path_beside != config.data_path_addr:
        return replace(membership, data_path_addr="", data_path_beside="")
    return membership


def join_warnings(
    membership: Membership,
    config: DaemonConfig,
    runtime: str,
    request: pb.SwarmJoinRequest,
    response: pb.IssueCertificateResponse,
) -> list[str]:
    """Returns the warnings about the addresses of a node that has joined."""
    warnings = []
    if not (request.advertise_addr or config.advertise_addr):
        warnings += nat_warnings(membership.advertise_addr, response.peer_address)
    return warnings + exposure_warnings(membership, config, runtime)


def exposure_warnings(membership: Membership, config: DaemonConfig, runtime: str) -> list[str]:
    """Returns a warning if the node's overlay traffic uses a public address."""
    path = membership.data_path_addr or config.data_path_addr or split_address(membership.advertise_addr)[0]
    if runtime != ATTACHED_RUNTIME:
        return []
    address = next((ip for name, ip in _ipv4_addresses() if name == path), path)
    with suppress(ValueError):
        if ipaddress.IPv4Address(address).is_global:
            return [
                f"{address} is a public address, and overlay traffic between nodes is not encrypted. Allow "
                f"its UDP port ({VXLAN_PORT} by default) only between the nodes. To keep it private, give "
                "them a --data-path-addr in a private network or a tunnel"
            ]
    return []


def nat_warnings(advertised: str, seen_from: str) -> list[str]:
    """Returns a warning if the manager has seen a join come from an IPv4 address that this host lacks."""
    host, _ = split_address(advertised)
    seen_from = seen_from.removeprefix("::ffff:")
    if not seen_from or ":" in seen_from or seen_from in (host, *(ip for _, ip in _ipv4_addresses())):
        return []
    return [
        f"this node advertises {host}, but the manager sees it connect from {seen_from}, as behind NAT. If "
        f"other nodes cannot reach {host}, its containers are cut off from theirs: then run `swarmlet swarm "
        f"leave`, and join again with --advertise-addr and an address that leads here, such as {seen_from}"
    ]


def listen_address(membership: Membership, config: DaemonConfig) -> str:
    """Where this node listens while it is a manager."""
    is_chosen = membership.listen_addr and membership.listen_beside == config.listen_addr
    return membership.listen_addr if is_chosen else config.listen_addr


def address_from_here(address: str, advertised: str, listen_addr: str) -> str:
    """The address at which this node calls the manager at `address`; for itself, its own listener.

    Behind a router, as with hosts in a cloud, a node may not reach itself at the address it
    advertises.
    """
    if address != advertised:
        return address
    host, port = split_address(listen_addr)
    if is_unspecified(host):
        host = "::1" if ":" in host else "127.0.0.1"
    return join_address(host, port)


def unreachable_warning(advertised: str) -> str:
    """The warning for a new manager that does not reach itself at its advertised address."""
    local_addresses = ", ".join(reachable_addresses())
    return (
        f"this node cannot reach itself at {advertised}, the address that other nodes will use. Unless it "
        f"leads here from outside, run `swarmlet swarm leave --force`, and then `swarmlet swarm init "
        f"--advertise-addr ADDRESS` with an address of this node{local_addresses and f': {local_addresses}'}"
    )


def with_current_address(membership: Membership, config: DaemonConfig) -> Membership:
    """The membership with the node's present address, according to the daemon's flags.

    An address or interface that a command chose is kept until the daemon is given another --advertise-addr;
    without flags the address stays as it was. Raises InvalidArgument for a flag that is not an
    address.
    """
    membership = with_data_path(membership, "", config)
    if membership.chosen_beside == config.advertise_addr:
        return moved_to(membership, _address_on_chosen_interface(membership))
    try:
        address = advertise_address(config.advertise_addr, listen_address(membership, config))
    except InvalidArgument:
        if config.advertise_addr:
            raise
        is_back = membership.former_addr and host_of(membership.former_addr) in reachable_addresses()
        return moved_to(membership, membership.former_addr) if is_back else membership
    if address == membership.advertise_addr:
        return membership
    return replace(moved_to(membership, address), chosen_beside=None, chosen_interface="")


def _address_on_chosen_interface(membership: Membership) -> str:
    """Returns the advertise address, or its interface's new one if a command named that interface."""
    if not membership.chosen_interface:
        return membership.advertise_addr
    host, port = split_address(membership.advertise_addr)
    hosts = [ip for name, ip in _ipv4_addresses() if name == membership.chosen_interface]
    # A DHCP client may assign itself a link-local address while it has no lease.
    new_host = next((ip for ip in hosts if not ipaddress.IPv4Address(ip).is_link_local), "")
    return join_address(new_host, port) if new_host and host not in hosts else membership.advertise_addr


def moved_to(membership: Membership, address: str) -> Membership:
    """Returns the membership with a new advertise address, also in its list of managers and its listener."""
    before = membership.advertise_addr
    if address == before:
        return membership
    managers = tuple(address if manager == before else manager for manager in membership.managers)
    is_behind_router = is_here(host_of(before)) and not is_here(host_of(address))
    if host_of(membership.listen_addr) == host_of(before) and not is_behind_router:
        _, port = split_address(membership.listen_addr)
        membership = replace(membership, listen_addr=join_address(host_of(address), port))
    return replace(membership, advertise_addr=address, managers=managers, former_addr="", was_local=False)


def _address_of_interface(requested: str, port: int, kind: str = "advertise") -> str:
    """Returns the IP:PORT of an interface, whose name may have a colon, or of INTERFACE:PORT."""
    # The first address of each interface.
    addresses_by_interface = dict(reversed([*_ipv4_addresses()]))
    if requested in addresses_by_interface:
        return join_address(addresses_by_interface[requested], port)
    name, _, own_port = requested.rpartition(":")
    if name in addresses_by_interface:
        with suppress(InvalidArgument):
            return join_address(*split_address(f"{addresses_by_interface[name]}:{own_port}"))
    raise InvalidArgument(
        f"{kind} address must be a non-zero IP address or network interface (with optional port number)"
    )


def reachable_addresses() -> list[str]:
    """Returns this host's IPv4 addresses that others may reach."""
    return [ip for _, ip in _host_addresses()]


def _host_addresses() -> list[tuple[str, str]]:
    """Returns the interfaces and IPv4 addresses that others may reach.

    As in Docker, that is without loopback, link-local and an engine's addresses.
    """
    import psutil

    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    return [(name, ip) for name, ip in _ipv4_addresses() if name in up and _is_advertisable(name, ip)]


def _is_advertisable(interface: str, ip: str) -> bool:
    address = ipaddress.IPv4Address(ip)
    return not (
        address.is_loopback or address.is_link_local or interface.startswith(("docker", "veth", "br-"))
    )


def _ipv4_addresses() -> Iterator[tuple[str, str]]:
    """Yields the interface name and the IP of each IPv4 address of this host."""
    import psutil

    for name, addresses in psutil.net_if_addrs().items():
        for address in addresses:
            if address.family == socket.AF_INET:
                yield name, address.address
