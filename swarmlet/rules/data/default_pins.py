"""Which volumes are pinned although nobody has asked: that of a database with one replica. Pure.

Docker's stack files do not expect claims, so such a *default pin* holds only services with one replica
that have made no choice. It is not stored in the spec, and so applies to every client and earlier revision.
"""

from swarmlet.api import pb
from swarmlet.rules.data.data_directories import data_directory, database_mounts
from swarmlet.rules.data.database_programs import runs_server
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.volumes import local_mounts

PIN_LABEL = "swarmlet.pin-volumes"
"""A service label. The value "false" turns default pins off, for clients that cannot set `pin_volumes`."""


def has_pin_choice(spec: pb.ServiceSpec) -> bool:
    """Whether the service says if its tasks stay with their volumes."""
    placement = spec.task_template.placement
    return (
        placement.HasField("pin_volumes") or placement.sticky_volumes or spec.labels.get(PIN_LABEL) == "false"
    )


def accepts_default_pins(spec: pb.ServiceSpec) -> bool:
    """Whether default pins may hold the service. Several replicas may want a copy on each node."""
    replicated = spec.mode.replicated
    replicas = max(replicated.replicas, replicated.stopped_replicas, replicated.autoscale.max)
    return replicas <= 1 and not has_pin_choice(spec)


def default_pins(spec: pb.ServiceSpec) -> list[pb.Mount]:
    """Returns the mounts of the local volumes that the service pins by default.

    If its data directory is known, its other volumes are left out: servers share sockets and archives.
    """
    if not spec.mode.HasField("replicated") or not accepts_default_pins(spec):
        return []
    task = spec.task_template
    is_database = bool(spec.backup.database) or runs_server(task.container_spec)
    directory = data_directory(task, is_database=is_database)
    mounts = [directory.mount] if directory else database_mounts(task, is_database=is_database)
    return [mount for mount in local_mounts(task) if mount in mounts and not is_folder(mount)]
