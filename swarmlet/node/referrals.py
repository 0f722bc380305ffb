"""Leads a node to the managers when all those that it knows were replaced while it was off.

Every node saves the addresses of a few other members, and asks them while it has no session. A manager only
has to complete the handshake. A worker listens on the join port, which it has no other use for, and names the
managers of its session. Both sides show their node certificates.

A referral is only an address to try. Whoever listens there still has to prove that it is a manager of this
swarm, and the leader decides whether the node is still a member.
"""

import asyncio
import json
import ssl
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from heapq import nsmallest
from pathlib import Path
from typing import cast

import structlog
from google.protobuf.message import DecodeError

from swarmlet.agent.task_store import EndpointTableStore
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.ca.identity import Identity
from swarmlet.network.table import EndpointTable
from swarmlet.transport.addresses import join_address, split_address, tls_ports
from swarmlet.transport.bootstrap import AGENT_PROTOCOL
from swarmlet.transport.dialer import CONNECT_SECONDS, admit_agent
from swarmlet.transport.tls import Acceptor, client_context, first_connected, rotating_server_context
from swarmlet.util.files import replace_file

MEMBERS_MAX = 16
"""How many members a node saves besides the managers."""
MANAGERS_MAX = 5
"""How many addresses a node takes from one referral: each false one delays its return."""
MEMBERS_PER_ROUND = 4
"""When the managers are lost, all nodes of the swarm ask."""
ROUND_SECONDS = 5.0
RESPONSE_SECONDS = 5.0
RESPONSE_BYTES_MAX = 8 << 10
SERVER_NAME = "swarmlet-referral"
"""A worker completes no handshake for another name, so that no caller takes it for a manager."""

log = structlog.get_logger(__name__)


@dataclass(eq=False, kw_only=True)
class KnownMembers:
    """Keeps a few members' addresses in a file. Implements `EndpointTableStore`; all methods block.

    The endpoint table lists all nodes, but is not kept across a boot.
    """

    tables: EndpointTableStore
    path: Path
    node_id: str
    port: int
    """This node's cluster port, which is assumed for workers: the table has only their hosts."""
    managers: Sequence[pb.ManagerAddress] = field(init=False, default=())
    """Those of the last session."""
    _saved: dict[str, str] | None = field(init=False, default=None)

    def load(self) -> EndpointTable | None:
        return self.tables.load()

    def save(self, table: EndpointTable) -> None:
        """Saves the table, and the members' addresses if those have changed. Errors are logged."""
        self.tables.save(table)
        if not self.managers:
            # The table is an earlier daemon's.
            return
        addresses = self._choose([*table.nodes.values(), *(table.nodes_without_overlays or {}).values()])
        try:
            if addresses != self._saved:
                replace_file(self.path, [json.dumps(addresses).encode()])
                self._saved = addresses
        except OSError as error:
            log.error("cannot save the list of members", path=str(self.path), error=str(error))

    def addresses(self) -> dict[str, str]:
        """Returns the saved addresses by node id; none if the file is missing or damaged."""
        try:
            return {node_id: str(address) for node_id, address in json.loads(self.path.read_text()).items()}
        except OSError, ValueError, AttributeError:
            return {}

    def _choose(self, nodes: Sequence[pb.NodeAddress]) -> dict[str, str]:
        """Returns the addresses to save, by node id.

        Managers come first, since firewalls let their ports through. The ids that follow this node's come
        next, which spreads the requests of a large swarm.
        """
        addresses = {manager.node_id: manager.address for manager in self.managers}
        for node in nsmallest(MEMBERS_MAX, nodes, lambda node: (node.node_id <= self.node_id, node.node_id)):
            if node.address:
                addresses.setdefault(node.node_id, join_address(node.address, self.port))
        addresses.pop(self.node_id, None)
        return addresses


@dataclass(eq=False, kw_only=True)
class Referrals:
    """Gives referrals while this node is a worker, and asks for them while it has no session."""

    identity: Callable[[], Identity]
    listen_addr: str
    members: KnownMembers
    session_managers: Callable[[], Sequence[str]]
    """The managers that the leader has named; none without a session."""
    cut_off_seconds: Callable[[], float]
    tasks: Callable[[], Iterable[pb.Task]]
    """This node's. One that publishes the join port in host mode gets it."""
    _is_port_yielded: bool = field(init=False, default=False)
    managers: Sequence[str] = field(init=False, default=())
    """The addresses that other members have named since the last session."""
    _acceptor: Acceptor | None = field(init=False, default=None)
    _port_lock: asyncio.Lock = field(init=False, default_factory=asyncio.Lock)

    async def run(self) -> None:
        """Listens and asks as needed, until cancelled."""
        unasked: list[tuple[str, str]] = []
        try:
            while True:
                self._is_port_yielded = self._is_port_yielded or self._has_task_on_port()
                if self._is_port_yielded:
                    await self.release_port()
                elif self.session_managers():
                    # Until then it has nothing to tell, and a manager on the same host may need the port.
                    await self._listen_if_worker()
                if self.cut_off_seconds() < ROUND_SECONDS:
                    self.managers, unasked = (), []
                else:
                    unasked = unasked or [*(await asyncio.to_thread(self.members.addresses)).items()]
                    await self._ask_all(unasked[:MEMBERS_PER_ROUND])
                    del unasked[:MEMBERS_PER_ROUND]
                await asyncio.sleep(ROUND_SECONDS)
        finally:
            await self.release_port()

    async def release_port(self) -> None:
        """Stops listening. Call it before this node's manager starts."""
        async with self._port_lock:
            if self._acceptor is not None:
                await self._acceptor.stop()
                self._acceptor = None

    def _has_task_on_port(self) -> bool:
        join_port = tls_ports(split_address(self.listen_addr)[1])[0]
        return any(port.published_port == join_port for task in self.tasks() for port in task.endpoint.ports)

    async def _listen_if_worker(self) -> None:
        """Opens the join port on a worker. If another program has the port, it may keep it."""
        async with self._port_lock:
            if self._acceptor is not None or self.identity().role != pb.NODE_ROLE_WORKER:
                return
            host, cluster_port = split_address(self.listen_addr)
            self._acceptor = Acceptor(lambda: _Responder(self._referral), _server_context(self.identity))
            try:
                await self._acceptor.start(host, tls_ports(cluster_port)[0])
            except (OSError, OverflowError) as error:
                log.info("this worker cannot refer other nodes to the managers", reason=str(error))

    def _referral(self, transport: asyncio.BaseTransport) -> pb.Referral:
        """Returns the response for a caller. Raises SwarmletError unless that is a node of this swarm."""
        admit_agent(transport, cluster_id=self.identity().cluster_id)
        return pb.Referral(manager_addresses=self.session_managers())

    async def _ask_all(self, members: Sequence[tuple[str, str]]) -> None:
        """Asks the members, given as (node id, address), and keeps the managers that they name."""
        responses = await asyncio.gather(*(ask(self.identity(), *member) for member in members))
        managers = sorted({address for response in responses for address in response})
        if managers and managers != self.managers:
            log.info("other members have named the managers", managers=managers)
            self.managers = managers


async def ask(identity: Identity, node_id: str, address: str) -> Sequence[str]:
    """Returns the managers that the member at `address` names; none if it does not answer or is another node.

    The id must match, since a former member's host may now run a restored copy of the swarm.
    """
    context = client_context(identity, AGENT_PROTOCOL)
    context.check_hostname = False
    try:
        async with asyncio.timeout(RESPONSE_SECONDS):
            host, cluster_port = split_address(address)
            connection = await first_connected(host, tls_ports(cluster_port), seconds_max=CONNECT_SECONDS)
            reader, writer = await asyncio.open_connection(
                sock=connection, ssl=context, server_hostname=SERVER_NAME
            )
            try:
                member, _ = admit_agent(writer.transport, cluster_id=identity.cluster_id)
                if member.node_id != node_id:
                    return ()
                if member.role == pb.NODE_ROLE_MANAGER:
                    return (address,)
                referral = pb.Referral.FromString(await _read_to_end(reader))
            finally:
                writer.transport.abort()
        return [join_address(*split_address(named)) for named in referral.manager_addresses[:MANAGERS_MAX]]
    except (OSError, OverflowError, SwarmletError, DecodeError) as error:
        log.debug("no referral", node=node_id, address=address, reason=str(error))
        return ()


async def _read_to_end(reader: asyncio.StreamReader) -> bytes:
    """Returns all that the peer sends before it closes; nothing if that is too much."""
    try:
        await reader.readexactly(RESPONSE_BYTES_MAX)
    except asyncio.IncompleteReadError as end:
        return end.partial
    return b""


def _server_context(identity: Callable[[], Identity]) -> ssl.SSLContext:
    """Returns a TLS context that presents the present identity, but only for SERVER_NAME."""
    context = rotating_server_context(identity, [])
    present_identity = context.sni_callback
    assert present_identity is not None

    def check_name(connection: ssl.SSLObject, name: str | None, listening: ssl.SSLContext) -> int | None:
        if name != SERVER_NAME:
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        return present_identity(connection, name, listening)

    context.sni_callback = check_name
    return context


@dataclass(eq=False)
class _Responder(asyncio.Protocol):
    """Sends a caller its referral, unless it is refused, and closes the connection."""

    referral: Callable[[asyncio.BaseTransport], pb.Referral]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        with closing(transport), suppress(SwarmletError):
            cast(asyncio.Transport, transport).write(self.referral(transport).SerializeToString())
