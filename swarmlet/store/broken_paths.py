"""Puts together what the nodes report of the paths between them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.store.tables import Tables


class Cut(NamedTuple):
    """Nodes that are Ready, and between which the packets of containers do not pass."""

    node_id: str
    others: frozenset[str]
    encrypted: bool
    is_at_fault: bool
    """Whether the node has more broken paths than each of the others. If not, nobody knows which end is."""


def cuts(view: Tables) -> Iterator[Cut]:
    """Yields the broken paths, each once, grouped by the end that has more of them.

    A probe needs both directions, so it does not matter which end has reported a path.
    """
    plain = _peers(view, encrypted=False)
    yield from _grouped(plain, encrypted=False)
    # Where nothing passes at all, ESP is no further cause.
    only_esp = {
        one: rest for one, others in _peers(view, encrypted=True).items() if (rest := others - plain[one])
    }
    yield from _grouped(only_esp, encrypted=True)


def unreachable_nodes(view: Tables) -> set[str]:
    """Returns the ids of the nodes that the others cannot reach."""
    return {cut.node_id for cut in cuts(view) if cut.is_at_fault}


def _peers(view: Tables, *, encrypted: bool) -> defaultdict[str, set[str]]:
    found: defaultdict[str, set[str]] = defaultdict(set)
    for node in filter(_is_ready, view.nodes.find("broken_path", encrypted)):
        for path in node.description.broken_paths:
            if path.encrypted == encrypted and _is_ready(view.nodes.get(path.node_id)):
                found[node.id].add(path.node_id)
                found[path.node_id].add(node.id)
    return found


def _grouped(peers: dict[str, set[str]], *, encrypted: bool) -> Iterator[Cut]:
    done: set[str] = set()
    for node_id in sorted(peers, key=lambda each: (-len(peers[each]), each)):
        if others := peers[node_id] - done:
            is_at_fault = all(len(peers[node_id]) > len(peers[other]) for other in peers[node_id])
            yield Cut(node_id, frozenset(others), encrypted, is_at_fault)
        done.add(node_id)


def _is_ready(node: pb.Node | None) -> bool:
    return node is not None and node.status.state == pb.NODE_STATE_READY
