"""Every key that a Compose file may have for a stack, the kind of its value, and its name in Docker's API.

The format is that of the Compose specification, as far as swarm services support it; other keys of
the specification are ignored with a warning. An unknown key is an error.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from swarmlet.compose import EXTENSION as EXTENSION
from swarmlet.compose import host_settings
from swarmlet.compose.field_types import (
    Count,
    Decimal,
    Duration,
    Environment,
    FileMode,
    Flag,
    Integer,
    Items,
    Limit,
    Location,
    Merged,
    Named,
    Options,
    Pairs,
    Processors,
    Record,
    Scalar,
    Size,
    Switch,
    Text,
    TextOrItems,
    Word,
)
from swarmlet.compose.routes import Route, Routes
from swarmlet.compose.syntax import (
    PROPAGATIONS,
    Attachments,
    Command,
    Dependencies,
    EntryExtension,
    Entrypoint,
    External,
    FileReferences,
    Healthcheck,
    HealthTest,
    Hosts,
    Keyed,
    Logging,
    Mount,
    Port,
    Ports,
    Spread,
    TextOr,
    Ulimit,
    Ulimits,
    split_volume,
)
from swarmlet.compose.yaml_loader import without

DEPRECATED = {
    "container_name": "Setting the container name is not supported.",
    "expose": "Exposing ports is unnecessary - services on the same network can access "
    "each other's containers on any port.",
}
_FORBIDDEN = "volume_driver"
"""An error, not ignored like other keys: without it, the stack would behave differently."""
_WHY_FORBIDDEN = (
    "is not supported for a stack. Instead of setting the volume driver on the service, define a volume "
    "using the top-level `volumes` option and specify the driver there."
)
_UNUSED_IN_SERVICES = (
    *("annotations", "attach", "blkio_config", "build", "cgroup", "cgroup_parent", "cgroupns_mode"),
    *("container_name", "cpu_count", "cpu_percent", "cpu_period", "cpu_quota", "cpu_rt_period"),
    *("cpu_rt_runtime", "cpu_shares", "cpuset", "develop", "device_cgroup_rules", "devices", "domainname"),
    *("expose", "external_links", "gpus", "ipc", "label_file", "links", "mac_address", "mem_swappiness"),
    *("memswap_limit", "models", "network_mode", "oom_kill_disable", "pid", "platform", "post_start"),
    *("pre_stop", "privileged", "provider", "pull_policy", "pull_refresh_after", "runtime"),
    *("security_opt", "shm_size", "storage_opt", "tmpfs", "use_api_socket", "userns_mode", "uts"),
    "volumes_from",
)
_DEPLOY_SHORTHANDS = {
    "cpus": ("deploy", "resources", "limits", "cpus"),
    "mem_limit": ("deploy", "resources", "limits", "memory"),
    "mem_reservation": ("deploy", "resources", "reservations", "memory"),
    "pids_limit": ("deploy", "resources", "limits", "pids"),
    "scale": ("deploy", "replicas"),
}
"""Keys that the Compose specification also allows outside of `deploy`, with their places in `deploy`."""


class _Rollout(Record):
    def to_api(self, value: Mapping[str, Any]) -> dict[str, Any]:
        api_values = {"Parallelism": 1, **super().to_api(value)}
        # Zero means the default, as when it is left out.
        return {**api_values, "Monitor": api_values.get("Monitor") or None}


_ROLLOUT = _Rollout(
    {
        "parallelism": Count(api="Parallelism"),
        "delay": Duration(api="Delay"),
        "failure_action": Word(("pause", "continue", "rollback"), "pause", api="FailureAction"),
        "monitor": Duration(api="Monitor"),
        "max_failure_ratio": Decimal(api="MaxFailureRatio"),
        "order": Word(("start-first", "stop-first"), "stop-first", api="Order"),
    }
)
_AMOUNTS = {"cpus": Processors(api="NanoCPUs"), "memory": Size(api="MemoryBytes")}
_GENERIC_RESOURCE = Record(
    {
        "discrete_resource_spec": Record(
            {"kind": Text(api="Kind"), "value": Integer(api="Value")}, api="DiscreteResourceSpec"
        )
    }
)
DEPLOY = Record(
    {
        "mode": Word(("replicated", "global", "replicated-job", "global-job")),
        "endpoint_mode": Word(("vip", "dnsrr")),
        "replicas": Count(),
        "labels": Pairs(),
        "update_config": replace(_ROLLOUT, api="UpdateConfig"),
        "rollback_config": replace(_ROLLOUT, api="RollbackConfig"),
        "resources": Record(
            {
                "limits": Record({**_AMOUNTS, "pids": Limit(api="Pids")}, api="Limits"),
                "reservations": Record(
                    {**_AMOUNTS, "generic_resources": Items(_GENERIC_RESOURCE, api="GenericResources")},
                    unused=("devices",),
                    api="Reservations",
                ),
            },
            api="Resources",
        ),
        "restart_policy": Record(
            {
                "condition": Word(("any", "on-failure", "none"), api="Condition"),
                "delay": Duration(api="Delay"),
                "max_attempts": Count(api="MaxAttempts"),
                "window": Duration(api="Window"),
            },
            api="RestartPolicy",
        ),
        "placement": Record(
            {
                "constraints": Items(Text(), api="Constraints"),
                "preferences": Items(Record({"spread": Spread(api="Spread")}), api="Preferences"),
                "max_replicas_per_node": Integer(api="MaxReplicas"),
            },
            api="Placement",
        ),
    }
)
_HEALTHCHECK = Healthcheck(
    {
        "test": HealthTest(api="Test"),
        "interval": Duration(api="Interval"),
        "timeout": Duration(api="Timeout"),
        "retries": Count(api="Retries"),
        "start_period": Duration(api="StartPeriod"),
        "start_interval": Duration(api="StartInterval"),
        "disable": Flag(),
    },
    api="Healthcheck",
)
SCHEDULE = Record(
    {
        "cron": Text(api="Cron"),
        "cron_concurrency": Word(("forbid", "allow", "replace"), "forbid", api="Concurrency"),
        "cron_missed": Word(("skip", "run"), "skip", api="Missed"),
        "cron_timeout": Duration(api="Timeout"),
        "cron_timezone": Text(api="TimeZone"),
    }
)
_PRE_START = Items(
    Record(
        {
            "command": Command(api="Args"),
            "entrypoint": Entrypoint(api="Command"),
            "environment": Environment(alone=None, api="Env"),
            "image": Text(api="Image"),
            "per_replica": Flag(),
            "privileged": Flag(api="Privileged"),
            "user": Text(api="User"),
            "working_dir": Text(api="Dir"),
        }
    )
)
EXTRAS = Record(
    {
        "autoscale": Record(
            {
                "min": Count(api="Min"),
                "max": Count(api="Max"),
                "cpu": Count(api="CPU"),
                "interval": Duration(api="Interval"),
                "window": Duration(api="Window"),
            },
            required=("min", "max", "cpu"),
            api="Autoscale",
        ),
        "backup": Record(
            {
                "cron": Text(api="Cron"),
                "timezone": Text(api="TimeZone"),
                "command": Text(api="Command"),
                "database": Text(api="Database"),
                "restore_command": Text(api="RestoreCommand"),
                "stop": Flag(api="Stop"),
                "timeout": Duration(api="Timeout"),
            },
            required=("cron",),
            api="Backup",
        ),
        **SCHEDULE.fields,
        "follow_image": Duration(api="FollowImage"),
        "max_concurrent": Count(api="MaxConcurrent"),
        "max_unavailable": Count(api="MaxUnavailable"),
        "max_unavailable_group": Text(api="Group"),
        "no_port_check": Flag(api="NoPortCheck"),
        "update_canary": Count(api="CanaryTasks"),
        "update_canary_wait": Duration(api="CanaryWait"),
        # Also here, since Docker's client refuses a file that has it among the service's own keys.
        "pre_start": replace(_PRE_START, api="PreStartSteps"),
        "pre_start_timeout": Duration(api="PreStartTimeout"),
        "restart_max_delay": Duration(api="MaxDelay"),
        "routes": Routes(Route(), api="Routes"),
        "pin_volumes": Switch(api="PinVolumes"),
        "single_writer": Switch(api="SingleWriter"),
        "sticky_volumes": Flag(api="StickyVolumes"),
        "sticky_wait": Duration(api="StickyWait"),
        # Also here, since a stack ignores them among the service's own keys, as Docker's does.
        **host_settings.FIELDS,
    }
)
"""A service's `x-swarmlet`: the settings that Docker lacks. Its client accepts any key with the prefix x-."""
MOUNT = Record(
    {
        "type": Word(("volume", "bind", "tmpfs", "npipe", "cluster"), api="Type"),
        "source": Text(api="Source"),
        "target": Text(api="Target"),
        "read_only": Flag(api="ReadOnly"),
        "consistency": Text(api="Consistency"),
        "bind": Record(
            {"propagation": Word(PROPAGATIONS, api="Propagation")},
            unused=("create_host_path", "recursive", "selinux"),
            api="BindOptions",
        ),
        "volume": Record(
            {"nocopy": Flag(api="NoCopy"), "subpath": Text(api="Subpath")},
            unused=("labels",),
            api="VolumeOptions",
        ),
        "tmpfs": Record({"size": Size(api="SizeBytes"), "mode": FileMode(api="Mode")}, api="TmpfsOptions"),
        EXTENSION: EntryExtension(host_settings.BIND_FIELDS),
    },
    required=("type",),
    unused=("image",),
)
FILE_REFERENCE = Record(
    {
        "source": Text(),
        "target": Text(api="Name"),
        "uid": Text(api="UID"),
        "gid": Text(api="GID"),
        "mode": FileMode(api="Mode"),
        "x-archive-part": Integer(api="ArchivePart"),
        "x-writable": Flag(api="Writable"),
    },
    required=("source",),
)
_FILE_OR_NAME = TextOr(FILE_REFERENCE, lambda text: {"source": text})
SECRET_OR_NAME = TextOr(
    Record({**FILE_REFERENCE.fields, EXTENSION: Record({"env": TextOrItems(Text())})}, required=("source",)),
    lambda text: {"source": text},
)
_ENV_FILES = TextOrItems(
    TextOr(
        Record({"path": Text(), "required": Switch()}, required=("path",), unused=("format",)),
        lambda text: {"path": text},
    )
)
_EXTENDS = TextOr(
    Record({"service": Text(), "file": Text()}, required=("service",)), lambda text: {"service": text}
)
_ATTACHMENT = Record(
    {"aliases": Items(Text()), "driver_opts": Pairs()},
    unused=(
        *("gw_priority", "interface_name", "ipv4_address", "ipv6_address", "link_local_ips", "mac_address"),
        "priority",
    ),
)
_DEPENDENCY = Record(
    {
        "condition": Word(("service_started", "service_healthy", "service_completed_successfully")),
        "required": Switch(),
        "restart": Flag(),
    }
)
_PORT_EXTRAS = EntryExtension({"source": Word(("masquerade", "preserve"), "masquerade", api="Source")})


class _PortFields(Record):
    def to_api(self, value: Mapping[str, Any]) -> dict[str, Any]:
        # In host mode the server sees the client's address anyway.
        extras = {} if value.get("mode") == "host" else value.get(EXTENSION, {})
        return super().to_api(value) | _PORT_EXTRAS.to_api(extras)

    def to_file(self, value: Mapping[str, Any]) -> dict[str, Any]:
        extras = _PORT_EXTRAS.to_file(value)
        return super().to_file(value) | ({EXTENSION: extras} if extras else {})


PORT = _PortFields(
    {
        "name": Text(api="Name"),
        "target": Integer(api="TargetPort"),
        "published": Integer(api="PublishedPort"),
        "protocol": Word(("tcp", "udp", "sctp"), "tcp", api="Protocol"),
        "mode": Word(("ingress", "host"), "ingress", api="PublishMode"),
        "host_ip": Text(api="HostIP"),
        EXTENSION: _PORT_EXTRAS,
    },
    unused=("app_protocol",),
)
DNS = Record(
    {
        "dns": TextOrItems(Text(), api="Nameservers"),
        "dns_opt": Items(Text(), api="Options"),
        "dns_search": TextOrItems(Text(), api="Search"),
    }
)
LOGGING = Logging({"driver": Text(api="Name"), "options": Options(api="Options")})


class _Service(Record):
    """A service. Trimming moves its shorthand keys, such as `mem_limit` and `scale`, into `deploy`."""

    def read(self, value: Any, location: Location) -> Any:
        if isinstance(value, dict) and _FORBIDDEN in value:
            location.findings.add((location / _FORBIDDEN).error(_WHY_FORBIDDEN))
        if isinstance(value, dict) and "extends" in value:
            location = replace(location, is_partial=True)
        long_form = super().read(value, location)
        for key, path in _DEPLOY_SHORTHANDS.items():
            amounts = (long_form.get(key), _value_at(long_form, path))
            is_known = None not in amounts and not location.keeps_variables
            if is_known and len(set(map(self.fields[key].to_api, amounts))) > 1:
                (location / key).warn(f"{key} is not used: {'.'.join(path)} wins")
        return long_form

    def extend(self, base: dict[str, Any], override: dict[str, Any]) -> dict[str, Any]:
        # A later shorthand wins over another amount in an earlier `deploy`, which Compose refuses.
        # A limit of zero stands for none, and leaves that amount alone.
        paths = {
            path
            for key, path in _DEPLOY_SHORTHANDS.items()
            if key in override and override[key] != _value_at(base, path)
            if key == "scale" or override[key] not in (0, "0")
        }
        return super().extend(without(base, paths), override)

    def trimmed(self, value: Any) -> Any:
        service = super().trimmed(value)
        for key, path in _DEPLOY_SHORTHANDS.items():
            if isinstance(service, dict) and key in service:
                inner = service
                for step in path[:-1]:
                    inner = inner.setdefault(step, {})
                inner.setdefault(path[-1], service.pop(key))
        return service


def _value_at(content: Any, path: tuple[str, ...]) -> Any:
    for step in path:
        content = content.get(step) if isinstance(content, dict) else None
    return content


SERVICE = _Service(
    {
        "cap_add": Items(Text(), api="CapabilityAdd"),
        "cap_drop": Items(Text(), api="CapabilityDrop"),
        "command": Command(api="Args"),
        "configs": FileReferences(_FILE_OR_NAME, key="source", directory="/"),
        "cpus": Processors(),
        "credential_spec": Record({"config": Text(), "file": Text(), "registry": Text()}),
        "depends_on": Dependencies(_DEPENDENCY),
        "deploy": DEPLOY,
        **DNS.fields,
        "entrypoint": Command(api="Command"),
        "env_file": _ENV_FILES,
        "environment": Environment(alone=None, api="Env"),
        "extends": _EXTENDS,
        "extra_hosts": Hosts(Text(), api="Hosts"),
        "group_add": Items(Scalar(), api="Groups"),
        "healthcheck": _HEALTHCHECK,
        "hostname": Text(api="Hostname"),
        "image": Text(),
        "init": Switch(api="Init"),
        "isolation": Text(api="Isolation"),
        "labels": Pairs(),
        "logging": LOGGING,
        "mem_limit": Size(),
        "mem_reservation": Size(),
        "networks": Attachments(_ATTACHMENT),
        "oom_score_adj": Integer(least=-1000, api="OomScoreAdj"),
        "pids_limit": Limit(),
        "ports": Ports(Port(PORT)),
        "pre_start": _PRE_START,
        "profiles": Items(Text()),
        "read_only": Flag(api="ReadOnly"),
        "restart": Text(),
        "scale": Count(),
        "secrets": FileReferences(SECRET_OR_NAME, key="source", directory="/run/secrets"),
        "stdin_open": Flag(api="OpenStdin"),
        "stop_grace_period": Duration(api="StopGracePeriod"),
        "stop_signal": Text(api="StopSignal"),
        "sysctls": Pairs(api="Sysctls"),
        "tty": Flag(api="TTY"),
        "ulimits": Ulimits(Ulimit(), api="Ulimits"),
        "user": Text(api="User"),
        "volumes": Keyed(Mount(MOUNT, split_volume), key="target"),
        "working_dir": Text(api="Dir"),
        EXTENSION: EXTRAS,
    },
    unused=(*_UNUSED_IN_SERVICES, _FORBIDDEN),
)


class _Declaration(Record):
    """A top-level network, volume, secret or config."""

    def read(self, value: Any, location: Location) -> Any:
        long_form = super().read(value, location)
        external = long_form.get("external")
        if not external or isinstance(external, str):
            return long_form
        if isinstance(external, dict):
            if long_form.get("name"):
                kind = str(location.path[0]).removesuffix("s")
                raise location.error(f"{kind}.external.name and {kind}.name conflict; only use {kind}.name")
            long_form |= external
        for key in ("driver", "driver_opts", "labels"):
            if long_form.get(key) and location.path[0] == "volumes":
                conflict = f'conflicting parameters "external" and "{key}"'
                raise location.error(f'has {conflict} specified for volume "{location.path[-1]}"')
        return {**long_form, "external": True}


class Declarations(Named):
    """A top-level section. Trimming gives an external object without a `name` that of its key."""

    def trimmed(self, value: Any) -> Any:
        declarations = super().trimmed(value)
        for key, declared in declarations.items() if isinstance(declarations, dict) else ():
            if isinstance(declared, dict) and declared.get("external") is True:
                declarations[key] = {"name": key, **declared}
        return declarations


_COMMON = {"name": Text(), "external": External(), "labels": Pairs()}
POOL = Record(
    {
        "subnet": Text(api="Subnet"),
        "ip_range": Text(api="IPRange"),
        "gateway": Text(api="Gateway"),
        "aux_addresses": Options(api="AuxiliaryAddresses"),
    }
)
NETWORK = _Declaration(
    {
        **_COMMON,
        "driver": Text(),
        "driver_opts": Options(),
        "ipam": Record(
            {"driver": Text(), "options": Options(), "config": Items(POOL, api="Configs")}, api="IPAMOptions"
        ),
        "internal": Flag(api="Internal"),
        "attachable": Flag(api="Attachable"),
        "enable_ipv6": Flag(api="IPv6Enabled"),
        EXTENSION: Record({"config_from": Text()}),
    },
    unused=("enable_ipv4",),
)
_FILE_OBJECT = {
    **_COMMON,
    "file": Text(),
    "environment": Text(),
    "template_driver": Text(),
}
_INCLUDE = Record(
    {"path": TextOrItems(Text()), "project_directory": Text(), "env_file": TextOrItems(Text())},
    required=("path",),
)
FILE = Record(
    {
        # Older files say the version of the format, newer ones the project's name: neither changes anything.
        "version": Scalar(),
        "name": Text(),
        "include": Items(TextOr(_INCLUDE, lambda text: {"path": [text]})),
        "services": Merged(SERVICE),
        "networks": Declarations(NETWORK),
        "volumes": Declarations(_Declaration({**_COMMON, "driver": Text(), "driver_opts": Options()})),
        "secrets": Declarations(_Declaration({**_FILE_OBJECT, "driver": Text(), "driver_opts": Options()})),
        "configs": Declarations(_Declaration({**_FILE_OBJECT, "content": Text()})),
    },
    unused=("models",),
)
