"""The keys of the Compose specification that a swarm ignores, or refuses with a reason."""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from swarmlet.compose.project import Project

_IGNORED = (
    *("annotations", "attach", "blkio_config", "cgroup_parent", "cpu_count", "cpu_percent", "cpu_rt_period"),
    *("cpu_rt_runtime", "cpu_shares", "cpuset", "develop", "domainname", "external_links", "mac_address"),
    *("oom_kill_disable", "pull_refresh_after", "storage_opt", "userns_mode"),
)
_IGNORED_OF_ATTACHMENTS = (
    *("gw_priority", "interface_name", "ipv4_address", "ipv6_address", "link_local_ips", "mac_address"),
    "priority",
)
_UP_ONLY_KEYS = (
    *(
        "build",
        "container_name",
        "cpu_period",
        "cpu_quota",
        "deploy.resources.reservations.devices",
        "devices",
    ),
    *("env_file.format", "gpus", "label_file", "links", "mem_swappiness", "memswap_limit", "network_mode"),
    *("platform", "privileged", "pull_policy", "security_opt", "shm_size", "tmpfs", "use_api_socket"),
    *("volumes.bind.create_host_path", "volumes.bind.recursive", "volumes.volume.labels", "volumes_from"),
)
_OWN_NAMESPACE = "each task has a namespace of its own"
_NO_MODELS = "nodes run no models: run the model's server as a service"
_REFUSED = {
    "cgroup": _OWN_NAMESPACE,
    "cgroupns_mode": _OWN_NAMESPACE,
    "device_cgroup_rules": "name the devices below `devices`",
    "ipc": f"{_OWN_NAMESPACE}. For more shared memory, set shm_size",
    "models": _NO_MODELS,
    "network_mode": "tasks cannot share a network stack. Reach the other service by its name",
    "pid": _OWN_NAMESPACE,
    "post_start": "tasks have no hooks. Use pre_start, or the image's entrypoint",
    "pre_stop": "tasks have no hooks. Handle stop_signal in the program",
    "provider": "providers are programs of this computer. Use a service with an image",
    "runtime": "tasks use the default runtime of their node's engine",
    "uts": f'{_OWN_NAMESPACE}. For the name of the node, write hostname: "{{{{.Node.Hostname}}}}"',
    "volumes_from": "a container exists on one node only. Share a named volume",
}
_SUPPORTED_VALUES = {
    "cgroup": "private",
    "cgroupns_mode": "private",
    "ipc": "private|shareable",
    "network_mode": "(?!service:|container:).*",
    "runtime": "runc|nvidia",
    "volumes_from": "(?!container:).*",
}
"""Patterns for the values that are accepted although their key is in _REFUSED."""


def check_support(project: Project) -> list[str]:
    """Records an error for each unsupported key that cannot safely be ignored; returns the ignored keys."""
    ignored: set[str] = set()
    for name, service in project.section("services").items():
        ignored.update(_ignored_keys(service))
        for key in service.keys() & _REFUSED.keys():
            values = service[key] if isinstance(service[key], list) else [service[key]]
            if not all(re.fullmatch(_SUPPORTED_VALUES.get(key, ""), str(value)) for value in values):
                setting = f"{key}: {service[key]}" if isinstance(service[key], str) else key
                text = f"service {name}: `{setting}` cannot be carried out in a swarm: {_REFUSED[key]}"
                project.refuse(("services", name, key), text)
        if service.get("pull_policy") == "never" and "build" not in service:
            text = "pull_policy: never only keeps the tag from being looked up: nodes still try to pull it"
            project.warn(("services", name, "pull_policy"), f"service {name}: {text}")
        _check_addresses(project, name, service)
    if any(network.get("enable_ipv4") is False for network in project.section("networks").values()):
        ignored.add("networks.enable_ipv4")
    ignored.update(project.content.keys() & {"models"})
    return sorted(ignored | project.findings.ignored)


def supported_keys(keys: Iterable[str]) -> list[str]:
    """Returns those of the keys that `compose up` supports although `stack deploy` ignores them."""
    return sorted(set(keys).intersection(_UP_ONLY_KEYS))


def _ignored_keys(service: Mapping[str, Any]) -> Iterator[str]:
    yield from service.keys() & _IGNORED
    for settings in service.get("networks", {}).values():
        yield from (f"networks.{key}" for key in _IGNORED_OF_ATTACHMENTS if key in (settings or ()))
    if any("app_protocol" in port for port in service.get("ports", ())):
        yield "ports.app_protocol"
    for mount in service.get("volumes", ()):
        # Compose ignores the options of other types.
        for kind in mount.keys() & {"bind", "image", "tmpfs", "volume"} - {mount["type"]}:
            options = mount[kind] if isinstance(mount[kind], dict) else ()
            yield from [f"volumes.{kind}.{key}" for key in options] or [f"volumes.{kind}"]


def _check_addresses(project: Project, name: str, service: Mapping[str, Any]) -> None:
    """Records an error if this service has a static IP address that any service's settings mention."""
    for network, settings in service.get("networks", {}).items():
        for key in ("ipv4_address", "ipv6_address"):
            if not (address := (settings or {}).get(key)):
                continue
            pattern = re.compile(rf"(?<![0-9.]){re.escape(str(address))}(?![0-9a-f])")
            for user, other in project.section("services").items():
                if pattern.search(repr({**other, "networks": None})):
                    project.refuse(
                        ("services", name, "networks", network, key),
                        f"service {name}: the swarm chooses the addresses of tasks, and service {user} "
                        f"relies on {address}: use the name {name} there",
                    )
                    break
