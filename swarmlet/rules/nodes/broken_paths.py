"""Combines the nodes' reports of broken network paths, for the scheduler and the problem list."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple


class Report(NamedTuple):
    """One node's report that its network path to another node is broken. Both nodes are Ready."""

    reporter_id: str
    node_id: str
    encrypted: bool


class Cut(NamedTuple):
    """A node, and the peers with which its containers cannot exchange packets."""

    node_id: str
    others: frozenset[str]
    encrypted: bool
    is_at_fault: bool
    """Whether the node has more broken paths than one of `others`. If not, either end may be at fault."""


def cuts(reports: Iterable[Report]) -> Iterator[Cut]:
    """Yields the broken network paths between nodes, each once, grouped by the node that has more of them.

    A probe needs both directions, so it does not matter which end has reported a path.
    """
    plain: defaultdict[str, set[str]] = defaultdict(set)
    esp: defaultdict[str, set[str]] = defaultdict(set)
    for one, other, encrypted in reports:
        peers = esp if encrypted else plain
        peers[one].add(other)
        peers[other].add(one)
    yield from _grouped(plain, encrypted=False)
    # A path that drops unencrypted packets too is not reported again for ESP.
    yield from _grouped({one: others - plain[one] for one, others in esp.items()}, encrypted=True)


def _grouped(peers: dict[str, set[str]], *, encrypted: bool) -> Iterator[Cut]:
    """Yields each broken network path once, grouped by node, starting with the node that has most.

    `peers` maps each node id to the ids of the nodes that it cannot reach. `encrypted` is copied to each Cut.
    """
    done: set[str] = set()
    for node_id in sorted(peers, key=lambda peer_id: (-len(peers[peer_id]), peer_id)):
        if others := peers[node_id] - done:
            is_at_fault = any(len(peers[node_id]) > len(peers[other]) for other in others)
            yield Cut(node_id, frozenset(others), encrypted, is_at_fault)
        done.add(node_id)
