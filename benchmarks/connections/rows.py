"""The acts of the measurement, and what must hold for the clients in each."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial

from benchmarks.connections.clients import LISTENERS, Plan, Result
from benchmarks.connections.site import Site
from benchmarks.weather.clusters import Node
from tests.network import faults

type Act = Callable[[Site, Node], AbstractAsyncContextManager[None]]
"""The fault begins before its block. What is left of it after the block is undone."""


@dataclass(frozen=True)
class Row:
    name: str
    act: Act
    service: str
    victim: str
    """"follower", "leader", "pinned" for the node of that service, or "entry" for that of the clients."""
    seconds: float
    """How long the clients are watched; 0: until the act ends."""
    hold_seconds: float
    idle_seconds: float
    error_within_seconds: float = 0.0
    """0: no call may fail."""
    recovers: bool = True

    def plan(self) -> Plan:
        copies = 3 if self.service == "app" else 1
        # Held answers would only show a server's own timeout for its stop.
        modes = ["busy", "idle", "waiting", "fresh"] if self.seconds else ["busy", "fresh"]
        return Plan(
            [], modes, copies, f"{self.service}.test", self.hold_seconds, self.idle_seconds, self.seconds
        )

    def misses(self, results: Sequence[Result], victim: Node) -> list[str]:
        """Returns a line for each client that has not fared as it should."""
        return [
            f"{each.kind}, {each.path}, {each.mode}, on {each.node}: {reason} {each.errors[:1] or ''}"
            for each in results
            if (reason := self._miss(each, victim))
        ]

    def _miss(self, result: Result, victim: Node) -> str:
        if self.victim == "entry" and result.path == "IPv6" and self.act in (_KILLED, _FROZEN):
            # The daemon itself passes these on.
            return ""
        if result.hangs:
            return "still waits"
        if not self.seconds:
            # A server that stops may close a connection while a request is on its way, and ends its streams.
            return "" if result.works or result.kind in LISTENERS else "does not recover"
        if self.error_within_seconds and result.stall_seconds > self.error_within_seconds:
            return f"waited for {result.stall_seconds:.1f} s"
        if self.recovers and not result.works:
            return "does not recover"
        if (self.name, result.kind, result.mode) == ("pinned-cut-20", "gRPC", "busy"):
            # gRPC's server gives up by itself when an answer has been unacknowledged for 20 s.
            return ""
        if (self.name, result.mode) == ("pinned-cut-20", "fresh"):
            # New connections are refused while the only task's node is Down and silent.
            return ""
        has_own_connection = result.kind != "nginx" and result.path != "route" and result.mode != "fresh"
        may_fail = self.error_within_seconds and (result.node == victim.name or not has_own_connection)
        return f"{len(result.errors)} errors" if result.errors and not may_fail else ""


@asynccontextmanager
async def power_loss(site: Site, node: Node) -> AsyncIterator[None]:
    await site.cluster.lab.kill(node.name)
    try:
        yield
    finally:
        await site.lab("start", node.name)


@asynccontextmanager
async def cut(seconds: float, site: Site, node: Node) -> AsyncIterator[None]:
    with faults.cut(site.cluster.switch(), node.name):
        await asyncio.sleep(seconds)
    yield


@asynccontextmanager
async def dropped_vxlan(site: Site, node: Node) -> AsyncIterator[None]:
    others = [other.name for other in site.cluster.nodes if other != node]
    with faults.dropped(site.cluster.switch(), node.name, others, "udp dport 4789"):
        await asyncio.sleep(40)
    yield


@asynccontextmanager
async def silent_daemon(number: signal.Signals, site: Site, node: Node) -> AsyncIterator[None]:
    (pid,) = site.cluster.lab.daemon_pids(node.name)
    os.kill(pid, number)
    try:
        await asyncio.sleep(20)
    finally:
        if number == signal.SIGSTOP:
            os.kill(pid, signal.SIGCONT)
        else:
            await site.lab("start", node.name)
    yield


@asynccontextmanager
async def lossy_links(site: Site, _node: Node) -> AsyncIterator[None]:
    with faults.slow_links(site.cluster.switch(), loss=0.2):
        await asyncio.sleep(30)
    yield


@asynccontextmanager
async def busy_machine(_site: Site, _node: Node) -> AsyncIterator[None]:
    # In sessions of their own, as the daemons are: the kernel may share the processors between sessions.
    command = ("timeout", "30", "sh", "-c", "while :; do :; done")
    loops = [await asyncio.create_subprocess_exec(*command, start_new_session=True) for _ in range(30)]
    await asyncio.gather(*(each.wait() for each in loops))
    yield


@asynccontextmanager
async def updates(site: Site, _node: Node) -> AsyncIterator[None]:
    for order in ("stop-first", "start-first"):
        await site.cluster.command(
            "service", "update", "--force", f"--update-order={order}", "--quiet", "app"
        )
    await site.cluster.command("service", "update", "--update-order=stop-first", "--quiet", "app")
    yield


_KILLED, _FROZEN = partial(silent_daemon, signal.SIGKILL), partial(silent_daemon, signal.SIGSTOP)
ROWS = (
    Row("power-follower", power_loss, "app", "follower", 30, 15, 10, error_within_seconds=10),
    Row("power-leader", power_loss, "app", "leader", 30, 15, 10, error_within_seconds=10),
    Row("pinned-cut-20", partial(cut, 20), "pinned", "pinned", 45, 10, 25),
    Row("pinned-away", power_loss, "pinned", "pinned", 55, 15, 45, error_within_seconds=45, recovers=False),
    Row("follower-cut-3", partial(cut, 3), "app", "follower", 20, 3, 10),
    Row("leader-cut-3", partial(cut, 3), "app", "leader", 20, 3, 10),
    Row("entry-cut-3", partial(cut, 3), "app", "entry", 20, 3, 10),
    Row("pinned-cut-3", partial(cut, 3), "pinned", "pinned", 20, 3, 10),
    Row("vxlan-40", dropped_vxlan, "app", "follower", 40, 15, 10, error_within_seconds=10),
    Row("pinned-killed-20", _KILLED, "pinned", "pinned", 30, 10, 10),
    Row("pinned-frozen-20", _FROZEN, "pinned", "pinned", 30, 10, 10),
    Row("entry-killed-20", _KILLED, "app", "entry", 30, 10, 10),
    Row("entry-frozen-20", _FROZEN, "app", "entry", 30, 10, 10),
    Row("loss-20", lossy_links, "app", "follower", 60, 10, 10),
    Row("load-30", busy_machine, "app", "follower", 40, 10, 10),
    Row("updates", updates, "app", "follower", 0, 0, 0),
)
