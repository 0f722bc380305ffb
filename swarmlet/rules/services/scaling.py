"""Sets a service's number of replicas, and says how to stop a service that has no fixed number."""

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.modes import is_global

NO_NODE = "node.labels.stopped==never"
"""A constraint that no node meets."""


def set_replicas(spec: pb.ServiceSpec, replicas: int, refusal: str = "") -> None:
    """Sets in `spec` the number of replicas, or a job's completions.

    Raises InvalidArgument for a global service; `refusal`, if given, replaces the default message.
    """
    if is_global(spec.mode):
        refusal = refusal or "scale can only be used with replicated or replicated-job mode"
        raise InvalidArgument(refusal if replicas else f"{refusal}. {how_to_stop(spec)}")
    if spec.mode.HasField("replicated_job"):
        spec.mode.replicated_job.total_completions = replicas
    else:
        spec.mode.replicated.replicas = replicas


def how_to_stop(spec: pb.ServiceSpec) -> str:
    """Returns the commands that stop and start a service without a fixed number of replicas."""
    update, bounds = f"swarmlet service update {spec.name}", spec.mode.replicated.autoscale
    if is_global(spec.mode):
        stop, start = f"{update} --constraint-add {NO_NODE}", f"{update} --constraint-rm {NO_NODE}"
    elif spec.mode.HasField("replicated_job"):
        stop, start = (
            f"{update} --replicas 0",
            f"{update} --replicas {spec.mode.replicated_job.total_completions}",
        )
    else:
        settings = f"min={bounds.min},max={bounds.max},cpu={bounds.cpu_percent}"
        for name, duration_ns in (("interval", bounds.interval_ns), ("window", bounds.window_ns)):
            settings += f",{name}={duration_ns // 10**6}ms" if duration_ns else ""
        stop, start = f"{update} --autoscale off --replicas 0", f"{update} --autoscale {settings}"
    return f'Stop it with "{stop}", and start it again with "{start}"'
