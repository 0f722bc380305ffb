"""Takes the steps of a root CA rotation, each when every node has reported that it is ready for it.

Nodes report this in their descriptions. A node that is down holds the rotation up until it is back or
removed: otherwise it and the other nodes would not accept each other's certificates afterwards. The entry
of an unfinished join most likely has no host that could come back, so it is removed once its time is over.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.ca import rotation
from swarmlet.manager.reconcile import ClusterController, Key, ReconcilePlan, Step, edit
from swarmlet.rules.nodes.joins import is_unfinished_join
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

JOIN_TIMEOUT = timedelta(seconds=60)
"""From a node's first certificate to its first session: as long as `swarm join` waits."""


def _affects_root_rotation(change: ObjectChange) -> bool:
    if isinstance(change.current, pb.Node):
        return change.differs(lambda node: node.description.tls_info)
    return isinstance(change.current, pb.Cluster)


def _due(cluster: pb.Cluster, view: Tables, _: datetime) -> Step | None:
    """Returns the next step of the root CA rotation once all nodes are prepared for it; else None."""
    root_ca = cluster.root_ca
    if not root_ca.HasField("rotation") or not all(rotation.trusts_next(root_ca, n) for n in view.nodes):
        return None
    if not root_ca.rotation.signs:
        return rotation.enable_signing
    is_done = all(rotation.is_certified_by_next(root_ca, node) for node in view.nodes)
    return rotation.finish if is_done else None


ROOT_ROTATION = ClusterController("root-rotation", _affects_root_rotation, _due)


class UnfinishedJoins:
    """Removes the entries of unfinished joins that hold a rotation up. Its one key is "all".

    Without a rotation they stay: a host behind a closed port still connects when that is opened.
    """

    name = "unfinished-joins"

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        is_new_node = change.old is None and isinstance(change.new, pb.Node)
        return ["all"] if is_new_node or isinstance(change.current, pb.Cluster) else []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        return ["all"]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        plan = ReconcilePlan()
        if not _is_rotating(view):
            return plan
        for node in filter(is_unfinished_join, view.nodes):
            deadline = ClockSteps(view).time_of(node, node.created_at) + JOIN_TIMEOUT
            if deadline <= now:
                plan.edits.append(_remove_unfinished_join(node.id))
            else:
                plan.requeue_at(deadline)
        return plan


@edit
def _remove_unfinished_join(tx: Transaction, node_id: str) -> None:
    node = tx.get(pb.Node, node_id)
    if node is not None and is_unfinished_join(node) and _is_rotating(tx.view):
        tx.delete(pb.Node, node_id)


def _is_rotating(view: Tables) -> bool:
    cluster = view.cluster()
    return cluster is not None and cluster.root_ca.HasField("rotation")
