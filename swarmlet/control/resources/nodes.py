"""Nodes: listed, labelled, drained, promoted, demoted and removed from the cluster."""

from contextlib import suppress

from swarmlet.api import pb
from swarmlet.api.enum_names import by_word
from swarmlet.api.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound
from swarmlet.api.releases import describe_too_old, runs_too_old
from swarmlet.control import filters
from swarmlet.control.base import ControlBase
from swarmlet.control.references import find_node
from swarmlet.raft.membership import LOSS_OF_QUORUM, fault_tolerance_warning, keeps_majority
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import Transaction

_FILTERS = frozenset({"id", "name", "label", "node.label", "role", "membership"})


class Nodes(ControlBase):
    def _find_node(self, view: Tables, reference: str, *, skips_former: bool = False) -> pb.Node:
        """Finds a node by id, name, hostname or "self". Raises NotFound or InvalidArgument.

        With `skips_former`, the hostname of a host that has rejoined means its new node; else it is
        ambiguous.
        """
        return find_node(view, reference, own_id=self.consensus.node_id, skips_former=skips_former)

    async def list_nodes(self, request: pb.ListNodesRequest) -> pb.ListNodesResponse:
        desired = filters.read_filters(request.filters, _FILTERS)
        roles = filters.read_words(desired, "role", by_word(pb.NodeRole))
        memberships = filters.read_words(desired, "membership", filters.MEMBERSHIPS)
        nodes = [
            node
            for node in self.store.view.nodes
            if filters.has_prefix(node.id, desired.get("id", ()))
            and filters.has_prefix(node.description.hostname, desired.get("name", ()))
            and filters.has_labels(node.description.engine.labels, desired.get("label", ()))
            and filters.has_labels(node.spec.labels, desired.get("node.label", ()))
            and (not roles or node.spec.role in roles)
            and (not memberships or True in memberships)
        ]
        response = pb.ListNodesResponse()
        await self._add_all(response.nodes, nodes)
        return response

    async def get_node(self, request: pb.GetNodeRequest) -> pb.GetNodeResponse:
        node = self._find_node(self.store.view, request.reference, skips_former=request.skips_former)
        return pb.GetNodeResponse(node=self._shown(node))

    async def update_node(self, request: pb.UpdateNodeRequest) -> pb.UpdateNodeResponse:
        if request.spec.role not in pb.NodeRole.values():
            raise InvalidArgument(f"invalid Role: {request.spec.role}")
        if request.spec.availability not in pb.NodeAvailability.values():
            raise InvalidArgument(f"invalid Availability: {request.spec.availability}")
        warning = ""
        requested_for = pb.Node(id=request.node_id)
        if request.spec.role == pb.NODE_ROLE_WORKER:
            await self._probe_before_demotion(request.node_id)

        def update(transaction: Transaction) -> None:
            nonlocal requested_for, warning
            requested_for = current = self._find_node(transaction.view, request.node_id)
            if not transaction.view.nodes.is_spec_of(current, request.version):
                raise Conflict("update out of sequence")
            was_manager = current.spec.role == pb.NODE_ROLE_MANAGER
            if was_manager and request.spec.role == pb.NODE_ROLE_WORKER:
                warning = self._check_demotion(transaction.view, current, is_forced=request.force)
            elif request.spec.role == pb.NODE_ROLE_MANAGER and not was_manager:
                _check_version(transaction.view, current)
            if request.spec != current.spec:
                with transaction.edit(current) as changed:
                    changed.spec.CopyFrom(request.spec)

        left_behind = [] if request.losses_shown else await self._loss_warnings(update)
        index = await self._commit(request.operation_id, update)
        try:
            node = self._find_node(self.store.view, requested_for.id)
        except NotFound:
            # The update succeeded, but the node was removed afterwards, possibly before this retry.
            node = requested_for
        warnings = [warning, *left_behind] if warning else left_behind
        return pb.UpdateNodeResponse(node=self._shown(node), index=index, warnings=warnings)

    async def remove_node(self, request: pb.RemoveNodeRequest) -> pb.RemoveNodeResponse:
        def remove(transaction: Transaction) -> None:
            node = self._find_node(transaction.view, request.node_id)
            if self.consensus.may_vote(node.id):
                raise FailedPrecondition(
                    f"node {node.id} is a cluster manager and is a member of the raft cluster. "
                    "It must be demoted to worker before removal"
                )
            if node.status.state == pb.NODE_STATE_READY and not request.force:
                raise FailedPrecondition(f"node {node.id} is not down and can't be removed")
            transaction.delete(pb.Node, node.id)

        warnings = [] if request.losses_shown else await self._loss_warnings(remove)
        index = await self._commit(request.operation_id, remove)
        return pb.RemoveNodeResponse(index=index, warnings=warnings)

    async def _probe_before_demotion(self, reference: str) -> None:
        """If the node is a manager, waits until the leader knows whether the others have a majority."""
        with suppress(NotFound):
            node = self._find_node(self.store.view, reference)
            if node.spec.role == pb.NODE_ROLE_MANAGER:
                await self.consensus.probe(self._staying(node))

    def _staying(self, demoted: pb.Node) -> frozenset[str]:
        """Returns the ids of the managers that keep their votes after the node's demotion.

        That leaves out members that are demoted already, and promoted nodes that have yet to join Raft.
        """
        nodes = filter(None, (self.store.view.nodes.get(member.node_id) for member in self.consensus.members))
        return frozenset(node.id for node in nodes if node.spec.role == pb.NODE_ROLE_MANAGER) - {demoted.id}

    def _check_demotion(self, view: Tables, node: pb.Node, *, is_forced: bool) -> str:
        """Checks a demotion, and returns its warning, if any.

        Raises FailedPrecondition if the managers would lose their majority.
        """
        managers = {candidate.id for candidate in view.nodes if candidate.spec.role == pb.NODE_ROLE_MANAGER}
        members = {member.node_id for member in self.consensus.members}
        staying = self._staying(node)
        if len(managers) == 1 or (node.id in members and not staying):
            raise FailedPrecondition("attempting to demote the last manager of the swarm")
        if node.id not in members or keeps_majority(staying, self.consensus.reachable()):
            return fault_tolerance_warning(len(staying)) if node.id in members else ""
        missing = sorted(map(view.hostname, staying - self.consensus.reachable()))
        state = (
            f"of the {len(staying)} other managers only {len(staying) - len(missing)} can be reached"
            f" (not {', '.join(missing)})"
        )
        if is_forced:
            return (
                f"{state}: the node is a worker as soon as a majority of them is back, "
                "until then it keeps its vote"
            )
        raise FailedPrecondition(
            f"{LOSS_OF_QUORUM}: {state}. Bring them back or demote those that are lost first; "
            'with "swarmlet node demote --force" this node is demoted as soon as the others can do without it'
        )


def _check_version(view: Tables, node: pb.Node) -> None:
    """Raises FailedPrecondition if the node's version is too old for the cluster's state."""
    if runs_too_old(node):
        raise FailedPrecondition(f"{describe_too_old([node])} Upgrade that node first.")
    node_level = node.description.feature_level
    # Before its first session nothing is known of a node.
    if node.description.HasField("engine") and node_level < view.feature_level:
        raise FailedPrecondition(
            f"node {node.id} cannot be a manager: the state of the swarm has feature level "
            f"{view.feature_level}, and its version of Swarmlet supports none above {node_level}; "
            "upgrade it first"
        )
