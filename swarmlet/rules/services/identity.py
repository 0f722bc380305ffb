"""Whether the replicas of a service differ by their slots, as the members of a clustered program do."""

from swarmlet.api import pb

_SLOT = ".Task.Slot"


def has_slot_hostname(spec: pb.TaskSpec) -> bool:
    """Whether the hostname names the slot, so that two tasks of one slot would be the same member."""
    return _SLOT in spec.container_spec.hostname


def has_identity(spec: pb.TaskSpec) -> bool:
    """Whether the hostname or a mount names the slot, so that it matters which slots the service has."""
    return has_slot_hostname(spec) or any(_SLOT in mount.source for mount in spec.container_spec.mounts)
