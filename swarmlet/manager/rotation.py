"""Takes the steps of a root CA rotation, each when every node has reported that it is ready for it.

Nodes report this in their descriptions. A node that is down holds the rotation up until it is back or
removed: otherwise it and the other nodes would not accept each other's certificates afterwards.
"""

from __future__ import annotations

from datetime import datetime

from swarmlet.api import pb
from swarmlet.ca import rotation
from swarmlet.manager.reconcile import ClusterController, Step
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange


def _concerns(change: ObjectChange) -> bool:
    if isinstance(change.current, pb.Node):
        return change.differs(lambda node: node.description.tls_info)
    return isinstance(change.current, pb.Cluster)


def _due(cluster: pb.Cluster, view: Tables, _: datetime) -> Step | None:
    root_ca = cluster.root_ca
    if not root_ca.HasField("rotation") or not all(rotation.trusts_next(root_ca, n) for n in view.nodes):
        return None
    if not root_ca.rotation.signs:
        return rotation.enable_signing
    is_done = all(rotation.is_certified_by_next(root_ca, node) for node in view.nodes)
    return rotation.finish if is_done else None


ROOT_ROTATION = ClusterController("root-rotation", _concerns, _due)
