"""Writes the defaults of a service into its spec, to show them to people.

Specs are stored as they were given, because updates compare them and a later release may have other
defaults. Docker shows the same ones.
"""

from swarmlet.api import pb

ACME_DIRECTORIES = {
    "letsencrypt": "https://acme-v02.api.letsencrypt.org/directory",
    "letsencrypt-staging": "https://acme-staging-v02.api.letsencrypt.org/directory",
}
CLUSTER_NAME = "default"
"""The only name that a swarm can have, as in Docker."""
RESTART_DELAY_NS = 5 * 10**9
UPDATE_MONITOR_NS = 5 * 10**9
PRE_START_TIMEOUT_NS = 600 * 10**9
STICKY_WAIT_NS = 300 * 10**9
STOP_GRACE_PERIOD_NS = 10 * 10**9


def monitor_ns_of(config: pb.UpdateConfig) -> int:
    """Returns the monitor time of an update's or a rollback's settings."""
    return config.monitor_ns if config.HasField("monitor_ns") else UPDATE_MONITOR_NS


def with_defaults(service: pb.Service) -> pb.Service:
    """The service with every default in its spec."""
    full_service = pb.Service()
    full_service.CopyFrom(service)
    task = full_service.spec.task_template
    if not task.container_spec.HasField("stop_grace_period_ns"):
        task.container_spec.stop_grace_period_ns = STOP_GRACE_PERIOD_NS
    restart = task.restart_policy
    if not restart.HasField("delay_ns"):
        restart.delay_ns = RESTART_DELAY_NS
    if not restart.HasField("max_attempts"):
        restart.max_attempts = 0
    for field in ("update_config", "rollback_config"):
        is_given = full_service.spec.HasField(field)
        config: pb.UpdateConfig = getattr(full_service.spec, field)
        if not is_given:
            config.parallelism = 1
        config.monitor_ns = monitor_ns_of(config)
    return full_service


USAGE_STEP_SECONDS = 30.0
USAGE_POINTS = 121
"""The points in a `UsageSeries`: an hour, including both ends."""
