"""The state of a lab's nodes, as its managers and this machine see it: the same for every kind of lab."""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.errors import FailedPrecondition, SwarmletError, Unavailable
from swarmlet.lab import processes
from swarmlet.lab.client import NodeClient
from swarmlet.lab.layout import Layout, NodeLayout

READY_TIMEOUT_SECONDS = 20.0
VIEW_TIMEOUT_SECONDS = 1.5
"""How long one manager may take to answer."""
_POLL_SECONDS = 0.1


class AlreadyRunning(FailedPrecondition):
    """The node that was to start runs already."""


@dataclass(frozen=True)
class NodeStatus:
    name: str
    host: str
    address: str
    role: str
    state: str
    """"killed", "paused" or "cut" if the lab did that, else the leader's view: "Ready", "Down", ..."""
    leader: bool = False


class ClusterView(ABC):
    def __init__(self, layout: Layout) -> None:
        self.layout = layout

    @abstractmethod
    def _daemons(self) -> dict[str, frozenset[int]]:
        """The processes of this machine that run each node's daemon, by the node's name."""

    @abstractmethod
    def cut_nodes(self) -> frozenset[str]:
        """The names of the nodes that are cut off."""

    def connect(self, name: str) -> NodeClient:
        return NodeClient(self.layout.node(name).socket)

    def live_managers(self) -> list[NodeLayout]:
        """The nodes laid out as managers whose daemon runs and is not frozen; blocking."""
        live = self._live()
        return [node for node in self.layout.managers if node.name in live]

    async def best_manager(self) -> NodeLayout | None:
        """The first live manager that has a leader; without one, the first that is not cut off, if any."""
        live, cut = await asyncio.to_thread(lambda: (self.live_managers(), self.cut_nodes()))
        connected = [node for node in live if node.name not in cut]
        # A manager may not have noticed yet that its leader is lost.
        lost = {node.node_id for node in self.layout.managers if node not in connected}
        for node in connected:
            info = await self.info_of(node)
            if info is not None and info.leader_id and info.leader_id not in lost:
                return node
        promoted = await self._query_promoted(await asyncio.to_thread(self._live) - cut)
        with_leader = [self.layout.node(name) for name, (info, _) in promoted.items() if info.leader_id]
        return next(iter(with_leader or connected or live), None)

    async def info_of(self, node: NodeLayout) -> pb.SwarmInfoResponse | None:
        """The daemon's description of itself; None if it does not answer."""
        try:
            async with NodeClient(node.socket) as client:
                return await client.info(timeout=VIEW_TIMEOUT_SECONDS * self.layout.slowdown)
        except SwarmletError:
            return None

    def is_stopped(self) -> bool:
        """Whether no node runs, as after `lab stop` or a reboot; blocking."""
        return not any(self._daemons().values())

    def paused_nodes(self) -> list[str]:
        """The names of the nodes that are frozen; blocking."""
        return [name for name, pids in self._daemons().items() if any(map(processes.is_stopped, pids))]

    def _live(self) -> frozenset[str]:
        """Returns the names of the nodes whose daemon runs and is not paused."""
        return frozenset(
            name
            for name, pids in self._daemons().items()
            if any(not processes.is_stopped(pid) for pid in pids)
        )

    async def view(self) -> tuple[str, dict[str, pb.Node]]:
        """The cluster's view of its nodes, by name, and the leader's name, "" if it has none.

        The leader's own view if possible, else that of any manager that answers; raises Unavailable
        when none does. Dead nodes cause no delay.
        """
        live, cut = await asyncio.to_thread(lambda: (self._live(), self.cut_nodes()))
        managers = [node for node in self.layout.managers if node.name in live]
        requested = [node for node in managers if node.name not in cut] or managers
        responses = await asyncio.gather(*(self._query_manager(node) for node in requested))
        replies = [response for response in responses if response is not None]
        replies = replies or list((await self._query_promoted(live - cut)).values())
        if not replies:
            raise Unavailable("no manager of the lab answers; `swarmlet lab status` shows its nodes")
        info, nodes = next((reply for reply in replies if reply[0].node_id == reply[0].leader_id), replies[0])
        by_id = {node.node_id: node.name for node in self.layout.nodes if node.node_id}
        by_id |= await asyncio.to_thread(
            lambda: {node.present_id(): node.name for node in self.layout.nodes if node.node_id}
        )
        nodes_by_id = {node.id: node for node in nodes}
        # A node that has joined again may be listed twice. Its present id comes last, and so counts.
        named = {name: nodes_by_id[node_id] for node_id, name in by_id.items() if node_id in nodes_by_id}
        # Others may not have noticed yet that their leader is dead.
        leader = by_id.get(info.leader_id, "")
        return leader if leader in live else "", named

    async def leader(self) -> str:
        """The leader's name; raises Unavailable when no leader answers."""
        name, _ = await self.view()
        if not name:
            raise Unavailable("the lab has no leader right now")
        return name

    async def statuses(self) -> list[NodeStatus]:
        """The state of every node. Works whichever nodes are dead."""
        leader = ""
        swarm_nodes: dict[str, pb.Node] = {}
        with contextlib.suppress(Unavailable):
            leader, swarm_nodes = await self.view()
        daemons, cut = await asyncio.to_thread(lambda: (self._daemons(), self.cut_nodes()))
        return [
            self._status(node, daemons[node.name], swarm_nodes.get(node.name), leader, cut)
            for node in self.layout.nodes
        ]

    async def wait_ready(self, names: Iterable[str], *, timeout: float = READY_TIMEOUT_SECONDS) -> None:
        """Returns when all of `names` are Ready, and the managers among them Reachable.

        Raises Unavailable after `timeout` seconds, naming the missing nodes.
        """
        desired = set(names)
        missing = ", ".join(sorted(desired))
        try:
            async with asyncio.timeout(timeout):
                async for leader, nodes in self._views():
                    late = [name for name in sorted(desired) if not _is_ready(nodes.get(name))]
                    if not late and leader:
                        return
                    missing = ", ".join(late) or "a leader"
        except TimeoutError:
            raise Unavailable(f"not ready after {timeout:.0f} s: {missing}") from None

    async def wait_state(self, name: str, state: pb.NodeState.ValueType, *, timeout: float) -> None:
        """Returns when the leader sees the node in `state`; raises Unavailable after `timeout` seconds."""
        try:
            async with asyncio.timeout(timeout):
                async for leader, nodes in self._views():
                    if leader and name in nodes and nodes[name].status.state == state:
                        return
        except TimeoutError:
            desired = pb.NodeState.Name(state)
            raise Unavailable(f"{name} is not {desired} after {timeout:.0f} s") from None

    async def _query_manager(self, node: NodeLayout) -> tuple[pb.SwarmInfoResponse, list[pb.Node]] | None:
        """Queries a manager for its own info and its list of nodes; None if that fails."""
        timeout = VIEW_TIMEOUT_SECONDS * self.layout.slowdown
        try:
            async with NodeClient(node.socket) as client:
                info, nodes = await asyncio.gather(
                    client.info(timeout=timeout), client.nodes(timeout=timeout)
                )
        except SwarmletError:  # without a leader, in no swarm, or just ending
            return None
        return info, nodes

    async def _query_promoted(
        self, names: frozenset[str]
    ) -> dict[str, tuple[pb.SwarmInfoResponse, list[pb.Node]]]:
        """Queries those of `names` that were laid out as workers; returns the responses of promoted ones."""
        workers = [node for node in self.layout.nodes if node.role == "worker" and node.name in names]
        responses = await asyncio.gather(*(self._query_manager(node) for node in workers))
        return {node.name: response for node, response in zip(workers, responses, strict=True) if response}

    async def _views(self) -> AsyncIterator[tuple[str, dict[str, pb.Node]]]:
        """Polls the cluster's view: leadership and reachability are in no table that could be watched."""
        while True:
            with contextlib.suppress(Unavailable):
                yield await self.view()
            await asyncio.sleep(_POLL_SECONDS * self.layout.slowdown)

    def _status(
        self,
        node: NodeLayout,
        daemon: frozenset[int],
        swarm_node: pb.Node | None,
        leader: str,
        cut: frozenset[str],
    ) -> NodeStatus:
        if not daemon:
            state = "killed"
        elif all(processes.is_stopped(pid) for pid in daemon):
            state = "paused"
        elif node.name in cut:
            state = "cut"
        elif swarm_node is None:
            state = "Unknown"
        else:
            state = word_of(pb.NodeState, swarm_node.status.state).capitalize()
        role = node.role
        if swarm_node is not None:
            role = word_of(pb.NodeRole, swarm_node.spec.role)
        return NodeStatus(node.name, node.host, node.address, role, state, node.name == leader)


def _is_ready(node: pb.Node | None) -> bool:
    """Whether the node is Ready and not departing, and Reachable if it is a manager."""
    if node is None or node.status.state != pb.NODE_STATE_READY or node.description.HasField("departure"):
        return False
    manages = node.spec.role == pb.NODE_ROLE_MANAGER
    return not manages or node.manager_status.reachability == pb.REACHABILITY_REACHABLE
