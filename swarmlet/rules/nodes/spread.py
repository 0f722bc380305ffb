"""Counts a service's replicas on nodes and in zones, for placing, scaling down and rebalancing. Pure.

Slots are counted, not tasks: `placement.slot_nodes` says to which node each belongs.
A *place* is a node, or a group of nodes with the same values for the service's first placement preferences.
"""

from collections import Counter
from collections.abc import Generator, Iterable, Mapping, Sequence

from swarmlet.api import pb
from swarmlet.rules.nodes.constraints import node_fact

TASKS_AT_A_TIME = 200
DIFFERENCE_MIN = 2
"""A place is uneven beside another one if it has this many replicas more."""

type Place = tuple[str, ...]

_ANY_NODE = pb.Node()


def spread_labels(spec: pb.TaskSpec) -> list[str]:
    """Returns the keys of the spread preferences, without unknown keys, which Docker ignores too."""
    descriptors = (preference.spread.spread_descriptor for preference in spec.placement.preferences)
    return [descriptor for descriptor in descriptors if node_fact(_ANY_NODE, descriptor) is not None]


def places_of(node: pb.Node, labels: Sequence[str]) -> list[Place]:
    """Returns the node's group at each level of the spread preferences, and last the node itself.

    With one preference by zone, that is `[(zone,), (zone, node_id)]`.
    """
    facts = (*(node_fact(node, label) or "" for label in labels), node.id)
    return [facts[: depth + 1] for depth in range(len(facts))]


class Spread:
    """Counts a service's slots per node and per placement group, such as a zone."""

    def __init__(self, labels: Sequence[str], nodes: Iterable[pb.Node] = ()) -> None:
        """Counts slots by the spread preference keys `labels`. `nodes` has the node of each slot."""
        self.labels = labels
        self.on_node: Counter[str] = Counter()
        self._counts: Counter[Place] = Counter()
        self._count_max: Counter[Place] = Counter()
        """For each group, the count of its fullest member."""
        self._places: dict[str, list[Place]] = {}
        for node in nodes:
            self.add(node)

    @property
    def count_max(self) -> int:
        """The highest slot count of any node or placement group."""
        return self._count_max[()]

    def places(self, node: pb.Node) -> list[Place]:
        """Returns the node's placement group at each preference level, then the node itself. Cached."""
        if node.id not in self._places:
            self._places[node.id] = places_of(node, self.labels)
        return self._places[node.id]

    def add(self, node: pb.Node) -> None:
        """Counts one more slot on the node."""
        self.on_node[node.id] += 1
        for place_key in self.places(node):
            self._counts[place_key] += 1
            self._count_max[place_key[:-1]] = max(self._count_max[place_key[:-1]], self._counts[place_key])

    def crowding(self, node: pb.Node) -> tuple[int, ...]:
        """Returns a sort key by which the node is lowest where one more slot is spread best.

        The key has the count of each of the node's places. Between equal zones, one that is uneven inside
        comes first: a slot that leaves such a zone would leave it so.
        """
        key: list[int] = []
        for place_key in self.places(node):
            count = self._counts[place_key]
            key += self._count_max[place_key[:-1]] - count < DIFFERENCE_MIN, count
        return tuple(key)

    def gain(self, source: pb.Node, target: pb.Node) -> tuple[int, ...]:
        """Returns how much better the spread is after a slot's move, for each preference and the nodes.

        Each number is the source's count, minus the target's, minus 1. It is 0 for a move within one group
        of nodes. A positive number means a better spread.
        """
        pairs = zip(self.places(source), self.places(target), strict=True)
        return tuple(0 if old == new else self._counts[old] - self._counts[new] - 1 for old, new in pairs)


def surplus_ranks(
    nodes: Mapping[int, pb.Node], labels: Sequence[str], faults: Mapping[int, int]
) -> Generator[None, None, dict[int, tuple[int, ...]]]:
    """Returns a sort key for each slot, by which the one to remove first is highest. Yields to pause.

    `nodes` are the slots' nodes. The key has the counts that the slot's places have when its turn comes, and
    then its number. The turn of a slot with a higher value in `faults` comes earlier in any case.
    """
    places = {}
    for number, (slot, node) in enumerate(nodes.items(), start=1):
        places[slot] = places_of(node, labels)
        if number % TASKS_AT_A_TIME == 0:
            yield
    ranks: dict[int, tuple[int, ...]] = {slot: (slot,) for slot in nodes}
    # The order within a place does not depend on other places, so each level can build on the one below.
    for depth in reversed(range(len(labels) + 1)):
        counts: Counter[Place] = Counter()
        for slot in sorted(ranks, key=lambda slot: (faults.get(slot, 0), ranks[slot])):
            counts[places[slot][depth]] += 1
            ranks[slot] = (counts[places[slot][depth]], *ranks[slot])
        yield
    return ranks
