"""What an even spread is, and after which acts it is due. It knows only the names of nodes and zones."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from tests.sim.harness.histories.containers import Container


@dataclass(frozen=True)
class Layout:
    """Where one service may run."""

    capacity: Mapping[str, float]
    """How many replicas fit on each node that takes new ones."""
    zones: Mapping[str, str] = field(default_factory=dict)
    """The zone of every node; empty if the service has no spread preference."""

    def imbalance(self, containers: Sequence[Container]) -> str:
        """Names a zone or node with room that has two replicas less than another one; empty if none has."""
        on_node = Counter(container.node for container in containers)
        in_zone = Counter(self.zones.get(container.node) for container in containers)
        with_room = [node for node, capacity in self.capacity.items() if on_node[node] < capacity]
        for source in sorted(on_node):
            for target in sorted(with_room):
                source_zone, target_zone = self.zones.get(source), self.zones.get(target)
                if in_zone[source_zone] - in_zone[target_zone] > 1:
                    return f"zone {source_zone} has at least two more than zone {target_zone}"
                if source_zone == target_zone and on_node[source] - on_node[target] > 1:
                    return f"{source} has at least two more than {target}"
        return ""


def judge_spread(
    layout: Layout, before: Sequence[Container], after: Sequence[Container], *, is_rebalanced: bool = False
) -> Iterator[tuple[bool, str]]:
    """Yields whether a settled service is even, with details; nothing if it need not be.

    `layout` is that after the act. A service that was uneven by it, as when a node has returned, may stay so
    while one of its containers lasts: moving a healthy one is the user's choice.
    """
    if is_rebalanced or not layout.imbalance(before) or not set(before) & set(after):
        imbalance = layout.imbalance(after)
        yield not imbalance, f"{imbalance}: {after}, before {before}, zones {dict(layout.zones)}"
