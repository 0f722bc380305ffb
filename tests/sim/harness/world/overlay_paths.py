"""The paths that containers' packets take between simulated hosts, which a firewall can drop alone."""

import asyncio
from collections import Counter

from swarmlet.api.errors import Unavailable
from swarmlet.network.path_probes import WAITS_SECONDS
from tests.sim.harness.world.network import Network
from tests.sim.harness.world.processes import Process
from tests.sim.harness.world.transports import Listener, dial

_PROTOCOL = "notices"


class OverlayPaths:
    def __init__(self, network: Network) -> None:
        self._network = network
        self._dropped = Counter()
        self.listeners: dict[str, Listener] = {}
        """By host: where its daemon accepts notices of crashed tasks."""

    def drop(self, name: str, others: list[str]) -> None:
        self._dropped.update(frozenset((name, other)) for other in others)

    def allow(self, name: str, others: list[str]) -> None:
        self._dropped -= Counter(frozenset((name, other)) for other in others)

    def allow_all(self) -> None:
        self._dropped.clear()

    def is_open(self, one: str, other: str) -> bool:
        is_cut = self._network.is_cut(one, other) or self._network.is_cut(other, one)
        return not is_cut and not self._dropped[frozenset((one, other))]

    async def probe(self, name, _table, paths, _ejected):
        """Implements `reachability.Probe` for one host."""
        silent = set(paths)
        for seconds in WAITS_SECONDS:
            if not (silent := {path for path in silent if not self.is_open(name, path.node_id)}):
                break
            await asyncio.sleep(seconds)
        return {path: path not in silent for path in paths}

    async def dial(self, client: Process, name: str, protocol):
        if not self.is_open(client.host, name):
            raise Unavailable(f"{name} does not answer")
        return await dial(self._network, client, name, _PROTOCOL, protocol, self._listener_on)

    def _listener_on(self, name: str) -> Listener:
        listener = self.listeners.get(name)
        if listener is None or listener.process is not self._network.processes.get(name):
            raise Unavailable(f"{name} does not listen")
        return listener


class SimulatedChannel:
    """Implements `crash_notices.NoticeChannel` for one daemon."""

    def __init__(self, paths: OverlayPaths, process: Process) -> None:
        self._paths = paths
        self._process = process

    async def listen(self, accept):
        listener = self._paths.listeners[self._process.host] = Listener(self._process, {_PROTOCOL: accept})
        try:
            await asyncio.Future()
        finally:
            if self._paths.listeners.get(self._process.host) is listener:
                del self._paths.listeners[self._process.host]

    async def dial(self, node_id, protocol):
        return await self._paths.dial(self._process, node_id, protocol)
