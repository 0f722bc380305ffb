"""The keys of encrypted networks: created with the first such network, and rotated twice a day.

There are up to three: the next key, the one that nodes encrypt with, and the previous one; nodes decrypt with
all of them. So every node has had a key for half a day before any node encrypts with it, and nodes that learn
of a rotation up to half a day early or late can still read each other's packets. This needs half a day
between rotations, so one that is overdue is made only once, however long it was due.

Nodes report the newest key that they can decrypt with: a rotation waits up to another half day for nodes that
are up and lack the next key. They also report when a key has encrypted so many packets that it will not last:
if no node lacks the next key, the keys are then rotated at once.

No key is ever logged.
"""

import os
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from swarmlet.api import networks, pb
from swarmlet.manager.reconcile import ClusterController, Step
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

ROTATION = timedelta(hours=12)
KEYS_MAX = 3
SECRET_BYTES = 32


def _affects_key_rotation(change: ObjectChange) -> bool:
    match change.current:
        case pb.Network() as network:
            return networks.is_encrypted(network)
        case pb.Node():
            return change.differs(_facts)
        case pb.Cluster():
            return change.differs(lambda cluster: cluster.overlay_keys)
    return False


def _facts(node: pb.Node) -> object:
    """Returns the node's fields on which the time of the next overlay key rotation depends."""
    engine = node.description.engine
    return node.status.state, engine.overlay_key, engine.worn_overlay_key


def rotated(
    keys: pb.OverlayKeys, now: datetime, random_bytes: Callable[[int], bytes] = os.urandom
) -> pb.OverlayKeys:
    """The keys after the next rotation, or the first ones if there are none. Does not change `keys`."""
    kept_keys = list(keys.keys)[1 - KEYS_MAX :]
    clock = kept_keys[-1].clock if kept_keys else 0
    for _ in range(1 if kept_keys else KEYS_MAX - 1):
        clock += 1
        kept_keys.append(pb.OverlayKey(clock=clock, secret=random_bytes(SECRET_BYTES)))
    # The last one is for later: not every node has it yet.
    changed = pb.OverlayKeys(keys=kept_keys, primary=kept_keys[-2].clock)
    changed.rotated_at.FromDatetime(now)
    return changed


def _due(cluster: pb.Cluster, view: Tables, now: datetime) -> Step | datetime | None:
    """Returns the step that is due for the overlay keys, or the time of their next rotation.

    Returns None without an encrypted network.
    """
    if not any(networks.is_encrypted(network) for network in view.networks):
        return None

    def rotate(changed: pb.Cluster) -> None:
        changed.overlay_keys.CopyFrom(rotated(cluster.overlay_keys, now))

    def count_from_now(changed: pb.Cluster) -> None:
        changed.overlay_keys.rotated_at.FromDatetime(now)

    if cluster.overlay_keys.rotated_at.ToDatetime(UTC) > now:
        # By a clock that was ahead: the next rotation would be late by as much as that was.
        return count_from_now
    at = _rotation_at(cluster.overlay_keys, view, now)
    return at if at > now else rotate


def _rotation_at(keys: pb.OverlayKeys, view: Tables, now: datetime) -> datetime:
    """Returns when the keys have to be made or changed."""
    if not keys.keys:
        return now
    usual = keys.rotated_at.ToDatetime(UTC) + ROTATION
    engines = [node.description.engine for node in view.nodes if node.status.state == pb.NODE_STATE_READY]
    is_worn = any(engine.worn_overlay_key == keys.primary for engine in engines)
    if any(0 < engine.overlay_key < keys.keys[-1].clock for engine in engines):
        # A node could not decrypt what is encrypted with the next key. One that reports no key never will.
        return usual + ROTATION
    return now if is_worn else usual


OVERLAY_KEYS = ClusterController("overlay-keys", _affects_key_rotation, _due)
