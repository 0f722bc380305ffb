"""Ends this node's side of the TCP connections whose other end is gone, without waiting for a write.

    a socket in a container or a router    is destroyed
    a client of a published port           is tickled once no balancer has its task, and so gets a reset
    the same, if that task answers again   is tickled again: it may be this node that was cut off
    either, after a silence of its peer    is tickled, and gets a reset if the peer has given up meanwhile

Connections are found before the balancers change, while conntrack still says which task is behind a virtual
IP. They are ended afterwards, so that a program that connects again at once gets another task.
"""

from __future__ import annotations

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
    """A network namespace of this node that may have connections."""

    run: Callable[[Callable[[], Any]], Awaitable[Any]]
    network_ids: Collection[str]


@dataclass
class Found:
    """The connections of one namespace with some peers."""

    holder: Holder
    peers: Peers
    lost: list[TcpSocket] = field(default_factory=list)
    forwarded: list[Ends] = field(default_factory=list)
    """To servers that are lost or have returned, from clients that have their sockets elsewhere."""
    doubtful: list[Ends] = field(default_factory=list)


class Resets:
    """One event loop. Failures are logged: new connections must follow the table whatever becomes of old."""

    def __init__(self, node_id: str) -> None:
        self.table: EndpointTable | None = None
        """The last table whose losses have been looked for."""
        self._node_id = node_id
        self._repeats = TaskSet()
        self._given_up: deque[Found] = deque(maxlen=REMEMBERED_LOSSES_MAX)
        """Clients of silent tasks. Conntrack has forgotten them, and their tickles may not have arrived."""

    async def find(self, table: EndpointTable, holders: Sequence[Holder]) -> list[Found]:
        """Returns the connections that this table ends or puts in doubt, for `end`."""
        before, self.table = self.table, table
        if before is None or before is table:
            return []
        changed: Mapping[str, Peers] = await in_thread(changed_peers, before, table, self._node_id)
        found = [Found(holder, on_networks(changed, holder.network_ids)) for holder in holders]
        await _in_each(_find, [each for each in found if each.peers.addresses])
        again = self._take_returned(changed)
        if table.verdicts.lost_servers - before.verdicts.lost_servers:
            self._given_up.extend(
                Found(each.holder, each.peers, forwarded=each.forwarded) for each in found if each.forwarded
            )
        return [each for each in (*found, *again) if each.lost or each.forwarded or each.doubtful]

    async def end(self, found: Sequence[Found]) -> None:
        """Ends or checks what `find` has returned. Call it when the balancers follow the same table."""
        await _in_each(_end, found)
        if found:
            log.info(
                "reset or checked connections whose other end has been silent, or has ended",
                reset=sum(len(each.lost) for each in found),
                checked=sum(len(each.forwarded) + len(each.doubtful) for each in found),
            )
        if tickled := [each for each in found if each.forwarded or each.doubtful]:
            self._repeats.spawn(self._repeat(tickled))

    async def close(self) -> None:
        await self._repeats.cancel()

    def _take_returned(self, changed: Mapping[str, Peers]) -> list[Found]:
        taken = []
        for each in list(self._given_up):
            if each.peers.lost_servers & on_networks(changed, each.holder.network_ids).returned:
                self._given_up.remove(each)
                taken.append(each)
        return taken

    async def _repeat(self, found: Sequence[Found]) -> None:
        for seconds in REPEAT_SECONDS:
            await asyncio.sleep(seconds)
            await _in_each(_tickle_again, found)


async def _in_each(step: Callable[[Found], None], found: Sequence[Found]) -> None:
    async def run(each: Found) -> None:
        try:
            await each.holder.run(partial(step, each))
        except NotFound:
            # The container has ended, and its connections with it.
            return
        except OSError as error:
            log.warning("cannot reset connections whose other end is gone", error=str(error), may_repeat=True)

    await asyncio.gather(*map(limited(run), found))


# ---- in the namespace's thread


def _find(found: Found) -> None:
    peers = found.peers
    connections = conntrack.connections_with(peers.addresses)
    # A caller sees a virtual IP. A server that sees its client's own address has the node in the mark.
    servers = {each.at_client: each.at_server.own for each in connections}
    callers = {each.at_server: each.mark for each in connections if each.mark}
    sockets = waiting_sockets()
    for each in sockets:
        peer = (callers if each.is_server else servers).get(each.ends, each.ends.peer)
        if peer in (peers.lost_callers if each.is_server else peers.lost_servers):
            # An attempt at a virtual IP goes to another task when it is repeated.
            if not each.is_connecting or peer == each.ends.peer:
                found.lost.append(each)
        elif peer in peers.returned and not each.is_connecting:
            found.doubtful.append(each.ends)
    own, in_question = {each.ends for each in sockets}, peers.lost_servers | peers.returned
    found.forwarded = [
        each.at_client
        for each in connections
        if each.is_established and each.at_server.own in in_question and each.at_client not in own
    ]


def _end(found: Found) -> None:
    if found.lost and not destroy(found.lost):
        _warn_of_kernel()
        found.doubtful += [each.ends for each in found.lost]
    tickle_clients(found.forwarded)
    tickle_sockets(found.doubtful)


def _tickle_again(found: Found) -> None:
    tickle_clients(found.forwarded)
    if found.doubtful:
        tickle_sockets({each.ends for each in waiting_sockets()}.intersection(found.doubtful))


@cache
def _warn_of_kernel() -> None:
    log.warning(
        "this kernel lacks CONFIG_INET_DIAG_DESTROY: only callers of service addresses and published ports "
        "learn at once that a task is gone"
    )
