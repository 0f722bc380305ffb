"""Mounts, and claims of volumes."""

from swarmlet.api import pb
from swarmlet.rules.data.project_files import FOLDER_LABEL
from swarmlet.rules.data.volumes import VolumeKey


def volume(source="data", target="", **fields):
    return pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source=source, target=target or f"/{source}", **fields)


def folder(source="app", labels=None, **fields):
    options = pb.VolumeOptions(labels={FOLDER_LABEL: "", **(labels or {})})
    return volume(source, volume_options=options, **fields)


def path(source="/srv/db", target="", **fields):
    return pb.Mount(type=pb.MOUNT_TYPE_BIND, source=source, target=target or source, **fields)


def claim(name, node_id, replica=1, *, released=False, hostname="", **fields):
    spec = pb.VolumeClaimSpec(
        name=name, replica=replica, node_id=node_id, hostname=hostname or node_id, released=released
    )
    return pb.VolumeClaim(id=VolumeKey(name, replica).claim_id, spec=spec, **fields)


def moving_claim(name, node_id, target):
    return claim(name, node_id, move=pb.VolumeMove(state=pb.VOLUME_MOVE_STATE_COPYING, target_node_id=target))
