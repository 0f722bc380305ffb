"""Ends local TCP connections whose peer is gone, before their next write. A "tickle" is a SYN probe.

    a socket in a container or a router    is destroyed
    a client of a published port           is tickled once no balancer has its task, and so gets a reset
    the same, if that task answers again   is tickled again: it may be this node that was cut off
    either, after a silence of its peer    is tickled, and gets a reset if the peer has given up meanwhile

Connections are found before the balancers change, while conntrack still says which task is behind a virtual
IP. They are ended afterwards, so that a program that connects again at once gets another task.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, NamedTuple

import structlog

from swarmlet.api.errors import NotFound
from swarmlet.network.connections.peers import Peers, changed_peers, on_networks
from swarmlet.network.connections.tickles import tickle_clients, tickle_sockets
from swarmlet.network.netlink import conntrack
from swarmlet.network.netlink.sockets import Ends, TcpSocket, destroy, waiting_sockets
from swarmlet.network.table import EndpointTable
from swarmlet.network.threads import in_thread, limited
from swarmlet.util.task_set import TaskSet

REPEAT_SECONDS = (1.0, 2.0)
"""The pauses before a tickle is sent again. Packets get lost, and older kernels' IPVS drops the first."""
REMEMBERED_LOSSES_MAX = 64
"""Most lost tasks never return, so only the latest losses are kept."""

log = structlog.get_logger(__name__)


class Holder(NamedTuple):
    """A network namespace of this node that may have TCP connections to reset."""

    run: Callable[[Callable[[], Any]], Awaitable[Any]]
    network_ids: Collection[str]
    sockets: Callable[[], list[TcpSocket]] | None = None
    """Its cached `waiting_sockets`."""
    forwards: Callable[[], bool] = lambda: True
    """Whether connections of other namespaces may pass through it."""


@dataclass
class ConnectionGroup:
    """The connections of one namespace with some peers."""

    holder: Holder
    peers: Peers
    lost: list[TcpSocket] = field(default_factory=list)
    forwarded: list[Ends] = field(default_factory=list)
    """To servers that are lost or have returned, from clients that have their sockets elsewhere."""
    doubtful: list[Ends] = field(default_factory=list)


class Resets:
    """Finds and resets the connections with lost peers. Use it from one event loop.

    Failures are only logged: new connections must follow the table, whatever happens to old ones.
    """

    def __init__(self, node_id: str) -> None:
        self.table: EndpointTable | None = None
        """The last table whose losses have been looked for."""
        self._node_id = node_id
        self._repeats = TaskSet()
        self._abandoned: deque[ConnectionGroup] = deque(maxlen=REMEMBERED_LOSSES_MAX)
        """Clients of silent tasks. Conntrack has forgotten them, and their tickles may not have arrived."""

    async def find(self, table: EndpointTable, holders: Sequence[Holder]) -> list[ConnectionGroup]:
        """Returns the connections whose peers have ended, been lost or returned since the last table."""
        before, self.table = self.table, table
        if before is None or before is table:
            return []
        changed: Mapping[str, Peers] = await in_thread(changed_peers, before, table, self._node_id)
        if not changed:
            return []
        groups = [ConnectionGroup(holder, on_networks(changed, holder.network_ids)) for holder in holders]
        await _run_in_namespaces(_find, [group for group in groups if group.peers.addresses])
        again = self._take_returned(changed)
        if table.verdicts.lost_servers - before.verdicts.lost_servers:
            self._abandoned.extend(
                ConnectionGroup(group.holder, group.peers, forwarded=group.forwarded)
                for group in groups
                if group.forwarded
            )
        return [group for group in (*groups, *again) if group.lost or group.forwarded or group.doubtful]

    async def end(self, groups: Sequence[ConnectionGroup]) -> None:
        """Resets or probes the TCP connections that `find` returned. Update the load balancers first."""
        await _run_in_namespaces(_end, groups)
        if groups:
            log.info(
                "reset or checked connections whose other end has been silent, or has ended",
                reset=sum(len(group.lost) for group in groups),
                checked=sum(len(group.forwarded) + len(group.doubtful) for group in groups),
            )
        if tickled := [group for group in groups if group.forwarded or group.doubtful]:
            self._repeats.spawn(self._repeat_tickles(tickled))

    async def close(self) -> None:
        await self._repeats.cancel()

    def _take_returned(self, changed: Mapping[str, Peers]) -> list[ConnectionGroup]:
        """Removes and returns the remembered client connections whose lost server is reachable again."""
        taken = []
        for group in list(self._abandoned):
            if group.peers.lost_servers & on_networks(changed, group.holder.network_ids).returned:
                self._abandoned.remove(group)
                taken.append(group)
        return taken

    async def _repeat_tickles(self, groups: Sequence[ConnectionGroup]) -> None:
        for seconds in REPEAT_SECONDS:
            await asyncio.sleep(seconds)
            await _run_in_namespaces(_tickle_again, groups)


async def _run_in_namespaces(
    step: Callable[[ConnectionGroup], None], groups: Sequence[ConnectionGroup]
) -> None:
    """Runs `step` on each group of connections, in the group's namespace. Only logs an OSError."""

    async def run(group: ConnectionGroup) -> None:
        try:
            await group.holder.run(partial(step, group))
        except NotFound:
            # The container has ended, and its connections with it.
            return
        except OSError as error:
            log.warning("cannot reset connections whose other end is gone", error=str(error), may_repeat=True)

    await asyncio.gather(*map(limited(run), groups))


# `_find`, `_end` and `_tickle_again` run in the namespace's thread.


def _find(group: ConnectionGroup) -> None:
    """Fills `group` with the namespace's lost, forwarded and doubtful connections to its peers."""
    peers = group.peers
    in_question = peers.lost_servers | peers.returned
    sockets = (group.holder.sockets or waiting_sockets)()
    # Reading conntrack walks the flows of all namespaces, which takes up to 10 ms.
    if not sockets and not (in_question and group.holder.forwards()):
        return
    connections = conntrack.connections_with(peers.addresses)
    # A caller sees a virtual IP. A server that sees its client's own address has the node in the mark.
    servers = {flow.at_client: flow.at_server.own for flow in connections}
    callers = {flow.at_server: flow.mark for flow in connections if flow.mark}
    for sock in sockets:
        peer = (callers if sock.is_server else servers).get(sock.ends, sock.ends.peer)
        if peer in (peers.lost_callers if sock.is_server else peers.lost_servers):
            # An attempt at a virtual IP goes to another task when it is repeated.
            if not sock.is_connecting or peer == sock.ends.peer:
                group.lost.append(sock)
        elif peer in peers.returned and not sock.is_connecting:
            group.doubtful.append(sock.ends)
    local_ends = {sock.ends for sock in sockets}
    group.forwarded = [
        flow.at_client
        for flow in connections
        if flow.is_established and flow.at_server.own in in_question and flow.at_client not in local_ends
    ]


def _end(group: ConnectionGroup) -> None:
    """Destroys the sockets to lost peers, and sends TCP probes on forwarded and doubtful connections."""
    if group.lost and not destroy(group.lost):
        _warn_once_cannot_destroy_sockets()
        group.doubtful += [sock.ends for sock in group.lost]
    tickle_clients(group.forwarded)
    tickle_sockets(group.doubtful)


def _tickle_again(group: ConnectionGroup) -> None:
    tickle_clients(group.forwarded)
    if group.doubtful:
        tickle_sockets({sock.ends for sock in waiting_sockets()}.intersection(group.doubtful))


@cache
def _warn_once_cannot_destroy_sockets() -> None:
    log.warning(
        "this kernel lacks CONFIG_INET_DIAG_DESTROY: only callers of service addresses and published ports "
        "learn at once that a task is gone"
    )
