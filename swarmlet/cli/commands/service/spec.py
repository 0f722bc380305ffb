"""Builds from the flags of `service create` the ServiceSpec that Docker's client would send.

`Flags` holds the flags' values by parameter name; absent flags are None or (). Nothing here fills in the
cluster's defaults or resolves names: control does.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from swarmlet.api import pb
from swarmlet.api.defaults import RESTART_DELAY_NS, UPDATE_MONITOR_NS
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.jobs import job_of, schedule_of
from swarmlet.api.modes import is_job
from swarmlet.cli.commands.service.privileges import set_privileges
from swarmlet.client.errors import CliError
from swarmlet.client.requests import set_given, warn
from swarmlet.registry.reference import with_tag
from swarmlet.rules.services.privileges import capabilities
from swarmlet.util.textfile import decode, read_small_file
lazy from swarmlet.compose.diagnostics import Diagnostics
lazy from swarmlet.compose.envfile import variables_in

AUTOSCALE_REFUSAL = "autoscale can only be used with replicated mode"

type Flags = Mapping[str, Any]

# These map a flag's name to the field that takes its value unchanged.
_HEALTH = {
    "health_interval": "interval_ns",
    "health_timeout": "timeout_ns",
    "health_retries": "retries",
    "health_start_period": "start_period_ns",
    "health_start_interval": "start_interval_ns",
}
SERVICE = {"follow_image": "follow_image_ns", "no_port_check": "no_port_check"}
CONTAINER = {
    "hostname": "hostname",
    "init": "init",
    "workdir": "dir",
    "user": "user",
    "stop_signal": "stop_signal",
    "tty": "tty",
    "read_only": "read_only",
    "isolation": "isolation",
    "oom_score_adj": "oom_score_adj",
    "stop_grace_period": "stop_grace_period_ns",
}
PLACEMENT = {
    "replicas_max_per_node": "max_replicas",
    "pin_volumes": "pin_volumes",
    "single_writer": "single_writer",
    "sticky_volumes": "sticky_volumes",
    "sticky_wait": "sticky_wait_ns",
}
_RESTART = {
    "restart_condition": "condition",
    "restart_delay": "delay_ns",
    "restart_max_attempts": "max_attempts",
    "restart_max_delay": "max_delay_ns",
    "restart_window": "window_ns",
}
_ROLLOUT = {
    "parallelism": "parallelism",
    "delay": "delay_ns",
    "monitor": "monitor_ns",
    "failure_action": "failure_action",
    "max_failure_ratio": "max_failure_ratio",
    "order": "order",
}
_BACKUP = {
    "backup_timezone": "time_zone",
    "backup_database": "database",
    "backup_command": "command",
    "backup_restore_command": "restore_command",
    "backup_stop": "stop",
    "backup_timeout": "timeout_ns",
}
_SCHEDULE = {
    "cron": "cron",
    "cron_timezone": "time_zone",
    "cron_concurrency": "concurrency",
    "cron_missed": "missed",
    "cron_timeout": "timeout_ns",
}


def build_spec(flags: Flags, image: str, args: Sequence[str]) -> pb.ServiceSpec:
    """Builds a new service's spec from the flags. Raises CliError for flags that contradict each other."""
    spec = pb.ServiceSpec(name=flags["name"] or "", mode=_mode(flags))
    set_schedule(spec.mode, flags)
    spec.labels.update(key_values(flags["label"]))
    spec.endpoint_spec.mode = pb.ENDPOINT_MODE_VIP
    set_given(spec.endpoint_spec, flags, {"endpoint_mode": "mode"})
    for ports in flags["publish"]:
        spec.endpoint_spec.ports.extend(ports)
    spec.endpoint_spec.routes.extend(flags["route"])
    set_rollouts(spec, flags)
    set_budget(spec, flags)
    set_given(spec, flags, SERVICE)
    set_backup(spec, flags)
    task = spec.task_template
    _fill_container(task.container_spec, flags, image, args)
    set_resources(task.resources, flags)
    task.resources.limits.SetInParent()
    task.resources.reservations.SetInParent()
    task.resources.reservations.generic_resources.extend(flags["generic_resource"])
    set_restart(spec, flags)
    task.placement.SetInParent()
    task.placement.constraints.extend(flags["constraint"])
    task.placement.preferences.extend(flags["placement_pref"])
    set_given(task.placement, flags, PLACEMENT)
    set_log_driver(task, flags)
    task.networks.extend(sorted(flags["network"], key=lambda network: str(network.target)))
    return spec


def _fill_container(container: pb.ContainerSpec, flags: Flags, image: str, args: Sequence[str]) -> None:
    container.image = with_tag(image)
    container.args.extend(args)
    container.command.extend(flags["entrypoint"] or ())
    container.env.extend(environment(flags["env_file"], flags["env"]))
    container.labels.update(key_values(flags["container_label"]))
    container.groups.extend(flags["group"])
    container.mounts.extend(flags["mount"])
    container.hosts.extend(flags["host"])
    # Docker's client always sends it.
    container.init = False
    container.dns_config.SetInParent()
    container.dns_config.nameservers.extend(flags["dns"])
    container.dns_config.search.extend(flags["dns_search"])
    container.dns_config.options.extend(flags["dns_option"])
    container.sysctls.update(key_values(flags["sysctl"]))
    container.ulimits.extend(sorted({u.name: u for u in flags["ulimit"]}.values(), key=lambda u: str(u.name)))
    container.secrets.extend(_distinct(flags["secret"], "secret"))
    container.configs.extend(_distinct(flags["config"], "config"))
    added = capabilities(flags["cap_add"])
    container.capability_add.extend(sorted(added))
    container.capability_drop.extend(sorted(capabilities(flags["cap_drop"]) - added))
    set_given(container, flags, CONTAINER)
    set_privileges(container, flags)
    if flags["device"]:
        container.privileges.devices.extend(flags["device"])
    set_health(container, flags)


def _is_any_given(flags: Flags, names: Iterable[str]) -> bool:
    return any(flags[flag] is not None for flag in names)


def set_autoscale(mode: pb.ServiceMode, autoscale: pb.Autoscale) -> None:
    """Sets autoscaling, and brings the replicas within its bounds. A maximum of 0 turns it off."""
    if mode.WhichOneof("mode") != "replicated":
        raise CliError(AUTOSCALE_REFUSAL)
    if not autoscale.max:
        mode.replicated.ClearField("autoscale")
        return
    mode.replicated.autoscale.CopyFrom(autoscale)
    mode.replicated.replicas = min(max(mode.replicated.replicas, autoscale.min), autoscale.max)


def _mode(flags: Flags) -> pb.ServiceMode:
    """Builds the service mode from --mode, --replicas and related flags. Raises CliError if they conflict."""
    mode = flags["mode"] or "replicated"
    replicas, concurrent = flags["replicas"], flags["max_concurrent"]
    if mode not in ("replicated", "global", "replicated-job", "global-job"):
        raise CliError(
            f"Unknown mode: {mode}, only replicated, global, replicated-job and global-job supported"
        )
    if mode.startswith("global") and replicas is not None:
        raise CliError("replicas can only be used with replicated or replicated-job mode")
    if mode.startswith("global") and flags["replicas_max_per_node"]:
        raise CliError("replicas-max-per-node can only be used with replicated or replicated-job mode")
    if mode != "replicated" and flags["autoscale"]:
        raise CliError(AUTOSCALE_REFUSAL)
    if mode != "replicated-job" and concurrent is not None:
        raise CliError("max-concurrent can only be used with replicated-job mode")
    if mode == "global":
        mode_message = pb.ServiceMode()
        # A keyword of Python: the field can only be named in a string.
        getattr(mode_message, "global").SetInParent()
        return mode_message
    if mode == "global-job":
        return pb.ServiceMode(global_job=pb.GlobalJobMode())
    if mode == "replicated":
        mode_message = pb.ServiceMode(replicated=pb.ReplicatedMode(replicas=replicas))
        if flags["autoscale"]:
            set_autoscale(mode_message, flags["autoscale"])
        return mode_message
    return pb.ServiceMode(
        replicated_job=pb.ReplicatedJobMode(
            max_concurrent=replicas if concurrent is None else concurrent, total_completions=replicas
        )
    )


def set_schedule(mode: pb.ServiceMode, flags: Flags) -> None:
    """Applies the --cron* flags. Raises CliError if the service is no job, or would have no schedule."""
    if not _is_any_given(flags, _SCHEDULE):
        return
    if not is_job(mode):
        raise CliError("cron can only be used with replicated-job or global-job mode")
    job = job_of(mode)
    if flags["cron"] is None and not job.HasField("schedule"):
        raise CliError(
            "cron-concurrency, cron-missed, cron-timeout and cron-timezone can only be used with cron: "
            "give the schedule with --cron"
        )
    job.schedule.SetInParent()
    set_given(job.schedule, flags, _SCHEDULE)


def environment(files: Sequence[str], entries: Iterable[str]) -> list[str]:
    """Merges env files and then `entries` into one list; the last value of a name wins. Raises CliError."""
    variables: dict[str, str] = {}
    for entry in (*_env_files(files), *entries):
        name = entry.partition("=")[0]
        if variables.get(name) != entry:
            variables.pop(name, None)
            variables[name] = entry
    return list(variables.values())


def _env_files(paths: Sequence[str]) -> Iterable[str]:
    """Yields the NAME=VALUE entries of these env files. Raises CliError."""
    if not paths:
        return
    for path in paths:
        findings = Diagnostics()
        try:
            text = decode(read_small_file(path), path)
            yield from variables_in(text, path, os.environ, findings)
            findings.check()
        except OSError as error:
            raise CliError(f"open {path}: {error.strerror}") from None
        except (ValueError, InvalidArgument) as error:
            raise CliError(str(error)) from None
        warn(findings.warnings())


def set_health(container: pb.ContainerSpec, flags: Flags) -> None:
    """Applies --health-* and --no-healthcheck. Raises CliError if both are given."""
    health = container.healthcheck
    is_changed = _is_any_given(flags, ("health_cmd", *_HEALTH))
    if flags["no_healthcheck"]:
        if is_changed:
            raise CliError("--no-healthcheck conflicts with --health-* options")
        health.CopyFrom(pb.HealthConfig(test=["NONE"]))
    elif is_changed or flags["no_healthcheck"] is not None:
        if list(health.test) == ["NONE"]:
            del health.test[:]
        if flags["health_cmd"] is not None:
            health.test[:] = ["CMD-SHELL", flags["health_cmd"]] if flags["health_cmd"] else []
        set_given(health, flags, _HEALTH)


def set_resources(resources: pb.ResourceRequirements, flags: Flags) -> None:
    limits = {"limit_cpu": "nano_cpus", "limit_memory": "memory_bytes", "limit_pids": "pids"}
    set_given(resources.limits, flags, limits)
    set_given(resources.reservations, flags, {"reserve_cpu": "nano_cpus", "reserve_memory": "memory_bytes"})
    set_given(resources, flags, {"memory_swap": "swap_bytes", "memory_swappiness": "memory_swappiness"})
    if flags["limit_memory"] == 0 and not flags["memory_swap"]:
        # Swap can only be limited in addition to memory.
        resources.ClearField("swap_bytes")


def set_restart(spec: pb.ServiceSpec, flags: Flags) -> None:
    """Applies the --restart-* flags, on top of the default policy if the task has none."""
    if not _is_any_given(flags, _RESTART):
        return
    policy = spec.task_template.restart_policy
    if not spec.task_template.HasField("restart_policy"):
        policy.condition = pb.RESTART_CONDITION_ANY
        policy.max_attempts = 0
        # A stored delay would count as the user's choice, and keep a scheduled job from backing off.
        if not flags["cron"] and schedule_of(spec.mode) is None:
            policy.delay_ns = RESTART_DELAY_NS
    set_given(policy, flags, _RESTART)


def set_rollouts(spec: pb.ServiceSpec, flags: Flags) -> None:
    """Applies the update, rollback, canary and pre-start flags. Raises CliError for a job's rollout flags."""
    for prefix, config in (("update", spec.update_config), ("rollback", spec.rollback_config)):
        fields = {f"{prefix}_{flag}": name for flag, name in _ROLLOUT.items()}
        if not _is_any_given(flags, fields):
            continue
        if is_job(spec.mode):
            raise CliError("update and rollback configuration is not supported for jobs")
        if not spec.HasField(f"{prefix}_config"):  # type: ignore[arg-type]
            config.parallelism = 1
            config.monitor_ns = UPDATE_MONITOR_NS
        set_given(config, flags, fields)
    if flags["update_canary"] == 0:
        spec.ClearField("canary")
    set_given(spec.canary, flags, {"update_canary": "tasks", "update_canary_wait": "wait_ns"})
    if flags["pre_start"]:
        del spec.pre_start.steps[:]
        spec.pre_start.steps.extend(pb.PreStartStep(args=words) for words in flags["pre_start"] if words)
        if not spec.pre_start.steps:
            spec.ClearField("pre_start")
    set_given(spec.pre_start, flags, {"pre_start_timeout": "timeout_ns"})


def set_budget(spec: pb.ServiceSpec, flags: Flags) -> None:
    """Applies --max-unavailable and its group. Raises CliError for a group without a limit."""
    if flags["max_unavailable"] == "off":
        spec.ClearField("disruption_budget")
    else:
        set_given(spec.disruption_budget, flags, {"max_unavailable": "max_unavailable"})
    if spec.HasField("disruption_budget"):
        set_given(spec.disruption_budget, flags, {"max_unavailable_group": "group"})
    elif flags["max_unavailable_group"]:
        raise CliError("--max-unavailable-group needs --max-unavailable: how many replicas may be missing")


def set_backup(spec: pb.ServiceSpec, flags: Flags) -> None:
    """Applies the --backup-* flags. A database dump and the other backup methods replace each other."""
    if flags["backup_cron"] == "":
        # Most likely a variable that is not set.
        raise CliError('--backup-cron needs a schedule, or "off"')
    if flags["backup_cron"] == "off":
        spec.ClearField("backup")
    else:
        set_given(spec.backup, flags, {"backup_cron": "cron"})
    if flags["backup_database"]:
        for field in ("command", "restore_command", "stop"):
            spec.backup.ClearField(field)
    elif flags["backup_command"] or flags["backup_stop"]:
        spec.backup.ClearField("database")
    set_given(spec.backup, flags, _BACKUP)


def set_log_driver(task: pb.TaskSpec, flags: Flags) -> None:
    if flags["log_driver"]:
        task.log_driver.CopyFrom(pb.Driver(name=flags["log_driver"], options=key_values(flags["log_opt"])))


def key_values(entries: Iterable[str]) -> dict[str, str]:
    """Parses `KEY=VALUE` or `KEY` alone, which has an empty value."""
    return {key: value for key, _, value in (entry.partition("=") for entry in entries)}


def _distinct(references: Sequence[Any], what: str) -> Sequence[Any]:
    """Returns the secret or config references unchanged. Raises CliError if two have the same target."""
    targets: set[str] = set()
    for reference in references:
        if reference.file.name in targets:
            name = getattr(reference, f"{what}_name")
            raise CliError(f"duplicate {what} target for {name} not allowed")
        targets.add(reference.file.name)
    return references
