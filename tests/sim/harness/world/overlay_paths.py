"""The paths that containers' packets take between simulated hosts, which a firewall can drop alone."""

from __future__ import annotations

import asyncio
from collections import Counter

from swarmlet.network.path_probes import WAITS_SECONDS
from tests.sim.harness.world.network import Network


class OverlayPaths:
    def __init__(self, network: Network) -> None:
        self._network = network
        self._dropped = Counter()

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
