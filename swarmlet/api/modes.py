"""The kinds of a service's mode."""

from swarmlet.api import pb


def is_global(mode: pb.ServiceMode) -> bool:
    """Whether the service or job has a task for each node, rather than slots."""
    return mode.WhichOneof("mode") in ("global", "global_job")


def is_job(mode: pb.ServiceMode) -> bool:
    return mode.WhichOneof("mode") in ("replicated_job", "global_job")
