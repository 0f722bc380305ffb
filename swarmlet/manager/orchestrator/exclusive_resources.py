"""Resources that two tasks must not use at the same time: a volume that both write to, a device.

Whether they conflict depends on where the tasks run: a local volume is a different one on every node. Used
by the scheduler and the orchestrators; host ports and reservations concern the scheduler alone.
"""

from __future__ import annotations

from swarmlet.api import pb
from swarmlet.rules.volumes import LOCAL_DRIVERS
from swarmlet.store.tables import volumes_of


def is_exclusive(task: pb.Task) -> bool:
    """Whether the task uses any such resource."""
    return bool(volumes_of(task) or task.spec.container_spec.privileges.devices)


def exclude_each_other(one: pb.Task, other: pb.Task) -> bool:
    """Whether two tasks of one slot, both with a node, cannot run at the same time."""
    if _volumes_everywhere(one) & _volumes_everywhere(other):
        return True
    if one.node_id != other.node_id:
        return False
    return bool(volumes_of(one) & volumes_of(other) or _devices(one) & _devices(other))


def _volumes_everywhere(task: pb.Task) -> frozenset[str]:
    """Those of the task's volumes that are the same on every node."""
    drivers = ((m.source, m.volume_options.driver_config) for m in task.spec.container_spec.mounts)
    # The local driver mounts shares too: `type: nfs, o: addr=...`.
    return volumes_of(task) & {
        source
        for source, driver in drivers
        if driver.name not in LOCAL_DRIVERS or "addr=" in driver.options.get("o", "")
    }


def _devices(task: pb.Task) -> frozenset[str]:
    return frozenset(device.path_on_host for device in task.spec.container_spec.privileges.devices)
