"""Generic resources: things that a node offers by name or by number, such as GPUs.

Used by the node set. A reservation is always a number; a task is given that many of the node's names, or the
number itself if the node has no names, as SwarmKit does it (api/genericresource).
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

from swarmlet.api import pb


class ResourcePool:
    """The generic resources of one node, and which of them are in use."""

    def __init__(self, resources: Iterable[pb.GenericResource]) -> None:
        self._names: dict[str, list[str]] = {}
        self._amounts: Counter[str] = Counter()
        self._names_used: Counter[tuple[str, str]] = Counter()
        for resource in resources:
            if resource.HasField("named"):
                self._names.setdefault(resource.named.kind, []).append(resource.named.value)
            else:
                self._amounts[resource.discrete.kind] += resource.discrete.value

    def reserve(self, assigned: Iterable[pb.GenericResource], sign: int) -> None:
        """Marks a task's resources as used or, with a `sign` of -1, as free."""
        for resource in assigned:
            if resource.HasField("named"):
                self._names_used[resource.named.kind, resource.named.value] += sign
            else:
                self._amounts[resource.discrete.kind] -= sign * resource.discrete.value

    def has(self, kind: str, amount: int) -> bool:
        """Whether at least `amount` resources of this kind are free."""
        return self._amounts.get(kind, 0) >= amount or len(self._free_names(kind)) >= amount

    def choose(self, desired: Mapping[str, int]) -> list[pb.GenericResource]:
        """Selects free resources for a task, without reserving them. `has` must be true for each kind."""
        chosen: list[pb.GenericResource] = []
        for kind, amount in desired.items():
            if kind in self._names:
                names = self._free_names(kind)[:amount]
                chosen.extend(
                    pb.GenericResource(named=pb.NamedGenericResource(kind=kind, value=name)) for name in names
                )
            else:
                discrete = pb.DiscreteGenericResource(kind=kind, value=amount)
                chosen.append(pb.GenericResource(discrete=discrete))
        return chosen

    def _free_names(self, kind: str) -> list[str]:
        """Returns the names of the node's generic resources of this kind that no task has reserved."""
        return [name for name in self._names.get(kind, ()) if not self._names_used[kind, name]]


def wanted_by(task: pb.Task) -> Mapping[str, int]:
    """Returns how many generic resources, such as GPUs, the task's spec reserves, by kind."""
    desired: defaultdict[str, int] = defaultdict(int)
    for resource in task.spec.resources.reservations.generic_resources:
        if resource.HasField("named"):
            desired[resource.named.kind] += 1
        elif resource.discrete.value:
            desired[resource.discrete.kind] += resource.discrete.value
    return desired
