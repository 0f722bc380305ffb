"""The swarm's nodes as a client has listed them."""

from collections.abc import Callable, Iterator, Mapping

from swarmlet.api import pb


class ListedNodes:
    """Implements `rules.rollouts.replicas.Nodes`. Calls `list_nodes` only when a node is asked for."""

    def __init__(self, list_nodes: Callable[[], Mapping[str, pb.Node]]) -> None:
        self._list_nodes = list_nodes

    def get(self, node_id: str, /) -> pb.Node | None:
        return self._list_nodes().get(node_id)

    def __iter__(self) -> Iterator[pb.Node]:
        return iter(self._list_nodes().values())
