"""Raises the swarm's feature level to the highest that all managers support (see `api.features`).

A manager that is unreachable counts with the level that it last reported. If it returns with an older
version, it cannot apply the log entry that raised the level, and stops there.
"""

from collections.abc import Iterable
from datetime import datetime
from functools import partial

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.manager.reconcile import ClusterController, Step
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange


def feature_level(own_level: int = FEATURE_LEVEL) -> ClusterController:
    """Returns the controller that raises the swarm's feature level.

    `own_level` is the highest level that this manager supports.
    """
    return ClusterController("feature-level", _concerns, partial(_due, own_level))


def raise_before_writing(own_id: str, transaction: Transaction) -> bool:
    """Raises the level as the controller would, and returns whether it did. For `Store.raise_level`.

    This version writes what an old release cannot read, without a check. So that release must find the higher
    level first. The manager `own_id` counts with this version's level, which it may not have reported yet.
    """
    cluster = transaction.view.cluster()
    level = _common_level(FEATURE_LEVEL, (node for node in transaction.view.nodes if node.id != own_id))
    if cluster is None or level <= cluster.feature_level:
        return False
    with transaction.edit(cluster) as changed:
        changed.feature_level = level
    return True


def _concerns(change: ObjectChange) -> bool:
    """Whether the change creates the cluster, or changes the managers or their feature levels."""
    is_first = change.old is None and isinstance(change.new, pb.Cluster)
    return is_first or change.differs(_level_of)


def _due(own_level: int, cluster: pb.Cluster, view: Tables, _: datetime) -> Step | None:
    """Returns a step that raises the feature level to what all managers support, if that is higher."""
    common = _common_level(own_level, view.nodes)

    def raise_level(changed: pb.Cluster) -> None:
        changed.feature_level = common

    return raise_level if common > cluster.feature_level else None


def _common_level(own_level: int, nodes: Iterable[pb.Node]) -> int:
    """Returns the highest level that this manager and the managers among the nodes support."""
    return min([own_level, *(level for level in map(_level_of, nodes) if level is not None)])


def _level_of(value: object) -> int | None:
    """Returns the feature level of a manager, even during promotion or demotion; None for other objects."""
    if isinstance(value, pb.Node) and (
        value.spec.role == pb.NODE_ROLE_MANAGER or value.HasField("manager_status")
    ):
        return value.description.feature_level
    return None
