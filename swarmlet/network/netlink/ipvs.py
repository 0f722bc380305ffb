"""IPVS in the calling thread's namespace: its settings, services and counters. Blocking.

`balancer.ipvs` and `network.ingress.ipvs` decide which services there are. Commands are pyroute2's IPVS
messages, sent in batches: a service of ten backends takes eleven of them, and a node has hundreds of
services.
"""

import os
import re
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import IPv4Address
from pathlib import Path
from typing import NamedTuple

from pyroute2.netlink import CTRL_CMD_GETFAMILY, GENL_ID_CTRL, NETLINK_GENERIC, ctrlmsg, genlmsg
from pyroute2.netlink.generic import ipvs

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.netlink.raw import getsockopt
from swarmlet.network.netlink.rtnetlink import (
    NetlinkRequest,
    RouteSocket,
    attributes,
    decode,
    encode,
    encode_attribute,
    nested,
    number_of,
)
from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import BalancerFailed

SCHEDULER = "rr"
MASQUERADE = "Masq"

LISTING = Path("/proc/thread-self/net/ip_vs")
"""Only its first page is reliable: the next read skips as many services as other namespaces have."""
_IDLE_TCP = Path("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established")
_SETTINGS_DIRECTORY = Path("/proc/sys/net/ipv4/vs")
_KERNEL_VERSION = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
_SETTINGS = {
    # Conntrack follows what IPVS rewrites, so that rules recognize established connections.
    "conntrack": 1,
    # The connections of a removed backend end at once instead of hanging.
    "expire_nodest_conn": 1,
    "expire_quiescent_template": 1,
    # A client that reuses a port is balanced anew. Before Linux 5.9, that delays its connection by a second.
    "conn_reuse_mode": int(_KERNEL_VERSION >= (5, 9)),
}
SETTING_PATHS = (*(str(_SETTINGS_DIRECTORY / name) for name in _SETTINGS), str(_IDLE_TCP))
_MASQUERADING = 0
_DEST, _DEST_ADDR = 2, 1
_CACHED_MAX = 1 << 14
"""All containers on a network get the same commands."""
_GET_FAMILY = encode(ctrlmsg, {"CTRL_ATTR_FAMILY_NAME": ipvs.GENL_NAME}, cmd=CTRL_CMD_GETFAMILY, version=1)
_HEADER_BYTES = 4
# For `_dump_services`, from linux/ip_vs.h: attributes of a command, of a service, and of its counters.
_SERVICE = 1
_PROTOCOL, _PORT, _MARK, _COUNTERS = 2, 4, 5, 12
_COUNTED = (1, 2, 4, 3, 5)
"""The counters' numbers, in the order of `Traffic`."""
# The socket options of linux/ip_vs.h and their structures. Unused fields are padding, and "0Q" aligns.
_GET_INFO, _GET_SERVICES, _GET_BACKENDS = 1153, 1154, 1156
_STATISTICS = f"0Q{struct.calcsize('3I2Q5I0Q')}x"
_INFO = struct.Struct("3I")
_SERVICES_HEADER = struct.Struct("I0Q")
_SERVICE_ENTRY = struct.Struct(f"H2x4s2sI16s12xI{_STATISTICS}")
_BACKENDS_HEADER = struct.Struct("H2x4s2sII0Q")
_BACKEND_ENTRY = struct.Struct(f"4s2sIi20x{_STATISTICS}")
_METHODS = {_MASQUERADING: MASQUERADE, 1: "Local", 2: "Tunnel", 3: "Route"}

_PROTOCOL_WORDS = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp", socket.IPPROTO_SCTP: "sctp"}

type Backend = tuple[IPv4Address, int]


class PortService(NamedTuple):
    """A service that packets find by their destination."""

    protocol: int
    """IPPROTO_TCP, IPPROTO_UDP or IPPROTO_SCTP."""
    address: IPv4Address
    port: int


type Service = int | PortService
"""How packets find a service: by their firewall mark, or by their destination."""


@dataclass
class KernelService:
    """A service as the kernel has it."""

    scheduler: str = SCHEDULER
    backends: dict[Backend, tuple[str, int]] = field(default_factory=dict)
    """Address and port (0: that of the connection) -> forwarding method and weight."""


type Command = bytes
"""One command to IPVS, without netlink's header."""


class _Timeouts(genlmsg):  # type: ignore[misc]
    """`ipvsmsg` can read this attribute only as text, and cannot write it."""

    nla_map = ((4, "IPVS_CMD_ATTR_TIMEOUT_TCP", "uint32"),)


def add_service(service: Service) -> Command:
    return _command(ipvs.IPVS_CMD_NEW_SERVICE, service)


def reset_service(service: Service) -> Command:
    """Returns the command that resets a service's scheduler and flags. Its backends stay."""
    return _command(ipvs.IPVS_CMD_SET_SERVICE, service)


def delete_service(service: Service) -> Command:
    """Returns the command that deletes a service. Its connections lose their backends and are cut."""
    return _command(ipvs.IPVS_CMD_DEL_SERVICE, service)


def add_backend(service: Service, backend: Backend, weight: int) -> Command:
    return _command(ipvs.IPVS_CMD_NEW_DEST, service) + _backend(backend, weight)


def set_backend(service: Service, backend: Backend, weight: int) -> Command:
    return _command(ipvs.IPVS_CMD_SET_DEST, service) + _backend(backend, weight)


def delete_backend(service: Service, backend: Backend) -> Command:
    return _command(ipvs.IPVS_CMD_DEL_DEST, service) + _backend(backend, 0)


def services() -> dict[Service, KernelService]:
    """All IPv4 services of the calling thread's namespace. Raises BalancerFailed.

    Reads them through socket options. pyroute2 takes 8 s for 500 services of 10 backends, and a container's
    changes wait meanwhile. `LISTING` is complete only if it fits in one page.
    """
    kernel_services: dict[Service, KernelService] = {}
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            for protocol, address, port, mark, scheduler, count in service_entries(service_table(sock)):
                request = _BACKENDS_HEADER.pack(protocol, address, port, mark, count)
                table = getsockopt(sock.fileno(), _GET_BACKENDS, request + bytes(count * _BACKEND_ENTRY.size))
                backends = {
                    (IPv4Address(host), int.from_bytes(host_port)): (_METHODS.get(flags & 7, ""), weight)
                    for host, host_port, flags, weight in _BACKEND_ENTRY.iter_unpack(table[len(request) :])
                }
                service = mark or PortService(protocol, IPv4Address(address), int.from_bytes(port))
                kernel_services[service] = KernelService(scheduler.partition(b"\0")[0].decode(), backends)
    except OSError as error:
        raise BalancerFailed(f"IPVS cannot be read: {error}") from error
    return kernel_services


def service_table(sock: socket.socket) -> bytes:
    """Returns the undecoded IPv4 services of the socket's namespace, with their counters. Raises OSError."""
    *_, count = _INFO.unpack(sock.getsockopt(socket.IPPROTO_IP, _GET_INFO, _INFO.size))
    request = _SERVICES_HEADER.pack(count) + bytes(count * _SERVICE_ENTRY.size)
    return getsockopt(sock.fileno(), _GET_SERVICES, request)[_SERVICES_HEADER.size :]


def service_entries(table: bytes) -> tuple[tuple[int, bytes, bytes, int, bytes, int], ...]:
    """Returns the protocol, address, port, mark, scheduler and number of backends of each service."""
    return tuple(_SERVICE_ENTRY.iter_unpack(table))


def changes_of(service: Service, before: KernelService | None, after: KernelService) -> list[Command]:
    """The commands from one state of a service to another. Meanwhile it never lacks a backend."""
    commands: list[Command] = []
    if before is None:
        before = KernelService()
        commands.append(add_service(service))
    if before.scheduler != after.scheduler:
        commands.append(reset_service(service))
    for backend, (_, weight) in sorted(after.backends.items(), key=lambda item: -item[1][1]):
        was = before.backends.get(backend)
        if was is None:
            commands.append(add_backend(service, backend, weight))
        elif was != after.backends[backend]:
            commands.append(set_backend(service, backend, weight))
    gone = before.backends.keys() - after.backends.keys()
    return commands + [delete_backend(service, backend) for backend in sorted(gone)]


def idle_tcp_seconds() -> int:
    """How long conntrack keeps an idle TCP connection."""
    return int(_IDLE_TCP.read_text())


def has_settings() -> bool:
    """Whether IPVS's sysctls exist here.

    Older kernels, such as Linux 6.1, show an empty folder in a container with `userns-remap`.
    """
    return (_SETTINGS_DIRECTORY / "conntrack").exists()


def set_estimation(*, is_on: bool) -> None:
    """Starts or stops the namespace's estimator. Raises BalancerFailed.

    Without it, the counters that are read do not advance. Since Linux 6.2, it wakes 25 times a second.
    """
    try:
        # Older kernels than 5.16 lack the setting. With `userns-remap` it is read-only, and stays on.
        with suppress(FileNotFoundError, PermissionError):
            (_SETTINGS_DIRECTORY / "run_estimation").write_text(str(int(is_on)))
    except OSError as error:
        raise BalancerFailed(f"IPVS cannot be set up: {error}") from error


class IpvsSocket:
    """A netlink socket to IPVS, in the namespace of the thread that creates it. One thread at a time."""

    def __init__(self) -> None:
        """Opens the socket. Raises FailedPrecondition if the kernel has no IPVS, and OSError."""
        self._kernel = RouteSocket(NETLINK_GENERIC)
        try:
            family_description = self._kernel.get(GENL_ID_CTRL, _GET_FAMILY)
            if family_description is None:
                raise FailedPrecondition("this kernel has no IPVS; load the module ip_vs")
        except BaseException:
            self._kernel.close()
            raise
        self._family = _family_id(family_description)

    def __enter__(self) -> IpvsSocket:
        return self

    def __exit__(self, *_: object) -> None:
        self._kernel.close()

    def run(self, commands: Iterable[Command]) -> None:
        """Runs all commands in this order, also those after a failed one; then raises BalancerFailed."""
        changes = [NetlinkRequest(self._family, 0, command, "a change of IPVS") for command in commands]
        try:
            refusals = self._kernel.apply(changes)
        except OSError as error:
            raise BalancerFailed(f"IPVS does not answer: {error}") from error
        if refusals:
            reason = refusals[0].text
            raise BalancerFailed(f"IPVS refused {len(refusals)} of {len(changes)} changes: {reason}")

    def write_settings(self) -> None:
        """Makes IPVS work with conntrack, and keep idle connections as long. Raises BalancerFailed."""
        try:
            for name, value in _SETTINGS.items():
                (_SETTINGS_DIRECTORY / name).write_text(str(value))
            self.set_tcp_timeout(idle_tcp_seconds())
        except OSError as error:
            raise BalancerFailed(f"IPVS cannot be set up: {error}") from error

    def has_expected_settings(self) -> bool:
        """Whether the settings are as `write_settings` writes them. Raises BalancerFailed."""
        try:
            sysctls_match = all(
                int((_SETTINGS_DIRECTORY / name).read_text()) == value for name, value in _SETTINGS.items()
            )
            return sysctls_match and self.tcp_timeout_seconds() == idle_tcp_seconds()
        except OSError as error:
            raise BalancerFailed(f"IPVS's settings cannot be read: {error}") from error

    def tcp_timeout_seconds(self) -> int:
        """How long an idle TCP connection is kept in this namespace. Raises OSError."""
        response = self._kernel.get(self._family, _message(genlmsg, ipvs.IPVS_CMD_GET_CONFIG))
        return int(decode(_Timeouts, response).get_attr("IPVS_CMD_ATTR_TIMEOUT_TCP", 0)) if response else 0

    def timeouts_request(self) -> NetlinkRequest:
        """Returns the request for the timeouts, for a generic netlink socket of any namespace."""
        return NetlinkRequest(
            self._family, 0, _message(genlmsg, ipvs.IPVS_CMD_GET_CONFIG), "reading timeouts"
        )

    def set_tcp_timeout(self, seconds: int) -> None:
        self.run([_message(_Timeouts, ipvs.IPVS_CMD_SET_CONFIG, IPVS_CMD_ATTR_TIMEOUT_TCP=seconds)])

    def port_traffic(self) -> dict[str, Traffic]:
        """The traffic of services that are found by port, such as "8080/tcp", since each was made. Raises
        BalancerFailed."""
        traffic_by_port = {}
        for service in self._dump_services():
            if _MARK not in service:
                protocol = _PROTOCOL_WORDS[number_of(service[_PROTOCOL])]
                traffic_by_port[f"{int.from_bytes(service[_PORT])}/{protocol}"] = _traffic(service[_COUNTERS])
        return traffic_by_port

    def mark_traffic(self) -> dict[int, Traffic]:
        """The traffic by firewall mark, without services that had no connections."""
        return {
            number_of(service[_MARK]): traffic
            for service in self._dump_services()
            if _MARK in service and (traffic := _traffic(service[_COUNTERS])).connections
        }

    def _dump_services(self) -> Iterator[Mapping[int, bytes]]:
        """All services with their counters.

        Reads them without pyroute2, which takes 1.4 s for 500 services instead of 0.02 s. Every container of
        a node has all services of its networks, and changes wait meanwhile.
        """
        try:
            responses = self._kernel.dump(self._family, _message(genlmsg, ipvs.IPVS_CMD_GET_SERVICE))
        except OSError as error:
            raise BalancerFailed(f"cannot read IPVS's counters: {error}") from error
        return (attributes(attributes(response, _HEADER_BYTES)[_SERVICE]) for response in responses)


def _message(message_class: type, command: int, **attrs: object) -> Command:
    """Encodes a generic netlink message for IPVS."""
    return encode(message_class, attrs, cmd=command, version=ipvs.GENL_VERSION)


@lru_cache(_CACHED_MAX)
def _command(command: int, service: Service) -> Command:
    """Encodes an IPVS command with the attribute that describes its service."""
    attrs: dict[str, object] = {"AF": socket.AF_INET}
    if isinstance(service, PortService):
        attrs |= {"PROTOCOL": service.protocol, "ADDR": str(service.address), "PORT": service.port}
    else:
        attrs["FWMARK"] = service
    if command in (ipvs.IPVS_CMD_NEW_SERVICE, ipvs.IPVS_CMD_SET_SERVICE):
        no_flags = {"flags": 0, "mask": 0xFFFFFFFF}
        attrs |= {"SCHED_NAME": SCHEDULER, "FLAGS": no_flags, "TIMEOUT": 0, "NETMASK": "255.255.255.255"}
    described = nested({f"IPVS_SVC_ATTR_{name}": value for name, value in attrs.items()})
    return _message(ipvs.ipvsmsg, command, IPVS_CMD_ATTR_SERVICE=described)


@lru_cache(_CACHED_MAX)
def _backend(backend: Backend, weight: int) -> bytes:
    """Encodes a backend's netlink attribute. Its settings are cached separately from its address."""
    address, port = backend
    return encode_attribute(_DEST, encode_attribute(_DEST_ADDR, address.packed) + _settings(port, weight))


@lru_cache
def _settings(port: int, weight: int) -> bytes:
    """Encodes a backend's netlink attributes other than its address."""
    attrs = {"ADDR_FAMILY": socket.AF_INET, "PORT": port, "WEIGHT": weight, "FWD_METHOD": _MASQUERADING}
    attrs |= {"U_THRESH": 0, "L_THRESH": 0}
    described = nested({f"IPVS_DEST_ATTR_{name}": value for name, value in attrs.items()})
    return attributes(encode(ipvs.ipvsmsg, {"IPVS_CMD_ATTR_DEST": described}), _HEADER_BYTES)[_DEST]


@lru_cache(1)
def _family_id(description: bytes) -> int:
    """Extracts IPVS's generic netlink family id from the kernel's response."""
    return int(decode(ctrlmsg, description).get_attr("CTRL_ATTR_FAMILY_ID"))


@lru_cache
def _traffic(counters: bytes) -> Traffic:
    """Decodes counters. Cached, since all services without traffic have the same counters."""
    fields = attributes(counters)
    return Traffic(*(number_of(fields[number]) for number in _COUNTED))
