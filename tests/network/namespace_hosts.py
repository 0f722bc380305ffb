"""Network namespaces as hosts on one bridge, with servers in them that say who they are.

Needs root. Nothing leaves the namespaces, and `Segment` removes them, whatever happens.
"""

import errno
import os
import select
import socket
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from swarmlet.network.netlink.namespaces import Namespace

RESPONSE_TIMEOUT_SECONDS = 10.0
PING_TIMEOUT_SECONDS, PINGS_MAX = 1.0, 3
"""An interface that has just come up may lose the first."""
TCP, UDP, SCTP = socket.IPPROTO_TCP, socket.IPPROTO_UDP, socket.IPPROTO_SCTP

_RESOLVE_MILLISECONDS = 200
"""The interval between ARP or NDP requests. The kernel sends three."""
_IP_RECVERR, _IPV6_RECVERR = 11, 25
_numbers = count(1)


def can_make_namespaces() -> bool:
    return os.geteuid() == 0 and Path("/run/netns").parent.is_dir()


def has_ipv6() -> bool:
    """Returns whether IPv6 is enabled for this machine's new interfaces."""
    setting = Path("/proc/sys/net/ipv6/conf/default/disable_ipv6")
    return setting.exists() and setting.read_text().strip() == "0"


def ip(*words: str) -> None:
    done = subprocess.run(["ip", *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"ip {' '.join(words)}: {done.stderr}"


@dataclass
class Host:
    name: str
    address: str
    namespace: Namespace
    address6: str = ""

    def run[T](self, work: Callable[[], T]) -> T:
        """Calls `work` in this host's network namespace, and returns its result."""
        return self.namespace.call(work)


@dataclass
class Segment:
    """Hosts that reach each other directly, in 10.99.0.0/24 and fd00:99::/64."""

    hosts: dict[str, Host] = field(default_factory=dict)
    _names: list[str] = field(default_factory=list)
    _stop: list[Callable[[], None]] = field(default_factory=list)

    def serve(
        self,
        host: Host,
        port: int,
        protocol: int = TCP,
        family: socket.AddressFamily = socket.AF_INET,
    ) -> Server:
        server = Server(host, port, protocol, family)
        self._stop.append(server.stop)
        return server

    def stop_servers(self) -> None:
        while self._stop:
            self._stop.pop()()


@contextmanager
def segment(*names: str) -> Iterator[Segment]:
    """One host per name, with the addresses 10.99.0.1 and fd00:99::1 and up in that order."""
    prefix = f"swt{os.getpid()}-{next(_numbers)}"
    bridge = f"{prefix}-br"
    full = {name: f"{prefix}-{name}" for name in names}
    made = Segment()
    with ExitStack() as stack:
        stack.callback(delete_namespaces, [bridge, *full.values()])
        # Starting `ip` is what takes the time, so every namespace gets all its commands at once.
        ip_batch(None, [f"netns add {netns}" for netns in (bridge, *full.values())])
        plugs = [
            line
            for number, name in enumerate(names, 1)
            for line in (
                f"link add p{number} type veth peer eth0 netns {full[name]}",
                f"link set p{number} master br0 up",
            )
        ]
        ip_batch(bridge, ["link add br0 type bridge", "link set br0 up", *plugs])
        for number, name in enumerate(names, 1):
            address, address6 = f"10.99.0.{number}", f"fd00:99::{number}"
            given = [f"addr add {address}/24 dev eth0"]
            if Path("/proc/sys/net/ipv6").exists():
                given.append(f"addr add {address6}/64 dev eth0 nodad")
            ip_batch(full[name], ["link set lo up", "link set eth0 up", *given])
            namespace = Namespace(Path("/run/netns") / full[name])
            stack.callback(namespace.close)
            made.hosts[name] = Host(name, address, namespace, address6)
        stack.callback(made.stop_servers)
        yield made


def shorten_neighbour_timeout() -> None:
    """Makes neighbour resolution fail sooner in the calling thread's namespace."""
    for family in ("ipv4", "ipv6"):
        file = Path("/proc/sys/net", family, "neigh/eth0/retrans_time_ms")
        if file.exists():
            file.write_text(str(_RESOLVE_MILLISECONDS))


def ip_batch(namespace: str | None, lines: list[str]) -> None:
    words = ["ip", *(["-n", namespace] if namespace is not None else []), "-batch", "-"]
    done = subprocess.run(words, input="\n".join(lines), capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(words)} {lines}: {done.stderr}"


def delete_namespaces(names: list[str]) -> None:
    present = [name for name in names if (Path("/run/netns") / name).exists()]
    ip_batch(None, [f"netns del {name}" for name in present])


class Server:
    """Answers everything with "NAME CLIENT-ADDRESS"; a connection is answered as often as it asks."""

    def __init__(
        self, host: Host, port: int, protocol: int, family: socket.AddressFamily = socket.AF_INET
    ) -> None:
        self._host = host
        kind = socket.SOCK_DGRAM if protocol == UDP else socket.SOCK_STREAM

        def listen() -> socket.socket:
            listener = socket.socket(family, kind, protocol)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(("0.0.0.0" if family == socket.AF_INET else "::", port))
            if protocol != UDP:
                listener.listen(64)
            return listener

        self._listener = host.run(listen)
        self._wake, self._woken = socket.socketpair()
        work = self._answer_datagrams if protocol == UDP else self._answer_connections
        self._thread = threading.Thread(target=work, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._wake.send(b"x")
        self._thread.join(RESPONSE_TIMEOUT_SECONDS)
        for sock in (self._listener, self._wake, self._woken):
            sock.close()

    def _answer_datagrams(self) -> None:
        while self._woken not in select.select([self._listener, self._woken], [], [])[0]:
            _, peer = self._listener.recvfrom(2048)
            self._listener.sendto(f"{self._host.name} {peer[0]}".encode(), peer)

    def _answer_connections(self) -> None:
        connections: dict[socket.socket, str] = {}
        while True:
            ready, _, _ = select.select([self._listener, self._woken, *connections], [], [])
            if self._woken in ready:
                break
            for sock in ready:
                if sock is self._listener:
                    connection, peer = self._listener.accept()
                    connections[connection] = peer[0]
                elif not self._answer(sock, connections[sock]):
                    del connections[sock]
                    sock.close()
        for connection in connections:
            connection.close()

    def _answer(self, connection: socket.socket, peer: str) -> bool:
        try:
            if not connection.recv(2048):
                return False
            connection.sendall(f"{self._host.name} {peer}".encode())
        except OSError:
            return False
        return True


@dataclass
class Client:
    """Sends requests from inside a host's namespace."""

    host: Host

    def connect(self, address: str, port: int, protocol: int = TCP) -> socket.socket:
        """Raises OSError: ConnectionRefusedError when refused, TimeoutError after a long silence."""
        kind = socket.SOCK_DGRAM if protocol == UDP else socket.SOCK_STREAM

        def connect() -> socket.socket:
            connection = socket.socket(family_of(address), kind, protocol)
            connection.settimeout(RESPONSE_TIMEOUT_SECONDS)
            try:
                connection.connect((address, port))
            except BaseException:
                connection.close()
                raise
            return connection

        return self.host.run(connect)

    def send_request(self, address: str, port: int, protocol: int = TCP) -> tuple[str, str]:
        """Sends a request on a new connection. Returns the server's name and the source that it saw."""
        with self.connect(address, port, protocol) as connection:
            return again(connection)

    def pings(self, address: str) -> bool:
        """Whether an echo request (RFC 792, RFC 4443) is answered."""

        def ping6() -> bool:
            with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as icmp:
                icmp.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVERR, 1)
                icmp.settimeout(PING_TIMEOUT_SECONDS)
                # The kernel computes the checksum.
                number = next(_numbers) & 0xFFFF
                icmp.sendto(struct.pack("!BBHHH", 128, 0, 0, number, 1), (address, 0))
                while True:
                    packet, peer = icmp.recvfrom(2048)
                    if packet[0] == 129 and packet[4:] == struct.pack("!HH", number, 1):
                        return bool(peer[0] == address)

        def ping() -> bool:
            with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as icmp:
                icmp.setsockopt(socket.IPPROTO_IP, _IP_RECVERR, 1)
                icmp.settimeout(PING_TIMEOUT_SECONDS)
                # An id of its own: conntrack takes equal ones for one flow.
                request = echo_request(next(_numbers) & 0xFFFF, 1)
                icmp.sendto(request, (address, 0))
                while True:
                    packet, (sender, _) = icmp.recvfrom(2048)
                    header = (packet[0] & 15) * 4
                    if packet[header] == 0 and packet[header + 4 :] == request[4:]:
                        return bool(sender == address)

        for _ in range(PINGS_MAX):
            try:
                return self.host.run(ping if family_of(address) == socket.AF_INET else ping6)
            except TimeoutError:
                continue
            except OSError as error:
                if error.errno not in (errno.EHOSTUNREACH, errno.ENETUNREACH):
                    raise
                break
        return False


def family_of(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def echo_request(number: int, sequence: int) -> bytes:
    """Builds an ICMP echo request (RFC 792)."""
    body = struct.pack("!HH", number, sequence)
    checksum = 0xFFFF ^ _ones_sum(struct.pack("!BBH", 8, 0, 0) + body)
    return struct.pack("!BBH", 8, 0, checksum) + body


def _ones_sum(data: bytes) -> int:
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    return (total & 0xFFFF) + (total >> 16)


def again(connection: socket.socket) -> tuple[str, str]:
    """Sends a request on an open connection. Returns the server's name and the source that it saw."""
    connection.sendall(b"who?")
    name, _, peer = connection.recv(2048).decode().partition(" ")
    return name, peer
