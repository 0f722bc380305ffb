"""Nodes whose id is their hostname, and one set with a node in each condition."""

from swarmlet.api import pb
from swarmlet.store.store import Store
from swarmlet.store.tables import StoredObject
from tests.builders import a_node, make_store

DOWN = {"state": pb.NODE_STATE_DOWN}
DRAINED = {"availability": pb.NODE_AVAILABILITY_DRAIN}


def node(name, **fields):
    return a_node(name, id=name, **fields)


def nodes(names, zone=""):
    return [node(name, labels={"zone": zone}) for name in names]


def host(name, *volumes, shares=(), superseded=(), unwritten=(), **fields):
    """Builds a node that reports these volumes. `unwritten` names project folders without data."""
    node = a_node(name, **{"id": name, **fields})
    node.description.feature_level = 7
    inventory = pb.VolumeInventory(
        names=[*volumes, *superseded, *unwritten],
        is_complete=True,
        keeps_folders=True,
        shared_mounts=shares,
        superseded=[pb.VolumeMark(name=volume, successor="n9") for volume in superseded],
        folders=[pb.ProjectFolder(name=volume) for volume in unwritten],
    )
    node.description.volumes.CopyFrom(inventory)
    return node


NODES = {
    member.id: member
    for member in (
        *(node(name) for name in "abc"),
        node("down", state=pb.NODE_STATE_DOWN),
        node("unknown", state=pb.NODE_STATE_UNKNOWN),
        node("disconnected", state=pb.NODE_STATE_DISCONNECTED),
        node("paused", availability=pb.NODE_AVAILABILITY_PAUSE),
        node("drained", availability=pb.NODE_AVAILABILITY_DRAIN),
        node("halting", description={"departure": {"is_shutdown": True}}),
    )
}
"""Nodes by id, which is also the hostname. "a", "b" and "c" are ready and active."""


def with_nodes(*objects: StoredObject) -> Store:
    return make_store(*NODES.values(), *objects)
