"""The chains that choose a service's next backend, each with a counter that no other service advances.

nftables has the counter in the rule that has `numgen inc`. Were a rule shared, two services that are called
alternately would each get the same backend every time. Chains are made in batches and used again, so that a
change of backends rarely needs a new rule, and never removes one.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping
from typing import NamedTuple


class Chain(NamedTuple):
    size: int
    """The number of backends."""
    number: int = 1

    @property
    def name(self) -> str:
        return f"among_{self.size}" if self.number == 1 else f"among_{self.size}_{self.number}"


class RoundRobinChains[K: Hashable, V]:
    """Allocates the round-robin chains of one table to services of the type V."""

    def __init__(
        self, size_of: Callable[[V], int], add_map: Callable[[int], str], add_chain: Callable[[Chain], str]
    ) -> None:
        """`add_map` returns the command for the map of a number of backends, `add_chain` those of a chain."""
        self.commands = ""
        """Adds all maps and chains. It begins with a line break, and grows only at its end."""
        self._size_of = size_of
        self._add_map = add_map
        self._add_chain = add_chain
        self._chain_counts: Counter[int] = Counter()
        self._free: defaultdict[int, list[Chain]] = defaultdict(list)
        self._assigned: dict[K, tuple[V, Chain]] = {}

    def assign(self, services: Mapping[K, V]) -> Mapping[K, tuple[V, Chain]]:
        """Returns each service with its chain. A service keeps its chain while its backend count stays."""
        before, assigned, resized = self._assigned, {}, {}
        for key, service in services.items():
            assignment = before.get(key)
            if assignment is not None and assignment[0] is service:
                assigned[key] = assignment
            elif assignment is not None and assignment[1].size == self._size_of(service):
                assigned[key] = service, assignment[1]
            else:
                resized[key] = self._size_of(service)
        for key in before.keys() - assigned.keys():
            _, chain = before[key]
            if chain.size > 1:
                self._free[chain.size].append(chain)
        self._make_room_for(Counter(size for size in resized.values() if size))
        for key, size in resized.items():
            # With a single backend there is nothing to count, so such services share a chain.
            assigned[key] = services[key], self._free[size].pop() if size > 1 else Chain(size)
        self._assigned = assigned
        return assigned

    def _make_room_for(self, needed: Mapping[int, int]) -> None:
        """Makes chains for so many services of each size. A batch at least doubles the chains of its size."""
        previous_count = self._chain_counts.total()
        for size, count in sorted(needed.items()):
            if size == 1:
                self._make(size, 1 - self._chain_counts[size])
            elif count > len(self._free[size]):
                self._make(size, max(count - len(self._free[size]), self._chain_counts[size]))
        if self._chain_counts.total() > previous_count:
            # One backend more or less may come next.
            for size in sorted(
                {size + step for size in needed for step in (-1, 1)} - {0, *self._chain_counts}
            ):
                self._make(size, 1)

    def _make(self, size: int, count: int) -> None:
        """Appends the commands for `count` new chains of `size` backends, and lists these as free."""
        chains = [Chain(size, self._chain_counts[size] + number) for number in range(1, count + 1)]
        commands = [] if self._chain_counts[size] else [self._add_map(size)]
        self.commands += "".join(f"\n{line}" for line in (*commands, *map(self._add_chain, chains)))
        self._chain_counts[size] += count
        self._free[size][:0] = reversed(chains)
