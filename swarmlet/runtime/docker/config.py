"""Translates a task's spec into the body of the engine's `POST /containers/create`.

Called by the docker runtime. Pure: no engine, no files. Names, labels and defaults are Docker
swarm's, so that tools that inspect containers find what they expect.
"""

from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any, Final

from swarmlet.api import docker_json, pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.tasktemplates import container_name, expand_container_spec
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.services.port_targets import is_ipv6_only
from swarmlet.runtime.base import TaskRejected, TaskResources, rejected_if_invalid
from swarmlet.runtime.environment import secret_variables, task_variables
from swarmlet.runtime.task_files import TaskFile

OWNER_LABEL: Final = "io.swarmlet.owner"
SERVICE_ID_LABEL: Final = "com.docker.swarm.service.id"
SERVICE_NAME_LABEL: Final = "com.docker.swarm.service.name"
TASK_ID_LABEL: Final = "com.docker.swarm.task.id"
TASK_NAME_LABEL: Final = "com.docker.swarm.task.name"

type Json = dict[str, Any]


def container_config(
    task: pb.Task,
    resources: TaskResources,
    *,
    owner: str,
    files: Sequence[TaskFile],
    with_labels: bool = False,
) -> Json:
    """The body that creates the container of `task`. Raises TaskRejected for what no engine can do.

    `files` are the task's secrets and configs on this host, bound to their targets. `with_labels`
    has the engine label them: with SELinux, containers read nothing else.
    """
    with rejected_if_invalid():
        spec = expand_container_spec(task.spec.container_spec, resources.template_context(task))
    if not spec.image:
        raise TaskRejected("the task names no image")
    secrets = secret_variables(spec, {file.target: file.path for file in files}.__getitem__)
    config: Json = {
        "Image": spec.image,
        "Env": _environment(task_variables(task, resources) | secrets, spec.env),
        "Labels": {**spec.labels, **system_labels(task, owner)},
        "HostConfig": _host_config(task, spec) | _mount_settings(spec, files, with_labels=with_labels),
        "ExposedPorts": {_port_key(port): {} for port in _ports(task)},
    }
    optional: Json = {
        "Entrypoint": list(spec.command),
        "Cmd": list(spec.args),
        "WorkingDir": spec.dir,
        "User": spec.user,
        "Hostname": spec.hostname,
        "Tty": spec.tty,
        "OpenStdin": spec.open_stdin,
        # The end of the client's input is the end of the program's.
        "StdinOnce": spec.open_stdin and task.one_off == pb.ONE_OFF_RUN,
        "StopSignal": spec.stop_signal,
    }
    config.update((name, value) for name, value in optional.items() if value)
    if spec.HasField("stop_grace_period_ns"):
        # In whole seconds, rounded up. For stops by the engine itself, as with `docker stop`.
        config["StopTimeout"] = -(-spec.stop_grace_period_ns // 10**9)
    if spec.HasField("healthcheck"):
        config["Healthcheck"] = docker_json.to_docker(spec.healthcheck)
    return config


def _environment(ours: Mapping[str, str], users: Sequence[str]) -> list[str]:
    """Merges the variables into NAME=VALUE entries. The user's entries override ours."""
    named = {entry.partition("=")[0] for entry in users}
    return [*(f"{name}={value}" for name, value in ours.items() if name not in named), *users]


def system_labels(task: pb.Task, owner: str) -> dict[str, str]:
    """Docker swarm's labels and our own. A user's labels never replace them."""
    return {
        "com.docker.swarm.task": "",
        TASK_ID_LABEL: task.id,
        TASK_NAME_LABEL: container_name(task),
        "com.docker.swarm.node.id": task.node_id,
        SERVICE_ID_LABEL: task.service_id,
        SERVICE_NAME_LABEL: task.service_name,
        OWNER_LABEL: owner,
    }


def task_id_of(container: Mapping[str, Any]) -> str:
    """Returns the id of the task that a listed container was created for; empty if there is none.

    Labels alone do not tell: `docker commit` passes them on to all containers of the new image.
    """
    labels = container.get("Labels") or {}
    has_task_name = f"/{labels.get(TASK_NAME_LABEL)}" in (container.get("Names") or ())
    return str(labels.get(TASK_ID_LABEL, "")) if has_task_name else ""


def endpoint_addresses(
    task: pb.Task, inspected: Mapping[str, Any], host_address: str | None = None
) -> list[pb.EndpointAddress]:
    """The addresses on this host for the ports of an inspected, running container.

    `host_address` is used instead of the inspected address; empty if this host cannot reach the
    container.
    """
    address = _address(inspected) if host_address is None else host_address
    if not address:
        return []
    targets = {(p.protocol, p.target_port) for p in _ports(task) if p.publish_mode == pb.PUBLISH_MODE_INGRESS}
    ingress_addresses = [
        pb.EndpointAddress(protocol=protocol, target_port=port, address=address, port=port)
        for protocol, port in sorted(targets)
    ]
    return ingress_addresses + [
        pb.EndpointAddress(
            protocol=port.protocol,
            target_port=port.target_port,
            address=address,
            port=port.target_port,
            host_ports=[port],
            is_ipv6_only=True,
            sandbox=inspected.get("NetworkSettings", {}).get("SandboxKey", ""),
        )
        for port in _host_ports(task, inspected)
    ]


def _host_ports(task: pb.Task, inspected: Mapping[str, Any]) -> list[pb.PortConfig]:
    """The host-mode ports that the engine published, and those on an IPv6 address that it left out.

    Without its userland proxy, an engine publishes nothing on IPv6 for a container that has only IPv4.
    """
    published = list((port_status(task, inspected) or pb.PortStatus()).ports)
    published_keys = {(_port_key(port), port.host_ip) for port in published}
    requested = (p for p in _ports(task) if p.publish_mode == pb.PUBLISH_MODE_HOST and is_ipv6_only(p))
    return published + [port for port in requested if (_port_key(port), port.host_ip) not in published_keys]


def port_status(task: pb.Task, inspected: Mapping[str, Any]) -> pb.PortStatus | None:
    """The host-mode ports as the engine published them, with the number that it chose if none was given."""
    published = inspected.get("NetworkSettings", {}).get("Ports") or {}
    desired = [port for port in _ports(task) if port.publish_mode == pb.PUBLISH_MODE_HOST]
    # Several may lead to one port of the container: each is reported with a number of its own.
    taken = {(_port_key(port), port.published_port) for port in desired}
    ports = []
    for port in desired:
        numbers = [int(binding["HostPort"]) for binding in published.get(_port_key(port)) or []]
        if not port.published_port:
            numbers = [number for number in numbers if (_port_key(port), number) not in taken]
        elif port.published_port in numbers:
            numbers = [port.published_port]
        else:
            numbers = []
        if numbers:
            taken.add((_port_key(port), numbers[0]))
            bound_port = pb.PortConfig()
            bound_port.CopyFrom(port)
            bound_port.published_port = numbers[0]
            ports.append(bound_port)
    return pb.PortStatus(ports=ports) if ports else None


def _port_bindings(task: pb.Task) -> Json:
    bindings: dict[str, list[Json]] = {}
    for port in _ports(task):
        if port.publish_mode == pb.PUBLISH_MODE_HOST:
            bindings.setdefault(_port_key(port), []).append(_binding(task, port))
    return bindings


def _binding(task: pb.Task, port: pb.PortConfig) -> Json:
    """Returns the engine's HostPort and HostIp for a host-mode port."""
    binding = {"HostPort": str(port.published_port) if port.published_port else ""}
    # The daemon serves the router's IPv6 clients: the engine's userland proxy would hide their addresses.
    host_ip = port.host_ip or ("0.0.0.0" if task.endpoint.spec.is_router else "")
    return binding | ({"HostIp": host_ip} if host_ip else {})


def _mount_settings(spec: pb.ContainerSpec, files: Sequence[TaskFile], *, with_labels: bool) -> Json:
    """Returns the Mounts, Tmpfs and Binds of the HostConfig, for the spec's mounts and the task's files."""
    # The files for a project's folder are copied into its volume.
    folders = {PurePosixPath(mount.target) for mount in spec.mounts if is_folder(mount)}
    files = [file for file in files if file.target not in folders]
    # Only the legacy `Binds` can ask for a label; it cannot name a path with a colon.
    labelled = [file for file in files if with_labels and ":" not in str(file.target)]
    mounts = [docker_json.to_docker(mount) for mount in spec.mounts if not _has_tmpfs_options(mount)]
    mounts += [
        {
            "Type": "bind",
            "Source": str(file.path),
            "Target": str(file.target),
            "ReadOnly": not file.is_writable,
        }
        for file in files
        if file not in labelled
    ]
    settings: Json = {"Mounts": mounts}
    # In the legacy `Tmpfs`, since engines before 27 ignore these options in `Mounts`.
    if tmpfs := {mount.target: _tmpfs_options(mount) for mount in spec.mounts if _has_tmpfs_options(mount)}:
        settings["Tmpfs"] = tmpfs
    if labelled:
        settings["Binds"] = [
            f"{file.path}:{file.target}:{'rw' if file.is_writable else 'ro'},z" for file in labelled
        ]
    return settings


def with_older_binds(config: Json) -> Json:
    """Moves mounts with CreateMountpoint to `Binds`, where engines before 23 create a missing source."""
    host = config["HostConfig"]
    mounts, binds = [], list(host.get("Binds", ()))
    for mount in host["Mounts"]:
        options = mount.get("BindOptions") or {}
        paths = f"{mount.get('Source')}:{mount['Target']}"
        if options.get("CreateMountpoint") and not options.get("NonRecursive") and paths.count(":") == 1:
            words = ("ro" if mount.get("ReadOnly") else "rw", options.get("Propagation"))
            binds.append(f"{paths}:{','.join(filter(None, words))}")
        else:
            mounts.append(mount)
    return config | {"HostConfig": host | {"Mounts": mounts, "Binds": binds}} if binds else config


def _has_tmpfs_options(mount: pb.Mount) -> bool:
    return mount.type == pb.MOUNT_TYPE_TMPFS and bool(mount.tmpfs_options.options)


def _tmpfs_options(mount: pb.Mount) -> str:
    tmpfs = mount.tmpfs_options
    options = ["=".join(option.words) for option in tmpfs.options]
    options += ["ro"] if mount.read_only else []
    options += [f"size={tmpfs.size_bytes}"] if tmpfs.size_bytes else []
    options += [f"mode={tmpfs.mode:o}"] if tmpfs.mode else []
    return ",".join(options)


def _host_config(task: pb.Task, spec: pb.ContainerSpec) -> Json:
    limits, privileges = task.spec.resources.limits, spec.privileges
    config: Json = {
        # We restart by a new task; an engine that restarted this one would run it twice.
        "RestartPolicy": {"Name": "no"},
        "PortBindings": _port_bindings(task),
    }
    optional: Json = {
        "NanoCpus": limits.nano_cpus,
        "Memory": limits.memory_bytes,
        "PidsLimit": limits.pids,
        "MemorySwap": _memory_and_swap(task.spec.resources),
        "GroupAdd": list(spec.groups),
        "ReadonlyRootfs": spec.read_only,
        "CapAdd": list(spec.capability_add),
        "CapDrop": list(spec.capability_drop),
        "Sysctls": dict(spec.sysctls),
        "Ulimits": [docker_json.to_docker(ulimit) for ulimit in spec.ulimits],
        "Isolation": spec.isolation,
        "Dns": list(spec.dns_config.nameservers),
        "DnsSearch": list(spec.dns_config.search),
        "DnsOptions": list(spec.dns_config.options),
        "ExtraHosts": [host for line in spec.hosts for host in _extra_hosts(line)],
        "SecurityOpt": _security_options(privileges),
        "Privileged": privileges.privileged,
        "Devices": [docker_json.to_docker(device) for device in privileges.devices],
        "DeviceRequests": [_device_request(request) for request in privileges.device_requests],
    }
    config.update((name, value) for name, value in optional.items() if value)
    if spec.HasField("init"):
        config["Init"] = spec.init
    if task.spec.resources.HasField("memory_swappiness"):
        config["MemorySwappiness"] = task.spec.resources.memory_swappiness
    if privileges.unconfined_system_paths:
        config["MaskedPaths"] = config["ReadonlyPaths"] = []
    log_driver = task.spec.log_driver
    if log_driver.name or log_driver.options:
        # Without a name, the options are for the engine's default driver.
        config["LogConfig"] = {"Type": log_driver.name, "Config": dict(log_driver.options)}
    return config


def _ports(task: pb.Task) -> Sequence[pb.PortConfig]:
    """Returns the task's allocated ports, or else those of its endpoint spec."""
    return task.endpoint.ports or task.endpoint.spec.ports


def _port_key(port: pb.PortConfig) -> str:
    """Returns the engine's key for the target port, such as "80/tcp"."""
    return f"{port.target_port}/{word_of(pb.PortProtocol, port.protocol)}"


def _extra_hosts(line: str) -> list[str]:
    """Converts a line of /etc/hosts, as the service API has it, to the container API's HOST:IP."""
    words = line.split()
    if len(words) < 2:
        raise TaskRejected(f"invalid host entry {line!r}: write IP HOST [ALIAS...]")
    return [f"{name}:{words[0]}" for name in words[1:]]


def _memory_and_swap(resources: pb.ResourceRequirements) -> int:
    """Returns the engine's limit for memory and swap together; 0 leaves it to the engine."""
    if not resources.HasField("swap_bytes") or not resources.limits.memory_bytes:
        return 0
    return -1 if resources.swap_bytes == -1 else resources.limits.memory_bytes + resources.swap_bytes


def _device_request(request: pb.DeviceRequest) -> Json:
    # The engine takes alternative sets of capabilities; a service names one set.
    return docker_json.to_docker(request) | {"Capabilities": [list(request.capabilities)]}


def _security_options(privileges: pb.Privileges) -> list[str]:
    options = []
    if privileges.no_new_privileges:
        options.append("no-new-privileges")
    if privileges.seccomp.mode == "unconfined":
        options.append("seccomp=unconfined")
    elif privileges.seccomp.mode == "custom":
        options.append("seccomp=" + privileges.seccomp.profile.decode(errors="replace"))
    if privileges.apparmor.mode == "disabled":
        options.append("apparmor=unconfined")
    elif privileges.apparmor.mode == "custom":
        options.append(f"apparmor={privileges.apparmor.profile}")
    selinux = privileges.selinux_context
    if selinux.disable:
        options.append("label=disable")
    for name in ("user", "role", "type", "level"):
        if value := getattr(selinux, name):
            options.append(f"label={name}:{value}")
    return options


def _address(inspected: Mapping[str, Any]) -> str:
    """Returns the inspected container's first IP address; empty if it has none."""
    settings = inspected.get("NetworkSettings", {})
    if settings.get("IPAddress"):
        return str(settings["IPAddress"])
    for network in (settings.get("Networks") or {}).values():
        if network.get("IPAddress"):
            return str(network["IPAddress"])
    return ""
