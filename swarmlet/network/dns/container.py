"""DNS in one container's network namespace: a resolver's sockets, and the rules that redirect to them."""

import os
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import structlog

from swarmlet.api.errors import FailedPrecondition, NotFound
from swarmlet.api.networks import ENGINE_RESOLVER, RESOLVER_ADDRESS
from swarmlet.network.dns.responder import Responder
from swarmlet.network.dns.server import DnsServer
from swarmlet.network.dns.upstream import Nameserver, Upstream
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netlink import conntrack
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.virtual_services import Address
from swarmlet.util.kernel_files import renumber_high

_PORT = 53
_IP_FREEBIND = 15
_ENGINE_TIMEOUT_SECONDS = 6.0
"""The engine's resolver asks its servers in turn, and waits for each."""

log = structlog.get_logger(__name__)


class ContainerNames:
    """Serves DNS in one container. Call `open`, then `repair` periodically, then `close` and `release`.

    A container's programs ask the engine's resolver. This one answers cluster names in its place, because the
    engine does not forward every name that it does not know, such as those without a dot if `ndots` is set.
    The engine answers all other names. In a task's container it forwards them to this resolver in turn, which
    asks the node's nameservers, unless the container has only internal networks.
    """

    def __init__(
        self,
        addresses: Callable[[], Mapping[str, Address]],
        *,
        responder: Responder,
        upstream: Upstream,
        nameservers: Callable[[], Sequence[Nameserver]],
        takes_names: bool = False,
    ) -> None:
        """Prepares the listeners. `addresses` returns the container's own addresses by network id.

        `takes_names` is for a standalone container, where the engine does not forward to this resolver.
        """
        self._addresses = addresses
        self._responder = responder
        self._nameservers = nameservers
        self._holds = 0
        self._routes = -1
        """The descriptor of the namespace's routing table, while it is open."""
        # The engine sends its queries to our address, programs send theirs to the engine's.
        address_by_table = {"swarmlet_names": RESOLVER_ADDRESS, "swarmlet_asked": ENGINE_RESOLVER}
        if takes_names:
            # Replaces the table of this name that earlier versions left in such containers.
            address_by_table = {"swarmlet_names": ENGINE_RESOLVER}
        self._listeners = [
            _Listener(
                table,
                requested,
                addresses,
                responder,
                upstream,
                self._external_nameservers,
                is_only=takes_names,
            )
            for table, requested in address_by_table.items()
        ]

    async def open(self, namespace: Namespace) -> None:
        """Starts to answer names in the namespace. Raises FailedPrecondition or OSError if that fails."""
        await namespace.run(self._open_routes)
        for listener in self._listeners:
            await listener.open(namespace)

    async def close(self) -> None:
        """Closes the listeners. Idempotent."""
        for listener in self._listeners:
            await listener.close()

    @contextmanager
    def holding_queries(self) -> Iterator[None]:
        """Lets the container's queries wait until the end of the block, and of all that overlap it."""
        self._holds += 1
        for listener in self._listeners:
            listener.server.may_answer.clear()
        try:
            yield
        finally:
            self._holds -= 1
            for listener in () if self._holds else self._listeners:
                listener.server.may_answer.set()

    def _external_nameservers(self) -> Sequence[Nameserver]:
        """The servers for names outside of the cluster; none for a container without external access.

        The runtime says so when it starts a task. This is for the tasks that earlier versions started. The
        default route tells whether one is also on a network of its engine that is not internal.
        """
        if self._responder.are_internal(self._addresses()) and not _has_default_route(self._routes):
            return ()
        return self._nameservers()

    # The remaining methods run in the namespace's thread.

    def _open_routes(self) -> None:
        """Opens the namespace's routing table in /proc, so that other threads can read it."""
        self._routes = renumber_high(os.open("/proc/thread-self/net/route", os.O_RDONLY))

    def release(self) -> None:
        """Closes the routing table, and drops the nftables handles. The rules stay."""
        routes, self._routes = self._routes, -1
        if routes >= 0:
            os.close(routes)
        for listener in self._listeners:
            listener.release()

    def clear(self) -> None:
        """Removes the rules, so that the container keeps the engine's names without the cluster's."""
        for listener in self._listeners:
            listener.clear()

    def repair(self) -> bool:
        """Repairs the DNS redirect rules. Returns whether there was something to repair."""
        return sum(listener.repair() for listener in self._listeners) > 0


class _Listener:
    """Sockets, and the rules that redirect the queries for one address to them."""

    def __init__(
        self,
        table: str,
        requested: str,
        addresses: Callable[[], Mapping[str, Address]],
        responder: Responder,
        upstream: Upstream,
        nameservers: Callable[[], Sequence[Nameserver]],
        *,
        is_only: bool,
    ) -> None:
        self._table = f"ip {table}"
        self._requested = requested
        self._is_from_programs = requested == ENGINE_RESOLVER
        self._is_only = is_only
        self._nameservers = nameservers
        if self._is_from_programs:
            upstream = upstream.elsewhere(self._query_socket, try_seconds=_ENGINE_TIMEOUT_SECONDS)
            self._nameservers = lambda: (Nameserver(ENGINE_RESOLVER),)
        self.server = DnsServer(responder, upstream, addresses, lambda: self._nameservers())
        self._namespace: Namespace | None = None
        self._port = 0
        self._nft: Nft | None = None

    async def open(self, namespace: Namespace) -> None:
        self._namespace = namespace
        sockets = await namespace.run(lambda: self._sockets(namespace.path))
        if sockets is not None:
            await self.server.serve(*sockets)

    async def close(self) -> None:
        self._namespace = None
        await self.server.close()

    async def _query_socket(self, kind: socket.SocketKind) -> socket.socket:
        """Opens a socket in the container's namespace, for a query to the engine's resolver."""
        if self._namespace is None:
            raise NotFound("the container no longer exists")
        return await self._namespace.run(lambda: _socket(kind))

    # The remaining methods run in the namespace's thread.

    def release(self) -> None:
        """Drops the nftables handle. The rules stay."""
        self._nft = None

    def clear(self) -> None:
        """Deletes the nftables table with the redirect rules."""
        if self._nft is not None:
            self._nft.run(f"add table {self._table}\ndelete table {self._table}")
            self._port = 0
            self._flush_conntrack()

    def _sockets(self, sandbox: Path) -> tuple[socket.socket, socket.socket] | None:
        """Binds UDP and TCP sockets to a free port, and redirects port 53 to them.

        The container's programs can then still listen on port 53. Without nftables, binds port 53 itself, or
        returns None if the other listener does that.
        """
        try:
            udp, tcp = _bind_udp_and_tcp(0)
            self._port = udp.getsockname()[1]
            self._nft = Nft()
            self._nft.generations.forget(self._table)
            self.repair()
        except FailedPrecondition as error:
            self._nft = None
            udp.close()
            tcp.close()
            if self._is_from_programs:
                # Asking the engine could be a loop: now the queries may be its own.
                self._nameservers = lambda: ()
                if not self._is_only:
                    return None
            log.info(
                "cannot redirect DNS queries, answering them on port 53 instead",
                sandbox=str(sandbox),
                reason=str(error),
            )
            udp, tcp = _bind_udp_and_tcp(_PORT)
        return udp, tcp

    def repair(self) -> bool:
        """Rewrites the redirect rules if they are missing or changed, and returns whether it did."""
        nft, table = self._nft, self._table
        if nft is None or nft.generations.is_intact(table):
            return False
        entries = nft.generations.verify(table, partial(nft.table, table))
        rules = [entry for entry in entries or () if "rule" in entry]
        # This resolver's own queries to the engine must reach it instead of coming back here.
        others = f"ip saddr != {RESOLVER_ADDRESS} " if self._is_from_programs else ""
        expected = [
            f"add rule {table} output {others}ip daddr {self._requested} {protocol} dport {_PORT} "
            f"dnat to {RESOLVER_ADDRESS}:{self._port}"
            for protocol in ("udp", "tcp")
        ]
        redirects = [rule for rule in rules if f"'port': {self._port}" in str(rule)]
        if (len(redirects), len(rules)) == (len(expected), len(expected) + 1):
            return False
        # After a deletion, the kernel makes the library wait for a grace period of 10 ms or more.
        deletion = "" if entries is None else f"add table {table}\ndelete table {table}\n"
        commands = (
            f"{deletion}add table {table}\n"
            # Before the engine's own rules: only the first NAT rule that matches takes effect.
            f"add chain {table} output {{ type nat hook output priority -110; policy accept; }}\n"
            # After a crash, nothing listens until the DNS fallback has started. Programs repeat a query that
            # got no answer, but give up at a refusal.
            f"add chain {table} refusals {{ type filter hook output priority 0; policy accept; }}\n"
            f"add rule {table} refusals ip saddr {RESOLVER_ADDRESS} icmp type destination-unreachable drop\n"
            + "\n".join(expected)
        )
        nft.generations.transact(table, partial(nft.run, commands))
        self._flush_conntrack()
        return True

    def _flush_conntrack(self) -> None:
        """Makes conntrack forget other resolvers, to which it would send clients that keep their port."""
        requested, server = (IPv4Address(self._requested), _PORT), (IPv4Address(RESOLVER_ADDRESS), self._port)
        try:
            conntrack.forget_other_servers(requested, server)
        except OSError as error:
            log.warning("some DNS queries may fail for two minutes", error=str(error))


def _has_default_route(routes: int) -> bool:
    """Whether `routes`, a namespace's /proc/net/route, has a default route."""
    try:
        # The lowest destinations come first.
        return any(line.split()[1:2] == [b"00000000"] for line in os.pread(routes, 4096, 0).splitlines())
    except OSError:
        return False


def _bind_udp_and_tcp(port: int) -> tuple[socket.socket, socket.socket]:
    """Returns a UDP and a TCP socket, bound to one port of the resolver's address."""
    tcp = _socket(socket.SOCK_STREAM, port)
    try:
        udp = _socket(socket.SOCK_DGRAM, tcp.getsockname()[1])
    except OSError:
        tcp.close()
        raise
    tcp.listen(128)
    return udp, tcp


def _socket(kind: socket.SocketKind, port: int = 0) -> socket.socket:
    """Opens a non-blocking socket that is bound to the resolver's address."""
    sock = socket.socket(socket.AF_INET, kind | socket.SOCK_NONBLOCK)
    try:
        # The loopback interface may not be up yet.
        sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        if kind is socket.SOCK_STREAM and port:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((RESOLVER_ADDRESS, port))
    except OSError:
        sock.close()
        raise
    return sock
